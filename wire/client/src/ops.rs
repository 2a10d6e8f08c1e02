//! The table of pending operations, a slab whose entries (places) are reused.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, GroupId, HistoryId, SessionId};
use haystack_wire::link::LinkId;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::Query;

use super::calls::Data;
use super::download::Wrapping;
use super::operation::{OpId, Operation, Work};
use crate::error::{Ticket, Wait};

/// Bits of a request ID that hold the table index.
const PLACE_BITS: u32 = 20;
/// Bits of a request ID that hold the attempt number.
const ATTEMPT_BITS: u32 = 6;
/// The number of attempts that request IDs can distinguish. An attempt that is still unanswered when its number is
/// reused counts as lost.
const ATTEMPTS: u32 = 1 << ATTEMPT_BITS;
/// The generation gets the remaining bits of a request ID, which is a 62-bit varint.
const GENERATION_MASK: u64 = (1 << (62 - PLACE_BITS - ATTEMPT_BITS)) - 1;

/// Identifies an operation by its table index, and by a generation that changes when the index is reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) place: u32,
    generation: u64,
}

impl Key {
    /// The operation's public ID.
    pub(super) const fn id(self) -> OpId {
        OpId(self.generation << PLACE_BITS | self.place as u64)
    }

    /// The inverse of [`Self::id`].
    pub(super) const fn of_id(OpId(id): OpId) -> Self {
        Self { place: (id & ((1 << PLACE_BITS) - 1)) as u32, generation: id >> PLACE_BITS }
    }

    /// The request ID of one attempt, below 2^62.
    pub(super) const fn request_id(self, attempt: u32) -> u64 {
        let attempt = (attempt % ATTEMPTS) as u64;
        (self.generation << ATTEMPT_BITS | attempt) << PLACE_BITS | self.place as u64
    }

    /// Splits a request ID into the operation and the attempt number.
    pub(super) const fn of_request_id(request_id: u64) -> (Self, u32) {
        let place = (request_id & ((1 << PLACE_BITS) - 1)) as u32;
        let attempt = (request_id >> PLACE_BITS) as u32 % ATTEMPTS;
        (Self { place, generation: request_id >> (PLACE_BITS + ATTEMPT_BITS) & GENERATION_MASK }, attempt)
    }
}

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
    /// attempts. Set after a `Full` refusal or a transaction's final refusal, or
    /// when a split moves a transaction's keys.
    pub(super) is_fencing: bool,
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
            wrapping: Wrapping::Plain,
            first_wrapped: 0,
            link: None,
            retry: Duration::ZERO,
            backoff: Duration::ZERO,
            refusal: None,
            bytes,
        }
    }

    /// The ticket of this write, once it has a sequence number. For a `Resolve`, the ticket being resolved.
    pub(super) fn ticket(&self) -> Option<Ticket> {
        let key = match (&self.work, self.work.data()) {
            (Work::User(Operation::Write(write)), _) => write.key().clone(),
            (_, Some(Data::Transaction(coordinator))) => coordinator.home_key(),
            (_, Some(Data::Forward(forward))) => forward.key.clone(),
            (_, Some(Data::Large(run))) => run.home_key().clone(),
            _ => return self.work.resolves().cloned(),
        };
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

    /// The slots that a scan reads.
    pub(super) const fn scanned(&self) -> Option<SlotRange> {
        match (&self.work, self.work.data()) {
            (Work::User(Operation::Scan { slots, .. }), _)
            | (
                _,
                Some(Data::Query(
                    Query::List { slots, .. }
                    | Query::ListTyped { slots, .. }
                    | Query::Watch { slots, .. }
                    | Query::ChangesTyped { slots, .. },
                )),
            ) => Some(*slots),
            (_, Some(Data::Backup(request))) => Some(request.slots),
            _ => None,
        }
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
        let bit = 1 << (attempt % ATTEMPTS);
        let was_open = self.open & bit != 0;
        self.open &= !bit;
        was_open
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

#[derive(Debug)]
struct Place {
    generation: u64,
    op: Option<Op>,
}

/// The table of pending operations.
#[derive(Debug, Default)]
pub(super) struct Ops {
    places: Vec<Place>,
    free: Vec<u32>,
}

impl Ops {
    /// Adds an operation, reusing a free entry if there is one.
    ///
    /// # Panics
    /// If a request ID cannot address the entry. The client's limits prevent that.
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

    /// The key of the operation at this table index.
    pub(super) fn key_at(&self, place: u32) -> Option<Key> {
        let entry = self.places.get(place as usize)?;
        entry.op.as_ref().map(|_| Key { place, generation: entry.generation })
    }

    /// Removes an operation, which invalidates its request IDs. Returns its group.
    pub(super) fn remove(&mut self, key: Key) -> Option<GroupId> {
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
        let entry = &mut self.places[key.place as usize];
        entry.generation = (entry.generation + 1) & GENERATION_MASK;
        self.free.push(key.place);
        entry.op.take()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (Key, &mut Op)> {
        self.places.iter_mut().enumerate().filter_map(|(place, entry)| {
            entry.op.as_mut().map(|op| (Key { place: place as u32, generation: entry.generation }, op))
        })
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
    use crate::operation::Operation;
    use haystack_wire::codec::VARINT_MAX;

    fn op() -> Op {
        Op::new(Work::User(Operation::get("k")), Instant::ZERO, GroupId(0))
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
        let mut ops = Ops::default();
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
