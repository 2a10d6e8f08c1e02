//! The table of pending operations and their timers. It is a slab whose entries (places) are reused.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, GroupId, HistoryId, SessionId};
use haystack_wire::link::LinkId;
use haystack_wire::message::client::Refusal;
use haystack_wire::time::earliest;

use crate::coordinator::Coordinator;
use crate::error::{Error, Ticket, Wait};
use crate::key::{ATTEMPTS, GENERATION_MASK, Key, PLACE_BITS};
use crate::large::Run;
use crate::participants::Participants;
use crate::step::Step;
use crate::wheel::Wheel;
use crate::work::Work;

/// How often the client checks its spare sessions and saved `Finish` calls for expiry, while it has any.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// The state of a pending operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The operation is in no queue, and is about to be routed.
    Idle,
    /// Waiting for a daemon or a map.
    Parked(Wait),
    /// The operation waits in its group's queue for a session, or for room in the session's window.
    Queued,
    /// Waiting for space in this link's send window.
    Blocked(LinkId),
    /// The operation was sent at this time, and awaits a reply until its retry time.
    Sent(Instant),
    /// Backing off before the next attempt.
    BackingOff,
    /// A transaction that waits for its participants.
    Waiting,
    /// A transaction that has locked nothing yet, because other transactions have too many participants.
    Deferred,
    /// The operation has its answer, and fetches the long values in it.
    Downloading,
}

/// The cluster and partition history in which an operation is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bound {
    pub(super) cluster: ClusterId,
    pub(super) history: HistoryId,
}

impl Bound {
    /// Binds an operation to a cluster only, so that it survives a change of history.
    pub(super) const fn any_history(cluster: ClusterId) -> Self {
        Self { cluster, history: HistoryId(u64::MAX) }
    }
}

/// How an operation's attempts are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wrapping {
    Plain,
    /// Holds the number of downloads begun so far.
    Wrapped(u8),
}

/// A pending operation.
#[derive(Debug)]
pub(super) struct Op {
    pub(super) work: Work,
    pub(super) state: State,
    pub(super) deadline: Instant,
    /// The time of the next retry, if that is before the deadline.
    pub(super) wake: Instant,
    /// The group that the operation is routed to.
    pub(super) group: GroupId,
    /// The history of `group`, according to the partition map.
    pub(super) history: HistoryId,
    /// The history in which the session and sequence number are valid. The operation fails if that history ends.
    pub(super) bound: Option<Bound>,
    /// The session and sequence number, which all retries reuse. For a `Close`, this is the session's first unused
    /// number.
    pub(super) session: Option<(SessionId, u64)>,
    /// The `ack_below` of the latest attempt.
    pub(super) ack_below: u64,
    pub(super) attempts: u32,
    pub(super) first_sent: Option<Instant>,
    /// How many times the operation has switched daemons since its leader was last known.
    pub(super) turns: u32,
    /// Attempts that had no answer in time.
    pub(super) silences: u32,
    /// Whether the latest attempt has timed out and the retry is deferred until another operation's probe of the group
    /// is answered.
    pub(super) awaits_probe: bool,
    /// Refusals that were retried at once, without back-off.
    pub(super) immediate_retries: u32,
    /// A bitmap of the unanswered attempts, indexed by the attempt number modulo 64.
    open: u64,
    /// Whether an unanswered attempt's bit in `open` was reused. From then on, no refusal can prove that the write was
    /// not appended.
    lost: bool,
    /// Whether further attempts send a `Resolve` instead of the write, to learn or fence the outcome of unanswered
    /// attempts. Set after a final refusal, or when a split moves a transaction's keys, or moves a key away from its session.
    pub(super) is_fencing: bool,
    /// That final refusal. It becomes the result if the fence shows that no other attempt has applied.
    pub(super) fenced_for: Option<Refusal>,
    /// The attempts with lower numbers had a sequence number that has been fenced and replaced.
    first_valid: u8,
    pub(super) wrapping: Wrapping,
    /// The number of the first wrapped attempt, modulo 64.
    pub(super) first_wrapped: u8,
    /// The link of the latest attempt.
    pub(super) link: Option<LinkId>,
    /// How long the next attempt waits for its answer.
    pub(super) retry: Duration,
    /// The latest back-off, which the next refusal doubles. Zero before the first refusal.
    pub(super) backoff: Duration,
    pub(super) refusal: Option<Refusal>,
    /// The size of the operation's keys and values, which counts towards the client's byte limit.
    pub(super) bytes: usize,
}

