//! Lets the pipelines of several connections share one transaction across partitions.
//!
//! A pipeline need not be atomic, but no client may see one of its writes without the earlier ones. Partitions commit
//! independently, so that order takes a transaction, with two log entries for each participant. Pipelines of unconditional
//! commands, such as SET, share those entries: their operations are concatenated, and the results divided again. Such a
//! transaction reads nothing beforehand, so it cannot conflict and need not queue for its keys.
//!
//! | Risk | Rule |
//! |---|---|
//! | A lost home partition leaves outcomes unknown, and keys locked | Only pipelines with the same home share a transaction |
//! | A locked key or a slow participant delays the others | A shared transaction gives up early |
//! | One command makes the others fail | After any failure without effect, each pipeline runs by itself, and sharing pauses |

use std::time::Duration;

use haystack_client_core::data::Answer;
use haystack_instrument::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::GroupId;
use haystack_wire::message::data::{Transaction, Verdict};
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::Executor;
use super::batches::Batch;
use super::direct::direct_commit;
use super::states::State;
use crate::execution::backend::{Backend, ConnectionId, Deadline, Failure, Outcome, Owner};
use crate::execution::unit::{BATCH_UNITS_MAX, Route, Unit};

/// For up to this many typical answer times, a running transaction makes further pipelines of its home wait. They then form
/// a larger one, and do not meet its locks. A transaction needs three answers if it does not wait.
const HOLD_ANSWERS: u32 = 6;
/// A shared transaction may take this long, in addition to [`ATTEMPT_ANSWERS`] typical answer times.
const ATTEMPT_TIME: Duration = Duration::from_millis(100);
const ATTEMPT_ANSWERS: u32 = 24;
/// After a shared transaction has failed, pipelines run separately for this long.
const PAUSE: Duration = Duration::from_millis(500);
/// A transaction takes no further pipelines beyond this size.
const BYTES_MAX: usize = 256 << 10;

/// A transaction that is being assembled, or is in flight. Its units are in [`State::Direct`].
#[derive(Debug, Default)]
struct Commit {
    id: u64,
    home: Option<GroupId>,
    /// The owner of each unit, and the number of its operations.
    shares: Vec<(ConnectionId, usize)>,
    partitions: SortedSet<GroupId>,
    started: Instant,
    /// Until when it holds back the next transaction of its home.
    holds_until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// The owners in [`State::Sharing`] by their home, in order of arrival.
    waiting: SortedMap<GroupId, Vec<ConnectionId>>,
    /// Oldest first.
    commits: Vec<Commit>,
    paused_until: Instant,
}

impl Sharing {
    /// The home of a unit across partitions, if it may share a transaction. It must be a pipeline whose transaction
    /// consists of operations alone, and whose outcome only its connection needs.
    pub(super) fn home_of(&self, backend: &Backend, unit: &Unit) -> Option<GroupId> {
        let may_share = unit.is_pipeline()
            && self.paused_until <= backend.now
            && unit.batch_max == BATCH_UNITS_MAX
            && matches!(unit.route, Route::Open { .. })
            && unit.writes()
            && unit.is_direct()
            && unit.ops().all(|op| op.channel().is_none())
            && !backend.audience.classes().covers_commands();
        backend.partition(may_share.then(|| unit.home_key())??)
    }

    /// When a home's waiting units start.
    fn start_time(&self, home: GroupId) -> Instant {
        let latest = self.commits.iter().rfind(|commit| commit.home == Some(home));
        latest.map_or(Instant::ZERO, |commit| commit.holds_until)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.waiting.keys().map(|home| self.start_time(*home)).min()
    }
}

impl Executor {
    pub(super) fn share(&mut self, unit: Unit, home: GroupId) {
        self.sharing.waiting.entry(home).or_default().push(unit.owner);
        self.states.set(unit.owner, State::Sharing(unit));
    }

    pub(super) fn start_shared(&mut self, backend: &mut Backend) {
        let is_due = |home: &GroupId| self.sharing.start_time(*home) <= backend.now;
        for home in Vec::from_iter(self.sharing.waiting.keys().copied().filter(is_due)) {
            let mut units = Vec::new();
            for owner in self.sharing.waiting.remove(&home).unwrap_or_default() {
                // The unit may have been cancelled.
                if matches!(self.states.all.get(&owner), Some(State::Sharing(_))) {
                    units.extend(self.states.take_waiting(owner));
                }
            }
            if backend.audience.classes().covers_commands() {
                // Notifications were turned on while the units waited, and a transaction has room for only one post.
                units.drain(..).for_each(|unit| self.retry(backend, unit));
            }
            while !units.is_empty() {
                self.commit_shared(backend, home, &mut units);
            }
        }
    }

