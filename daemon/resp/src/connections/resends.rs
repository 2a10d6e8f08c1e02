//! Refuses a pipeline that its client resends after its own timeout (docs/internals/redis.md#pipelines-and-resends).
//!
//! No reply can prevent such a resend, and refusing every slow pipeline would break the clients that wait. So a connection
//! [lists](overdue) each pipeline that has written and that its client may give up on, and the daemon refuses the
//! same bytes from the same host. A wrong match is safe: its commands do not run, and are reported as uncertain.

mod overdue;
mod progress;
mod uncertain_writes;

use std::time::Duration;

use haystack_commands::limits::TIMEOUT;
use haystack_commands::locked::Locked;
use haystack_instrument::mutated;
use haystack_instrument::mutation::Mutations;
use haystack_wire::Instant;

use self::overdue::{Attempt, Entry, HEAD_BYTES, Head, Key};
pub(super) use self::overdue::{Match, Overdue};
use self::progress::OpenWrite;
pub(super) use self::progress::{Marks, Progress};
pub(super) use self::uncertain_writes::UncertainWrites;
use super::alarms::{Alarm, Alarms};
use super::clients::Resends;
use super::config::Config;
use super::pipeline::{Arrival, Input, Life, PIECE_BYTES_MIN, PIECE_GAP_MAX};
use super::session::Session;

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

/// A stream offset, and the input from there on.
type Part = (u64, Attempt);

/// A gateway's access to the listed pipelines of its daemon.
pub(super) struct Guard {
    pub(super) now: Instant,
    pub(super) mutations: Mutations,
    is_enabled: bool,
    /// The time for which an unknown library is assumed to wait.
    client_timeout: Duration,
    overdue: Locked<Overdue>,
    pub(super) progress: Progress,
}

/// The state of a connection whose work is about to begin.
pub(super) struct Start<'a> {
    pub(super) alarms: &'a mut Alarms,
    pub(super) session: &'a Session,
    pub(super) input: &'a Input,
    pub(super) deadline: Instant,
    pub(super) writes: bool,
    pub(super) is_lone_unit: bool,
    pub(super) has_closed: bool,
    pub(super) has_spare_memory: bool,
    /// Whether the gateway would read further, using any spare memory.
    pub(super) wants_input: bool,
}

/// What a connection knows about its current pipeline.
#[derive(Debug, Default)]
pub(super) struct Trace {
    attempt: Attempt,
    /// Its length when it was compared, if it was one command or transaction then.
    lone_bytes: Option<u64>,
    /// The input since the latest silence. It may be a resend on the same connection.
    later: Option<Part>,
    /// When the work that waits for further input is reviewed next.
    review_at: Instant,
    /// The stream offsets of its first byte, and of the end of the input.
    start: u64,
    received: u64,
    /// When its latest input was read, and since when the gateway has been ready for more.
    input_at: Instant,
    silent_since: Instant,
    /// Whether its latest input ended within a line, so that more must follow.
    is_cut_short: bool,
    /// Whether its client has fallen silent. Later input is that of other threads, or a resend.
    is_sent: bool,
    /// Whether the gateway reads on to the end of the pipeline. A silence does not show in input that waits in the kernel.
    reads_on: bool,
    /// Since when its comparison has waited for the [`Progress`] of other threads.
    awaits_threads_since: Option<Instant>,
    stage: Stage,
    resend: Option<Resend>,
    /// What the other threads know of it.
    open_write: Option<OpenWrite>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// It was not compared with the listed pipelines yet, and its head may still grow.
    #[default]
    New,
    Compared,
    /// Listed, because it may outlast a timeout that the daemon does not know.
    Slow(Key),
    /// Still listed, because its last reply may have come too late.
    Late(Key),
    /// Answered just within a timeout that the daemon knows, and that may still end before the client has read all replies.
    Unread,
    /// Listed, because its client has closed the connection while it waited.
    Abandoned(Key),
    Finished,
}

/// The part of the input that repeats a listed pipeline. It lasts at least until all input is answered.
#[derive(Clone, Copy, Debug)]
struct Resend {
    start: u64,
    /// Further pieces belong to it up to this offset and time.
    end: u64,
    until: Instant,
}

fn key_of(session: &Session, head: Head, due: Instant) -> Key {
    Key { host: session.client.addresses.1.ip(), head, due, connection: session.client.id }
}

impl Guard {
    pub(super) fn new(now: Instant, config: &Config, overdue: Locked<Overdue>, progress: Progress) -> Self {
        // An operator who has raised the timeout has raised the clients' timeouts too.
        let client_timeout = config.timeout.max(TIMEOUT);
        let mutations = Mutations::default();
        Self { now, mutations, is_enabled: config.guards_resends, client_timeout, overdue, progress }
    }