impl Op {
    #[inline(always)]
    pub(super) fn new(work: Work, deadline: Instant, group: GroupId) -> Self {
        let bytes = work.bytes();
        Self {
            work,
            state: State::Idle,
            deadline,
            wake: deadline,
            group,
            history: HistoryId(0),
            bound: None,
            session: None,
            ack_below: 0,
            attempts: 0,
            first_sent: None,
            turns: 0,
            silences: 0,
            awaits_probe: false,
            immediate_retries: 0,
            open: 0,
            lost: false,
            is_fencing: false,
            fenced_for: None,
            first_valid: 0,
            wrapping: Wrapping::Plain,
            first_wrapped: 0,
            link: None,
            retry: Duration::ZERO,
            backoff: Duration::ZERO,
            refusal: None,
            bytes,
        }
    }

    /// An operation that has not been routed yet.
    #[inline]
    pub(super) fn unrouted(work: Work, deadline: Instant, bound: Option<Bound>) -> Self {
        Self { bound, ..Self::new(work, deadline, GroupId::DIRECTORY) }
    }

    pub(super) fn coordinator(&mut self) -> Option<&mut Coordinator> {
        if let Work::Commit(coordinator) = &mut self.work { Some(coordinator) } else { None }
    }

    pub(super) fn participants(&mut self) -> Option<&mut Participants> {
        self.coordinator()?.participants.as_deref_mut()
    }

    pub(super) fn run(&mut self) -> Option<&mut Run> {
        if let Work::Large(run) = &mut self.work { Some(run) } else { None }
    }

    /// Adds `delay` to the deadline, unless that had passed at `since`, as it has if the caller has given up. The timer
    /// may stay as it is, since it is armed again if it fires early.
    pub(super) fn postpone_deadline(&mut self, since: Instant, delay: Duration) {
        if self.deadline <= since {
            return;
        }
        // Such an operation has no retry. It would get one if its timer became due before its deadline.
        if self.wake >= self.deadline {
            self.wake += delay;
        }
        self.deadline += delay;
    }

    /// Extends a large commit's deadline, unless its caller has given up.
    pub(super) fn note_progress(&mut self, now: Instant) {
        if let Some(timeout) = self.run().map(|run| run.timeout).filter(|_| now < self.deadline) {
            self.deadline = now + timeout;
        }
    }

    /// Moves a large commit on, after its `Open` or a `Stage` has succeeded.
    pub(super) fn on_large_step(&mut self, now: Instant, is_stage: bool) -> Step {
        if is_stage && self.run().is_some_and(|run| run.is_advancing(now)) {
            self.note_progress(now);
        }
        // The decision is valid only in the history in which the primary partition has its parts.
        if self.work.needs_session()
            && let Some(bound) = &mut self.bound
        {
            bound.history = self.history;
        }
        Step::Reroute
    }

    /// Makes the next attempt go to another daemon.
    pub(super) const fn switch_daemon(&mut self) {
        self.turns = self.turns.wrapping_add(1);
    }

    /// The error of an operation whose history has been superseded by `history`.
    pub(super) fn forked(&self, history: HistoryId) -> Error {
        // A `Resolve` asks about a write whose outcome is unknown, and the old history can no longer tell.
        let maybe_applied = self.is_resolve() || self.may_be_appended();
        Error::HistoryForked { history, ticket: self.ticket(), maybe_applied }
    }

    /// The ticket of this write, once it has a sequence number. For a `Resolve`, the ticket being resolved.
    pub(super) fn ticket(&self) -> Option<Ticket> {
        let Some(key) = self.work.primary_key() else { return self.work.resolves().cloned() };
        let (session, seq) = self.session?;
        Some(Ticket { cluster: self.bound?.cluster, session, seq, key })
    }

    pub(super) const fn is_resolve(&self) -> bool {
        self.work.resolves().is_some()
    }

    /// Whether the operation is backing off after a refusal that a newer map or a new leader could fix.
    pub(super) const fn awaits_news(&self) -> bool {
        matches!(self.state, State::BackingOff)
            && matches!(
                self.refusal,
                Some(
                    Refusal::NotLeader
                        | Refusal::NotReady
                        | Refusal::WrongGroup { .. }
                        | Refusal::HistoryForked { .. }
                )
            )
    }

    /// Counts a newly sent attempt and marks it as unanswered.
    pub(super) const fn begin_attempt(&mut self) {
        let bit = 1 << (self.attempts % ATTEMPTS);
        self.lost |= self.open & bit != 0;
        self.open |= bit;
        self.attempts = self.attempts.saturating_add(1);
    }

    /// Records that an attempt's reply shows it was not appended to the log. Returns whether this was the first such
    /// reply to that attempt.
    pub(super) const fn end_attempt(&mut self, attempt: u32) -> bool {
        if self.is_void(attempt) {
            return false;
        }
        let bit = 1 << (attempt % ATTEMPTS);
        let was_open = self.open & bit != 0;
        self.open &= !bit;
        was_open
    }