    /// Starts a transaction with the first unit, and with those of the others that fit.
    fn commit_shared(&mut self, backend: &mut Backend, home: GroupId, units: &mut Vec<Unit>) {
        let now = backend.now;
        let mut commit = Commit { id: self.next_id(), home: Some(home), started: now, ..Commit::default() };
        let mut transaction = Transaction::default();
        let mut batch = Batch::default();
        let mut bytes = 0;
        let mut end = units[0].deadline;
        for mut unit in std::mem::take(units) {
            let own = match unit.checked_transaction(backend) {
                Ok(own) => own,
                Err(failure) => {
                    self.fail(backend, unit, failure);
                    continue;
                }
            };
            let joint_bytes = bytes + own.encoded_len();
            if bytes > 0 && joint_bytes > BYTES_MAX || !batch.add(backend, &unit) {
                units.push(unit);
                continue;
            }
            bytes = joint_bytes;
            end = end.min(unit.deadline);
            commit.shares.push((unit.owner, own.then.len()));
            commit.partitions.extend(own.then.iter().filter_map(|op| backend.partition(&op.key)));
            transaction.then.extend(own.then);
            self.states.set(unit.owner, State::Direct(unit, None));
        }
        if commit.shares.is_empty() {
            return;
        }
        let answer_time = backend.client.answer_time().smoothed();
        let mut deadline = Deadline::new(now, end, true);
        if commit.shares.len() > 1 {
            deadline.attempt = deadline.attempt.min(now + ATTEMPT_TIME + answer_time * ATTEMPT_ANSWERS);
        }
        commit.holds_until = now + (answer_time * HOLD_ANSWERS).min(ATTEMPT_TIME);
        backend.commit(Owner::Shared(commit.id), direct_commit(backend, transaction, true), deadline);
        self.sharing.commits.push(commit);
    }

    /// Gives up a transaction once all its units are cancelled. Until then it runs on for the others.
    pub(super) fn cancel_shared(&self, backend: &mut Backend, owner: ConnectionId) {
        let has_owner = |commit: &&Commit| commit.shares.iter().any(|(it, _)| *it == owner);
        if let Some(commit) = self.sharing.commits.iter().find(has_owner)
            && commit.shares.iter().all(|(it, _)| self.states.cancelled.contains(it))
        {
            backend.give_up(Owner::Shared(commit.id));
        }
    }

    pub(crate) fn handle_shared(&mut self, backend: &mut Backend, id: u64, outcome: Outcome) {
        let Some(at) = self.sharing.commits.iter().position(|commit| commit.id == id) else { return };
        let Commit { shares, partitions, started, .. } = self.sharing.commits.remove(at);
        match outcome {
            Ok(Answer::Executed { at, verdict: Verdict::Then(results) }) => {
                // Every participant has granted its locks since the start, which spares the next pipelines a probe.
                partitions.into_iter().for_each(|group| backend.health.confirm(started, group));
                mutate!(backend, SharedResultsMixed => let results = Vec::from_iter(results.into_iter().rev()));
                let mut results = results.into_iter();
                for (owner, count) in shares {
                    let verdict = Verdict::Then(results.by_ref().take(count).collect());
                    self.handle_direct(backend, owner, Ok(Answer::Executed { at, verdict }));
                }
            }
            outcome if shares.len() == 1 => self.handle_direct(backend, shares[0].0, outcome),
            // Every unit writes, and none has a condition, so the ticket tells each of them its own outcome.
            Err(failure @ Failure::Uncertain(_)) if !mutated!(backend, UncertainShareRepeated) => {
                for (owner, _) in shares {
                    self.handle_direct(backend, owner, Err(failure.clone()));
                }
            }
            // These outcomes are definite, so running the units again cannot apply them twice.
            Ok(Answer::Executed { .. }) | Err(_) => {
                self.sharing.paused_until = backend.now + PAUSE;
                for (owner, _) in shares {
                    if let Some(State::Direct(unit, _)) = self.states.take(owner) {
                        self.retry(backend, unit);
                    }
                }
                self.resume(backend);
            }
            Ok(_) => {
                for (owner, _) in shares {
                    self.handle_direct(backend, owner, Err(Failure::Uncertain(None)));
                }
            }
        }
    }
}
