//! The client's side of a large commit (docs/internals/large-commits.md).
//!
//! The caller's operation waits while its steps open the commit and stage the parts, and then sends the decision
//! itself. Until then it has no sequence number, so every failure is definite.

mod parts;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, LogIndex, SessionId, Version};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{TransactionId, UNCOMMITTED, Verdict};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::large::{LargeCall, LargeReply, OPEN_PATIENCE_MS, Share};
use haystack_wire::slot::slot_of;

use super::Client;
use super::calls::{Data, span};
use super::data::{Answer, LargeCommit};
use super::operation::Work;
use super::ops::{Bound, Key, Op, State};
use crate::error::{Error, Usage};
pub(super) use parts::PartSize;
use parts::Planned;

/// The most `Stage` calls of one commit in flight.
const WINDOW: usize = 4;
const RENEWAL_PERIOD: Duration = Duration::from_millis(OPEN_PATIENCE_MS / 5);
/// The extra time for a `Stage`, which may wait behind the others. Resending it earlier would multiply the work.
const STAGE_TIME: Duration = Duration::from_millis(200);
/// The pause before a commit that has given way to another one starts again.
const RESTART_PAUSE: Duration = Duration::from_millis(10);
/// A commit that keeps giving way times out once it has got no further for this long.
const REPETITION_TIME_MAX: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Run {
    parts: Vec<Planned>,
    home_key: Bytes,
    limit: PartSize,
    is_draining: bool,
    pub(super) bytes: usize,
    /// How long the commit may go without progress.
    patience: Duration,
    /// The most `Stage` calls that any attempt has completed.
    furthest: usize,
    /// When an attempt last got further than all before it.
    advanced_at: Instant,
    attempt: Attempt,
}

/// The state of one commit ID. A split or a conflict of locks starts another attempt.
#[derive(Debug, Default)]
struct Attempt {
    id: Option<TransactionId>,
    /// In the order of slots. Empty before the attempt begins.
    shares: Vec<Staging>,
    /// The position of the share that is being staged.
    current: usize,
    /// The `Open` or the `Stage` calls in flight.
    steps: Vec<Key>,
    /// The number of answered `Stage` calls.
    staged: usize,
    is_deciding: bool,
    /// The deciding entry, and the latest progress of its slices.
    decided: Option<(Version, u64)>,
    next_renewal: Instant,
}

#[derive(Debug)]
struct Staging {
    share: Share,
    /// The partition's history when the attempt began.
    history: HistoryId,
    growth: u64,
    /// The positions of the unsent parts.
    parts: VecDeque<usize>,
}

/// A call other than `Decide`.
#[derive(Debug)]
pub(super) struct LargeStep {
    /// `None` if no commit waits for the answer.
    parent: Option<Key>,
    /// For a `Stage`, the position of its share.
    share: Option<usize>,
    pub(super) slots: SlotRange,
    pub(super) command: Bytes,
}

impl LargeStep {
    pub(super) const fn work_time(&self) -> Duration {
        if self.share.is_some() { STAGE_TIME } else { Duration::ZERO }
    }
}

impl Run {
    pub(super) fn new(commit: LargeCommit, limit: PartSize, patience: Duration) -> Result<Self, Error> {
        let is_draining = commit.is_draining;
        let (parts, home_key) = parts::plan(commit, limit).ok_or_else(|| Error::Io {
            doing: "invalid request",
            kind: io::ErrorKind::InvalidInput,
            reason:
                "a large commit needs a key, and allows each key one condition on its version and one write"
                    .into(),
        })?;
        let bytes = parts.iter().map(|planned| planned.size.bytes).sum();
        let (furthest, advanced_at, attempt) = Default::default();
        Ok(Self { parts, home_key, limit, is_draining, bytes, patience, furthest, advanced_at, attempt })
    }

    /// Whether a `Stage` that was just answered counts as progress. Repeating earlier attempts does so only for a while.
    fn is_advancing(&mut self, now: Instant) -> bool {
        if self.attempt.staged > self.furthest {
            (self.furthest, self.advanced_at) = (self.attempt.staged, now);
        }
        now < self.advanced_at + REPETITION_TIME_MAX
    }

    pub(super) const fn home_key(&self) -> &Bytes {
        &self.home_key
    }

    pub(super) const fn is_deciding(&self) -> bool {
        self.attempt.is_deciding
    }

