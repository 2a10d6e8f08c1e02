//! Unlocks the keys of a transaction's participants, so that the servers need to recover locks only after a fault.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{ClusterId, GroupId, SessionId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{Call, Response, TransactionId, Update};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::envelope::CommitOptions;
use haystack_wire::message::query::Query;
use haystack_wire::slot::slot_of;

use crate::coordinator::{Coordinator, Phase};
use crate::data::{Answer, decode_decision};
use crate::error::{Error, Ticket, Usage};
use crate::key::Key;
use crate::ops::{Bound, Op, Ops};
use crate::participants::{Part, Participants};
use crate::step::Step;
use crate::work::Work;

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
struct SavedFinishes {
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
    fn push(&mut self, now: Instant, saved: Saved) {
        self.bytes += saved.finish.encoded_len();
        self.calls.push_back(saved);
        self.trim(now);
    }

    /// Drops the calls that have expired or exceed the limits.
    fn trim(&mut self, now: Instant) {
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
    map: Option<&PartitionMap>,
    parent: Option<Key>,
    id: TransactionId,
    updates: Vec<Update>,
    unchanged: Vec<Bytes>,
) -> Vec<Part> {
    let Some(map) = map else { return Vec::new() };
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

/// The `Finish` calls of one try, which are ready to be sent.
pub(super) struct Batch {
    pub(super) parts: Vec<Part>,
    pub(super) cluster: ClusterId,
    pub(super) deadline: Instant,
}

/// The calls that clean up after transactions. Any of them may be skipped or lost: when a lock times out, its partition
/// gets the decision from the primary partition, or fences the try.
#[derive(Default)]
pub(super) struct Finishes {
    /// The number of `Finish` calls, background fences, releases and steps of large commits in flight.
    pub(super) in_flight: usize,
    saved: SavedFinishes,
    /// The operations that fence transactions in the background, by session and sequence number.
    fences: BTreeMap<(SessionId, u64), Key>,
}

impl Finishes {
    /// How many more calls may be in flight.
    pub(super) const fn room(&self) -> usize {
        FINISHES_MAX.saturating_sub(self.in_flight)
    }

    /// Drops the saved calls that have expired. Returns whether any is left.
    pub(super) fn sweep(&mut self, now: Instant) -> bool {
        self.saved.trim(now);
        !self.saved.calls.is_empty()
    }

    /// Builds a try's `Finish` calls, and saves a copy for each `Prepare` that may still be granted.
    pub(super) fn plan(
        &mut self,
        now: Instant,
        parent: Option<Key>,
        participants: &Participants,
        updates: Vec<Update>,
        map: Option<&PartitionMap>,
        ops: &mut Ops,
    ) -> Batch {
        let deadline = now + FINISH_GRACE;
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
            self.saved.push(now, Saved { prepare: requested.op, cluster, finish, until: deadline });
            ops.schedule_sweep(now);
        }
        // A `Finish` unlocks only keys that this ID holds, so naming one that was never locked is harmless.
        let unchanged = participants.possibly_locked().filter(is_unchanged).cloned().collect();
        Batch { parts: finishes(map, parent, id, updates, unchanged), cluster, deadline }
    }

    /// Builds the calls that pass a decision on. The try ends when they have been answered, and [`on_ended`] has been
    /// called once more.
    pub(super) fn plan_decided(
        &mut self,
        now: Instant,
        key: Key,
        updates: Vec<Update>,
        map: Option<&PartitionMap>,
        ops: &mut Ops,
    ) -> Option<Batch> {
        let op = ops.get_mut(key)?;
        let mut participants = op.coordinator()?.participants.take()?;
        // The servers take over only when the locks time out, so keep trying for at least that long.
        let deadline = op.deadline.max(now + participants.timeout().max(FINISH_GRACE));
        // Start the count at one, so that the try cannot complete before all calls have been sent.
        participants.finishing = 1;
        participants.unapplied = updates.len();
        let batch = self.plan(now, Some(key), &participants, updates, map, ops);
        ops.get_mut(key)?.coordinator()?.participants = Some(participants);
        Some(Batch { deadline, ..batch })
    }

    /// Adds the operation for a `Finish`.
    pub(super) fn start(&mut self, part: Part, cluster: ClusterId, deadline: Instant, ops: &mut Ops) -> Key {
        self.in_flight += 1;
        if let Some(participants) = part.parent.and_then(|parent| ops.get_mut(parent)?.participants()) {
            participants.finishing += 1;
        }
        // Let the `Finish` apply in any history, since a partition may still hold the locks after a forced recovery.
        ops.insert(Op::unrouted(Work::Part(Box::new(part)), deadline, Some(Bound::any_history(cluster))))
    }

    /// Adds the operation that ends a latch. A latch whose `Release` is skipped or lost times out.
    pub(super) fn start_release(&mut self, now: Instant, release: Query, ops: &mut Ops) -> Key {
        self.in_flight += 1;
        ops.insert(Op::unrouted(Work::Release(release), now + FINISH_GRACE, None))
    }

    /// Handles a `Finish` that has left the table. Returns the calls that replace it after a split, and the try that
    /// waits for it with the number of updates that it has applied.
    pub(super) fn end(
        &mut self,
        op: Op,
        outcome: &Result<Answer, Error>,
        map: Option<&PartitionMap>,
    ) -> Option<(Batch, Option<Key>, usize)> {
        let Op { work: Work::Part(part), deadline, bound: Some(Bound { cluster, .. }), .. } = op else {
            return None;
        };
        let Part { parent, call: Call::Finish { id, updates, unchanged }, .. } = *part else {
            return None;
        };
        self.in_flight -= 1;
        // Only a confirmation shows that the participant no longer needs the decision.
        let is_finished = matches!(outcome, Ok(Answer::Response(Response::Finished { .. })));
        let applied = if is_finished { updates.len() } else { 0 };
        // Repeating a `Finish` is safe: each update names the entry that took its lock, so it applies once.
        let has_split = matches!(outcome, Err(Error::Usage(Usage::NoPartition { .. })));
        let parts = if has_split { finishes(map, parent, id, updates, unchanged) } else { Vec::new() };
        Some((Batch { parts, cluster, deadline }, parent, applied))
    }

    /// Handles a reply to an operation that has ended. If the reply grants locks, returns the calls that unlock them.
    #[cold]
    pub(super) fn on_late_reply(
        &self,
        now: Instant,
        key: Key,
        outcome: &Outcome,
        map: Option<&PartitionMap>,
    ) -> Option<Batch> {
        let is_granted =
            matches!(outcome, Outcome::Response(response) if matches!(**response, Response::Prepared(_)));
        let saved = self.saved.calls.iter().take_while(|_| is_granted).find(|saved| saved.prepare == key)?;
        let Call::Finish { id, updates, unchanged } = saved.finish.clone() else { return None };
        let parts = finishes(map, None, id, updates, unchanged);
        Some(Batch { parts, cluster: saved.cluster, deadline: now + FINISH_GRACE })
    }

    /// Adds the operation that finds out the outcome of a try whose `Execute` was unanswered at the deadline.
    pub(super) fn start_fence(
        &mut self,
        now: Instant,
        ticket: Ticket,
        bound: Option<Bound>,
        mut participants: Box<Participants>,
        ops: &mut Ops,
    ) -> Option<Key> {
        if self.fences.len() >= FENCES_MAX {
            return None;
        }
        participants.forget_states();
        let id = (ticket.session, ticket.seq);
        let deadline = now + participants.timeout().max(FINISH_GRACE);
        // The caller was told that the outcome is unknown, so either result of the fence is allowed.
        let key = ops.insert(Op::unrouted(Work::Fence(ticket, participants), deadline, bound));
        self.fences.insert(id, key);
        self.in_flight += 1;
        Some(key)
    }

    pub(super) fn end_fence(&mut self, ticket: &Ticket) {
        self.fences.remove(&(ticket.session, ticket.seq));
        self.in_flight -= 1;
    }

    /// If the answer to the operation `key`, a background fence or a caller's `Resolve`, settles a try that is being
    /// fenced, returns that fence and the try's updates.
    #[inline]
    pub(super) fn settled_by(&self, key: Key, outcome: &Outcome, ops: &Ops) -> Option<(Key, Vec<Update>)> {
        if self.fences.is_empty() {
            return None;
        }
        let ticket = ops.get(key)?.work.resolves()?;
        let fence = *self.fences.get(&(ticket.session, ticket.seq))?;
        // A ticket with another key may have reached a partition that does not decide the transaction.
        if ops.get(fence)?.work.resolves() != Some(ticket) {
            return None;
        }
        match outcome {
            Outcome::NeverApplies => Some((fence, Vec::new())),
            Outcome::Executed { decision, .. } => Some((fence, decode_decision(decision)?.updates)),
            // An expired session shows nothing about the decision, so the keys stay locked.
            _ => None,
        }
    }
}

/// Counts an ended `Finish` of the try `key`, which completes after the last one.
pub(super) fn on_ended(key: Key, applied: usize, ops: &mut Ops) -> Step {
    let Some(Coordinator { phase, participants: Some(participants), .. }) =
        ops.get_mut(key).and_then(Op::coordinator)
    else {
        return Step::Wait;
    };
    participants.unapplied -= applied;
    participants.finishing -= 1;
    match phase {
        Phase::Finishing(answer) if participants.finishing == 0 => Step::Answer(Answer::clone(answer)),
        _ => Step::Wait,
    }
}
