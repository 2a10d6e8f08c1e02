//! Refuses a pipeline that its client resends after its own timeout (docs/internals/redis.md#pipelines-and-resends).
//!
//! No reply can prevent such a resend, and refusing every slow pipeline would break the clients that wait. So a connection
//! [lists](super::overdue) each pipeline that has written and that its client may give up on, and the daemon refuses the
//! same bytes from the same host. A wrong match is safe: its commands do not run, and are reported as uncertain.

use std::time::Duration;

use haystack_instrument::mutated;
use haystack_wire::Instant;

use super::arrival::{PIECE_BYTES_MIN, PIECE_GAP_MAX};
use super::awaited::{Awaited, Work};
use super::connection::Connection;
use super::library::Resends;
use super::overdue::{Attempt, Entry, HEAD_BYTES, Head, Key, Match};
use super::progress::OpenWrite;
use super::shared::{Alarm, Shared};
use super::trace::{Resend, Stage, Trace};
use super::work::ADMITTED;
use crate::execution::backend::Failure;

/// A resend follows this soon after the client's timeout. Redisson pauses for up to 2 s.
const RESEND_DELAY_MAX: Duration = Duration::from_secs(3);
/// A client may need this long to read the last replies.
const READING_TIME: Duration = Duration::from_millis(700);
/// An error that is due with the timeout is sent at most this much later.
const LATENESS_MAX: Duration = Duration::from_millis(100);
/// Input that follows such a silence may begin a new pipeline, although the earlier one still runs.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// A pipeline waits for another thread until only its time divided by this is left, and asks it this often.
const RUNNING_SHARE: u32 = 3;
const THREADS_POLL_PERIOD: Duration = Duration::from_millis(1);
/// What libraries send on a timer of their own. It is not resent with the pipeline that it follows.
const KEEP_ALIVE: &[u8] = b"*1\r\n$4\r\nPING\r\n";

impl Trace {
    fn pipeline_bytes(&self) -> u64 {
        self.received - self.start
    }

    fn entry(&self) -> Entry {
        let bytes = self.pipeline_bytes();
        Entry::running(self.attempt, self.lone_bytes == Some(bytes), bytes)
    }

    fn relist(&self, shared: &Shared, key: Key, entry: Entry) {
        let mut overdue = shared.pool.overdue.write();
        if let Stage::Slow(old) = self.stage {
            overdue.remove(old);
        }
        overdue.insert(shared.now, key, entry);
    }

    fn note_late_end(&self, shared: &Shared, key: Key) {
        let mut overdue = shared.pool.overdue.write();
        let Some(entry) = overdue.get_mut(key) else { return };
        // The client's timer started no later than its last input was read.
        let resent_by = self.input_at + shared.client_timeout() + RESEND_DELAY_MAX;
        entry.until = Some(resent_by.max(shared.now + RESEND_DELAY_MAX));
        // A client that got its errors in time may retry on purpose.
        if key.due + LATENESS_MAX < shared.now {
            entry.own_until = resent_by;
        }
    }
}

impl Connection {
    fn key(&self, head: Head, due: Instant) -> Key {
        Key { host: self.session.client.addresses.1.ip(), head, due, connection: self.id }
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
        // The client reconnects only after it has closed this connection, which is still open.
        if self.session.library.resends == Resends::AfterReconnecting && !self.life.has_closed() {
            self.trace.attempt.reconnects_from = shared.now;
        }
    }