    pub(super) fn encode_decision(&self, (session, seq): (SessionId, u64), ack_below: u64) -> Option<Bytes> {
        let shares = self.attempt.shares.iter().map(|staging| staging.share).collect();
        Some(LargeCall::Decide { session, seq, ack_below, id: self.attempt.id?, shares }.to_command())
    }

    fn home_step(&self, parent: Option<Key>, call: &LargeCall) -> LargeStep {
        let home = slot_of(&self.home_key);
        LargeStep {
            parent,
            share: None,
            slots: SlotRange { first: home, last: home },
            command: call.to_command(),
        }
    }

    /// If a partition has started a new history during this attempt, and so may have lost parts, returns that history.
    fn forked(&self, map: &PartitionMap) -> Option<HistoryId> {
        self.attempt.shares.iter().find_map(|staging| {
            Some(map.partition_of(staging.share.slots.first)?.history)
                .filter(|current| *current > staging.history)
        })
    }

    /// Groups the parts by partition, and returns the `Open`.
    fn begin(&mut self, key: Key, map: &PartitionMap) -> Result<LargeStep, Usage> {
        let mut shares: BTreeMap<Option<GroupId>, Staging> = BTreeMap::new();
        for (at, &Planned { slots, growth, .. }) in self.parts.iter().enumerate() {
            let group = map.group_of(slots.first);
            if group != map.group_of(slots.last) {
                return Err(Usage::NoPartition { first: slots.first, last: slots.last });
            }
            let share = Share { slots, below: LogIndex::ZERO };
            let staging = shares.entry(group).or_insert_with(|| {
                let history =
                    map.partition_of(slots.first).map_or(HistoryId(0), |partition| partition.history);
                Staging { share, history, growth: 0, parts: VecDeque::new() }
            });
            staging.share.slots = join(staging.share.slots, slots);
            staging.growth += growth;
            staging.parts.push_back(at);
        }
        self.attempt.shares = shares.into_values().collect();
        self.attempt.shares.sort_by_key(|staging| staging.share.slots.first);
        let slots = self.attempt.shares.iter().map(|staging| staging.share.slots).collect();
        Ok(self.home_step(Some(key), &LargeCall::Open { home: slot_of(&self.home_key), slots }))
    }

    /// The next `Stage`, if the window has room. The first travels alone, so that a commit that must wait for a lock
    /// usually holds none.
    fn next_stage(&mut self, key: Key) -> Option<LargeStep> {
        let Attempt { id, shares, current, steps, staged, .. } = &mut self.attempt;
        let id = id.filter(|_| steps.len() < if *staged > 0 { WINDOW } else { 1 })?;
        let staging = shares.get_mut(*current).filter(|staging| !staging.parts.is_empty())?;
        let (mut size, mut parts) = (PartSize { work: 0, bytes: 0 }, Vec::new());
        while let Some(next) = staging.parts.front().map(|at| &self.parts[*at])
            && (parts.is_empty() || self.limit.holds(size.plus(next.size)))
        {
            size = size.plus(next.size);
            parts.push(next.part.clone());
            staging.parts.pop_front();
        }
        let call = LargeCall::Stage { id, growth: staging.growth, is_draining: self.is_draining, parts };
        Some(LargeStep {
            parent: Some(key),
            share: Some(*current),
            slots: staging.share.slots,
            command: call.to_command(),
        })
    }
}

fn join(a: SlotRange, b: SlotRange) -> SlotRange {
    span([a.first, a.last, b.first, b.last].into_iter()).unwrap_or(a)
}

impl Op {
    fn run(&mut self) -> Option<&mut Run> {
        if let Some(Data::Large(run)) = self.work.data_mut() { Some(run) } else { None }
    }

    /// Extends a large commit's deadline, unless its caller has given up.
    fn note_progress(&mut self, now: Instant) {
        if let Some(patience) = self.run().map(|run| run.patience).filter(|_| now < self.deadline) {
            self.deadline = now + patience;
        }
    }
}

impl Client {
    /// Sets the most pieces and rows, and the most bytes, in a part of a large commit. Tests use tiny parts.
    #[doc(hidden)]
    pub fn set_part_size(&mut self, work: usize, bytes: usize) {
        self.part_size = PartSize { work, bytes: bytes.max(1) };
    }

    fn run(&mut self, key: Key) -> Option<&mut Run> {
        self.ops.get_mut(key)?.run()
    }

