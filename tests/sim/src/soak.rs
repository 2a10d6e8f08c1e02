//! Runs a range of seeds on several threads.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::check::Violation;
use crate::coverage::Coverage;
use crate::report::Report;
use crate::run::run;
use crate::scenario::options::Options;

/// The combined results of many runs.
#[derive(Debug, Default)]
pub struct Soak {
    /// Seeds that were run.
    pub seeds: u64,
    /// The violations, by seed.
    pub violations: BTreeMap<u64, Violation>,
    /// The merged coverage table.
    pub coverage: Coverage,
    /// Simulated time of all runs.
    pub simulated: Duration,
    /// The numbers of operations that were answered, definitely failed, or have an unknown outcome.
    pub ops: (usize, usize, usize),
    /// Entries of all logs.
    pub entries: u64,
}

impl Soak {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.simulated += report.simulated;
        let (done, failed, open) = report.ops;
        self.ops = (self.ops.0 + done, self.ops.1 + failed, self.ops.2 + open);
        self.entries += report.entries;
        self.coverage.merge(&report.coverage);
        if let Some(violation) = &report.violation {
            self.violations.insert(report.seed, violation.clone());
        }
    }
}

/// Runs the seeds `from..to` on `jobs` threads, adds each report to `soak`, and passes it to `on_report`. No further seed
/// starts once `on_report` returns `Break`.
pub fn soak(
    (from, to): (u64, u64),
    jobs: usize,
    options: &Options,
    soak: &Mutex<Soak>,
    on_report: impl Fn(&Report) -> ControlFlow<()> + Sync,
) {
    let next = AtomicU64::new(from);
    let stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while !stopped.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= to {
                        return;
                    }
                    let report = run(seed, options);
                    soak.lock().unwrap_or_else(PoisonError::into_inner).add(&report);
                    if on_report(&report).is_break() {
                        stopped.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

/// Runs the seeds 1 to `count` on two threads. No further seed starts after a violation.
pub fn first_seeds(count: u64, options: &Options) -> Soak {
    let total = Mutex::default();
    soak((1, count + 1), 2, options, &total, |report| match report.violation {
        None => ControlFlow::Continue(()),
        Some(_) => ControlFlow::Break(()),
    });
    total.into_inner().unwrap_or_else(PoisonError::into_inner)
}