    pub(super) const fn covers(&self, session: &Session) -> bool {
        self.is_enabled && !matches!(session.library.resends, Resends::Never)
    }

    fn extended(&self, session: &Session, mut attempt: Attempt, bytes: &[u8]) -> Attempt {
        attempt.connected_at = session.client.opened;
        if attempt.head.is_full() && !self.overdue.read().is_empty() {
            let key = key_of(session, attempt.head, self.now);
            self.overdue.read().extend(key, &mut attempt, bytes, session.library.multiplexes);
        } else {
            attempt.content = attempt.content.extended(bytes);
        }
        attempt
    }
}

impl Trace {
    /// Whether the command at this stream offset belongs to a resend.
    pub(super) fn is_resent(&self, position: u64) -> bool {
        self.resend.is_some_and(|resend| resend.start <= position)
    }

    pub(super) const fn reads_on(&self) -> bool {
        self.reads_on
    }

    /// Whether input that has followed a silence is yet to be compared.
    pub(super) const fn has_later_input(&self) -> bool {
        self.later.is_some()
    }

    pub(super) const fn needs_review(&self) -> bool {
        !matches!(self.stage, Stage::New | Stage::Finished)
    }

    fn pipeline_bytes(&self) -> u64 {
        self.received - self.start
    }

    fn entry(&self) -> Entry {
        let bytes = self.pipeline_bytes();
        Entry::running(self.attempt, self.lone_bytes == Some(bytes), bytes)
    }

    fn relist(&self, guard: &Guard, key: Key, entry: Entry) {
        let mut overdue = guard.overdue.write();
        if let Stage::Slow(old) = self.stage {
            overdue.remove(old);
        }
        overdue.insert(guard.now, key, entry);
    }

    fn note_late_end(&self, guard: &Guard, key: Key) {
        let mut overdue = guard.overdue.write();
        let Some(entry) = overdue.get_mut(key) else { return };
        // The client's timer started no later than its last input was read.
        let resent_by = self.input_at + guard.client_timeout + RESEND_DELAY_MAX;
        entry.until = Some(resent_by.max(guard.now + RESEND_DELAY_MAX));
        // A client that got its errors in time may retry on purpose.
        if key.due + LATENESS_MAX < guard.now {
            entry.own_until = resent_by;
        }
    }

    /// Begins a new trace, because input has arrived after all commands were answered.
    pub(super) fn restart(&mut self, guard: &Guard, session: &Session, arrival: &Arrival, life: &Life) {
        let received = self.received;
        let continues_resend = self.resend.is_some_and(|Resend { end, until, .. }| {
            guard.now < until && received < end && arrival.may_continue_writes(guard.now)
        });
        // A transaction is resent from its `MULTI`.
        if continues_resend || session.is_in_transaction() {
            return;
        }
        // Before its timeout, a client uses the connection again only if it has all replies.
        if let Stage::Late(key) = self.stage
            && guard.now < key.due
        {
            guard.overdue.write().remove(key);
        }
        *self = Self { start: received, received, open_write: self.open_write, ..Self::default() };
        // The client reconnects only after it has closed this connection, which is still open.
        if session.library.resends == Resends::AfterReconnecting && !life.has_closed() {
            self.attempt.reconnects_from = guard.now;
        }
    }

    /// Notes input that the parser has just received. Work `is_undecided` if it waits for this input.
    pub(super) fn handle_input(
        &mut self,
        guard: &Guard,
        session: &Session,
        bytes: &[u8],
        received: u64,
        is_undecided: bool,
        has_spare_memory: bool,
    ) {
        let start = std::mem::replace(&mut self.received, received);
        if !guard.covers(session) {
            return;
        }
        let follows_silence = start > self.start && self.silent_since + SILENCE_MIN <= guard.now;
        self.input_at = guard.now;
        self.is_cut_short = !bytes.ends_with(b"\n");
        self.is_sent |=
            self.stage != Stage::New && (follows_silence || bytes.eq_ignore_ascii_case(KEEP_ALIVE));
        // A keep-alive must not hide the resend that follows it.
        if !follows_silence || bytes.len() >= HEAD_BYTES {
            self.silent_since = guard.now;
        }
        self.reads_on &= has_spare_memory;
        if self.stage == Stage::New && !is_undecided {
            self.attempt.head = self.attempt.head.extended(bytes);
        } else if follows_silence {
            // A pool hands out a connection again after its timeout, although the daemon still works on it.
            self.later = Some((start, Attempt::with_head(bytes)));
        }
        if let Some((start, attempt)) = self.later {
            let attempt = guard.extended(session, attempt, bytes);
            let found = self.compare(guard, session, (start, attempt), false);
            self.later = (!matches!(found, Match::Resend(_))).then_some((start, attempt));
        }
        if self.is_sent {
            return;
        }
        self.attempt = guard.extended(session, self.attempt, bytes);
        if let Stage::Slow(key) = self.stage
            && let Some(entry) = guard.overdue.write().get_mut(key)
        {
            let Entry { content, is_lone, bytes, .. } = self.entry();
            *entry = Entry { content, is_lone, bytes, ..*entry };
        }
    }

