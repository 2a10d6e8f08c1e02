//! The client's side of a large commit (docs/internals/partitions.md#large-commits).
//!
//! The caller's operation waits while its steps open the commit and stage the parts, and then sends the decision
//! itself. Until then it has no sequence number, so every failure is definite.
//!
//! `Decide` uses a sequence number of the client's session, so retries and `Resolve` work as for any write. Its cached
//! reply names the last slice that wrote in the primary slot, which is the new version if there is a single key.
//!
//! If a partition splits before the decision, the client starts again, because the decision's one log index for that
//! partition would not bound both halves. A partition that begins a new history may have lost parts. The commit then
//! fails with `HistoryForked`, or starts again if it has staged none.
//!
//! The client stages one partition after another in slot order, as ordinary transactions lock them. A `Stage` that meets
//! an ordinary lock waits in the leader's queue, so later writers cannot starve it. When two large commits meet, the one
//! with the higher ID aborts and starts again, unless it has no locks yet. Waiting therefore cannot deadlock. A commit
//! times out once its attempts have got no further for 10 minutes.
//!
//! The commit of a latch on scopes checks that latch once all parts are staged. It neither waits for a lock nor starts
//! again, since its caller must then take the latch anew. Other commits may instead check the keys that they have left
//! [`unlocked`].

mod parts;
mod unlocked;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, LogIndex, SessionId, Version};
use haystack_wire::level::Level;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Condition, Response, Test, TransactionId, UNCOMMITTED, Verdict};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::envelope::{CommitOptions, Envelope};
use haystack_wire::message::large::{LargeCall, LargeReply, OPEN_TIMEOUT_MS, Share};
use haystack_wire::message::query::Query;
use haystack_wire::message::reservation::Check;
use haystack_wire::slot::slot_of;

use crate::calls::{single, span};
use crate::data::{Answer, LargeCommit};
use crate::error::{Error, Usage};
use crate::key::Key;
use crate::step::{Backoff, Step};
pub(super) use parts::PartSize;
use parts::Planned;
use unlocked::{Unlocked, checks_of};

/// The most `Stage` calls or checks of keys of one commit in flight.
const WINDOW: usize = 4;
pub(super) const RENEWAL_PERIOD: Duration = Duration::from_millis(OPEN_TIMEOUT_MS / 5);
/// The extra time for a `Stage`, which may wait behind the others. Resending it earlier would multiply the work.
const STAGE_TIME: Duration = Duration::from_millis(200);
/// The pause before a commit that has given way to another one starts again.
pub(super) const RESTART_PAUSE: Duration = Duration::from_millis(10);
/// The most checks of a latch in flight.
const CHECKS_WINDOW: usize = 64;
/// Staging this many bytes costs about as much as locking one key.
const BYTES_PER_WORK: usize = 512;
/// A commit that keeps giving way times out once it has got no further for this long.
const REPETITION_TIME_MAX: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Run {
    parts: Vec<Planned>,
    primary_key: Bytes,
    limit: PartSize,
    is_draining: bool,
    /// The latch on scopes that the commit uses.
    latch: Option<u64>,
    /// The keys that must be absent, and that no part locks.
    unlocked: Vec<Unlocked>,
    pub(super) bytes: usize,
    /// How long the commit may go without progress.
    pub(super) timeout: Duration,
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
    /// The unsent checks of the latch, or of the unlocked keys.
    checks: Vec<Check>,
    /// The `Open`, the `Stage` calls or the checks in flight.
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
    pub(super) parent: Option<Key>,
    pub(super) purpose: Purpose,
    pub(super) slots: SlotRange,
    command: Command,
}

#[derive(Debug)]
enum Command {
    /// An encoded call, and the latch that it uses.
    Call(Bytes, Option<u64>),
    Check(Query),
}

/// What a [`LargeStep`] does for its commit.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    /// Opens, renews or aborts it in the primary partition.
    Record,
    /// Stages parts of the share at this position.
    Stage(usize),
    /// Checks the latch on scopes, or keys that have no lock.
    Check { has_keys: bool },
}

impl Purpose {
    /// Whether the call handles keys. Only such a call counts as progress.
    pub(super) const fn has_keys(self) -> bool {
        matches!(self, Self::Stage(_) | Self::Check { has_keys: true })
    }
}

impl LargeStep {
    pub(super) fn encode(&self, level: Level) -> Bytes {
        match &self.command {
            Command::Call(call, None) => call.clone(),
            Command::Call(call, latch) => {
                Envelope::wrap(level, &CommitOptions { latch: *latch, ..CommitOptions::default() }, call)
            }
            Command::Check(check) => check.to_command(level),
        }
    }

