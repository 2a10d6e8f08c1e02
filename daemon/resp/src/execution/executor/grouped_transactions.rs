//! Group commit (`batcher.rs`) for the pipelines of several connections that write across partitions.
//!
//! A pipeline need not be atomic, but no client may see one of its writes without the earlier ones. Partitions commit
//! independently, so that order takes a transaction, with two log entries for each participant. Pipelines of unconditional
//! commands, such as SET, share those entries: their operations are concatenated, and the results divided again. Such a
//! transaction reads nothing beforehand, so it cannot conflict and need not queue for its keys.
//!
//! | Risk | Rule |
//! |---|---|
//! | A lost primary partition leaves outcomes unknown, and keys locked | Only pipelines with the same primary are grouped |
//! | A locked key or a slow participant delays the others | A grouped transaction gives up early |
//! | One command makes the others fail | After any failure without effect, each pipeline runs by itself |

use std::time::Duration;

use haystack_client_core::data::Answer;
use haystack_instrument::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::GroupId;
use haystack_wire::message::data::{Transaction, Verdict};
use haystack_wire::sorted::SortedSet;

use super::Executor;
use super::batches::Batch;
use super::direct::direct_commit;
use super::states::{BatchKind, Queue, State};
use crate::execution::backend::{Backend, ConnectionId, Deadline, Failure, Outcome, Owner};
use crate::execution::unit::{BATCH_UNITS_MAX, Route, Unit};

/// A grouped transaction may take this long, in addition to [`ATTEMPT_ANSWERS`] typical answer times.
const ATTEMPT_TIME: Duration = Duration::from_millis(100);
const ATTEMPT_ANSWERS: u32 = 24;
/// A transaction takes no further pipelines beyond this size.
const BYTES_MAX: usize = 256 << 10;

/// A transaction that is being assembled, or is in flight. Its units are in [`State::Direct`].
#[derive(Debug, Default)]
pub(super) struct GroupedTransaction {
    id: u64,
    /// The owner of each unit, and the number of its operations.
    shares: Vec<(ConnectionId, usize)>,
    partitions: SortedSet<GroupId>,
    started: Instant,
}

impl Executor {
    /// The queue in which a unit across partitions may join others. It must be a pipeline whose transaction consists of
    /// operations alone, and whose outcome only its connection needs.
    pub(super) fn transaction_queue(&self, backend: &Backend, unit: &Unit) -> Option<Queue> {
        let may_join = unit.is_pipeline()
            && self.batcher.is_open(backend, BatchKind::Transaction)
            && unit.batch_max == BATCH_UNITS_MAX
            && matches!(unit.route, Route::Open { .. })
            && unit.writes()
            && unit.is_direct()
            && unit.ops().all(|op| op.channel().is_none());
        let primary = backend.partition(may_join.then(|| unit.primary_key())??)?;
        Some(Queue { kind: BatchKind::Transaction, primary: Some(primary) })
    }

    /// Starts a transaction with the first unit, and with those of the others that fit.
    pub(super) fn start_grouped_transaction(
        &mut self,
        backend: &mut Backend,
        id: u64,
        units: &mut Vec<Unit>,
    ) {
        let now = backend.now;
        let mut commit = GroupedTransaction { id, started: now, ..GroupedTransaction::default() };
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
            return self.batcher.release(id);
        }
        let answer_time = backend.client.answer_time().smoothed();
        let mut deadline = Deadline::new(now, end, true);
        if commit.shares.len() > 1 {
            deadline.attempt = deadline.attempt.min(now + ATTEMPT_TIME + answer_time * ATTEMPT_ANSWERS);
        }
        backend.commit(Owner::Grouped(commit.id), direct_commit(backend, transaction, true), deadline);
        self.grouped_transactions.push(commit);
    }

    /// Gives up a transaction once all its units are cancelled. Until then it runs on for the others.
    pub(super) fn cancel_grouped(&self, backend: &mut Backend, owner: ConnectionId) {
        let has_owner = |commit: &&GroupedTransaction| commit.shares.iter().any(|(it, _)| *it == owner);
        if let Some(commit) = self.grouped_transactions.iter().find(has_owner)
            && commit.shares.iter().all(|(it, _)| self.states.cancelled.contains(it))
        {
            backend.give_up(Owner::Grouped(commit.id));
        }
    }

    pub(crate) fn handle_grouped(&mut self, backend: &mut Backend, id: u64, outcome: Outcome) {
        let Some(at) = self.grouped_transactions.iter().position(|commit| commit.id == id) else { return };
        let GroupedTransaction { shares, partitions, started, .. } = self.grouped_transactions.remove(at);
        self.batcher.release(id);
        match outcome {
            Ok(Answer::Executed { at, verdict: Verdict::Then(results) }) => {
                // Every participant has granted its locks since the start, which spares the next pipelines a probe.
                partitions.into_iter().for_each(|group| backend.health.confirm(started, group));
                mutate!(backend, GroupedResultsMixed => let results = Vec::from_iter(results.into_iter().rev()));
                let mut results = results.into_iter();
                for (owner, count) in shares {
                    let verdict = Verdict::Then(results.by_ref().take(count).collect());
                    self.handle_direct(backend, owner, Ok(Answer::Executed { at, verdict }));
                }
            }
            outcome if shares.len() == 1 => self.handle_direct(backend, shares[0].0, outcome),
            // Every unit writes, and none has a condition, so the ticket tells each of them its own outcome.
            Err(failure @ Failure::Uncertain(_)) if !mutated!(backend, UncertainBatchRepeated) => {
                for (owner, _) in shares {
                    self.handle_direct(backend, owner, Err(failure.clone()));
                }
            }
            // These outcomes are definite, so running the units again cannot apply them twice.
            Ok(Answer::Executed { .. }) | Err(_) => {
                self.batcher.pause(backend, BatchKind::Transaction);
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
