//! Random view changes of one group. The replicas run without the link and node layers, so a run takes milliseconds.
//!
//! A run injects the faults that its seed enables while clients work and coordinators propose reconfigurations. It then
//! heals the network, and checks that a final reconfiguration completes and all obsolete replicas are dropped.

mod clients;
mod events;
mod phases;
mod plan;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use haystack_core::mutation::Mutations;

use crate::check::Violation;
use crate::coverage::Coverage;
use events::ViewSim;
use plan::Plan;

/// The result of a run.
#[derive(Debug)]
pub struct Views {
    /// The seed.
    pub seed: u64,
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// Simulated nanoseconds.
    pub simulated: u64,
    /// The number of views that started.
    pub views: u64,
    /// Operations that were answered.
    pub answered: u64,
    /// The coverage counters.
    pub coverage: Coverage,
}

/// Runs one seed, and prints its events if `verbose`.
pub fn views(seed: u64, mutations: Mutations, verbose: bool) -> Views {
    let plan = Plan::draw(seed);
    if verbose {
        println!("{plan:#?}");
    }
    let mut sim = ViewSim::new(seed, plan, mutations, verbose);
    let violation = crate::run::guarded_views(seed, || sim.run_phases());
    if verbose && violation.is_some() {
        sim.describe();
    }
    sim.end(seed, violation)
}

/// Runs `count` seeds starting at `from` on `jobs` threads, and reports each violation. With `stop`, no seed starts
/// after a violation. Returns the numbers of runs and violations, and the coverage.
pub fn views_soak(
    from: u64,
    count: u64,
    jobs: usize,
    stop: bool,
    mutations: Mutations,
    report: impl Fn(&Views) + Sync,
) -> (u64, u64, Coverage) {
    let next = AtomicU64::new(from);
    let stopped = AtomicBool::new(false);
    let sums = Mutex::new((0, 0, Coverage::default()));
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + count || stopped.load(Ordering::Relaxed) {
                        return;
                    }
                    let run = views(seed, mutations, false);
                    if run.violation.is_some() {
                        stopped.fetch_or(stop, Ordering::Relaxed);
                        report(&run);
                    }
                    let mut sums = sums.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                    sums.0 += 1;
                    sums.1 += u64::from(run.violation.is_some());
                    sums.2.merge(&run.coverage);
                }
            });
        }
    });
    sums.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner)
}
