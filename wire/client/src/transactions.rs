//! Starts, restarts and ends the tries of transactions. [`coordinator`](crate::coordinator) has the rules.

use std::collections::{BTreeMap, VecDeque};

use haystack_wire::Instant;
use haystack_wire::ids::Version;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{TransactionId, Verdict};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::query::Query;

use crate::completion::OpId;
use crate::coordinator::{Coordinator, Phase};
use crate::error::Usage;
use crate::key::Key;
use crate::ledger::Ledger;
use crate::ops::{Entry, Op, Ops, State};
use crate::participants::{Locking, Participants};
use crate::stats::AnswerTime;
use crate::step::Step;
use crate::work::Work;

/// New tries across partitions wait while this many participants are being locked or unlocked. This leaves room for
/// the `Finish` and `Release` calls of all running tries.
pub(super) const PARTICIPANTS_MAX: usize = 16_384;

/// What a try has held when it is replaced by the next one.
pub(super) struct Restart {
    pub(super) next: Key,
    pub(super) releases: Vec<Query>,
    pub(super) participants: Option<Box<Participants>>,
}

#[derive(Default)]
pub(super) struct Transactions {
    /// The number of participants of all running tries.
    pub(super) participating: usize,
    /// The tries in [`State::Deferred`], oldest first.
    pub(super) deferred: VecDeque<Key>,
    /// The current try of each transaction that has restarted, by the ID that its caller knows.
    pub(super) restarted: BTreeMap<OpId, Key>,
}

impl Transactions {
    /// Whether another try may lock keys, while `finishing` calls are unlocking others.
    pub(super) const fn has_room(&self, finishing: usize) -> bool {
        self.participating + finishing < PARTICIPANTS_MAX
    }

    /// Starts a try that has just been given its sequence number. Returns a step if keys in other partitions must be
    /// locked before `Execute` is sent.
    #[inline]
    pub(super) fn start(
        &mut self,
        entry: &mut Entry<'_>,
        map: &PartitionMap,
        finishing: usize,
        answer_time: &AnswerTime,
    ) -> Option<Step> {
        let (session, seq) = entry.op.session?;
        let coordinator = entry.op.coordinator().filter(|coordinator| coordinator.is_new())?;
        let SlotRange { first, last: primary } = coordinator.slots;
        // Partitions are ranges of slots, so one that has both ends has all keys, and its log orders the transaction.
        if first == primary || map.group_of(first) == map.group_of(primary) {
            coordinator.phase = Phase::Executing;
            return None;
        }
        // A split between `Prepare` and `Finish` could separate a key from its source.
        if coordinator.commit.transaction.adopts() {
            return Some(Step::Fail(Usage::NoPartition { first, last: primary }.into()));
        }
        // The try holds no lock yet, so no `Prepare` waits for it. A latch that it holds times out.
        if !self.has_room(finishing) || self.deferred.front().is_some_and(|first| *first != entry.key) {
            entry.wait_in(State::Deferred);
            self.deferred.push_back(entry.key);
            return Some(Step::Wait);
        }
        // The ID names the primary partition and the sequence number, so a participant can fence the try without this client.
        let id = TransactionId { session, seq, primary };
        let commit = &coordinator.commit;
        let mut participants = Participants::new(id, &commit.transaction, commit.is_overwrite, map);
        let partitions = participants.partitions(map);
        coordinator.participant_count = partitions - 1;
        self.participating += coordinator.participant_count;
        participants.set_timeout(partitions, answer_time.bound(), coordinator.slow_tries);
        let is_first_try = coordinator.id.is_none();
        // A latch may not cover all keys, and waiting for another key while holding the latch could deadlock.
        if is_first_try && (partitions > 2 || coordinator.commit.options.latch.is_some()) {
            participants.locking = Locking::Parallel;
        }
        coordinator.phase = Phase::Preparing;
        coordinator.participants = Some(Box::new(participants));
        entry.op.state = State::Waiting;
        entry.disarm();
        Some(Step::Prepare)
    }

    /// Adds the next try after `op`, which has left the table and must be certain never to apply.
    pub(super) fn restart(
        &mut self,
        key: Key,
        op: Op,
        map: Option<&PartitionMap>,
        ops: &mut Ops,
    ) -> Option<Restart> {
        // The new operation gets another key and sequence number, and so another transaction ID. Delayed replies and
        // `Finish` calls of the old try cannot touch it.
        let mut next = Op::new(op.work, op.deadline, op.group);
        let coordinator = next.coordinator()?;
        let participants = coordinator.participants.take();
        coordinator.phase = Phase::New;
        coordinator.local = coordinator.slots;
        self.participating -= core::mem::take(&mut coordinator.participant_count);
        // The next try waits for its first partition again, which could deadlock if it kept latches in later ones.
        let releases = coordinator.end_latch(map);
        let id = *coordinator.id.get_or_insert(key.id());
        let next = ops.insert(next);
        self.restarted.insert(id, next);
        Some(Restart { next, releases, participants })
    }

    /// Forgets a transaction whose last try has left the table. Returns the ID that its caller knows.
    pub(super) fn end(&mut self, key: Key, coordinator: &Coordinator) -> OpId {
        self.participating -= coordinator.participant_count;
        let Some(id) = coordinator.id else { return key.id() };
        self.restarted.remove(&id);
        id
    }

    /// Moves an operation's deadline to `now`, unless it has participants, whose locks an early end would leave behind.
    pub(super) fn give_up(&self, now: Instant, id: OpId, ops: &mut Ops) {
        let key = self.restarted.get(&id).copied().unwrap_or(Key::of_id(id));
        if let Some(mut entry) = ops.entry(key)
            && entry.op.participants().is_none()
        {
            entry.op.deadline = now;
            entry.arm(now);
        }
    }
}

/// The try that a request for a busy key belongs to, if it should restart before the servers recover its locks.
pub(super) fn near_recovery(now: Instant, key: Key, ops: &mut Ops) -> Option<Key> {
    let key = match &ops.get(key)?.work {
        Work::Part(part) => part.parent?,
        _ => key,
    };
    // A try with an unanswered `Execute` may still commit, and a second try would then apply the transaction twice.
    let op = ops.get_mut(key).filter(|op| !op.may_be_appended())?;
    op.coordinator()?.yields_to_recovery(now).then_some(key)
}

/// Stores the verdict of a try that has participants, and returns the try's previous state.
pub(super) fn decide(mut entry: Entry<'_>, at: Version, verdict: Verdict, ledger: &mut Ledger) -> State {
    if let Some(coordinator) = entry.op.coordinator() {
        // The decision is in the primary's log, so the caller may act on it before the participants have their updates.
        if coordinator.commit.is_optimistic && matches!(verdict, Verdict::Then(_)) {
            ledger.decided.push_back(coordinator.id.unwrap_or(entry.key.id()));
        }
        coordinator.phase = Phase::Finishing(Box::new(coordinator.commit.form().of_verdict(at, verdict)));
    }
    let state = entry.op.state;
    entry.wait_in(State::Waiting);
    state
}