    /// Compares a part of the input with the listed pipelines, and marks it if it is a resend.
    fn compare(&mut self, guard: &Guard, session: &Session, part: Part, is_unreadable: bool) -> Match {
        let (start, attempt) = part;
        if guard.overdue.read().is_empty() || mutated!(guard, ResendApplied) {
            return Match::None;
        }
        let until = guard.now + guard.client_timeout;
        let key = key_of(session, attempt.head, guard.now);
        let found =
            guard.overdue.write().take_original(key, attempt, is_unreadable, until + RESEND_DELAY_MAX);
        if let Match::Resend(original) = found {
            self.mark_resend(guard, start, original);
        }
        found
    }

    fn mark_resend(&mut self, guard: &Guard, start: u64, original: Entry) {
        let end = start + original.bytes;
        // An earlier resend on this connection may still be waiting for its turn.
        let start = self.resend.map_or(start, |earlier| earlier.start);
        self.resend = Some(Resend { start, end, until: guard.now + guard.client_timeout });
    }

    /// Like [`Self::compare`], for the pipelines whose threads may not have seen their clients give up yet.
    fn compare_with_threads(&mut self, guard: &mut Guard, at: &mut Start, (start, attempt): Part) -> Match {
        if guard.progress.is_alone() || mutated!(guard, ResendOutrunsClose) {
            return Match::None;
        }
        let Start { session, deadline, .. } = *at;
        let since = *self.awaits_threads_since.get_or_insert(guard.now);
        let key = key_of(session, attempt.head, since);
        let multiplexes = session.library.multiplexes;
        let original =
            guard.progress.find_unsettled(since, |open| open.possible_original(key, attempt, multiplexes));
        let Some(original) = original else { return Match::None };
        if guard.now + deadline.saturating_since(since) / RUNNING_SHARE < deadline {
            at.alarms.insert((guard.now + THREADS_POLL_PERIOD, session.client.id, Alarm::Resume));
            return Match::Undecided;
        }
        // Only the stalled thread can tell. `UNCERTAIN` is true either way, whereas `TRYAGAIN` would deny the original.
        self.mark_resend(guard, start, original);
        Match::Resend(original)
    }

    /// Like [`Self::compare`], for input whose first command is about to run. It is undecided only while more may arrive.
    fn compare_at_start(&mut self, guard: &mut Guard, at: &mut Start, part: Part) -> Match {
        // A thread lists a pipeline before it withdraws the open write, so this order of lookups misses neither.
        let found = self.compare_with_threads(guard, at, part);
        if !matches!(found, Match::None) {
            return found;
        }
        let found = self.compare(guard, at.session, part, false);
        if !matches!(found, Match::Undecided) {
            return found;
        }
        // A silence says nothing while the gateway does not read.
        if at.input.is_paused {
            self.input_at = guard.now;
        }
        self.reads_on = at.has_spare_memory;
        if at.wants_input {
            let may_continue = self.is_cut_short || guard.now < self.input_at + PIECE_GAP_MAX;
            if may_continue { Match::Undecided } else { Match::None }
        } else if at.has_closed && !self.is_cut_short {
            Match::None
        } else {
            self.compare(guard, at.session, part, true)
        }
    }

    /// Decides whether work that is about to begin is the start of a resend. If that is undecided, sets an alarm.
    #[inline]
    pub(super) fn check(&mut self, guard: &mut Guard, at: &mut Start) -> Match {
        let mut found = Match::None;
        // A short head grows up to the first write, so that it covers a transaction that arrives command by command.
        if self.stage == Stage::New && (at.writes || self.attempt.head.is_full()) {
            found = self.compare_at_start(guard, at, (self.start, self.attempt));
            if !matches!(found, Match::Undecided) {
                self.stage = Stage::Compared;
                self.lone_bytes = at.is_lone_unit.then(|| self.pipeline_bytes());
                self.reads_on = false;
            }
        } else if let Some(later) = self.later.filter(|it| it.0 < at.input.parser.position()) {
            found = self.compare_at_start(guard, at, later);
            self.later.take_if(|_| !matches!(found, Match::Undecided));
        }
        if !matches!(found, Match::Undecided) {
            self.awaits_threads_since = None;
        } else if self.review_at <= guard.now {
            self.review_at = guard.now + PIECE_GAP_MAX;
            at.alarms.insert((self.review_at, at.session.client.id, Alarm::Resume));
        }
        found
    }

