//! The partitions of a transaction other than its primary, and the state of the locks in them.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{ClusterId, HistoryId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{
    self, Action, Call, Locked, Remote, TIMEOUT_MAX_MS, Transaction, TransactionId, Wanted,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::envelope::CommitOptions;
use haystack_wire::message::rows::Base;
use haystack_wire::slot::slot_of;

use crate::calls::{distinct_keys, guard_absences, work_time};
use crate::data::Absences;
use crate::key::Key;

/// The base time for which a transaction's first try may hold its locks before the servers can abort it.
/// [`TIMEOUT_ROUND_TRIPS`] round trips are added for each partition involved, and more time for very many keys.
const TIMEOUT: Duration = Duration::from_secs(1);
const TIMEOUT_ROUND_TRIPS: u32 = 3;
/// The maximum number of a try's `Prepare` calls in flight that fetch values for `Get`. Each reply can be as large as a
/// whole transaction, so this limits what is sent in vain for a transaction that turns out to be too large.
const FETCHES_MAX: usize = 8;
/// The maximum length of a counter's decimal value, including its sign.
const NUMBER_BYTES: usize = 20;
/// The approximate memory of a collection's row apart from its subkey and value.
const ROW_OVERHEAD: usize = 40;

/// How a try takes its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Locking {
    /// The try asks all partitions at once, and never waits for a lock.
    Parallel,
    /// A parallel `Prepare` has failed. The try collects the other answers before it falls back to slot order.
    Interrupted,
    /// The try asks one partition at a time, in slot order, and waits for locks.
    Ordered,
}

/// A `Prepare` operation and the keys that it asks for.
#[derive(Debug)]
pub(super) struct Requested {
    pub(super) op: Key,
    pub(super) keys: Range<usize>,
    fetches_values: bool,
}

/// The locks that one try of a transaction takes outside its primary partition.
#[derive(Debug)]
pub(super) struct Participants {
    pub(super) id: TransactionId,
    pub(super) cluster: ClusterId,
    pub(super) locking: Locking,
    timeout_ms: u32,
    /// All of the transaction's keys, including those in the primary partition. They are sorted by slot, which is the
    /// locking order.
    keys: Vec<Planned>,
    /// The index in `keys` at which the next `Prepare` starts.
    next: usize,
    /// The encoded length of the locked keys' states.
    pub(super) remote_bytes: usize,
    /// When the first lock was granted.
    locked_since: Option<Instant>,
    /// `Prepare` calls in flight.
    pub(super) preparing: Vec<Requested>,
    /// `Prepare` calls that ended with an unanswered attempt, which may still take locks.
    pub(super) unanswered: Vec<Requested>,
    /// `Finish` calls in flight.
    pub(super) finishing: usize,
    /// Decided updates that no participant has confirmed.
    pub(super) unapplied: usize,
}

#[derive(Debug)]
struct Planned {
    slot: Slot,
    wanted: Wanted,
    growth: usize,
    /// Whether the transaction returns the key's value.
    is_fetched: bool,
    /// Whether a `Prepare` for the key was granted or left unanswered.
    may_be_locked: bool,
    /// The state of the locked key, and the history of its partition at that time.
    granted: Option<(Remote, HistoryId)>,
}

/// A `Prepare` or `Finish`.
#[derive(Debug)]
pub(super) struct Part {
    /// The transaction try that waits for this call, unless that try has ended.
    pub(super) parent: Option<Key>,
    pub(super) slots: SlotRange,
    pub(super) call: Call,
    pub(super) options: CommitOptions,
}