    /// Forgets all attempts, after a fence has shown that none can apply. Returns false if later attempts could not be told
    /// from them.
    pub(super) const fn void_attempts(&mut self) -> bool {
        if self.attempts >= ATTEMPTS / 2 {
            return false;
        }
        self.first_valid = self.next_attempt();
        self.open = 0;
        true
    }

    /// Whether a reply may concern a replaced sequence number, and so cannot show that the write has failed. An attempt that
    /// reuses such a request ID counts as unanswered, which is always safe.
    pub(super) const fn is_void(&self, attempt: u32) -> bool {
        attempt < self.first_valid as u32
    }

    /// Whether any attempt may have been appended to the log, or may still be appended.
    pub(super) const fn may_be_appended(&self) -> bool {
        self.open != 0 || self.lost
    }

    /// The number that the next attempt's request ID will have.
    pub(super) const fn next_attempt(&self) -> u8 {
        (self.attempts % ATTEMPTS) as u8
    }

    /// Whether an attempt of a wrapped operation was wrapped itself. Once numbers are reused, all count as wrapped.
    pub(super) const fn is_wrapped(&self, attempt: u32) -> bool {
        attempt >= self.first_wrapped as u32 || self.attempts > ATTEMPTS
    }

    /// Whether an attempt's number is that of the last one sent.
    pub(super) const fn is_last(&self, attempt: u32) -> bool {
        self.attempts.wrapping_sub(1) % ATTEMPTS == attempt
    }

    /// The time at which an attempt was sent, if known. Only two times are kept: the latest attempt's, and the first
    /// attempt's, since a slow cluster answers that one after it has been retried.
    pub(super) const fn sent(&self, attempt: u32) -> Option<Instant> {
        match self.state {
            State::Sent(since) if self.is_last(attempt) => Some(since),
            _ if attempt == 0 && self.attempts <= ATTEMPTS => self.first_sent,
            _ => None,
        }
    }
}

/// A pending operation with its timer.
pub(super) struct Entry<'a> {
    pub(super) key: Key,
    pub(super) op: &'a mut Op,
    wheel: &'a mut Wheel,
}

impl Entry<'_> {
    /// Sets the time of the next attempt. The timer fires at the deadline if that is earlier.
    pub(super) fn wake_at(&mut self, wake: Instant) {
        self.op.wake = wake;
        self.arm(wake.min(self.op.deadline));
    }

    /// Enters a state in which only the deadline is timed.
    pub(super) fn wait_in(&mut self, state: State) {
        self.op.state = state;
        self.wake_at(self.op.deadline);
    }

    pub(super) fn back_off_until(&mut self, wake: Instant) {
        self.op.state = State::BackingOff;
        self.wake_at(wake);
    }

    pub(super) fn arm(&mut self, at: Instant) {
        self.wheel.arm(self.key.place, at);
    }

    pub(super) fn disarm(&mut self) {
        self.wheel.disarm(self.key.place);
    }
}

#[derive(Debug)]
struct Place {
    generation: u64,
    op: Option<Op>,
}

/// The table of pending operations.
pub(super) struct Ops {
    places: Vec<Place>,
    free: Vec<u32>,
    /// One timer for each place.
    wheel: Wheel,
    /// Operations that wait for a daemon or a map.
    pub(super) parked: VecDeque<Key>,
    next_sweep: Option<Instant>,
}

