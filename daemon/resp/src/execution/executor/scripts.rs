//! Gives the optimistic transactions' scripts to interpreters, and bounds the time for which suspended scripts occupy
//! those (daemon/resp/src/execution/optimistic/demands.rs).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use haystack_commands::protocol::{Limit, LimitError};
use haystack_commands::script::{Batch, BatchId, Demand, Outcomes, Supply};
use haystack_memory::Budget;
use haystack_wire::Instant;

use super::Executor;
use crate::execution::backend::Backend;
use crate::execution::optimistic::Progress;
use crate::execution::reservations::no_memory;

/// The most demands of one batch, whose other scripts wait meanwhile. They take about 20 ms on an idle host.
const DEMANDS_MAX: u32 = 512;
/// A read for a demand is given up once a [marker](super::markers) shows that it waits for a key, or else after this time.
const READ_TIME_MAX: Duration = Duration::from_millis(250);
/// After such a read, no script is suspended for this long, since many may need the same key.
const PAUSE: Duration = Duration::from_millis(200);
/// Only the first transactions of a batch make demands. A crowd of transactions is served faster by reading their
/// misses in parallel.
const DEMANDING_TXNS_MAX: usize = 4;

/// A batch that an interpreter has taken.
#[derive(Debug, Default)]
struct Running {
    /// Its transactions, and their numbers of scripts.
    parts: Vec<(u64, usize)>,
    demands: u32,
    /// While the batch is suspended, the transaction that reads for it, and the deadline of that read.
    reading: Option<(u64, Instant)>,
}

#[derive(Debug, Default)]
pub(super) struct Scripts {
    /// The transactions whose scripts no interpreter has taken.
    pub(super) waiting: VecDeque<u64>,
    running: BTreeMap<u64, Running>,
    demands_paused_until: Instant,
}

impl Scripts {
    pub(super) fn add(&mut self, txn: u64, is_urgent: bool) {
        if is_urgent { self.waiting.push_front(txn) } else { self.waiting.push_back(txn) }
    }

    /// Ends the wait of the batch for which this transaction reads.
    pub(super) fn end_suspension(&mut self, now: Instant, txn: u64) {
        let readings = self.running.values_mut().filter_map(|batch| batch.reading.as_mut());
        readings.filter(|(reader, _)| *reader == txn).for_each(|(_, deadline)| *deadline = now);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.running.values().filter_map(|batch| Some(batch.reading?.1)).min()
    }
}

impl Executor {
    /// The next scripts to run.
    pub(crate) fn poll_scripts(
        &mut self,
        backend: &mut Backend,
        memory: &Budget,
        unix_ms: u64,
    ) -> Option<(BatchId, Batch)> {
        self.scripts.waiting.front()?;
        let (batch, parts) = if backend.limits.policy().runs_long_scripts {
            self.next_bulk_scripts(backend, memory, unix_ms)?
        } else {
            self.next_scripts(backend.now, unix_ms)
        };
        let id = (!parts.is_empty()).then(|| self.next_id())?;
        self.scripts.running.insert(id, Running { parts, ..Running::default() });
        Some((BatchId(id), batch))
    }

    fn next_scripts(&mut self, now: Instant, unix_ms: u64) -> (Batch, Vec<(u64, usize)>) {
        let mut batch = Batch::default();
        let mut parts = Vec::new();
        while batch.has_room()
            && let Some(id) = self.scripts.waiting.pop_front()
        {
            let Some(txn) = self.txns.running.get_mut(&id) else { continue };
            if txn.fallbacks.is_suspect && !parts.is_empty() {
                self.scripts.waiting.push_front(id);
            } else {
                let may_demand = self.scripts.demands_paused_until <= now && parts.len() < DEMANDING_TXNS_MAX;
                parts.push((id, txn.add_scripts(&mut batch, now, unix_ms, may_demand)));
            }
            if txn.fallbacks.is_suspect {
                break;
            }
        }
        (batch, parts)
    }

    /// Each transaction has an interpreter to itself, and makes no demands: guesses find many keys faster.
    ///
    /// A transaction reserves its allowance only here, when an interpreter is free, so a queue of slow scripts holds no
    /// memory (daemon/commands/src/script/allowance.rs).
    fn next_bulk_scripts(
        &mut self,
        backend: &mut Backend,
        memory: &Budget,
        unix_ms: u64,
    ) -> Option<(Batch, Vec<(u64, usize)>)> {
        // What a transaction can get shows only as others free their memory, since unused reservations hide uncovered bytes.
        for id in self.bulk.paused.keys() {
            if let Some(txn) = self.txns.running.get_mut(id).filter(|txn| txn.allowance.is_some()) {
                txn.size_allowance(memory);
            }
        }
        // A transaction that yields its memory may start again at once, and would yield again until the other waiters get
        // to run.
        let newest = self.last_id;
        loop {
            let waiting = &mut self.scripts.waiting;
            waiting.retain(|id| self.txns.running.contains_key(id));
            let at = waiting.iter().position(|id| *id <= newest && !self.bulk.paused.contains_key(id))?;
            let id = waiting[at];
            let txn = self.txns.running.get_mut(&id)?;
            if let Some(allowance) = txn.allowance {
                let mut batch = Batch::within(allowance);
                let count = txn.add_scripts(&mut batch, backend.now, unix_ms, false);
                waiting.remove(at);
                return Some((batch, vec![(id, count)]));
            }
            txn.size_allowance(memory);
            self.reserve_for_txn(backend, id);
        }
    }