/// An upper estimate of the bytes by which an operation grows its partition.
fn growth(data::Op { key, action }: &data::Op, is_overwrite: bool) -> usize {
    match action {
        Action::Put { value, .. } => key.len() + value.len(),
        Action::Increment(_) => key.len() + NUMBER_BYTES,
        // A full participant would take the added bytes alone for a replacement of the string.
        Action::Patch(patch) if patch.growth > 0 => key.len() + patch.len,
        Action::Patch(_) => 0,
        Action::Edit(_) if is_overwrite => 0,
        Action::Edit(edit) => {
            // Removals are not counted, so that consumers can drain a full partition.
            let rows = edit
                .rows
                .iter()
                .filter_map(|row| Some(row.subkey.len() + row.value.as_ref()?.len() + ROW_OVERHEAD));
            rows.sum::<usize>() + if edit.base == Base::Own { 0 } else { key.len() + edit.metadata.len() }
        }
        // Deadlines are not counted, so that a full partition can still renew locks and expire keys.
        Action::Get
        | Action::GetNonEmpty
        | Action::Post { .. }
        | Action::Inspect
        | Action::Delete
        | Action::Emptied(_)
        | Action::Expire(_)
        | Action::Touch(_) => 0,
    }
}

impl Participants {
    pub(super) fn new(
        id: TransactionId,
        transaction: &Transaction,
        is_overwrite: bool,
        map: &PartitionMap,
    ) -> Self {
        let plan = |wanted: Wanted| Planned {
            slot: slot_of(&wanted.key),
            wanted,
            growth: 0,
            is_fetched: false,
            may_be_locked: false,
            granted: None,
        };
        let mut keys: Vec<Planned> = distinct_keys(transaction).into_iter().map(plan).collect();
        for op in transaction.ops() {
            if let Ok(at) = keys.binary_search_by(|planned| planned.wanted.key.cmp(&op.key)) {
                keys[at].growth = keys[at].growth.max(growth(op, is_overwrite));
                keys[at].is_fetched |= op.action.returns_value();
            }
        }
        // Slot order is the same for all clients and survives splits, unlike the order of groups.
        keys.sort_by_key(|planned| planned.slot);
        Self {
            id,
            cluster: map.cluster,
            locking: Locking::Ordered,
            timeout_ms: 0,
            keys,
            next: 0,
            remote_bytes: 0,
            locked_since: None,
            preparing: Vec::new(),
            unanswered: Vec::new(),
            finishing: 0,
            unapplied: 0,
        }
    }

    /// The number of partitions that own the transaction's keys, including its primary.
    pub(super) fn partitions(&self, map: &PartitionMap) -> usize {
        self.keys.chunk_by(|a, b| map.group_of(a.slot) == map.group_of(b.slot)).count()
    }