    pub(super) const fn work_time(&self) -> Duration {
        if self.purpose.has_keys() { STAGE_TIME } else { Duration::ZERO }
    }
}

/// What the answer to one of a commit's calls leads to.
pub(super) enum Progress {
    /// The call has succeeded.
    Advanced,
    /// A partition has split, so the commit needs a newer map and another attempt.
    Split,
    /// A step for the call.
    Call(Step),
    /// A step for the whole commit.
    Commit(Step),
}

impl Run {
    pub(super) fn new(mut commit: LargeCommit, limit: PartSize, timeout: Duration) -> Result<Self, Error> {
        let is_draining = commit.is_draining;
        let (latch, checks) = commit.latch.take().unzip();
        let mut unlocked: Vec<_> =
            core::mem::take(&mut commit.unlocked).into_iter().map(Unlocked::new).collect();
        // The highest slot has a part in any case, so the primary partition is the same if all keys must be locked.
        if let Some(highest) = (0..unlocked.len()).max_by_key(|at| unlocked[*at].slot) {
            let key = unlocked.swap_remove(highest).key;
            commit.transaction.conditions.push(Condition { key, test: Test::Absent });
        }
        let (parts, primary_key) = parts::plan(commit, limit).ok_or_else(|| {
            let rule =
                "a large commit needs a key, and allows each key one condition on its version and one write";
            Error::Invalid(rule.to_owned())
        })?;
        let size = parts.iter().fold(PartSize { work: 0, bytes: 0 }, |sum, planned| sum.plus(planned.size));
        let bytes = size.bytes + unlocked.iter().map(|it| it.key.len()).sum::<usize>();
        let mut run = Self {
            parts,
            primary_key,
            limit,
            is_draining,
            latch,
            unlocked,
            bytes,
            timeout,
            furthest: 0,
            advanced_at: Instant::ZERO,
            attempt: Attempt { checks: checks.unwrap_or_default(), ..Attempt::default() },
        };
        // After a failed check, all parts are staged again. That risk pays only if it can save more work than it would repeat.
        if !run.may_restart() || run.unlocked.len() < size.work + size.bytes / BYTES_PER_WORK {
            run.lock_all();
        }
        Ok(run)
    }

    /// Makes the next attempt lock the keys that must be absent.
    fn lock_all(&mut self) {
        let keys = core::mem::take(&mut self.unlocked).into_iter().map(|it| (it.slot, it.key)).collect();
        parts::add_absent(&mut self.parts, keys, self.limit);
    }

    /// The commit's next step after one of its calls has failed.
    pub(super) fn on_error(&mut self, purpose: Purpose, error: Error) -> Step {
        // Whatever the call has done, the commit is not decided, and staged parts are invisible until it is.
        match error {
            _ if matches!(purpose, Purpose::Check { .. }) && self.has_unlocked() => self.on_failed_check(),
            Error::Usage(Usage::NoPartition { .. }) => Step::RestartLarge,
            Error::Timeout(wait) => Step::Fail(Error::Unreachable(wait)),
            error if error.is_definite() => Step::Fail(error),
            _ => Step::Fail(Error::NeverApplied),
        }
    }

    /// Adding locks to this attempt would break the order of slots, so another one begins, unless the commit has a latch.
    fn on_failed_check(&mut self) -> Step {
        self.lock_all();
        Step::RestartLarge
    }

    pub(super) const fn has_unlocked(&self) -> bool {
        !self.unlocked.is_empty()
    }

    /// Replaces an attempt that the primary has aborted by one that locks all keys.
    pub(super) fn restart_aborted(&mut self) {
        self.lock_all();
        self.attempt = Attempt::default();
    }

    pub(super) const fn may_restart(&self) -> bool {
        self.latch.is_none()
    }

    /// Whether a `Stage` that was just answered counts as progress. Repeating earlier attempts does so only for a while.
    pub(super) fn is_advancing(&mut self, now: Instant) -> bool {
        if self.attempt.staged > self.furthest {
            self.furthest = self.attempt.staged;
            self.advanced_at = now;
        }
        now < self.advanced_at + REPETITION_TIME_MAX
    }

    pub(super) const fn primary_key(&self) -> &Bytes {
        &self.primary_key
    }

    pub(super) const fn is_deciding(&self) -> bool {
        self.attempt.is_deciding
    }

    pub(super) fn encode_decision(
        &self,
        level: Level,
        (session, seq): (SessionId, u64),
        ack_below: u64,
    ) -> Option<Bytes> {
        let shares = self.attempt.shares.iter().map(|staging| staging.share).collect();
        let call = LargeCall::Decide { session, seq, ack_below, id: self.attempt.id?, shares };
        // Nothing holds a latch's scopes or the unlocked keys until the decision, so no backup may come before it.
        let precedes_backups = self.latch.is_some() || self.has_unlocked();
        Some(Envelope::wrap(
            level,
            &CommitOptions { precedes_backups, ..CommitOptions::default() },
            &call.to_command(),
        ))
    }

