//! Simulates a gateway's interpreter processes, with delays, hangs and crashes.
//!
//! A suspended script keeps its stack, so each interpreter has a thread. The simulation stays deterministic because it waits
//! whenever that thread runs.

use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};

use haystack_kit::{Dice, Ppm};
use haystack_resp::script::{Batch, BatchId, Supply};
use haystack_resp::{Gateway, Limit};
use haystack_script::{Interpreter, Report};
use haystack_wire::Instant;

use crate::scenario::{MICROS, MILLIS, SECONDS};

const INTERPRETERS: usize = 2;
const ABORTS: Ppm = 30_000;
const HANGS: Ppm = 3_000;
/// The probability that an interpreter returns a batch after running only its first scripts.
const PARTIAL_BATCHES: Ppm = 300_000;

struct Worker {
    /// Each batch comes with the number of its scripts to run.
    batches: Sender<(Batch, u64)>,
    supplies: Sender<Supply>,
    reports: Receiver<Report>,
    batch: Option<BatchId>,
    /// The next report, and when it reaches the gateway. A batch without one is suspended.
    report: Option<(u64, Report)>,
}

impl Worker {
    fn start() -> Self {
        let (batches, input) = channel::<(Batch, u64)>();
        let (supplies, supplied) = channel();
        let (output, reports) = channel();
        std::thread::spawn(move || {
            let demands = output.clone();
            let supplier = move |demand| {
                let _ = demands.send(Report::Suspended(demand));
                supplied.recv().unwrap_or_default()
            };
            let mut interpreter = Interpreter::new(Rc::new(supplier)).expect("there is memory");
            for (batch, scripts) in input {
                let mut budget = 0..scripts;
                let outcomes = batch.run(|call| budget.next().map(|_| interpreter.run(call)));
                let _ = output.send(Report::Ended(Ok(outcomes)));
            }
        });
        Self { batches, supplies, reports, batch: None, report: None }
    }

    fn await_report(&self) -> Report {
        self.reports.recv().expect("the interpreter does not panic")
    }

    fn resume(&self, supply: Supply) -> Report {
        self.supplies.send(supply).expect("the interpreter runs");
        self.await_report()
    }
}

#[derive(Default)]
pub(super) struct Interpreters([Option<Worker>; INTERPRETERS]);

impl Interpreters {
    /// Hands the reports that are due to the gateway.
    pub(super) fn report(
        &mut self,
        (now, local): (u64, Instant),
        gateway: &mut Gateway,
        dice: &mut Dice,
        has_faults: bool,
    ) {
        for worker in self.0.iter_mut().flatten() {
            let due = worker.report.take_if(|(at, _)| *at <= now);
            let Some((id, (_, report))) = worker.batch.zip(due) else { continue };
            let abort = (has_faults && dice.chance(ABORTS)).then(|| Err(Limit::Internal.abort("aborted")));
            let outcomes = match report {
                Report::Ended(outcomes) => abort.unwrap_or(outcomes),
                Report::Suspended(demand) => {
                    gateway.handle_demand(local, id, demand);
                    let Some(abort) = abort else { continue };
                    while let Report::Suspended(_) = worker.resume(Supply::default()) {}
                    abort
                }
            };
            worker.batch = None;
            gateway.handle_scripts(local, id, outcomes);
        }
    }

    /// Starts and resumes scripts.
    pub(super) fn run(
        &mut self,
        (now, local): (u64, Instant),
        gateway: &mut Gateway,
        dice: &mut Dice,
        has_faults: bool,
    ) {
        for slot in &mut self.0 {
            if let Some(worker) = slot
                && let Some(id) = worker.batch
            {
                if worker.report.is_none()
                    && let Some(supply) = gateway.poll_supply(local, id)
                {
                    worker.report = Some((now + dice.magnitude(MICROS, 100 * MICROS), worker.resume(supply)));
                }
            } else if let Some((id, batch)) = gateway.poll_scripts() {
                let most = match has_faults {
                    false => 2 * MILLIS,
                    true if dice.chance(HANGS) => 4 * SECONDS,
                    true => 20 * MILLIS,
                };
                let scripts = if dice.chance(PARTIAL_BATCHES) { dice.magnitude(1, 8) } else { u64::MAX };
                let worker = slot.get_or_insert_with(Worker::start);
                worker.batches.send((batch, scripts)).expect("the interpreter runs");
                worker.batch = Some(id);
                worker.report = Some((now + dice.magnitude(most / 400, most), worker.await_report()));
            }
        }
    }

    /// The times at which reports are due.
    pub(super) fn due_times(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flatten().filter_map(|worker| Some(worker.report.as_ref()?.0))
    }
}