    /// Sends the steps that are due. Returns whether the commit is ready to send its decision.
    pub(super) fn advance_large(&mut self, now: Instant, key: Key) -> bool {
        let (Some(map), Some(op)) = (&self.map, self.ops.get_mut(key)) else { return false };
        // A `Stage` reaches a new history only through a map that names it, so this check follows every such `Stage`.
        if !op.may_be_appended()
            && let Some(history) = op.run().and_then(|run| run.forked(map))
        {
            // Before any part is staged, nothing can be lost: the attempt may merely have begun with an outdated map.
            if op.run().is_some_and(|run| run.attempt.staged == 0) {
                self.restart_large(now, key);
            } else {
                self.fail_forked(now, key, history);
            }
            return false;
        }
        if op.work.needs_session() {
            return true;
        }
        // An ID and its log indexes mean nothing in another cluster.
        op.bound.get_or_insert(Bound::any_history(map.cluster));
        let Some(run) = op.run() else { return false };
        if run.attempt.shares.is_empty() {
            match run.begin(key, map) {
                Ok(open) => self.send_large_step(now, open),
                Err(usage) => self.complete_data(now, key, Err(usage.into())),
            }
        } else if let Some(id) = run.attempt.id.filter(|_| run.attempt.next_renewal <= now) {
            run.attempt.next_renewal = now + RENEWAL_PERIOD;
            let renewal = run.home_step(None, &LargeCall::Renew { id });
            self.send_large_step(now, renewal);
        }
        while let Some(stage) = self.run(key).and_then(|run| run.next_stage(key)) {
            self.send_large_step(now, stage);
        }
        let Some(op) = self.ops.get_mut(key) else { return false };
        let Some(Attempt { id, shares, next_renewal, .. }) = op.run().map(|run| &run.attempt) else {
            return false;
        };
        let wake = match id {
            Some(_) => *next_renewal,
            None if shares.is_empty() => now + RESTART_PAUSE,
            None => now + RENEWAL_PERIOD,
        };
        (op.state, op.wake) = (State::BackingOff, wake);
        self.wheel.arm(key.place, wake.min(op.deadline));
        false
    }

    fn send_large_step(&mut self, now: Instant, step: LargeStep) {
        let parent = step.parent;
        let patience = parent.and_then(|key| self.run(key)).map_or(RENEWAL_PERIOD, |run| run.patience);
        let mut op = Op::new(Work::Data(Box::new(Data::LargeStep(step))), now + patience, GroupId::DIRECTORY);
        op.bound = self.map.as_ref().map(|map| Bound::any_history(map.cluster));
        let key = self.ops.insert(op);
        match parent.and_then(|parent| self.run(parent)) {
            Some(run) => run.attempt.steps.push(key),
            None => self.finishing += 1,
        }
        self.route(now, key);
    }

    /// Handles the answer to the step `key`.
    pub(super) fn on_large_reply(&mut self, now: Instant, key: Key, reply: &LargeReply) {
        let Some(Data::LargeStep(step)) = self.ops.get(key).and_then(|op| op.work.data()) else { return };
        let (Some(parent), share) = (step.parent, step.share) else {
            return self.complete_data(now, key, Ok(Answer::NeverApplies));
        };
        let Some(attempt) = self.run(parent).map(|run| &mut run.attempt) else { return };
        match (reply, share.map(|at| &mut attempt.shares[at].share)) {
            (LargeReply::Opened(id), None) => {
                (attempt.id, attempt.next_renewal) = (Some(*id), now + RENEWAL_PERIOD)
            }
            // After a split, one index would not bound the parts in both halves.
            (LargeReply::Staged(staged), Some(own)) if join(staged.slots, own.slots) != staged.slots => {
                self.refresh_map(now);
                return self.restart_large(now, parent);
            }
            (LargeReply::Staged(staged), Some(own)) => {
                (own.below, attempt.staged) = (own.below.max(staged.below), attempt.staged + 1)
            }
            (LargeReply::Conflict, Some(_)) => {
                let verdict = Verdict::Otherwise(Vec::new());
                return self.complete_data(now, parent, Ok(Answer::Executed { at: UNCOMMITTED, verdict }));
            }
            // A commit with locks waits only for commits with higher IDs, so no cycle can form.
            (LargeReply::Locked(Some(holder)), Some(_))
                if attempt.staged > 0 && Some(*holder) < attempt.id =>
            {
                return self.restart_large(now, parent);
            }
            (LargeReply::Locked(_), Some(_)) => return self.back_off_overloaded(now, key),
            _ => return self.stats.malformed += 1,
        }
        attempt.steps.retain(|step| *step != key);
        // Like any transaction, the commit locks one partition after another in the order of slots, which rules out deadlocks.
        if attempt.steps.is_empty() && attempt.shares[attempt.current].parts.is_empty() {
            attempt.current += 1;
        }
        let is_staged = attempt.current == attempt.shares.len();
        attempt.is_deciding = is_staged;
        self.take(key);
        let Some(op) = self.ops.get_mut(parent) else { return };
        if op.deadline <= now {
            return self.expire(now, parent);
        }
        if share.is_some() && op.run().is_some_and(|run| run.is_advancing(now)) {
            op.note_progress(now);
        }
        // The decision is valid only in the history in which the home has its parts.
        if let Some(bound) = op.bound.as_mut().filter(|_| is_staged) {
            bound.history = op.history;
        }
        self.route_again(now, parent);
    }

