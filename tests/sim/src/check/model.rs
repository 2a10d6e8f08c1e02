//! A deliberately simple model of a partition's state machine, against which the store is checked.

mod blind_write;
mod calls;
pub(crate) mod collections;
mod deliveries;
mod fields;
mod flush;
pub(crate) mod large;
mod leases;
pub(crate) mod listings;
pub(crate) mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{Epoch, GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::blind_write::BlindWrite;
use haystack_wire::message::client::{
    Command, Effect, Expect, Outcome, Refusal, SESSION_WINDOW, Versioned, Write,
};
use haystack_wire::message::data::{
    Call, Change, EventKind, Expiry, Kind, Remote, Transaction, TransactionId, Verdict, passes_on, unstamp,
};
use haystack_wire::message::flush::Flush;
use haystack_wire::message::forward::{Number, Receipt};
use haystack_wire::message::large::LargeCall;
use haystack_wire::slot::slot_of;
use haystack_wire::unlisted_variant;

/// The deadline that an entry with this time stamp sets.
fn deadline(expiry: Expiry, clock: u64) -> Option<u64> {
    match expiry {
        Expiry::Keep | Expiry::Never => None,
        Expiry::After(ms) | Expiry::At { ttl_ms: ms, .. } => Some(clock + 1000 * ms),
        Expiry::Since { time, ttl_ms, .. } => {
            Some((time.min(clock + 1_000_000) + 1000 * ttl_ms).max(clock + 1))
        }
    }
}

#[derive(Debug, Default)]
struct Session {
    ack_below: u64,
    /// Cached replies by sequence number. The key's slot determines which partition keeps a reply after a split.
    replies: BTreeMap<u64, (Slot, Outcome)>,
}

/// An operation that has a session and a sequence number.
#[derive(Clone, Copy, Debug)]
enum SessionOp<'a> {
    Write(&'a Write),
    Execute(&'a Transaction, &'a [Remote], &'a [Receipt]),
    Decide(TransactionId),
    Flush(&'a Flush),
    Add(&'a BlindWrite),
    Fence(Slot),
}

impl<'a> SessionOp<'a> {
    fn slot(self) -> Slot {
        match self {
            Self::Fence(slot) => slot,
            Self::Decide(id) => id.primary,
            Self::Flush(flush) => flush.slot,
            Self::Add(write) => slot_of(&write.key),
            Self::Write(write) => slot_of(write.key()),
            Self::Execute(transaction, ..) => transaction.primary().map_or(Slot(0), |(_, slot)| slot),
        }
    }

    /// The keys that block this operation if a transaction has locked them.
    fn keys(self) -> Vec<&'a Bytes> {
        match self {
            Self::Fence(_) | Self::Decide(_) | Self::Flush(_) => Vec::new(),
            Self::Write(write) => vec![write.key()],
            Self::Add(write) => vec![&write.key],
            Self::Execute(transaction, remote, _) => {
                let is_local = |key: &&Bytes| remote.iter().all(|remote| remote.key != *key);
                transaction.keys().map(|(key, _)| key).filter(is_local).collect()
            }
        }
    }
}

/// Coverage counters for rare events in the log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rare {
    /// Duplicate entries that were answered with the cached reply.
    pub(crate) duplicates: u64,
    /// Fences that arrived before their operation, and so prevented it from ever being applied.
    pub(crate) never_applies: u64,
    /// Fences that found their operation already applied.
    pub(crate) resolved: u64,
    /// Entries whose session had expired.
    pub(crate) expired: u64,
    /// Entries whose sequence number was below their session's deduplication window.
    pub(crate) below_window: u64,
    /// Entries rejected because of an earlier fence.
    pub(crate) fenced: u64,
    /// Sessions ended by the leader.
    pub(crate) sessions_ended: u64,
    /// Sessions closed by their clients.
    pub(crate) sessions_closed: u64,
    pub(crate) keys_expired: u64,
    pub(crate) fields_expired: u64,
    /// The most fields that one entry has removed one by one.
    pub(crate) largest_expiry: u64,
    pub(crate) keys_evicted: u64,
    pub(crate) keys_flushed: u64,
    /// Keys of unacknowledged deliveries that have changed with their queues.
    pub(crate) deliveries_changed: u64,
    /// Ordinary commits that have stored a listing.
    pub(crate) listings_guarded: u64,
    /// Blind writes that changed their key.
    pub(crate) blind_writes: u64,
    /// Collections that a rename has moved to another slot, and strings that it has moved to another key.
    pub(crate) adopted_collections: u64,
    pub(crate) adopted_strings: u64,
    /// Entries that locked keys.
    pub(crate) prepares: u64,
    /// Entries refused because a key was locked.
    pub(crate) blocked: u64,
    /// Locks that a split moved.
    pub(crate) locks_split: u64,
    /// Transaction updates that found their key locked by a duplicate Prepare.
    pub(crate) duplicate_locks: u64,
    /// Transaction recoveries that found a decision.
    pub(crate) recovered_commits: u64,
    /// Transaction recoveries that found no decision.
    pub(crate) recovered_aborts: u64,
    /// Sessions that the leader ended after delivering their transaction decisions to the participants.
    pub(crate) decisions_delivered: u64,
    /// Large commits that were decided.
    pub(crate) large_commits: u64,
    /// Large commits that were aborted while they were open.
    pub(crate) large_aborts: u64,
}

/// A change to a key.
#[derive(Clone, Debug)]
pub(crate) struct Changed {
    pub(crate) version: Version,
    pub(crate) kind: EventKind,
    /// The simulated time at which the first replica applied the change.
    pub(crate) time: u64,
    /// The index of the flush that made this deletion, or that next followed this expiry. The key may be freed later.
    pub(crate) flushed_at: Option<u64>,
}

/// The key changes of one log entry. For a transaction, the entry in its primary partition lists those of all partitions.
#[derive(Debug)]
pub(crate) struct Commit {
    /// The simulated time at which the first replica applied the entry.
    pub(crate) time: u64,
    pub(crate) changes: Vec<(Bytes, Change)>,
}

impl Commit {
    /// The checkers need not tell a deleted collection from an emptied one.
    fn now(changes: impl IntoIterator<Item = (Bytes, Change)>) -> Self {
        let plain =
            |(key, change)| (key, if matches!(change, Change::Emptied(_)) { Change::Delete } else { change });
        Self { time: crate::clock::time(), changes: changes.into_iter().map(plain).collect() }
    }
}

/// A key that a log entry has evicted.
#[derive(Debug)]
pub(crate) struct Eviction {
    pub(crate) group: GroupId,
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) had_ttl: bool,
    /// The simulated time at which the first replica applied the entry.
    pub(crate) time: u64,
}

/// An applied write. A CAS that failed its comparison counts too.
#[derive(Clone, Debug)]
pub(crate) struct Effective {
    pub(crate) index: u64,
    pub(crate) session: SessionId,
    pub(crate) seq: u64,
    pub(crate) write: Write,
}

/// The state that results from a log, including all earlier values.
#[derive(Debug)]
pub(crate) struct Model {
    group: GroupId,
    len: u64,
    /// Every change of each key, in log order. Log indexes continue across splits.
    keys: BTreeMap<Bytes, Vec<Changed>>,
    /// The highest entry timestamp, in microseconds.
    clock: u64,
    /// Whether the last entry passes its changes on to deliveries.
    passes_on: bool,
    deadlines: BTreeMap<Bytes, u64>,
    leases: BTreeMap<Bytes, leases::Lease>,
    collections: BTreeMap<Bytes, collections::Collection>,
    /// Each locked key's transaction, and the entry that locked it.
    locks: BTreeMap<Bytes, (TransactionId, Version)>,
    /// The keys that a flush has ever deleted.
    flushed: BTreeSet<Bytes>,
    pub(crate) large: large::State,
    /// The transactions that were evaluated.
    pub(crate) executed: BTreeMap<LogIndex, (Transaction, Verdict)>,
    /// The first slot that this group owns, if it came from a split.
    first: Slot,
    /// The last slot that this group owns.
    last: Slot,
    /// Each split's log index, and the first slot that it moved.
    given: Vec<(LogIndex, Slot)>,
    sessions: BTreeMap<SessionId, Session>,
    closed: BTreeSet<SessionId>,
    /// Writes in the order in which they took effect.
    pub(crate) writes: Vec<Effective>,
    /// The final outcome of each operation, by session and sequence number.
    effects: BTreeMap<(SessionId, u64), Outcome>,
    pub(crate) rare: Rare,
    /// The changes of the last entry, for its [`Commit`].
    committed: Vec<(Bytes, Change)>,
    /// The evictions of the last entry.
    pub(super) evictions: Vec<Eviction>,
}

impl Model {
    /// The empty state of `group`.
    pub(crate) fn new(group: GroupId) -> Self {
        Self {
            group,
            len: 0,
            keys: BTreeMap::new(),
            clock: 0,
            passes_on: false,
            deadlines: BTreeMap::new(),
            leases: BTreeMap::new(),
            collections: BTreeMap::new(),
            locks: BTreeMap::new(),
            flushed: BTreeSet::new(),
            large: large::State::default(),
            executed: BTreeMap::new(),
            first: Slot(0),
            last: Slot(u16::MAX),
            given: Vec::new(),
            sessions: BTreeMap::new(),
            closed: BTreeSet::new(),
            writes: Vec::new(),
            effects: BTreeMap::new(),
            rare: Rare::default(),
            committed: Vec::new(),
            evictions: Vec::new(),
        }
    }

    /// A key's value after applying all entries below `at`.
    pub(crate) fn get(&self, key: &[u8], at: u64) -> Option<Versioned> {
        let past = self.keys.get(key)?;
        let written = past.partition_point(|change| change.version.index.0 < at);
        match past.get(written.checked_sub(1)?)? {
            Changed { version, kind: EventKind::Put(value), .. } => {
                Some(Versioned { value: value.clone(), version: *version })
            }
            _ => None,
        }
    }

    /// All changes of each key.
    pub(crate) fn histories(&self) -> impl Iterator<Item = (&Bytes, &[Changed])> {
        self.keys.iter().map(|(key, past)| (key, &past[..]))
    }

    /// The pairs with keys greater than `after`, after applying all entries below `at`.
    pub(crate) fn pairs(&self, after: Option<&[u8]>, at: u64) -> impl Iterator<Item = (&Bytes, Versioned)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.keys
            .range::<[u8], _>((from, Bound::Unbounded))
            .filter(move |(key, _)| !self.has_moved(slot_of(key), at))
            .filter_map(move |(key, _)| Some((key, self.get(key, at)?)))
    }

    /// Whether a split below index `at` moved the slot to another group.
    fn has_moved(&self, slot: Slot, at: u64) -> bool {
        self.given.iter().any(|(stop, from)| stop.0 < at && slot >= *from)
    }

    /// Moves the slots from `at` upwards to the group `new`, after the entry at `stop`.
    pub(crate) fn split(&mut self, stop: LogIndex, at: Slot, new: GroupId) -> Self {
        let mut half = Self::new(new);
        half.len = stop.0 + 1;
        half.first = at;
        half.last = self.last;
        let past = self.keys.iter().filter(|(key, _)| slot_of(key) >= at && slot_of(key) <= self.last);
        half.keys.extend(past.map(|(key, past)| (key.clone(), past.clone())));
        half.clock = self.clock;
        half.deadlines = self.deadlines.extract_if(.., |key, _| slot_of(key) >= at).collect();
        half.leases = self.leases.extract_if(.., |key, _| slot_of(key) >= at).collect();
        half.collections = self.collections.extract_if(.., |key, _| slot_of(key) >= at).collect();
        half.locks = self.locks.extract_if(.., |key, _| slot_of(key) >= at).collect();
        half.flushed = self.flushed.extract_if(.., |key| slot_of(key) >= at).collect();
        half.large = self.large.split(at);
        self.rare.locks_split += half.locks.len() as u64;
        for (id, session) in &mut self.sessions {
            let replies = session.replies.extract_if(.., |_, (slot, _)| *slot >= at).collect();
            half.sessions.insert(*id, Session { ack_below: session.ack_below, replies });
        }
        self.last = Slot(at.0 - 1);
        self.given.push((stop, at));
        half
    }

    /// The last slot that this group owns.
    pub(crate) const fn last(&self) -> Slot {
        self.last
    }

    /// Whether the log contains an operation of feature level 3.
    pub(crate) const fn is_timed(&self) -> bool {
        self.clock > 0
    }

    /// Whether a transaction has locked any key.
    pub(crate) fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Skips the index of a stop-sign.
    pub(crate) const fn pass(&mut self) {
        self.len += 1;
    }

    /// The operation's outcome, if it was applied or fenced.
    pub(crate) fn effect(&self, session: SessionId, seq: u64) -> Option<&Outcome> {
        self.effects.get(&(session, seq))
    }

    /// Takes the changes made by the last entry.
    pub(crate) fn take_commit(&mut self) -> Option<Commit> {
        let changes = std::mem::take(&mut self.committed);
        (!changes.is_empty()).then(|| Commit::now(changes))
    }

    /// Applies the next entry.
    pub(crate) fn apply(&mut self, entry: &Bytes) {
        let index = self.len;
        self.len += 1;
        let (time, body) = unstamp(entry).unwrap_or((0, entry));
        self.passes_on = passes_on(entry);
        let body = entry.slice_ref(body);
        if !self.leases.is_empty() && matches!(decode_whole(&body, "call"), Ok(Call::Resume { .. })) {
            self.resume_leases(time);
        }
        self.clock = self.clock.max(time);
        self.expire(index);
        if let Some(call) = LargeCall::of(&body) {
            self.large_call(index, call);
        } else if Kind::of(&body) == Kind::Call {
            self.call(index, decode_whole(&body, "call").expect("leaders append only valid calls"));
        } else {
            self.command(index, &body);
        }
    }

    fn command(&mut self, index: u64, body: &Bytes) -> Outcome {
        match decode_whole::<Command>(body, "command") {
            Err(_) => Outcome::Refused(Refusal::Malformed),
            Ok(Command::OpenSession | Command::OpenSessionAs(_)) => {
                let session = SessionId { group: self.group, index: LogIndex(index) };
                self.sessions.insert(session, Session { ack_below: 1, replies: BTreeMap::new() });
                Outcome::Opened { session }
            }
            Ok(Command::ExpireSessions { sessions }) => {
                for session in sessions {
                    if self.decisions(session).next().is_none() {
                        self.rare.sessions_ended += u64::from(self.sessions.remove(&session).is_some());
                    }
                }
                Outcome::SessionExpired
            }
            Ok(Command::CloseSession { session, ack_below }) => self.close(session, ack_below),
            Ok(Command::Write { session, seq, ack_below, write }) => {
                self.numbered(index, session, seq, Some(ack_below), SessionOp::Write(&write))
            }
            Ok(Command::Resolve { session, seq, key }) => {
                self.numbered(index, session, seq, None, SessionOp::Fence(slot_of(&key)))
            }
        }
    }

    fn close(&mut self, id: SessionId, ack_below: u64) -> Outcome {
        let Some(session) = self.sessions.get(&id) else { return Outcome::SessionExpired };
        if ack_below < session.ack_below || session.replies.keys().any(|seq| *seq >= ack_below) {
            return Outcome::Refused(Refusal::OutOfWindow);
        }
        self.sessions.remove(&id);
        self.closed.insert(id);
        self.rare.sessions_closed += 1;
        Outcome::SessionExpired
    }

    /// Whether the client closed this session, which implies that it received all replies.
    pub(crate) fn is_closed(&self, session: SessionId) -> bool {
        self.closed.contains(&session)
    }

    /// Applies a write, transaction or fence at most once per session and sequence number.
    fn numbered(
        &mut self,
        index: u64,
        id: SessionId,
        seq: u64,
        ack_below: Option<u64>,
        wants: SessionOp<'_>,
    ) -> Outcome {
        let is_fence = matches!(wants, SessionOp::Fence(_));
        let slot = wants.slot();
        let is_foreign = slot > self.last;
        let wrong_group = Outcome::Refused(Refusal::WrongGroup { slot, epoch: Epoch(0) });
        let Some(session) = self.sessions.get(&id) else {
            self.rare.expired += u64::from(!is_foreign);
            return if is_foreign { wrong_group } else { Outcome::SessionExpired };
        };
        let floor = session.ack_below.max(ack_below.unwrap_or(1));
        if seq < floor {
            self.rare.below_window += 1;
            return if seq == 0 && is_fence {
                Outcome::Refused(Refusal::OutOfWindow)
            } else {
                Outcome::SessionExpired
            };
        }
        if !is_fence && seq >= floor + SESSION_WINDOW {
            return Outcome::Refused(Refusal::OutOfWindow);
        }
        if let Some((_, reply)) = session.replies.get(&seq) {
            match (wants, reply) {
                (SessionOp::Fence(_), _) => self.rare.resolved += 1,
                (_, Outcome::NeverApplies) => self.rare.fenced += 1,
                _ => self.rare.duplicates += 1,
            }
            return reply.clone();
        }
        if is_foreign {
            return wrong_group;
        }
        if wants.keys().into_iter().any(|key| self.locks.contains_key(key))
            || self.moves_hidden_rows(wants)
            || self.flushes_locked_key(wants)
        {
            self.rare.blocked += 1;
            return Outcome::Refused(Refusal::Overloaded);
        }
        let (outcome, floor) = match wants {
            SessionOp::Write(write) => {
                let effect = self.write(index, write);
                self.writes.push(Effective { index, session: id, seq, write: write.clone() });
                (Outcome::Applied { at: self.version(index), effect }, floor)
            }
            SessionOp::Execute(transaction, remote, receipts) => {
                let own = Number { session: id, seq, ack_below: floor, slot };
                (self.execute_for(index, own, transaction, remote, receipts), floor)
            }
            SessionOp::Flush(flush) => (self.flush(index, flush), floor),
            SessionOp::Add(write) => (self.add(index, write), floor),
            SessionOp::Decide(commit) => (self.decide(index, commit), floor),
            SessionOp::Fence(_) => {
                self.rare.never_applies += 1;
                (Outcome::NeverApplies, floor.max((seq + 1).saturating_sub(SESSION_WINDOW)))
            }
        };
        self.remember(Number { session: id, seq, ack_below: floor, slot }, &outcome);
        outcome
    }

    fn remember(&mut self, Number { session: id, seq, ack_below, slot }: Number, outcome: &Outcome) {
        let before = self.effects.insert((id, seq), outcome.clone());
        assert!(before.is_none(), "the model itself applies {id:?} {seq} once");
        if let Some(session) = self.sessions.get_mut(&id) {
            let floor = ack_below.max(session.ack_below);
            session.ack_below = floor;
            session.replies.retain(|seq, _| *seq >= floor);
            session.replies.insert(seq, (slot, outcome.clone()));
        }
    }

    fn write(&mut self, index: u64, write: &Write) -> Effect {
        let key = write.key();
        let found = self.get(key, index + 1);
        let (value, effect) = match write {
            Write::Put { value, .. } => (Some(value.clone()), Effect::Written),
            Write::Delete { .. } => (None, Effect::Deleted { previous: found.map(|found| found.version) }),
            Write::Cas { expect, value, .. } => {
                let fits = match expect {
                    Expect::Absent => found.is_none(),
                    Expect::Value(_) if self.collections.contains_key(key) => false,
                    Expect::Value(value) => found.as_ref().is_some_and(|found| found.value == *value),
                    Expect::Version(version) => found.as_ref().is_some_and(|found| found.version == *version),
                    _ => unlisted_variant(),
                };
                if !fits {
                    return Effect::Mismatch { actual: found };
                }
                (Some(value.clone()), Effect::Written)
            }
            _ => unlisted_variant(),
        };
        let change = value.map_or(Change::Delete, |value| Change::Put { value, expiry: Expiry::Never });
        self.change_all(index, &[(key, change.clone())]);
        self.committed.push((key.clone(), change));
        effect
    }

    const fn version(&self, index: u64) -> Version {
        Version { group: self.group, index: LogIndex(index) }
    }

    fn record(&mut self, index: u64, key: &Bytes, kind: EventKind) {
        let change =
            Changed { version: self.version(index), kind, time: crate::clock::time(), flushed_at: None };
        self.keys.entry(key.clone()).or_default().push(change);
    }
}