impl Ops {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            places: Vec::new(),
            free: Vec::new(),
            wheel: Wheel::new(now),
            parked: VecDeque::new(),
            next_sweep: None,
        }
    }

    /// Adds an operation, reusing a free entry if there is one.
    ///
    /// # Panics
    /// If a request ID cannot address the entry. The client's limits prevent that.
    #[inline]
    pub(super) fn insert(&mut self, op: Op) -> Key {
        let place = self.free.pop().unwrap_or_else(|| {
            self.places.push(Place { generation: 0, op: None });
            (self.places.len() - 1) as u32
        });
        assert!(place < 1 << PLACE_BITS, "more operations than marks");
        let entry = &mut self.places[place as usize];
        entry.op = Some(op);
        Key { place, generation: entry.generation }
    }

    /// The operation, if it is still under way.
    pub(super) fn get(&self, key: Key) -> Option<&Op> {
        let entry = self.places.get(key.place as usize)?;
        entry.op.as_ref().filter(|_| entry.generation == key.generation)
    }

    /// The operation, if it is still under way.
    pub(super) fn get_mut(&mut self, key: Key) -> Option<&mut Op> {
        let entry = self.places.get_mut(key.place as usize)?;
        entry.op.as_mut().filter(|_| entry.generation == key.generation)
    }

    /// Like [`get_mut`](Self::get_mut), with the operation's timer.
    pub(super) fn entry(&mut self, key: Key) -> Option<Entry<'_>> {
        let place = self.places.get_mut(key.place as usize)?;
        let op = place.op.as_mut().filter(|_| place.generation == key.generation)?;
        Some(Entry { key, op, wheel: &mut self.wheel })
    }

    /// Takes the timer of an operation that is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Key> {
        loop {
            let place = self.wheel.pop(now)?;
            if let Some(&Place { generation, op: Some(_) }) = self.places.get(place as usize) {
                return Some(Key { place, generation });
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.wheel.next(), self.next_sweep])
    }

    pub(super) fn schedule_sweep(&mut self, now: Instant) {
        self.next_sweep.get_or_insert(now + SWEEP_INTERVAL);
    }

    /// Takes the timer of the sweep, if it is due.
    pub(super) fn take_sweep(&mut self, now: Instant) -> bool {
        self.next_sweep.take_if(|due| *due <= now).is_some()
    }

    /// Removes an operation and its timer, which invalidates its request IDs. Returns its group.
    pub(super) fn remove(&mut self, key: Key) -> Option<GroupId> {
        self.wheel.disarm(key.place);
        let group = self.get(key)?.group;
        let entry = &mut self.places[key.place as usize];
        entry.generation = (entry.generation + 1) & GENERATION_MASK;
        self.free.push(key.place);
        entry.op = None;
        Some(group)
    }

    /// Like [`remove`](Self::remove), but returns the whole operation.
    pub(super) fn take(&mut self, key: Key) -> Option<Op> {
        self.get(key)?;
        self.wheel.disarm(key.place);
        let entry = &mut self.places[key.place as usize];
        entry.generation = (entry.generation + 1) & GENERATION_MASK;
        self.free.push(key.place);
        entry.op.take()
    }

    pub(super) fn for_each(&mut self, mut visit: impl FnMut(Entry<'_>)) {
        for (place, Place { generation, op }) in (0..).zip(&mut self.places) {
            if let Some(op) = op {
                visit(Entry { key: Key { place, generation: *generation }, op, wheel: &mut self.wheel });
            }
        }
    }

    /// The keys of the operations that match.
    pub(super) fn matching(&self, matches: impl Fn(&Op) -> bool) -> Vec<Key> {
        self.iter().filter(|(_, op)| matches(op)).map(|(key, _)| key).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Key, &Op)> {
        self.places.iter().enumerate().filter_map(|(place, entry)| {
            entry.op.as_ref().map(|op| (Key { place: place as u32, generation: entry.generation }, op))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haystack_wire::codec::VARINT_MAX;

    fn op() -> Op {
        Op::new(Work::Open, Instant::ZERO, GroupId(0))
    }

    #[test]
    fn a_request_id_encodes_operation_and_attempt_and_fits_a_varint() {
        for (place, generation, attempt) in
            [(0, 0, 0), (5, 9, 63), ((1 << PLACE_BITS) - 1, GENERATION_MASK, 7)]
        {
            let key = Key { place, generation };
            assert!(key.request_id(attempt) <= VARINT_MAX);
            assert_eq!(Key::of_request_id(key.request_id(attempt)), (key, attempt));
            assert_eq!(Key::of_request_id(key.request_id(attempt + 64)), (key, attempt));
        }
    }

    #[test]
    fn a_reused_entry_does_not_match_an_old_request_id() {
        let mut ops = Ops::new(Instant::ZERO);
        let old = ops.insert(op());
        assert!(ops.remove(old).is_some());
        let new = ops.insert(op());
        assert_eq!(new.place, old.place);
        assert_ne!(new.id(), old.id());
        assert!(ops.get(old).is_none() && ops.remove(old).is_none());
        assert!(ops.get(new).is_some());
    }

    #[test]
    fn a_write_may_be_appended_until_every_attempt_is_refused() {
        let mut op = op();
        assert!(!op.may_be_appended());
        op.begin_attempt();
        op.begin_attempt();
        assert!(op.end_attempt(0));
        assert!(op.may_be_appended());
        assert!(!op.end_attempt(0), "one attempt is refused once");
        assert!(op.end_attempt(1));
        assert!(!op.may_be_appended());
    }

    #[test]
    fn a_write_stays_possibly_appended_after_its_attempt_numbers_wrap() {
        let mut op = op();
        (0..65).for_each(|_| op.begin_attempt());
        (0..64).for_each(|attempt| {
            op.end_attempt(attempt);
        });
        assert!(op.may_be_appended());
    }
}
