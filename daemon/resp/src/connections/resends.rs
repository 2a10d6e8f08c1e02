//! Refuses a pipeline that its client resends after its own timeout (docs/internals/redis.md#resends).
//!
//! No reply can prevent such a resend, and refusing every slow pipeline would break the clients that wait. So a connection
//! [lists](super::overdue) each pipeline that has written and that its client may give up on, and the daemon refuses the
//! same bytes from the same host. A wrong match is safe: its commands do not run, and are reported as uncertain.

use std::time::Duration;

use haystack_wire::Instant;

use super::arrival::PIECE_BYTES_MIN;
use super::awaited::Awaited;
use super::connection::Connection;
use super::overdue::{Entry, Head, Key, LongHead};
use super::shared::Shared;
use super::trace::{Resend, Stage, Trace};

/// A resend follows this soon after the client's timeout. Redisson pauses for up to 2 s.
const RESEND_DELAY_MAX: Duration = Duration::from_secs(3);
/// A client may need this long to read the last replies.
const READING_TIME: Duration = Duration::from_millis(700);
/// An error that is due with the timeout is sent at most this much later.
const LATENESS_MAX: Duration = Duration::from_millis(100);
/// Input that follows such a silence may begin a new pipeline, although the earlier one still runs.
const SILENCE_MIN: Duration = Duration::from_secs(1);

impl Connection {
    fn key(&self, head: Head, due: Instant) -> Key {
        Key { host: self.session.client.addresses.1.ip(), head, due, connection: self.id }
    }

    fn pipeline_bytes(&self) -> u64 {
        self.trace.received - self.trace.start
    }

    fn entry(&self) -> Entry {
        Entry::running(self.trace.head, self.trace.long_head, self.pipeline_bytes())
    }

    /// Begins a new trace, because input has arrived after all commands were answered.
    pub(super) fn restart_trace(&mut self, shared: &Shared) {
        self.review_trace(shared);
        let received = self.trace.received;
        let continues_resend = self.trace.resend.is_some_and(|Resend { end, until, .. }| {
            shared.now < until && received < end && self.arrival.may_continue_writes(shared.now)
        });
        // A transaction is resent from its `MULTI`.
        if continues_resend || self.session.is_in_transaction() {
            return;
        }
        // Before its timeout, a client uses the connection again only if it has all replies.
        if let Stage::Late(key) = self.trace.stage
            && shared.now < key.due
        {
            shared.pool.overdue.write().remove(key);
        }
        self.trace = Trace { start: received, received, ..Trace::default() };
    }

    /// Notes input that the parser has just received.
    pub(super) fn trace_input(&mut self, shared: &Shared, bytes: &[u8]) {
        let trace = &mut self.trace;
        let start = std::mem::replace(&mut trace.received, self.input.parser.received());
        let follows_silence = start > trace.start && trace.silent_since + SILENCE_MIN <= shared.now;
        if trace.stage == Stage::New {
            trace.head = trace.head.extended(bytes);
        }
        trace.long_head = trace.long_head.extended(bytes);
        trace.input_at = shared.now;
        trace.is_sent |= follows_silence;
        // A keep-alive must not hide the resend that follows it.
        if !follows_silence || bytes.len() >= PIECE_BYTES_MIN {
            trace.silent_since = shared.now;
        }
        trace.reads_on &= has_spare_memory(shared);
        // A pool hands out a connection again after its timeout, although the daemon still works on it.
        if follows_silence {
            self.compare(shared, Head::default().extended(bytes), LongHead::default().extended(bytes), start);
        }
        if let Stage::Slow(key) = self.trace.stage
            && !self.trace.is_sent
            && let Some(entry) = shared.pool.overdue.write().get_mut(key)
        {
            entry.long_head = self.trace.long_head;
            entry.bytes = self.pipeline_bytes();
        }
    }

    /// Marks the input from `start` on as a resend if it begins like a listed pipeline, and returns whether it does.
    fn compare(&mut self, shared: &Shared, head: Head, long_head: LongHead, start: u64) -> bool {
        if shared.pool.overdue.read().is_empty() || shared.backend.mutation.is("ResendApplied") {
            return false;
        }
        let until = shared.now + shared.client_timeout();
        let key = self.key(head, shared.now);
        let Some(original) =
            shared.pool.overdue.write().take_original(key, long_head, until + RESEND_DELAY_MAX)
        else {
            return false;
        };
        let end = start + original.bytes;
        // An earlier resend on this connection may still be waiting for its turn.
        let start = self.trace.resend.map_or(start, |earlier| earlier.start);
        self.trace.resend = Some(Resend { start, end, until });
        true
    }