    /// Notes input that the parser has just received.
    pub(super) fn trace_input(&mut self, shared: &Shared, bytes: &[u8]) {
        let start = std::mem::replace(&mut self.trace.received, self.input.parser.received());
        if !self.session.is_guarded(shared) {
            return;
        }
        let trace = &mut self.trace;
        let follows_silence = start > trace.start && trace.silent_since + SILENCE_MIN <= shared.now;
        trace.input_at = shared.now;
        trace.is_cut_short = !bytes.ends_with(b"\n");
        trace.is_sent |=
            trace.stage != Stage::New && (follows_silence || bytes.eq_ignore_ascii_case(KEEP_ALIVE));
        // A keep-alive must not hide the resend that follows it.
        if !follows_silence || bytes.len() >= HEAD_BYTES {
            trace.silent_since = shared.now;
        }
        trace.reads_on &= has_spare_memory(shared);
        if trace.stage == Stage::New && !matches!(self.awaited, Some(Awaited::Input(_))) {
            trace.attempt.head = trace.attempt.head.extended(bytes);
        } else if follows_silence {
            // A pool hands out a connection again after its timeout, although the daemon still works on it.
            trace.later = Some((start, Attempt::with_head(bytes)));
        }
        if let Some((start, attempt)) = self.trace.later {
            let attempt = self.extended(shared, attempt, bytes);
            let is_resend = matches!(self.compare(shared, attempt, start, false), Match::Resend(_));
            self.trace.later = (!is_resend).then_some((start, attempt));
        }
        if self.trace.is_sent {
            return;
        }
        self.trace.attempt = self.extended(shared, self.trace.attempt, bytes);
        if let Stage::Slow(key) = self.trace.stage
            && let Some(entry) = shared.pool.overdue.write().get_mut(key)
        {
            let Entry { content, is_lone, bytes, .. } = self.trace.entry();
            *entry = Entry { content, is_lone, bytes, ..*entry };
        }
    }

    fn extended(&self, shared: &Shared, mut attempt: Attempt, bytes: &[u8]) -> Attempt {
        attempt.connected_at = self.session.client.opened;
        if attempt.head.is_full() && !shared.pool.overdue.read().is_empty() {
            let key = self.key(attempt.head, shared.now);
            shared.pool.overdue.read().extend(key, &mut attempt, bytes, self.session.library.multiplexes);
        } else {
            attempt.content = attempt.content.extended(bytes);
        }
        attempt
    }

    /// Compares the input from `start` on with the listed pipelines, and marks it if it is a resend.
    fn compare(&mut self, shared: &Shared, attempt: Attempt, start: u64, is_unreadable: bool) -> Match {
        if shared.pool.overdue.read().is_empty() || mutated!(shared.backend, ResendApplied) {
            return Match::None;
        }
        let until = shared.now + shared.client_timeout();
        let key = self.key(attempt.head, shared.now);
        let found =
            shared.pool.overdue.write().take_original(key, attempt, is_unreadable, until + RESEND_DELAY_MAX);
        if let Match::Resend(original) = found {
            self.mark_resend(shared, start, original);
        }
        found
    }

    fn mark_resend(&mut self, shared: &Shared, start: u64, original: Entry) {
        let end = start + original.bytes;
        // An earlier resend on this connection may still be waiting for its turn.
        let start = self.trace.resend.map_or(start, |earlier| earlier.start);
        self.trace.resend = Some(Resend { start, end, until: shared.now + shared.client_timeout() });
    }

    /// Like [`Self::compare`], for the pipelines whose threads may not have seen their clients give up yet.
    fn compare_with_threads(&mut self, shared: &mut Shared, attempt: Attempt, start: u64) -> Match {
        if shared.pool.gateways == 1 || mutated!(shared.backend, ResendOutrunsClose) {
            return Match::None;
        }
        let since = *self.trace.awaits_threads_since.get_or_insert(shared.now);
        let key = self.key(attempt.head, since);
        let multiplexes = self.session.library.multiplexes;
        let original =
            shared.progress.find_unsettled(since, |open| open.possible_original(key, attempt, multiplexes));
        let Some(original) = original else { return Match::None };
        if shared.now + self.deadline.saturating_since(since) / RUNNING_SHARE < self.deadline {
            shared.alarms.insert((shared.now + THREADS_POLL_PERIOD, self.id, Alarm::Resume));
            return Match::Undecided;
        }
        // Only the stalled thread can tell. `UNCERTAIN` is true either way, whereas `TRYAGAIN` would deny the original.
        self.mark_resend(shared, start, original);
        Match::Resend(original)
    }

