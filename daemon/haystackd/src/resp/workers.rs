//! The child processes that run scripts. Each is started on demand, and exits when its standard input closes.
//!
//! A process ends before the memory that was reserved for it is released (daemon/commands/src/script/allowance.rs).

mod process;

use std::io;
use std::time::Duration;

use haystack_resp::limits::BULK_INTERPRETERS_MAX;
use haystack_resp::script::{Allowance, Batch, BatchId, Outcomes, Sources};
use haystack_resp::{Allowances, Gateway, Limit, LimitError, Loan};
use haystack_script::Report;
use haystack_wire::Instant;
use haystack_wire::time::earliest;
use mio::{Registry, Token};

use process::{Fault, Process};

/// The most script workers of one thread.
pub(super) const WORKERS_MAX: usize = BULK_INTERPRETERS_MAX;
/// The wall-clock timeout for a stalled worker is at least this, the timeout of a command, and a multiple of the CPU time
/// limit that it enforces itself.
const STALL_MAX: Duration = Duration::from_secs(5);
const STALL_FACTOR: u32 = 8;
/// An idle worker with a loan ends after this time.
const LOAN_IDLE_MAX: Duration = Duration::from_secs(2);
/// How often to check whether others need the loans. Other threads ask for memory without notice.
const RECALL_PERIOD: Duration = Duration::from_millis(20);

struct Worker {
    process: Process,
    /// Declared after the process, which is therefore dropped first.
    loan: Option<Loan>,
    /// The running batch, and the deadline at which it is aborted.
    batch: Option<(BatchId, Instant)>,
    /// When the latest batch ended, if any has.
    idle_since: Option<Instant>,
    /// Whether the batch waits for a supply.
    is_suspended: bool,
    sources: Sources,
}

impl Worker {
    /// Whether it has more than a standing allowance, of which the bulk lane has none.
    const fn borrows(&self, is_bulk_lane: bool) -> bool {
        is_bulk_lane || self.loan.is_some()
    }
}

pub(super) struct Workers {
    registry: Registry,
    first_token: usize,
    slots: Vec<Option<Worker>>,
    allowances: Allowances,
    is_bulk_lane: bool,
    /// The number of slots whose standing allowance is set aside.
    standing: usize,
    /// The loan for scripts that have exceeded their allowance, and are the next to run.
    loan: Option<Loan>,
    recall_at: Instant,
    command_timeout: Duration,
}

