//! Starts and advances optimistic transactions, and then finishes or retries each of their units.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_commands::protocol::Limit;
use haystack_instrument::mutate;
use haystack_wire::Instant;

use super::states::{BatchKind, State};
use super::{Delegation, Executor};
use crate::IdMap;
use crate::cache::Cache;
use crate::execution::backend::{Backend, Failure, Outcome, Owner, Reader};
use crate::execution::optimistic::{Contended, Context, Evaluation, Progress, Txn, TxnResult, too_slow};
use crate::execution::pipelining::CommitPipeline;
use crate::execution::sequences::Sequences;
use crate::execution::unit::{Route, Unit};
use crate::execution::uses::report_uses;

/// After a transaction of several units has failed, they run in batches that are this many times smaller.
const BATCH_DIVISOR: usize = 4;
/// If the transactions hold too much memory, those with more than this move to the bulk lane, where they wait for memory.
const LIGHT_TXN_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Default)]
pub(crate) struct Txns {
    pub(super) running: BTreeMap<u64, Box<Txn>>,
    pub(super) contended: Contended,
    /// See [`Context::changing`].
    pub(super) changing: Cache<Bytes, Instant>,
    pub(super) pipeline: CommitPipeline,
    pub(super) sequences: Sequences,
    /// The transactions whose commits are in the pipeline, and whose units have left the queues.
    followed: BTreeSet<u64>,
    /// The transactions whose commits are in the pipeline, and which keep their places because it is full.
    unfollowed: BTreeSet<u64>,
    /// For each decided transaction that still has locks, the keys that it holds in the queues.
    unlocking: IdMap<u64, Vec<Bytes>>,
    /// The memory of all transactions' reads, writes and replies, and of pipelined reads.
    pub(crate) bytes: usize,
    /// The same figure for the daemon's other gateways.
    pub(crate) bytes_elsewhere: usize,
    /// The limit on both together.
    pub(crate) bytes_max: Option<usize>,
}

impl Txns {
    /// Fails if work that holds so many bytes must stop to free memory. A refusal makes it continue in the bulk lane.
    pub(super) fn check_room(&self, backend: &Backend, bytes: usize) -> Result<(), Failure> {
        match self.bytes_max.filter(|max| self.bytes + self.bytes_elsewhere > *max) {
            Some(_) if bytes > LIGHT_TXN_BYTES_MAX => Err(Failure::too_large(&backend.limits)),
            _ => Ok(()),
        }
    }

    /// A running transaction, with what it needs to take a step.
    pub(super) fn enter<'a>(
        &'a mut self,
        backend: &'a mut Backend,
        id: u64,
    ) -> Option<(&'a mut Txn, Context<'a>)> {
        let Self { running, contended, changing, pipeline, sequences, .. } = self;
        let cx = Context { now: backend.now, backend, contended, changing, pipeline, sequences };
        Some((running.get_mut(&id)?, cx))
    }
}

impl Executor {
    pub(super) fn start_txn(&mut self, backend: &mut Backend, units: Vec<Unit>) {
        let id = self.next_id();
        self.run_txn(backend, id, units, false);
    }

    pub(super) fn run_txn(&mut self, backend: &mut Backend, id: u64, units: Vec<Unit>, is_grouped: bool) {
        let units = if is_grouped { units } else { self.with_parked(backend, units) };
        units.iter().for_each(|unit| self.states.set(unit.owner, State::InTxn(id)));
        let mut txn = Box::new(Txn::new(id, backend.now, units, backend.limits));
        txn.is_grouped = is_grouped;
        self.txns.running.insert(id, txn);
        self.advance(backend, id, Txn::start);
    }

    pub(super) fn cancel_txn(&mut self, backend: &mut Backend, id: u64) {
        match self.txns.running.get(&id) {
            Some(txn) if txn.phase.may_abandon() => self.end_txn(backend, id, Some(Failure::cancelled())),
            Some(txn) if txn.units.len() == 1 => backend.give_up(Owner::Part(Reader::Txn(id), 0)),
            _ => {}
        }
    }

    pub(crate) fn handle_txn(&mut self, backend: &mut Backend, (id, part): (u64, usize), outcome: Outcome) {
        if let Some(answers) = self.bulk.paused.get_mut(&id) {
            return answers.push((part, outcome));
        }
        self.advance(backend, id, |txn, cx| txn.handle_answer(cx, part, outcome));
        self.resume(backend);
    }

    /// Ends a transaction at its commit point. Its first unit's keys stay busy until they are unlocked, since the next
    /// transaction would only wait for that. Meanwhile the answered clients return, and join that transaction instead of
    /// the one after it.
    pub(crate) fn handle_decided(&mut self, backend: &mut Backend, id: u64, outcome: Outcome) {
        let mut keys = Vec::new();
        if let Some(unit) =
            self.txns.running.get(&id).map(|txn| &txn.units[0]).filter(|it| it.contention.is_queued)
        {
            unit.for_each_key(|key, _| keys.push(key.clone()));
        }
        keys.iter().for_each(|key| self.queues.hold(key));
        self.txns.unlocking.insert(id, keys);
        self.handle_txn(backend, (id, 0), outcome);
    }