    /// Like [`Self::compare`], for input whose first command is about to run. It is undecided only while more may arrive.
    fn compare_at_start(&mut self, shared: &mut Shared, attempt: Attempt, start: u64) -> Match {
        // A thread lists a pipeline before it withdraws the open write, so this order of lookups misses neither.
        let found = self.compare_with_threads(shared, attempt, start);
        if !matches!(found, Match::None) {
            return found;
        }
        let found = self.compare(shared, attempt, start, false);
        if !matches!(found, Match::Undecided) {
            return found;
        }
        // A silence says nothing while the gateway does not read.
        if self.input.is_paused {
            self.trace.input_at = shared.now;
        }
        self.trace.reads_on = has_spare_memory(shared);
        if self.wants_input() {
            let may_continue = self.trace.is_cut_short || shared.now < self.trace.input_at + PIECE_GAP_MAX;
            if may_continue { Match::Undecided } else { Match::None }
        } else if self.life.has_closed() && !self.trace.is_cut_short {
            Match::None
        } else {
            self.compare(shared, attempt, start, true)
        }
    }

    /// Returns work that is about to begin, unless it is the start of a resend, or must wait for the input that tells.
    #[inline]
    pub(super) fn unless_resent(&mut self, shared: &mut Shared, work: Work, writes: bool) -> Option<Work> {
        if !self.session.is_guarded(shared) {
            return Some(work);
        }
        let Trace { attempt, start, stage, .. } = self.trace;
        let mut found = Match::None;
        // A short head grows up to the first write, so that it covers a transaction that arrives command by command.
        if stage == Stage::New && (writes || attempt.head.is_full()) {
            found = self.compare_at_start(shared, attempt, start);
            if !matches!(found, Match::Undecided) {
                self.trace.stage = Stage::Compared;
                self.trace.lone_bytes = self.is_lone_unit().then(|| self.trace.pipeline_bytes());
                self.trace.reads_on = false;
            }
        } else if let Some((start, later)) = self.trace.later.filter(|it| it.0 < self.input.parser.position())
        {
            found = self.compare_at_start(shared, later, start);
            self.trace.later.take_if(|_| !matches!(found, Match::Undecided));
        }
        self.trace.awaits_threads_since.take_if(|_| !matches!(found, Match::Undecided));
        match found {
            Match::None => {
                if writes || self.arrival.may_have_written() {
                    self.list_if_slow(shared);
                }
                return Some(work);
            }
            Match::Undecided => self.await_input(shared, work),
            Match::Resend(_) => self.fail(shared, &work.into_form(), &Failure::Resent),
        }
        None
    }

    #[cold]
    fn await_input(&mut self, shared: &mut Shared, work: Work) {
        self.awaited = Some(Awaited::Input(Box::new(work)));
        if self.trace.review_at <= shared.now {
            self.trace.review_at = shared.now + PIECE_GAP_MAX;
            shared.alarms.insert((self.trace.review_at, self.id, Alarm::Resume));
        }
    }

    /// Tries again to begin the work that waits for further input, if there is any.
    #[inline]
    pub(super) fn resume_comparison(&mut self, shared: &mut Shared) {
        let Some(Awaited::Input(work)) = self.awaited.take_if(|it| matches!(it, Awaited::Input(_))) else {
            return;
        };
        // The input may have completed a resend, to which the latest parsed command belongs.
        if self.trace.is_resent(self.input.parser.position().saturating_sub(1)) {
            self.fail(shared, &work.into_form(), &Failure::Resent);
        } else {
            self.begin(shared, *work, ADMITTED);
        }
    }