    /// Handles a step that has ended without an answer that its commit could use.
    pub(super) fn end_large_step(&mut self, now: Instant, step: &LargeStep, error: Option<Error>) {
        match (step.parent, error) {
            (Some(parent), Some(Error::Usage(Usage::NoPartition { .. }))) => self.restart_large(now, parent),
            // Whatever the step has done, the commit is not decided.
            (Some(parent), Some(Error::Timeout(wait))) => {
                self.complete_data(now, parent, Err(Error::Unreachable(wait)))
            }
            (Some(parent), Some(error)) => {
                let error = if error.is_definite() { error } else { Error::NeverApplied };
                self.complete_data(now, parent, Err(error))
            }
            (Some(_), None) => unreachable!("an answer goes to its commit"),
            (None, _) => self.finishing -= 1,
        }
    }

    fn restart_large(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get_mut(key) else { return };
        (op.state, op.wake) = (State::BackingOff, now + RESTART_PAUSE);
        self.wheel.arm(key.place, op.wake.min(op.deadline));
        let Some(run) = op.run() else { return };
        let Attempt { id, steps, .. } = std::mem::take(&mut run.attempt);
        let abort = id.map(|id| run.home_step(None, &LargeCall::Abort { id }));
        self.abort_large(now, &steps, abort);
    }

    fn abort_large(&mut self, now: Instant, steps: &[Key], abort: Option<LargeStep>) {
        steps.iter().for_each(|step| drop(self.take(*step)));
        if let Some(abort) = abort {
            self.send_large_step(now, abort);
        }
    }

    /// Handles an answer to the decision, other than a refusal.
    pub(super) fn on_decision_outcome(&mut self, now: Instant, key: Key, attempt: u32, outcome: &Outcome) {
        let Some(op) = self.ops.get_mut(key) else { return };
        match outcome {
            Outcome::Large(reply) if let LargeReply::Applying { at, progress } = **reply => {
                let before = op.run().and_then(|run| run.attempt.decided.replace((at, progress)));
                if before != Some((at, progress)) {
                    op.note_progress(now);
                }
                if op.is_last(attempt) {
                    self.back_off_overloaded(now, key);
                }
            }
            Outcome::Executed { at, .. } => self.complete_data(now, key, Ok(committed(*at))),
            Outcome::NeverApplies => self.complete_data(now, key, Err(Error::NeverApplied)),
            Outcome::SessionExpired => {
                op.end_attempt(attempt);
                self.on_session_expired(now, key);
            }
            _ => self.stats.malformed += 1,
        }
    }

    /// Cleans up after a commit's operation has ended, and returns the outcome for its caller.
    pub(super) fn end_large(
        &mut self,
        now: Instant,
        run: &Run,
        outcome: Result<Answer, Error>,
    ) -> Result<Answer, Error> {
        let outcome = match (outcome, run.attempt.decided) {
            // The home applies a decided commit without its client, and the locks hide what is still missing. Within one
            // partition the caller may need the final version, so a timeout stays an outcome to resolve.
            (Err(error), Some((at, _))) if error.is_definite() || run.attempt.shares.len() > 1 => {
                Ok(committed(at))
            }
            (outcome, _) => outcome,
        };
        if !matches!(outcome, Ok(Answer::Executed { verdict: Verdict::Then(_), .. })) {
            let abort = run.attempt.id.map(|id| run.home_step(None, &LargeCall::Abort { id }));
            self.abort_large(now, &run.attempt.steps, abort);
        }
        outcome
    }
}

const fn committed(at: Version) -> Answer {
    Answer::Executed { at, verdict: Verdict::Then(Vec::new()) }
}
