//! The partitions of a transaction other than its home: locking their keys, and finishing or releasing them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{ClusterId, GroupId, HistoryId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{
    self, Action, Call, Expiry, PATIENCE_MAX_MS, Remote, Response, TRANSACTION_BYTES_MAX, Transaction,
    TransactionId, Update, Wanted,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::turn::CommitOptions;
use haystack_wire::slot::slot_of;

use super::Client;
use super::calls::Data;
use super::coordinator::{Phase, TOO_LARGE, distinct_keys};
use super::data::{Answer, EXECUTE_OVERHEAD};
use super::operation::Work;
use super::ops::{Bound, Key, Op, State};
use crate::error::{Error, Usage, Wait};

/// The base time for which a transaction's first try may hold its locks before the servers can abort it.
/// [`PATIENCE_ROUND_TRIPS`] round trips are added for each partition involved.
const PATIENCE: Duration = Duration::from_secs(1);
const PATIENCE_ROUND_TRIPS: u32 = 3;
/// The minimum time for which a `Finish` is retried, even past its transaction's deadline. After that, the servers
/// finish the transaction.
const FINISH_GRACE: Duration = Duration::from_secs(2);
/// The maximum number of `Finish` calls in flight. Beyond it, the client skips the call and the servers finish the
/// transaction.
const FINISHES_MAX: usize = 65_536;
/// The maximum length of a counter's decimal value, including its sign.
const NUMBER_BYTES: usize = 20;

/// The locks that one try of a transaction takes outside its home partition.
#[derive(Debug)]
pub(super) struct Participants {
    pub(super) id: TransactionId,
    cluster: ClusterId,
    patience_ms: u32,
    /// All of the transaction's keys, including those in the home partition. They are sorted by slot, which is the
    /// locking order.
    keys: Vec<Planned>,
    /// The state of the keys locked so far, which are a prefix of `keys`.
    pub(super) remote: Vec<Remote>,
    remote_bytes: usize,
    /// The length of the prefix of `keys` that may be locked, including the keys of an unanswered `Prepare`.
    touched: usize,
    /// The slots that were locked, each with the history of its partition.
    histories: Vec<(Slot, HistoryId)>,
    /// `Finish` calls in flight.
    finishing: usize,
    /// Decided updates that no participant has confirmed.
    pub(super) unapplied: usize,
}

#[derive(Debug)]
struct Planned {
    slot: Slot,
    wanted: Wanted,
    growth: usize,
}

/// A `Prepare` or `Finish`.
#[derive(Debug)]
pub(super) struct Part {
    /// The transaction try that waits for this call, unless that try has ended.
    parent: Option<Key>,
    pub(super) slots: SlotRange,
    pub(super) call: Call,
    pub(super) options: CommitOptions,
}

/// An upper estimate of the bytes by which an operation grows its partition.
fn growth(data::Op { key, action }: &data::Op) -> usize {
    match action {
        Action::Put { value, .. } => key.len() + value.len(),
        Action::Increment(_) => key.len() + NUMBER_BYTES,
        Action::Expire(Expiry::After(_)) | Action::Touch(Expiry::After(_)) => key.len(),
        Action::Get | Action::Inspect | Action::Delete | Action::Expire(_) | Action::Touch(_) => 0,
    }
}

impl Participants {
    pub(super) fn new(id: TransactionId, transaction: &Transaction, map: &PartitionMap) -> Self {
        let plan = |wanted: Wanted| Planned { slot: slot_of(&wanted.key), wanted, growth: 0 };
        let mut keys: Vec<Planned> = distinct_keys(transaction).into_iter().map(plan).collect();
        for op in transaction.ops() {
            if let Ok(at) = keys.binary_search_by(|planned| planned.wanted.key.cmp(&op.key)) {
                keys[at].growth = keys[at].growth.max(growth(op));
            }
        }
        keys.sort_by_key(|planned| planned.slot);
        Self {
            id,
            cluster: map.cluster,
            patience_ms: 0,
            keys,
            remote: Vec::new(),
            remote_bytes: 0,
            touched: 0,
            histories: Vec::new(),
            finishing: 0,
            unapplied: 0,
        }
    }

    pub(super) fn set_patience(&mut self, map: &PartitionMap, round_trip: Duration, doublings: u32) {
        let partitions = self.keys.chunk_by(|a, b| map.group_of(a.slot) == map.group_of(b.slot)).count();
        let first = PATIENCE + round_trip * PATIENCE_ROUND_TRIPS * partitions as u32;
        self.patience_ms = (first.as_millis() << doublings.min(16)).min(PATIENCE_MAX_MS.into()) as u32;
    }

    /// The range of `keys` to lock next, or `None` if all remaining keys are in the home partition.
    fn next_keys(&self, map: &PartitionMap) -> Option<Range<usize>> {
        let start = self.remote.len();
        let last = map.partition_of(self.keys[start].slot)?.last;
        (last < self.id.home).then(|| start..self.keys.partition_point(|planned| planned.slot <= last))
    }