    pub(crate) fn awaits_scripts(&self, BatchId(batch): BatchId) -> bool {
        let mut parts = self.scripts.running.get(&batch).into_iter().flat_map(|it| &it.parts);
        parts.any(|(txn, _)| self.txns.running.contains_key(txn))
    }

    pub(crate) fn handle_scripts(
        &mut self,
        backend: &mut Backend,
        BatchId(id): BatchId,
        outcomes: Result<Outcomes, LimitError>,
    ) {
        // The interpreter may have died while it was suspended.
        self.take_supply(backend, id);
        let Some(Running { parts, .. }) = self.scripts.running.remove(&id) else { return };
        let is_exceeded = outcomes.as_ref().is_err_and(|reason| reason.limit == Limit::ScriptMemory);
        let gets_more =
            self.txns.running.get_mut(&parts[0].0).is_some_and(|txn| txn.end_allowance(is_exceeded));
        if is_exceeded
            && !gets_more
            && let Some(txn) = self.txns.running.get(&parts[0].0).filter(|txn| txn.has_met_shortage())
        {
            self.states.cancelled.insert(txn.units[0].owner);
            self.end_txn(backend, parts[0].0, Some(no_memory()));
            return self.resume(backend);
        }
        if !outcomes.as_ref().is_ok_and(|outcomes| !outcomes.is_empty()) {
            // Transactions that kept their allowances while they wait for larger ones would wait for each other. A
            // recalled one must be given back too.
            self.reserve_for_txn(backend, parts[0].0);
        }
        let (outcomes, is_suspect) = match outcomes {
            Ok(outcomes) => (outcomes, false),
            Err(_) if gets_more => (Vec::new(), false),
            Err(reason) if matches!(parts[..], [(_, 1)]) => (vec![Err(reason)], false),
            // Any of the scripts may have ended the interpreter, so each runs again alone.
            Err(_) => (Vec::new(), true),
        };
        let mut outcomes = outcomes.into_iter();
        let mut unstarted = Vec::new();
        for (id, count) in parts {
            let own: Vec<_> = outcomes.by_ref().take(count).collect();
            let is_final = self.txns.running.get(&id).is_some_and(|txn| txn.fallbacks.is_suspect);
            let is_aborted = |outcome: &Result<_, LimitError>| {
                outcome.as_ref().is_err_and(|error| !error.moves_to_bulk_lane(&backend.limits))
            };
            self.counts.scripts_aborted += u64::from(is_final && own.iter().any(is_aborted));
            if !own.is_empty() {
                self.advance(backend, id, |txn, cx| txn.handle_scripts(cx, own, count));
            } else if let Some(txn) = self.txns.running.get_mut(&id) {
                txn.fallbacks.is_suspect |= is_suspect;
                unstarted.push(id);
            }
        }
        unstarted.into_iter().rev().for_each(|id| self.scripts.add(id, true));
        self.resume(backend);
    }

    pub(crate) fn handle_demand(&mut self, backend: &mut Backend, BatchId(batch): BatchId, demand: Demand) {
        let now = backend.now;
        if let Some(batch) = self.scripts.running.get_mut(&batch).filter(|batch| batch.reading.is_none())
            && batch.parts.iter().any(|(txn, scripts)| *txn == demand.txn && demand.script < *scripts)
            && batch.demands < DEMANDS_MAX
        {
            batch.demands += 1;
            batch.reading = Some((demand.txn, now + READ_TIME_MAX));
            self.advance(backend, demand.txn, |txn, cx| {
                txn.handle_demand(cx, demand);
                Ok(Progress::Waits)
            });
            self.resume(backend);
        }
    }

    pub(crate) fn poll_supply(&mut self, backend: &mut Backend, BatchId(batch): BatchId) -> Option<Supply> {
        if let Some((txn, deadline)) = self.scripts.running.get(&batch).and_then(|batch| batch.reading)
            && self.txns.running.get(&txn).is_some_and(|txn| txn.phase.is_supplying())
        {
            if backend.now < deadline {
                return None;
            }
            self.scripts.demands_paused_until = backend.now + PAUSE;
        }
        Some(self.take_supply(backend, batch))
    }

    fn take_supply(&mut self, backend: &mut Backend, batch: u64) -> Supply {
        let reading = self.scripts.running.get_mut(&batch).and_then(|batch| batch.reading.take());
        let txn = reading.and_then(|(txn, _)| self.txns.running.get_mut(&txn));
        txn.map(|txn| txn.take_supply(backend)).unwrap_or_default()
    }
}