    /// Traces the work that is about to begin, and returns whether it is the start of a resend.
    pub(super) fn trace_work(&mut self, shared: &Shared, writes: bool) -> bool {
        let Trace { head, long_head, start, stage, .. } = self.trace;
        // A short head grows up to the first write, so that it covers a transaction that arrives command by command.
        if stage == Stage::New && (writes || head.is_full()) {
            self.trace.stage = Stage::Compared;
            if self.compare(shared, head, long_head, start) {
                return true;
            }
        }
        if (writes || self.arrival.may_have_written()) && !self.session.library.is_known() {
            self.list_if_slow(shared);
        }
        false
    }

    /// Lists the pipeline if the work that begins now may end after the timeout of an unknown library.
    fn list_if_slow(&mut self, shared: &Shared) {
        let key = self.key(self.trace.head, self.arrival.sent_at + shared.client_timeout());
        let is_changed = match self.trace.stage {
            // The deadline of a large request is extended while it makes progress.
            Stage::Compared => key.due < self.deadline || self.pipeline_bytes() >= PIECE_BYTES_MIN as u64,
            // Only the pipeline's own input postpones its timeout.
            Stage::Slow(old) => old != key && shared.now < old.due && !self.trace.is_sent,
            _ => false,
        };
        if is_changed {
            self.relist(shared, key, self.entry());
            self.trace.stage = Stage::Slow(key);
        }
        if let Stage::Slow(key) = self.trace.stage {
            self.trace.reads_on = key.due <= shared.now + READING_TIME && has_spare_memory(shared);
        }
    }

    fn relist(&self, shared: &Shared, key: Key, entry: Entry) {
        let mut overdue = shared.pool.overdue.write();
        if let Stage::Slow(old) = self.trace.stage {
            overdue.remove(old);
        }
        overdue.insert(shared.now, key, entry);
    }

    /// Follows the end of the pipeline and of the connection. This runs after every event.
    #[inline]
    pub(super) fn review_trace(&mut self, shared: &Shared) {
        if !matches!(self.trace.stage, Stage::New | Stage::Finished) {
            self.trace.stage = self.next_stage(shared);
            if self.input.is_paused {
                self.trace.silent_since = shared.now;
            }
        }
    }

    fn next_stage(&self, shared: &Shared) -> Stage {
        let now = shared.now;
        let has_closed = self.has_closed() || self.is_abandoned();
        let has_given_up =
            self.arrival.has_timed_out || self.is_abandoned() && self.arrival.patience_end() <= now;
        // A client waits for a blocking command by choice.
        let has_ended =
            self.is_answered() || self.is_gone() || matches!(self.awaited, Some(Awaited::Blocked(_)));
        let has_written = self.arrival.may_have_written();
        let unlist = |key| {
            shared.pool.overdue.write().remove(key);
            Stage::Finished
        };
        match self.trace.stage {
            Stage::Compared | Stage::Slow(_) if has_given_up && has_written => {
                let key = self.key(self.trace.head, now);
                let entry = Entry { until: Some(now + RESEND_DELAY_MAX), refusals_left: 1, ..self.entry() };
                self.relist(shared, key, entry);
                Stage::Abandoned(key)
            }
            Stage::Compared if has_ended => Stage::Finished,
            Stage::Slow(key) if has_ended && (now + READING_TIME < key.due || !has_written || has_closed) => {
                unlist(key)
            }
            Stage::Slow(key) if has_ended => {
                self.note_late_end(shared, key);
                Stage::Late(key)
            }
            // A client that closes after the last reply has waited for it.
            Stage::Late(key) if has_closed => unlist(key),
            // The write was cancelled in time, so a resend applies it for the first time.
            Stage::Abandoned(key) if !has_written => unlist(key),
            stage => stage,
        }
    }

    fn note_late_end(&self, shared: &Shared, key: Key) {
        let mut overdue = shared.pool.overdue.write();
        let Some(entry) = overdue.get_mut(key) else { return };
        // The client's timer started no later than its last input was read.
        let resent_by = self.trace.input_at + shared.client_timeout() + RESEND_DELAY_MAX;
        entry.until = Some(resent_by.max(shared.now + RESEND_DELAY_MAX));
        // A client that got its errors in time may retry on purpose.
        if key.due + LATENESS_MAX < shared.now {
            entry.own_until = resent_by;
        }
    }
}

/// Reading on must not cause any connection to be evicted.
const fn has_spare_memory(shared: &Shared) -> bool {
    shared.stats.buffered_bytes + shared.others.buffered_bytes < shared.memory.capacity as u64 / 4
}