    fn prepare(&self, parent: Key, range: Range<usize>, options: CommitOptions) -> Part {
        let keys = &self.keys[range];
        let call = Call::Prepare {
            id: self.id,
            patience_ms: self.patience_ms,
            growth: keys.iter().map(|planned| planned.growth).sum::<usize>() as u32,
            keys: keys.iter().map(|planned| planned.wanted.clone()).collect(),
        };
        let slots = SlotRange { first: keys[0].slot, last: keys[keys.len() - 1].slot };
        Part { parent: Some(parent), slots, call, options }
    }

    /// If a participant has started a new history since it locked its keys, and so may have lost the locks, returns
    /// that history.
    fn forked(&self, map: &PartitionMap) -> Option<HistoryId> {
        let newer = |(slot, history): &(Slot, HistoryId)| {
            Some(map.partition_of(*slot)?.history).filter(|current| current > history)
        };
        self.histories.iter().find_map(newer)
    }

    /// Records that the `count` keys of the current `Prepare` may be locked.
    fn touch(&mut self, count: usize) {
        self.touched = self.touched.max(self.remote.len() + count);
    }

    fn touched_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys[..self.touched].iter().map(|planned| &planned.wanted.key)
    }
}

/// Builds one `Finish` call per participating partition.
fn finishes(
    map: &PartitionMap,
    parent: Option<Key>,
    id: TransactionId,
    updates: Vec<Update>,
    unchanged: Vec<Bytes>,
) -> Vec<Part> {
    let mut parts: BTreeMap<Option<GroupId>, (SlotRange, Vec<Update>, Vec<Bytes>)> = BTreeMap::new();
    let updates = updates.into_iter().map(|update| (slot_of(&update.key), Some(update), None));
    for (slot, update, key) in
        updates.chain(unchanged.into_iter().map(|key| (slot_of(&key), None, Some(key))))
    {
        let empty = (SlotRange { first: slot, last: slot }, Vec::new(), Vec::new());
        let (slots, updates, unchanged) = parts.entry(map.group_of(slot)).or_insert(empty);
        *slots = SlotRange { first: slots.first.min(slot), last: slots.last.max(slot) };
        updates.extend(update);
        unchanged.extend(key);
    }
    let part = |(slots, updates, unchanged)| Part {
        parent,
        slots,
        call: Call::Finish { id, updates, unchanged },
        options: CommitOptions::default(),
    };
    parts.into_values().map(part).collect()
}

fn operation(part: Part, deadline: Instant, bound: Option<Bound>) -> Op {
    let mut op = Op::new(Work::Data(Box::new(Data::Part(part))), deadline, GroupId::DIRECTORY);
    op.bound = bound;
    op
}

impl Client {
    fn participants(&mut self, key: Key) -> Option<&mut Participants> {
        self.ops.get_mut(key)?.coordinator()?.participants.as_deref_mut()
    }

    /// Locks the keys of the next partition, or sends `Execute` if only the home is left.
    pub(super) fn prepare_next(&mut self, now: Instant, key: Key) {
        let (Some(map), Some(op)) = (&self.map, self.ops.get_mut(key)) else { return };
        let (deadline, group) = (op.deadline, op.group);
        let Some(coordinator) = op.coordinator() else { return };
        let Some(participants) = &coordinator.participants else { return };
        if coordinator.bytes + participants.remote_bytes + EXECUTE_OVERHEAD > TRANSACTION_BYTES_MAX {
            return self.complete_data(now, key, Ok(TOO_LARGE));
        }
        if let Some(history) = participants.forked(map) {
            let error = Error::HistoryForked { history, ticket: None, maybe_applied: false };
            return self.complete_data(now, key, Err(error));
        }
        if now >= deadline {
            return self.complete_data(now, key, Err(Error::Unreachable(Wait::Answer(group))));
        }
        let Some(range) = participants.next_keys(map) else {
            coordinator.local.first = participants.keys[participants.remote.len()].slot;
            coordinator.phase = Phase::Executing;
            op.state = State::Idle;
            return self.route(now, key);
        };
        let part = participants.prepare(key, range, coordinator.options);
        let bound =
            map.partition_of(part.slots.last).map(|at| Bound { cluster: map.cluster, history: at.history });
        let prepare = self.ops.insert(operation(part, deadline, bound));
        if let Some(coordinator) = self.ops.get_mut(key).and_then(Op::coordinator) {
            coordinator.phase = Phase::Preparing(prepare);
        }
        self.route(now, prepare);
    }