    /// Lists the pipeline if the work that begins now may end after the timeout of an unknown library.
    pub(super) fn list_if_slow(
        &mut self,
        guard: &Guard,
        session: &Session,
        arrival: &Arrival,
        deadline: Instant,
        has_spare_memory: bool,
    ) {
        if session.library.is_known() || !guard.covers(session) {
            return;
        }
        let key = key_of(session, self.attempt.head, arrival.sent_at + guard.client_timeout);
        let is_changed = match self.stage {
            // The deadline of a large request is extended while it makes progress.
            Stage::Compared => key.due < deadline || self.pipeline_bytes() >= PIECE_BYTES_MIN as u64,
            // Only the pipeline's own input postpones its timeout.
            Stage::Slow(old) => old != key && guard.now < old.due && !self.is_sent,
            _ => false,
        };
        if is_changed {
            self.relist(guard, key, self.entry());
            self.stage = Stage::Slow(key);
        }
        if let Stage::Slow(key) = self.stage {
            self.reads_on = key.due <= guard.now + READING_TIME && has_spare_memory;
        }
    }

    /// Shows the other threads a pipeline that `thread` would list if its client closed the connection now.
    pub(super) fn publish(
        &mut self,
        guard: &Guard,
        session: &Session,
        arrival: &Arrival,
        thread: usize,
        is_gone: bool,
    ) {
        let (due, until) = if self.stage == Stage::Unread {
            let due = arrival.sent_at + guard.client_timeout;
            (due, Some(due + RESEND_DELAY_MAX))
        } else {
            (arrival.timeout_at(), None)
        };
        let is_open = matches!(self.stage, Stage::Compared | Stage::Slow(_) | Stage::Unread)
            && arrival.may_have_written()
            && !is_gone;
        let open = is_open.then(|| OpenWrite {
            thread,
            key: key_of(session, self.attempt.head, due),
            entry: Entry { until, ..self.entry() },
        });
        if open != self.open_write {
            guard.progress.publish(guard.now, std::mem::replace(&mut self.open_write, open), open);
        }
    }

    /// Follows the end of the pipeline and of the connection.
    pub(super) fn review(
        &mut self,
        guard: &Guard,
        session: &Session,
        arrival: &Arrival,
        life: &Life,
        input: &Input,
        has_ended: bool,
    ) {
        let now = guard.now;
        let has_closed = life.has_closed() || life.is_abandoned();
        let has_given_up = arrival.has_timed_out || life.is_abandoned() && arrival.timeout_at() <= now;
        let has_written = arrival.may_have_written();
        let unlist = |key| {
            guard.overdue.write().remove(key);
            Stage::Finished
        };
        let abandon = || {
            let key = key_of(session, self.attempt.head, now);
            let entry = Entry { until: Some(now + RESEND_DELAY_MAX), refusals_left: 1, ..self.entry() };
            self.relist(guard, key, entry);
            Stage::Abandoned(key)
        };
        let due = || arrival.sent_at + guard.client_timeout;
        self.stage = match self.stage {
            Stage::Compared | Stage::Slow(_) if has_given_up && has_written => abandon(),
            Stage::Compared if has_ended => {
                let is_late = session.library.times_pipelines() && due() <= now + READING_TIME;
                if is_late && has_written { Stage::Unread } else { Stage::Finished }
            }
            // A client that has read its replies keeps the connection, or closes it at a time unrelated to its timeout.
            Stage::Unread if has_closed && (due()..due() + RESEND_DELAY_MAX).contains(&now) => abandon(),
            Stage::Slow(key) if has_ended && (now + READING_TIME < key.due || !has_written || has_closed) => {
                unlist(key)
            }
            Stage::Slow(key) if has_ended => {
                self.note_late_end(guard, key);
                Stage::Late(key)
            }
            // A client that closes after the last reply has waited for it.
            Stage::Late(key) if has_closed => unlist(key),
            // The write was cancelled in time, so a resend applies it for the first time.
            Stage::Abandoned(key) if !has_written => unlist(key),
            stage => stage,
        };
        if input.is_paused {
            self.silent_since = now;
        }
    }
}
