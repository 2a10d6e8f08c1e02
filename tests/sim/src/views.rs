//! Random changes of one group's views: bare replicas, without links and nodes, so that a run takes milliseconds.
//!
//! A run mistreats replicas, messages and processes in every way that its seed enables, while clients work and
//! coordinators want the group changed, then heals everything and demands that the last wish comes true, and that nobody
//! keeps what is of no use any more.

mod clients;
mod course;
mod harness;
mod host;
mod plan;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use haystack_core::mutation::Mutations;

use crate::check::Violation;
use crate::coverage::Coverage;
use harness::ViewSim;
use plan::Plan;

/// What a run came to.
#[derive(Debug)]
pub struct Views {
    /// The seed.
    pub seed: u64,
    /// What did not hold.
    pub violation: Option<Violation>,
    /// Simulated nanoseconds.
    pub simulated: u64,
    /// Views that began.
    pub views: u64,
    /// Operations that were answered.
    pub answered: u64,
    /// What was reached.
    pub coverage: Coverage,
}

/// Runs a seed, and tells what happens if `verbose`.
pub fn views(seed: u64, mutations: Mutations, verbose: bool) -> Views {
    let plan = Plan::draw(seed);
    if verbose {
        println!("{plan:#?}");
    }
    let mut sim = ViewSim::new(seed, plan, mutations, verbose);
    let violation = crate::run::guarded_views(seed, || sim.course());
    if verbose && violation.is_some() {
        sim.describe();
    }
    sim.end(seed, violation)
}

/// Runs `count` seeds from `from` on, on `jobs` threads, and tells each violation. With `stop`, no seed begins after one.
pub fn views_soak(
    from: u64,
    count: u64,
    jobs: usize,
    stop: bool,
    mutations: Mutations,
    tell: impl Fn(&Views) + Sync,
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
                        tell(&run);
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