    fn primary_step(&self, parent: Option<Key>, call: &LargeCall) -> LargeStep {
        LargeStep {
            parent,
            purpose: Purpose::Record,
            slots: single(slot_of(&self.primary_key)),
            command: Command::Call(call.to_command(), None),
        }
    }

    /// If a partition has started a new history during this attempt, and so may have lost parts, returns that history.
    pub(super) fn forked(&self, map: &PartitionMap) -> Option<HistoryId> {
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
        self.attempt.checks.extend(checks_of(&self.unlocked, map, self.limit));
        let slots = self.attempt.shares.iter().map(|staging| staging.share.slots).collect();
        Ok(self.primary_step(Some(key), &LargeCall::Open { primary: slot_of(&self.primary_key), slots }))
    }

    /// The next `Stage`, if the window has room. The first travels alone, so that a commit that must wait for a lock
    /// usually holds none.
    pub(super) fn next_stage(&mut self, key: Key) -> Option<LargeStep> {
        let Attempt { id, shares, current, steps, staged, .. } = &mut self.attempt;
        let id = id.filter(|_| steps.len() < if *staged > 0 { WINDOW } else { 1 })?;
        let staging = shares.get_mut(*current).filter(|staging| !staging.parts.is_empty())?;
        let mut size = PartSize { work: 0, bytes: 0 };
        let mut parts = Vec::new();
        while let Some(next) = staging.parts.front().map(|at| &self.parts[*at])
            && (parts.is_empty() || self.limit.holds(size.plus(next.size)))
        {
            size = size.plus(next.size);
            parts.push(next.part.clone());
            staging.parts.pop_front();
        }
        let call = LargeCall::Stage { id, growth: staging.growth, is_draining: self.is_draining, parts };
        let command = Command::Call(call.to_command(), self.latch);
        Some(LargeStep {
            parent: Some(key),
            purpose: Purpose::Stage(*current),
            slots: staging.share.slots,
            command,
        })
    }

    /// Whether all parts are staged, and the latch or the unlocked keys are still to be confirmed.
    const fn is_checking(&self) -> bool {
        let Attempt { id, shares, current, is_deciding, .. } = &self.attempt;
        id.is_some() && *current == shares.len() && !*is_deciding
    }

    /// The next check, once all keys are locked. The commit takes effect at an instant between the last lock and the first
    /// check, at which nothing that it has read can have changed.
    pub(super) fn next_check(&mut self, key: Key) -> Option<LargeStep> {
        let has_keys = self.has_unlocked();
        let may_check =
            self.is_checking() && self.attempt.steps.len() < if has_keys { WINDOW } else { CHECKS_WINDOW };
        let check = self.attempt.checks.pop_if(|_| may_check)?;
        Some(LargeStep {
            parent: Some(key),
            purpose: Purpose::Check { has_keys },
            slots: check.slots,
            command: Command::Check(Query::Check(check)),
        })
    }

    /// Handles the answer to the call `key`, which is a check.
    pub(super) fn on_response(&mut self, key: Key, purpose: Purpose, response: &Response) -> Progress {
        match purpose {
            Purpose::Check { .. } if matches!(response, Response::Held(_)) => {}
            Purpose::Check { .. } => return Progress::Commit(self.on_failed_check()),
            Purpose::Record | Purpose::Stage(_) => return Progress::Call(Step::Malformed),
        }
        self.attempt.steps.retain(|step| *step != key);
        self.attempt.is_deciding = self.is_ready();
        Progress::Advanced
    }

    /// The decision is sent only once every part is in its partition's log, so the servers can apply it alone, and once
    /// everything that has no lock is confirmed.
    const fn is_ready(&self) -> bool {
        self.is_checking() && self.attempt.steps.is_empty() && self.attempt.checks.is_empty()
    }

    /// The `Open` that begins an attempt, or a `Renew` if one is due.
    pub(super) fn open_or_renew(
        &mut self,
        now: Instant,
        key: Key,
        map: &PartitionMap,
    ) -> Result<Option<LargeStep>, Usage> {
        if self.attempt.shares.is_empty() {
            return self.begin(key, map).map(Some);
        }
        let Some(id) = self.attempt.id.filter(|_| self.attempt.next_renewal <= now) else { return Ok(None) };
        // A lost renewal is safe: at worst the primary aborts the commit, and its decision then never applies.
        self.attempt.next_renewal = now + RENEWAL_PERIOD;
        Ok(Some(self.primary_step(None, &LargeCall::Renew { id })))
    }