impl Workers {
    pub(super) fn new(
        registry: Registry,
        first_token: usize,
        gateway: &Gateway,
        command_timeout: Duration,
    ) -> Self {
        Self {
            registry,
            first_token,
            slots: (0..gateway.interpreters()).map(|_| None).collect(),
            allowances: gateway.allowances(),
            is_bulk_lane: gateway.is_bulk_lane(),
            standing: 0,
            loan: None,
            recall_at: Instant::ZERO,
            command_timeout,
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let due = |worker: &Worker| {
            earliest([
                worker.batch.map(|(_, at)| at),
                worker.borrows(self.is_bulk_lane).then_some(self.recall_at),
            ])
        };
        self.slots.iter().flatten().filter_map(due).min()
    }

    /// Gives the running batches more time, since they may have waited for this thread.
    pub(super) fn postpone_deadlines(&mut self, delay: Duration) {
        let batches = self.slots.iter_mut().flatten().filter_map(|worker| worker.batch.as_mut());
        batches.for_each(|(_, deadline)| *deadline += delay);
    }

    pub(super) fn handle_event(&mut self, now: Instant, at: usize, gateway: &mut Gateway) {
        self.serve(now, at, true, gateway);
    }

    fn serve(&mut self, now: Instant, at: usize, reads: bool, gateway: &mut Gateway) {
        let Some(worker) = &mut self.slots[at] else { return };
        let batch = worker.batch;
        let is_stalled = batch.is_some_and(|(_, limit)| limit <= now);
        let outcomes = match worker.process.exchange(reads, gateway.limits()) {
            Ok(None) if !is_stalled => return,
            Ok(None) => Err(worker.process.end(gateway.limits())),
            Err(fault) => Err(fault),
            Ok(Some(frame)) => {
                if gateway.is_bulk_lane() {
                    // The optimistic transaction's reservation is about to shrink, and the decoded report takes the
                    // place of the process.
                    worker.loan = self.allowances.keep(worker.process.allowance());
                    if worker.loan.is_none() {
                        worker.process.end(gateway.limits());
                    }
                }
                match haystack_script::decode_report(&frame) {
                    Ok(Report::Ended(outcomes)) if !worker.is_suspended => Ok(outcomes),
                    Ok(Report::Suspended(demand)) if !is_stalled => {
                        if let Some((id, _)) = batch {
                            worker.is_suspended = true;
                            gateway.handle_demand(now, id, demand);
                        }
                        return;
                    }
                    _ => Err(worker.process.end(gateway.limits())),
                }
            }
        };
        let allowance = worker.process.allowance();
        let was_new = worker.idle_since.replace(now).is_none();
        worker.batch = None;
        let had_loan = worker.loan.is_some();
        if outcomes.is_err() || gateway.is_bulk_lane() && !had_loan {
            self.slots[at] = None;
        }
        let Some((id, _)) = batch else { return };
        let outcomes = match outcomes {
            Ok(outcomes) => outcomes,
            Err(Fault::Failed(reason)) => Err(reason),
            Err(Fault::Outgrown) => self.outgrown(allowance, was_new, had_loan, gateway),
        };
        gateway.handle_scripts(now, id, outcomes);
    }

    /// The result of a batch that has exceeded its allowance. Without outcomes, the gateway sends its scripts again.
    fn outgrown(
        &mut self,
        allowance: Allowance,
        was_new: bool,
        had_loan: bool,
        gateway: &Gateway,
    ) -> Result<Outcomes, LimitError> {
        if gateway.is_bulk_lane() {
            return if was_new { Err(allowance.exceeded()) } else { Ok(Outcomes::new()) };
        }
        let lend = |needed| self.allowances.lend(needed);
        let larger = lend(allowance.next());
        // Only a new process can tell that the scripts are at fault, and not what earlier ones have left behind.
        let is_at_fault = was_new && larger.is_none();
        // Even then each runs once more, alone. It should not have to exceed the standing allowance first.
        self.loan = larger.or_else(|| had_loan.then_some(allowance).and_then(lend));
        if is_at_fault { Err(allowance.exceeded()) } else { Ok(Outcomes::new()) }
    }

    /// Assigns waiting scripts to idle workers, resumes suspended ones, and ends those that are stalled or not needed.
    pub(super) fn run(&mut self, now: Instant, gateway: &mut Gateway) {
        self.recall(now, gateway);
        for at in 0..self.slots.len() {
            match self.slots[at].as_ref().and_then(|worker| worker.batch) {
                Some((id, _)) if gateway.is_bulk_lane() && !gateway.awaits_scripts(id) => {
                    self.slots[at] = None;
                    gateway.handle_scripts(now, id, Ok(Outcomes::new()));
                }
                Some((_, limit)) if limit <= now => self.serve(now, at, true, gateway),
                _ => {}
            }
            if let Some(worker) = self.slots[at].as_mut().filter(|worker| worker.is_suspended)
                && let Some(supply) = worker.batch.and_then(|(id, _)| gateway.poll_supply(now, id))
            {
                worker.is_suspended = false;
                worker.process.request(haystack_script::encode_supply(&supply));
                self.serve(now, at, false, gateway);
            }
            while self.slots[at].as_ref().is_none_or(|worker| worker.batch.is_none())
                && let Some((id, batch)) = gateway.poll_scripts()
            {
                match self.assign(now, at, (id, batch), gateway) {
                    Ok(()) => self.serve(now, at, false, gateway),
                    Err(reason) => gateway.handle_scripts(now, id, Err(reason)),
                }
            }
        }
        self.loan = None;
    }

    /// Ends the idle workers whose loans are unused, or needed by others. If the budget is overdrawn, it ends running ones
    /// too. Their scripts have had no effect, and start again.
    fn recall(&mut self, now: Instant, gateway: &mut Gateway) {
        let borrows = |worker: &Worker| worker.borrows(self.is_bulk_lane);
        if now < self.recall_at || !self.slots.iter().flatten().any(borrows) {
            return;
        }
        self.recall_at = now + RECALL_PERIOD;
        let are_recalled = self.allowances.are_recalled();
        let are_overdrawn = self.allowances.are_overdrawn();
        let must_end = |worker: &mut Worker| {
            let is_unused = worker.idle_since.is_none_or(|since| since + LOAN_IDLE_MAX <= now);
            borrows(worker) && if worker.batch.is_some() { are_overdrawn } else { are_recalled || is_unused }
        };
        for slot in &mut self.slots {
            let interrupted = slot.take_if(must_end).and_then(|worker| worker.batch);
            if let Some((id, _)) = interrupted {
                gateway.handle_scripts(now, id, Ok(Outcomes::new()));
            }
        }
    }

    fn start(&self, at: usize) -> io::Result<Worker> {
        let process = Process::start(&self.registry, Token(self.first_token + at))?;
        Ok(Worker {
            process,
            loan: None,
            batch: None,
            idle_since: None,
            is_suspended: false,
            sources: Sources::default(),
        })
    }

    /// Gives a batch to the idle or new worker of a slot.
    fn assign(
        &mut self,
        now: Instant,
        at: usize,
        (id, mut batch): (BatchId, Batch),
        gateway: &Gateway,
    ) -> Result<(), LimitError> {
        let limits = gateway.limits();
        let standing = batch.allowance().unwrap_or(self.allowances.standing());
        // In the bulk lane, the transaction's reservation replaces an idle worker's loan, so it must cover that process.
        self.slots[at]
            .take_if(|worker| limits.policy().reserves_memory && worker.process.allowance() > standing);
        let held =
            self.slots[at].as_ref().map_or(standing, |worker| worker.process.allowance().max(standing));
        let mut loan = self.loan.take().filter(|loan| loan.allowance > held);
        let mut allowance = loan.as_ref().map_or(held, |loan| loan.allowance);
        batch.standing = standing.min(self.allowances.standing());
        let none = Sources::default();
        let sources = self.slots[at].as_ref().map_or(&none, |worker| &worker.sources).omit_from(&mut batch);
        let admits = |len| {
            if len > allowance.frame_bytes() && !limits.policy().reserves_memory {
                loan = self.allowances.lend(Allowance::for_frame(len));
                allowance = loan.as_ref().map_or(held, |loan| loan.allowance);
            }
            len <= allowance.frame_bytes()
        };
        let frame = haystack_script::encode_batch(&batch, admits).ok_or_else(|| allowance.exceeded())?;
        while self.standing <= at && !limits.policy().reserves_memory {
            self.allowances.add_interpreter();
            self.standing += 1;
        }
        let worker = self.slots[at].take().map_or_else(|| self.start(at), Ok);
        let worker =
            worker.map_err(|error| Limit::Internal.abort(format!("cannot start an interpreter: {error}")))?;
        let worker = self.slots[at].insert(worker);
        worker.loan = loan.or(worker.loan.take()).filter(|_| !limits.policy().reserves_memory);
        let timeout = STALL_MAX.max(self.command_timeout).max(limits.script_time * STALL_FACTOR);
        worker.batch = Some((id, now + timeout));
        worker.process.allow(allowance);
        worker.process.request(frame);
        worker.sources.note_sent(sources);
        Ok(())
    }
}