    /// Lists the pipeline if the work that begins now may end after the timeout of an unknown library.
    pub(super) fn list_if_slow(&mut self, shared: &Shared) {
        if self.session.library.is_known() || !self.session.is_guarded(shared) {
            return;
        }
        let key = self.key(self.trace.attempt.head, self.arrival.sent_at + shared.client_timeout());
        let is_changed = match self.trace.stage {
            // The deadline of a large request is extended while it makes progress.
            Stage::Compared => {
                key.due < self.deadline || self.trace.pipeline_bytes() >= PIECE_BYTES_MIN as u64
            }
            // Only the pipeline's own input postpones its timeout.
            Stage::Slow(old) => old != key && shared.now < old.due && !self.trace.is_sent,
            _ => false,
        };
        if is_changed {
            self.trace.relist(shared, key, self.trace.entry());
            self.trace.stage = Stage::Slow(key);
        }
        if let Stage::Slow(key) = self.trace.stage {
            self.trace.reads_on = key.due <= shared.now + READING_TIME && has_spare_memory(shared);
        }
    }

    /// Shows the other threads a pipeline that `thread` would list if its client closed the connection now. This runs
    /// after every event, and so before the driver sends a write.
    #[inline]
    pub(super) fn publish_write(&mut self, shared: &Shared, thread: usize) {
        if shared.pool.gateways == 1 {
            return;
        }
        let (due, until) = if self.trace.stage == Stage::Unread {
            let due = self.arrival.sent_at + shared.client_timeout();
            (due, Some(due + RESEND_DELAY_MAX))
        } else {
            (self.arrival.patience_end(), None)
        };
        let is_open = matches!(self.trace.stage, Stage::Compared | Stage::Slow(_) | Stage::Unread)
            && self.arrival.may_have_written()
            && !self.is_gone();
        let open = is_open.then(|| OpenWrite {
            thread,
            key: self.key(self.trace.attempt.head, due),
            entry: Entry { until, ..self.trace.entry() },
        });
        if open != self.open_write {
            shared.progress.publish(shared.now, std::mem::replace(&mut self.open_write, open), open);
        }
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
        let has_closed = self.life.has_closed() || self.life.is_abandoned();
        let has_given_up =
            self.arrival.has_timed_out || self.life.is_abandoned() && self.arrival.patience_end() <= now;
        // A client waits for a blocking command by choice.
        let has_ended =
            self.is_answered() || self.is_gone() || matches!(self.awaited, Some(Awaited::Blocked(_)));
        let has_written = self.arrival.may_have_written();
        let unlist = |key| {
            shared.pool.overdue.write().remove(key);
            Stage::Finished
        };
        let abandon = || {
            let key = self.key(self.trace.attempt.head, now);
            let entry = Entry { until: Some(now + RESEND_DELAY_MAX), refusals_left: 1, ..self.trace.entry() };
            self.trace.relist(shared, key, entry);
            Stage::Abandoned(key)
        };
        let due = || self.arrival.sent_at + shared.client_timeout();
        match self.trace.stage {
            Stage::Compared | Stage::Slow(_) if has_given_up && has_written => abandon(),
            Stage::Compared if has_ended => {
                let is_late = self.session.library.times_pipelines() && due() <= now + READING_TIME;
                if is_late && has_written { Stage::Unread } else { Stage::Finished }
            }
            // A client that has read its replies keeps the connection, or closes it at a time unrelated to its timeout.
            Stage::Unread if has_closed && (due()..due() + RESEND_DELAY_MAX).contains(&now) => abandon(),
            Stage::Slow(key) if has_ended && (now + READING_TIME < key.due || !has_written || has_closed) => {
                unlist(key)
            }
            Stage::Slow(key) if has_ended => {
                self.trace.note_late_end(shared, key);
                Stage::Late(key)
            }
            // A client that closes after the last reply has waited for it.
            Stage::Late(key) if has_closed => unlist(key),
            // The write was cancelled in time, so a resend applies it for the first time.
            Stage::Abandoned(key) if !has_written => unlist(key),
            stage => stage,
        }
    }
}

/// Reading on must not cause any connection to be evicted.
const fn has_spare_memory(shared: &Shared) -> bool {
    shared.stats.buffered_bytes + shared.others.buffered_bytes < shared.memory.capacity as u64 / 4
}
