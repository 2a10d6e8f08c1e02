//! Unlocks the keys of a transaction's participants, so that the servers need to recover locks only after a fault.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{ClusterId, GroupId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{Call, Response, TransactionId, Update};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::turn::{CommitOptions, TurnRequest};
use haystack_wire::slot::slot_of;

use super::Client;
use super::calls::{Data, decode_decision};
use super::data::Answer;
use super::operation::Work;
use super::ops::{Bound, Key, Op};
use super::participants::{Part, Participants};
use crate::error::{Error, Ticket, Usage};

/// The minimum time for which a `Finish` is retried, even past its transaction's deadline. After that, the servers
/// finish the transaction.
const FINISH_GRACE: Duration = Duration::from_secs(2);
/// The maximum number of `Finish` calls in flight. Beyond it, the client skips the call and the servers finish the
/// transaction.
const FINISHES_MAX: usize = 65_536;
/// The maximum number of tries that are fenced in the background. The servers finish any further ones.
const FENCES_MAX: usize = 1024;
/// The limits of [`SavedFinishes`]. Beyond them, the oldest call is dropped.
const SAVED_MAX: usize = 4096;
const SAVED_BYTES_MAX: usize = 8 << 20;

/// Copies of the `Finish` calls that may have overtaken an unanswered `Prepare`. If that `Prepare` is granted later, its
/// `Finish` is repeated. The copy includes the updates, because it may arrive before the original.
#[derive(Debug, Default)]
pub(super) struct SavedFinishes {
    calls: VecDeque<Saved>,
    bytes: usize,
}

#[derive(Debug)]
struct Saved {
    prepare: Key,
    cluster: ClusterId,
    finish: Call,
    until: Instant,
}

impl SavedFinishes {
    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    fn push(&mut self, now: Instant, saved: Saved) {
        self.bytes += saved.finish.encoded_len();
        self.calls.push_back(saved);
        self.trim(now);
    }

    /// Drops the calls that have expired or exceed the limits.
    pub(super) fn trim(&mut self, now: Instant) {
        while let Some(oldest) = self.calls.front()
            && (oldest.until <= now || self.calls.len() > SAVED_MAX || self.bytes > SAVED_BYTES_MAX)
        {
            self.bytes -= oldest.finish.encoded_len();
            self.calls.pop_front();
        }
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
        guard: None,
        parent,
        slots,
        call: Call::Finish { id, updates, unchanged },
        options: CommitOptions::default(),
    };
    parts.into_values().map(part).collect()
}

impl Client {
    /// Unlocks the keys of a try that can never apply, in the background.
    pub(super) fn release(&mut self, now: Instant, participants: &mut Participants) {
        self.cancel_prepares(participants);
        self.finish_in_background(now, participants, Vec::new());
    }

    fn finish_in_background(&mut self, now: Instant, participants: &Participants, updates: Vec<Update>) {
        let parts = self.plan_finishes(now, None, participants, updates);
        self.send_finishes(now, parts, participants.cluster, now + FINISH_GRACE);
    }

    /// Passes the decision on to all participants. The try ends when they have answered.
    pub(super) fn finish_decided(&mut self, now: Instant, key: Key, updates: Vec<Update>) {
        let Some(op) = self.ops.get_mut(key) else { return };
        let deadline = op.deadline;
        let Some(mut participants) = op.coordinator().and_then(|all| all.participants.take()) else { return };
        // The servers take over only when the locks time out, so keep trying for at least that long.
        let deadline = deadline.max(now + participants.patience().max(FINISH_GRACE));
        // Start the count of pending `Finish` calls at one, so that the try cannot complete before all calls have been
        // sent.
        (participants.finishing, participants.unapplied) = (1, updates.len());
        let (parts, cluster) =
            (self.plan_finishes(now, Some(key), &participants, updates), participants.cluster);
        if let Some(coordinator) = self.ops.get_mut(key).and_then(Op::coordinator) {
            coordinator.participants = Some(participants);
        }
        self.send_finishes(now, parts, cluster, deadline);
        self.on_finish_ended(now, key, 0);
    }