    pub(crate) fn handle_unlocked(&mut self, backend: &mut Backend, id: u64) {
        self.txns.unlocking.swap_remove(&id).iter().flatten().for_each(|key| self.queues.release(key));
        self.resume(backend);
    }

    /// Lets a transaction take a step, unless the transactions hold too much memory already.
    pub(super) fn advance(
        &mut self,
        backend: &mut Backend,
        id: u64,
        step: impl FnOnce(&mut Txn, &mut Context<'_>) -> TxnResult,
    ) {
        let Some(txn) = self.txns.running.get(&id) else { return };
        let before = txn.bytes();
        let room = if txn.phase.may_abandon() { self.txns.check_room(backend, before) } else { Ok(()) };
        let Some((txn, mut cx)) = self.txns.enter(backend, id) else { return };
        let rounds = txn.rounds;
        let progress = room.and_then(|()| step(txn, &mut cx));
        if txn.rounds != rounds {
            self.markers.plan(cx.now, id, txn);
        }
        if !txn.phase.is_reading() {
            self.batcher.release(id);
        }
        self.counts.conflicts += std::mem::take(&mut txn.conflicts);
        self.counts.passes += std::mem::take(&mut txn.passes);
        let is_cancelled = txn.phase.may_abandon()
            && txn.units.iter().any(|unit| self.states.cancelled.contains(&unit.owner));
        let has_outgrown_lane = txn.has_outgrown_lane(cx.now);
        // Other gateways wait for a transaction that has a latch, so its scripts run first.
        let is_urgent = txn.latch.is_held();
        self.txns.bytes = txn.bytes() + self.txns.bytes - before;
        match progress {
            Ok(Progress::Done) => self.end_txn(backend, id, None),
            Err(failure) => self.end_txn(backend, id, Some(failure)),
            Ok(_) if is_cancelled => self.end_txn(backend, id, Some(Failure::cancelled())),
            Ok(Progress::Requeues(hot_keys)) => {
                let Some(mut txn) = self.take_txn(backend, id) else { return };
                let mut unit = txn.units.remove(0);
                self.queues.leave(&mut unit);
                unit.contention.hot_keys = hot_keys.into_iter().collect();
                self.enqueue(backend, unit)
            }
            Ok(_) if has_outgrown_lane => self.end_txn(backend, id, Some(too_slow(backend.timeout))),
            Ok(Progress::Waits) => {
                self.update_places(backend, id);
                self.reserve_for_txn(backend, id)
            }
            Ok(Progress::Calls) => {
                self.update_places(backend, id);
                self.scripts.add(id, is_urgent && !backend.limits.policy().runs_long_scripts);
                self.reserve_for_txn(backend, id)
            }
        }
    }

    /// Lets a transaction's successor start while its commit is in the pipeline, and keeps it back if that commit has failed.
    fn update_places(&mut self, backend: &mut Backend, id: u64) {
        let Txns { running, pipeline, sequences, followed, unfollowed, .. } = &mut self.txns;
        let Some(txn) = running.get_mut(&id) else { return };
        let names = txn.units.iter().filter_map(|unit| unit.order.name);
        names.filter(|name| pipeline.completes(*name)).for_each(|name| sequences.wake_follower(name));
        match pipeline.has_room_after(id) {
            None if followed.remove(&id) => self.queues.rejoin(&mut txn.units),
            Some(true) if followed.insert(id) => {
                txn.units.iter_mut().for_each(|unit| self.queues.leave(unit));
                for unit in txn.take_parked() {
                    self.states.take(unit.owner);
                    if self.states.cancelled.contains(&unit.owner) {
                        self.finish(backend, unit, Err(Failure::cancelled()));
                    } else {
                        self.parking.park(backend, &mut self.states, unit);
                    }
                }
            }
            Some(false) if !followed.contains(&id) => drop(unfollowed.insert(id)),
            _ => {}
        }
    }

    /// Tells transactions how their predecessors have ended.
    pub(super) fn spread_news(&mut self, backend: &mut Backend) {
        if self.txns.pipeline.news.is_empty() {
            return;
        }
        while let Some(news) = self.txns.pipeline.news.pop_front() {
            self.advance(backend, news.txn, |txn, cx| txn.handle_news(cx, news));
        }
        std::mem::take(&mut self.txns.unfollowed).into_iter().for_each(|id| self.update_places(backend, id));
    }

    /// Tends the transactions' latches, and ends the waits that have no timeout of their own.
    pub(super) fn sweep_txns(&mut self, backend: &mut Backend) {
        for id in self.txns.running.keys().copied().collect::<Vec<_>>() {
            let Some((txn, mut cx)) = self.txns.enter(backend, id) else { continue };
            txn.tend_latch(&mut cx);
            if txn.is_overdue(cx.now) {
                let failure = Failure::timeout("it waited too long for scripts or earlier writes to finish");
                self.end_txn(backend, id, Some(failure));
            } else if txn.has_stragglers(cx.backend) {
                self.advance(backend, id, Txn::skip_stragglers);
            }
        }
        self.scripts.waiting.retain(|id| self.txns.running.contains_key(id));
    }

    fn take_txn(&mut self, backend: &mut Backend, id: u64) -> Option<Box<Txn>> {
        let (txn, mut cx) = self.txns.enter(backend, id)?;
        txn.stop(&mut cx);
        let txn = self.txns.running.remove(&id)?;
        self.txns.bytes -= txn.bytes();
        self.txns.followed.remove(&id);
        self.txns.unfollowed.remove(&id);
        self.bulk.paused.remove(&id);
        self.batcher.release(id);
        txn.units.iter().for_each(|unit| drop(self.states.take(unit.owner)));
        Some(txn)
    }

    /// Counts a finished transaction's lookups, and wakes the clients that are blocked on what it has written.
    fn note_effects(&mut self, now: Instant, units: &[Unit], evaluation: &Evaluation) {
        let counted = evaluation.lookups.iter().zip(units).filter(|(_, unit)| unit.remote().is_none());
        self.counts.lookups = counted.fold(self.counts.lookups, |sum, (lookups, _)| sum.plus(*lookups));
        let writers = evaluation.writers.iter().map(|at| &units[*at]);
        let own = writers.clone().filter(|unit| unit.is_own()).map(|unit| unit.client);
        self.waiters.handle_commit(now, units[0].deadline, evaluation.buffer.written_collections(), own);
        // A pipeline is listed once for each of its writes.
        for at in evaluation.writers.chunk_by(|a, b| a == b).map(|same| same[0]) {
            if let Route::Delegated { origin, wants_lengths: true } = units[at].route {
                self.delegations
                    .push_back((origin, Delegation::Lengths(units[at].client, evaluation.queue_lengths())));
            }
        }
    }

    pub(super) fn end_txn(&mut self, backend: &mut Backend, id: u64, failure: Option<Failure>) {
        let now = backend.now;
        let Some(txn) = self.take_txn(backend, id) else { return };
        let failure = failure.map(|failure| txn.explain(now, failure));
        let last_slot = txn.inputs.spans_partitions(backend).then(|| txn.inputs.last_slot()).flatten();
        let Txn { units, evaluation, is_grouped, .. } = *txn;
        if is_grouped && (failure.is_some() || evaluation.results.is_empty()) {
            self.batcher.pause(backend, BatchKind::Optimistic);
        }
        if failure.is_none() {
            self.note_effects(backend.now, &units, &evaluation);
            let buffer = &evaluation.buffer;
            if !buffer.uses.keys.is_empty() {
                // A write has renewed its key already.
                report_uses(backend, buffer.uses.keys.iter().filter(|key| !buffer.is_written(key)));
            }
        }
        let Evaluation { results, writers, .. } = evaluation;
        let is_shared = units.len() > 1;
        let mut results = results.into_iter();
        // Running each unit alone would deepen an overload. It is needed only to isolate those that cannot succeed.
        let stays_shared = match &failure {
            Some(Failure::Unavailable(_) | Failure::LevelTooLow) => !backend.health.has_recent_failure(now),
            Some(Failure::Refused(error)) => matches!(error.limit, Limit::DataSize | Limit::Keys),
            _ => false,
        };
        let batch_max = if stays_shared { units.len().div_ceil(BATCH_DIVISOR) as u16 } else { 1 };
        for (at, mut unit) in units.into_iter().enumerate() {
            if let Some(slot) = last_slot.filter(|_| unit.remote().is_none()) {
                self.routes.handle_span(backend, &unit, slot);
            }
            let has_receipt = unit.remote().is_some_and(|remote| remote.report.is_some());
            match (&failure, results.next()) {
                (None, Some(Ok(_))) if unit.must_park() => {
                    self.queues.leave(&mut unit);
                    self.parking.park(backend, &mut self.states, unit)
                }
                (None, Some(Ok(done))) => self.finish(backend, unit, Ok(done)),
                (None, Some(Err(error))) => self.fail(backend, unit, error.into()),
                (None, None) => self.retry(backend, unit),
                // Only units that wrote get the ticket. A failed SET NX or aborted EXEC would mistake the transaction's
                // commit for its own success.
                (Some(failure @ Failure::Uncertain(_)), _) if has_receipt || writers.contains(&at) => {
                    mutate!(backend, UncertainUnitDeclined => let failure = if has_receipt { &Failure::Split } else { failure });
                    self.finish(backend, unit, Err(failure.clone()))
                }
                // One unit must neither fail the others nor shorten their timeouts.
                (Some(_), _) if is_shared => self.retry(backend, Unit { batch_max, ..unit }),
                // A client may need a script to release a lock in a full store, so `SCRIPT LOAD` must work there.
                (Some(Failure::Refused(_)), _) if unit.make_loads_local() => self.retry(backend, unit),
                (Some(failure), _) => self.fail(backend, unit, failure.clone()),
            }
        }
    }
}