    pub(super) fn set_timeout(&mut self, partitions: usize, round_trip: Duration, doublings: u32) {
        let first =
            TIMEOUT + (round_trip * partitions as u32 + work_time(self.keys.len())) * TIMEOUT_ROUND_TRIPS;
        self.timeout_ms = (first.as_millis() << doublings.min(16)).min(TIMEOUT_MAX_MS.into()) as u32;
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.into())
    }

    /// Whether the try has held a lock for so long that the servers will soon recover it.
    pub(super) fn is_near_recovery(&self, now: Instant) -> bool {
        self.locked_since.is_some_and(|since| now - since > self.timeout() * 3 / 4)
    }

    /// The lowest slot that no `Prepare` has covered.
    pub(super) fn next_slot(&self) -> Slot {
        self.keys[self.next].slot
    }

    /// Whether another `Prepare` may be sent while some are in flight.
    pub(super) fn may_overlap(&self) -> bool {
        self.locking == Locking::Parallel
            && self.preparing.iter().filter(|requested| requested.fetches_values).count() < FETCHES_MAX
    }

    /// Continues in slot order from the first key that is not locked. Returns false if waiting for that key could
    /// deadlock, because the try may hold a lock in a later partition.
    pub(super) fn resume_in_order(&mut self, map: &PartitionMap) -> bool {
        self.locking = Locking::Ordered;
        self.rewind();
        // Locks in the next partition itself are harmless: a repeated `Prepare` finds them held by the same ID.
        let end = self.next_keys(map).map_or(self.next, |range| range.end);
        !self.keys[end..].iter().any(|planned| planned.may_be_locked)
    }

    /// Makes the next `Prepare` start at the first key that is not locked.
    pub(super) fn rewind(&mut self) {
        self.next = self.keys.iter().take_while(|planned| planned.granted.is_some()).count();
    }

    /// The range of `keys` to lock next, or `None` if all remaining keys are in the primary partition.
    pub(super) fn next_keys(&self, map: &PartitionMap) -> Option<Range<usize>> {
        let start = self.next;
        let last = map.partition_of(self.keys[start].slot)?.last;
        (last < self.id.primary).then(|| start..self.keys.partition_point(|planned| planned.slot <= last))
    }

    pub(super) fn prepare(
        &self,
        parent: Key,
        range: Range<usize>,
        mut options: CommitOptions,
        absences: &Absences,
    ) -> Part {
        let keys = &self.keys[range];
        let call = Call::Prepare {
            id: self.id,
            timeout_ms: self.timeout_ms,
            growth: keys.iter().map(|planned| planned.growth).sum::<usize>() as u32,
            keys: keys.iter().map(|planned| planned.wanted.clone()).collect(),
        };
        let slots = SlotRange { first: keys[0].slot, last: keys[keys.len() - 1].slot };
        guard_absences(&mut options.guard, absences, slots, keys.iter().map(|planned| &planned.wanted.key));
        Part { parent: Some(parent), slots, call, options }
    }

    /// If a participant has started a new history since it locked its keys, and so may have lost the locks, returns
    /// that history.
    pub(super) fn forked(&self, map: &PartitionMap) -> Option<HistoryId> {
        self.keys.iter().find_map(|planned| {
            let (_, history) = planned.granted.as_ref()?;
            Some(map.partition_of(planned.slot)?.history).filter(|current| current > history)
        })
    }

    pub(super) fn begin_prepare(&mut self, op: Key, keys: Range<usize>) {
        self.next = keys.end;
        let fetches_values = self.keys[keys.clone()].iter().any(|planned| planned.is_fetched);
        self.preparing.push(Requested { op, keys, fetches_values });
    }

    /// Records that a `Prepare` is no longer in flight, and returns its range of keys.
    pub(super) fn end_prepare(&mut self, op: Key, is_unanswered: bool) -> Option<Range<usize>> {
        let at = self.preparing.iter().position(|requested| requested.op == op)?;
        let requested = self.preparing.swap_remove(at);
        let range = requested.keys.clone();
        if is_unanswered {
            // The leader may still append that attempt, so the keys must be treated as locked from now on.
            self.keys[range.clone()].iter_mut().for_each(|planned| planned.may_be_locked = true);
            self.unanswered.push(requested);
        }
        Some(range)
    }

    /// Records the locks that a `Prepare` took.
    pub(super) fn grant(
        &mut self,
        now: Instant,
        range: Range<usize>,
        history: HistoryId,
        locks: Vec<Locked>,
    ) {
        self.locked_since.get_or_insert(now);
        for (planned, locked) in self.keys[range].iter_mut().zip(locks) {
            let remote = Remote { key: planned.wanted.key.clone(), locked };
            self.remote_bytes += remote.encoded_len();
            planned.may_be_locked = true;
            planned.granted = Some((remote, history));
        }
    }

    /// The states of the locked keys, for `Execute`.
    pub(super) fn remote(&self) -> Vec<Remote> {
        self.keys.iter().filter_map(|planned| Some(planned.granted.as_ref()?.0.clone())).collect()
    }

    /// Frees the states of the locked keys, which only `Execute` needs.
    pub(super) fn forget_states(&mut self) {
        self.keys.iter_mut().for_each(|planned| planned.granted = None);
    }

    pub(super) fn keys_of(&self, requested: &Requested) -> impl Iterator<Item = &Bytes> {
        self.keys[requested.keys.clone()].iter().map(|planned| &planned.wanted.key)
    }

    /// The keys that a `Finish` must unlock.
    pub(super) fn possibly_locked(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter().filter(|planned| planned.may_be_locked).map(|planned| &planned.wanted.key)
    }
}