    /// Builds a try's `Finish` calls, and saves a copy for each `Prepare` that may still be granted.
    fn plan_finishes(
        &mut self,
        now: Instant,
        parent: Option<Key>,
        participants: &Participants,
        updates: Vec<Update>,
    ) -> Vec<Part> {
        let Participants { id, cluster, .. } = *participants;
        let updated: BTreeMap<&Bytes, &Update> = updates.iter().map(|update| (&update.key, update)).collect();
        let is_unchanged = |key: &&Bytes| !updated.contains_key(key);
        for requested in &participants.unanswered {
            let keys = || participants.keys_of(requested);
            let finish = Call::Finish {
                id,
                updates: keys().filter_map(|key| updated.get(key).copied()).cloned().collect(),
                unchanged: keys().filter(is_unchanged).cloned().collect(),
            };
            self.saved_finishes
                .push(now, Saved { prepare: requested.op, cluster, finish, until: now + FINISH_GRACE });
            self.schedule_sweep(now);
        }
        let unchanged = participants.possibly_locked().filter(is_unchanged).cloned().collect();
        self.map.as_ref().map_or_else(Vec::new, |map| finishes(map, parent, id, updates, unchanged))
    }

    /// Handles a reply to an operation that has ended. If the reply grants locks, unlocks them again.
    #[cold]
    pub(super) fn on_late_reply(&mut self, now: Instant, key: Key, outcome: &Outcome) {
        self.stats.late += 1;
        if let Outcome::Response(response) = outcome
            && matches!(**response, Response::Prepared(_))
            && let Some(saved) = self.saved_finishes.calls.iter().find(|saved| saved.prepare == key)
            && let (Some(map), Call::Finish { id, updates, unchanged }) = (&self.map, saved.finish.clone())
        {
            let parts = finishes(map, None, id, updates, unchanged);
            self.send_finishes(now, parts, saved.cluster, now + FINISH_GRACE);
        }
    }

    /// Finds out the outcome of a try whose `Execute` was unanswered at the deadline, in order to unlock its keys.
    pub(super) fn fence_in_background(
        &mut self,
        now: Instant,
        ticket: Ticket,
        bound: Option<Bound>,
        mut participants: Box<Participants>,
    ) {
        if self.fences.len() >= FENCES_MAX {
            return;
        }
        participants.forget_states();
        let (id, deadline) = ((ticket.session, ticket.seq), now + participants.patience().max(FINISH_GRACE));
        let mut op =
            Op::new(Work::Data(Box::new(Data::Fence(ticket, participants))), deadline, GroupId::DIRECTORY);
        op.bound = bound;
        let key = self.ops.insert(op);
        self.fences.insert(id, key);
        self.finishing += 1;
        self.route(now, key);
    }

    /// Handles the answer to the operation `key`, which is a background fence or a caller's `Resolve`. If the answer
    /// settles a try that is being fenced, ends the fence and unlocks the try's keys.
    pub(super) fn finish_resolved(&mut self, now: Instant, key: Key, outcome: &Outcome) {
        let Some(ticket) = self.ops.get(key).and_then(|op| op.work.resolves()) else { return };
        let id = (ticket.session, ticket.seq);
        let Some(&fence) = self.fences.get(&id) else { return };
        // A ticket with another key may have reached a partition that does not decide the transaction.
        if self.ops.get(fence).and_then(|op| op.work.resolves()) != Some(ticket) {
            return;
        }
        let updates = match outcome {
            Outcome::NeverApplies => Some(Vec::new()),
            Outcome::Executed { decision, .. } => decode_decision(decision).map(|decision| decision.updates),
            _ => None,
        };
        if let Some(updates) = updates
            && let Some(op) = self.take(fence)
            && let Some(Data::Fence(_, participants)) = op.work.data()
        {
            self.fences.remove(&id);
            self.finishing -= 1;
            self.finish_in_background(now, participants, updates);
        }
    }

    /// Passes the outcome of a `Finish` to its transaction. `op` has already been removed from the table.
    pub(super) fn end_finish(&mut self, now: Instant, op: Op, outcome: &Result<Answer, Error>) {
        let Op { work: Work::Data(data), deadline, bound: Some(bound), .. } = op else { return };
        let Data::Part(Part { parent, call: Call::Finish { id, updates, unchanged }, .. }) = *data else {
            return;
        };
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
            let key = self.ops.insert(part.into_op(deadline, Some(Bound::any_history(cluster))));
            self.route(now, key);
        }
    }

    /// Ends turns in the background. A turn whose `Release` is skipped or lost times out.
    pub(super) fn send_releases(&mut self, now: Instant, releases: Vec<TurnRequest>) {
        for release in releases.into_iter().take(FINISHES_MAX.saturating_sub(self.finishing)) {
            self.finishing += 1;
            let work = Work::Data(Box::new(Data::Release(release)));
            let key = self.ops.insert(Op::new(work, now + FINISH_GRACE, GroupId::DIRECTORY));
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