    /// Passes the outcome of a `Prepare` or `Finish` to its transaction. `op` has already been removed from the table.
    pub(super) fn end_part(&mut self, now: Instant, op: Op, outcome: Result<Answer, Error>) {
        let may_be_appended = op.may_be_appended();
        let Op { work: Work::Data(data), deadline, bound, refusal, .. } = op else { return };
        let Data::Part(Part { parent, call, .. }) = *data else { return };
        match (call, parent, bound) {
            (Call::Prepare { keys, .. }, Some(parent), Some(bound)) => {
                if let Some(participants) = self.participants(parent).filter(|_| may_be_appended) {
                    participants.touch(keys.len());
                }
                match outcome {
                    Ok(Answer::Response(Response::Prepared(locked))) if locked.len() == keys.len() => {
                        let remote = keys.into_iter().zip(locked);
                        let remote = remote.map(|(wanted, locked)| Remote { key: wanted.key, locked });
                        self.on_prepared(now, parent, bound.history, remote);
                    }
                    Ok(Answer::Response(Response::TooLarge)) => {
                        self.complete_data(now, parent, Ok(TOO_LARGE))
                    }
                    Ok(_) => self.complete_data(
                        now,
                        parent,
                        Err(Error::Protocol("not the locks requested".into())),
                    ),
                    Err(Error::Usage(Usage::NoPartition { .. })) => self.prepare_next(now, parent),
                    // No `Execute` was sent, so report a definite failure even though the `Prepare` may have locked
                    // keys.
                    Err(Error::Timeout(wait)) => {
                        let error = refusal.map_or(Error::Unreachable(wait), Error::Refused);
                        self.complete_data(now, parent, Err(error));
                    }
                    Err(Error::HistoryForked { history, .. }) => {
                        let error = Error::HistoryForked { history, ticket: None, maybe_applied: false };
                        self.complete_data(now, parent, Err(error));
                    }
                    Err(error) => self.complete_data(now, parent, Err(error)),
                }
            }
            (Call::Finish { id, updates, unchanged }, parent, Some(bound)) => {
                self.finishing -= 1;
                let is_finished = matches!(outcome, Ok(Answer::Response(Response::Finished { .. })));
                let applied = if is_finished { updates.len() } else { 0 };
                if matches!(outcome, Err(Error::Usage(Usage::NoPartition { .. })))
                    && let Some(map) = &self.map
                {
                    let parts = finishes(map, parent, id, updates, unchanged);
                    self.send_finishes(now, parts, bound.cluster, deadline);
                }
                if let Some(parent) = parent {
                    self.on_finish_ended(now, parent, applied);
                }
            }
            _ => {}
        }
    }

    fn on_prepared(
        &mut self,
        now: Instant,
        key: Key,
        history: HistoryId,
        remote: impl Iterator<Item = Remote>,
    ) {
        let Some(participants) = self.participants(key) else { return };
        for remote in remote {
            participants.histories.push((participants.keys[participants.remote.len()].slot, history));
            participants.remote_bytes += remote.encoded_len();
            participants.remote.push(remote);
        }
        participants.touch(0);
        self.prepare_next(now, key);
    }

    /// Ends the `Prepare` of a try that is being aborted, if it is still in flight.
    pub(super) fn cancel_prepare(&mut self, prepare: Key, participants: &mut Participants) {
        if let Some(op) = self.take(prepare).filter(Op::may_be_appended)
            && let Some(Data::Part(Part { call: Call::Prepare { keys, .. }, .. })) = op.work.data()
        {
            participants.touch(keys.len());
        }
    }

    /// Unlocks the keys of a try that can never apply, in the background.
    pub(super) fn release(&mut self, now: Instant, participants: &Participants) {
        let Some(map) = &self.map else { return };
        let parts =
            finishes(map, None, participants.id, Vec::new(), participants.touched_keys().cloned().collect());
        self.send_finishes(now, parts, participants.cluster, now + FINISH_GRACE);
    }

    /// Passes the decision on to all participants. The try ends when they have answered.
    pub(super) fn finish_decided(&mut self, now: Instant, key: Key, updates: Vec<Update>) {
        let (Some(map), Some(op)) = (&self.map, self.ops.get_mut(key)) else { return };
        let deadline = op.deadline.max(now + FINISH_GRACE);
        let Some(participants) = op.coordinator().and_then(|all| all.participants.as_mut()) else { return };
        let updated: BTreeSet<&Bytes> = updates.iter().map(|update| &update.key).collect();
        let unchanged = participants.touched_keys().filter(|key| !updated.contains(key)).cloned().collect();
        // Start the count of pending `Finish` calls at one, so that the try cannot complete before all calls have been
        // sent.
        (participants.finishing, participants.unapplied) = (1, updates.len());
        let (parts, cluster) =
            (finishes(map, Some(key), participants.id, updates, unchanged), participants.cluster);
        self.send_finishes(now, parts, cluster, deadline);
        self.on_finish_ended(now, key, 0);
    }

    fn send_finishes(&mut self, now: Instant, parts: Vec<Part>, cluster: ClusterId, deadline: Instant) {
        for part in parts {
            if self.finishing >= FINISHES_MAX {
                return;
            }
            self.finishing += 1;
            if let Some(participants) = part.parent.and_then(|parent| self.participants(parent)) {
                participants.finishing += 1;
            }
            // Let the `Finish` apply in any history, since a partition may still hold the locks after a forced
            // recovery.
            let key = self.ops.insert(operation(part, deadline, Some(Bound::any_history(cluster))));
            self.route(now, key);
        }
    }

    fn on_finish_ended(&mut self, now: Instant, key: Key, applied: usize) {
        let Some(participants) = self.participants(key) else { return };
        participants.unapplied -= applied;
        participants.finishing -= 1;
        if participants.finishing == 0 {
            self.complete_decided(now, key);
        }
    }
}