    /// When the commit must be advanced, if no call is answered before.
    pub(super) fn wake(&self, now: Instant) -> Instant {
        match self.attempt.id {
            Some(_) => self.attempt.next_renewal,
            None if self.attempt.shares.is_empty() => now + RESTART_PAUSE,
            None => now + RENEWAL_PERIOD,
        }
    }

    pub(super) const fn has_staged(&self) -> bool {
        self.attempt.staged > 0
    }

    pub(super) fn note_sent(&mut self, step: Key) {
        self.attempt.steps.push(step);
    }

    /// Records the progress of a decided commit, and returns whether it has changed.
    pub(super) fn note_applying(&mut self, at: Version, progress: u64) -> bool {
        self.attempt.decided.replace((at, progress)) != Some((at, progress))
    }

    /// Handles the answer to the call `key`, which is the `Open` or a `Stage`.
    pub(super) fn on_reply(
        &mut self,
        now: Instant,
        key: Key,
        purpose: Purpose,
        reply: &LargeReply,
    ) -> Progress {
        let attempt = &mut self.attempt;
        let share = match purpose {
            Purpose::Record => None,
            Purpose::Stage(at) => Some(&mut attempt.shares[at].share),
            Purpose::Check { .. } => return Progress::Call(Step::Malformed),
        };
        match (reply, share) {
            (LargeReply::Opened(id), None) => {
                attempt.id = Some(*id);
                attempt.next_renewal = now + RENEWAL_PERIOD;
            }
            // After a split, one index would not bound the parts in both halves.
            (LargeReply::Staged(staged), Some(own)) if join(staged.slots, own.slots) != staged.slots => {
                return Progress::Split;
            }
            (LargeReply::Staged(staged), Some(own)) => {
                // The decision names this index, which must cover every part, in whatever order they were appended.
                own.below = own.below.max(staged.below);
                attempt.staged += 1;
            }
            (LargeReply::Conflict, Some(_)) => return Progress::Commit(conflict()),
            // The holder of the lock may be waiting for the latch.
            (LargeReply::Locked(_), Some(_)) if self.latch.is_some() => return Progress::Commit(conflict()),
            // A commit with locks waits only for commits with higher IDs, so no cycle can form.
            (LargeReply::Locked(Some(holder)), Some(_))
                if attempt.staged > 0 && Some(*holder) < attempt.id =>
            {
                return Progress::Commit(Step::RestartLarge);
            }
            (LargeReply::Locked(_), Some(_)) => return Progress::Call(Step::BackOff(Backoff::Overloaded)),
            _ => return Progress::Call(Step::Malformed),
        }
        attempt.steps.retain(|step| *step != key);
        // The commit locks one partition after another in the order of slots, which rules out deadlocks.
        if attempt.steps.is_empty() && attempt.shares[attempt.current].parts.is_empty() {
            attempt.current += 1;
        }
        self.attempt.is_deciding = self.is_ready();
        Progress::Advanced
    }

    /// Gives up the attempt. Returns its calls in flight, and the `Abort` that frees its parts and locks.
    pub(super) fn abandon(&mut self) -> (Vec<Key>, Option<LargeStep>) {
        // The primary's log orders the `Abort` and any decision under way, and only the first takes effect. The next
        // attempt opens another ID, so delayed calls of this one cannot reach it.
        let Attempt { id, steps, .. } = core::mem::take(&mut self.attempt);
        (steps, id.map(|id| self.primary_step(None, &LargeCall::Abort { id })))
    }

    /// The outcome for the caller, after the commit's operation has ended with `outcome`.
    pub(super) fn conclude(&self, outcome: Result<Answer, Error>) -> Result<Answer, Error> {
        match (outcome, self.attempt.decided) {
            // The primary applies a decided commit without its client, and the locks hide what is still missing. Within
            // one partition the caller may need the final version, so a timeout stays an outcome to resolve.
            (Err(error), Some((at, _))) if error.is_definite() || self.attempt.shares.len() > 1 => {
                Ok(committed(at))
            }
            (outcome, _) => outcome,
        }
    }
}

fn join(a: SlotRange, b: SlotRange) -> SlotRange {
    span([a.first, a.last, b.first, b.last].into_iter()).unwrap_or(a)
}

/// Ends a commit that can never be decided, and so has changed nothing.
pub(super) const fn conflict() -> Step {
    Step::Answer(Answer::Executed { at: UNCOMMITTED, verdict: Verdict::Otherwise(Vec::new()) })
}

pub(super) const fn committed(at: Version) -> Answer {
    Answer::Executed { at, verdict: Verdict::Then(Vec::new()) }
}
