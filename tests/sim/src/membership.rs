//! Measures the speed, accuracy and traffic of crash detection, by running the daemon's failure detector and SWIM
//! directly on a lossy network.
//!
//! Heartbeats and gossip are fair-loss. Reliable gossip is retransmitted until it arrives, as a perfect link would do.
//! Each host's clock has its own offset, and one seed determines the run. The two protocols run in separate
//! simulations, so SWIM is measured without the help that it gets from heartbeats in the daemon.

mod condition;
mod gossip;
mod harness;
mod outcome;
mod watch;

use std::time::Duration;

pub(crate) use condition::Condition;
use gossip::{Gossiper, Registry};
use harness::{cluster, measure};
pub(crate) use outcome::{Outcome, Samples};
use watch::Watcher;

use crate::scenario::{MILLIS, SECONDS};

/// The maximum time for all nodes to discover each other before the measurement, in seconds.
const DISCOVERY_MAX: u64 = 600;
/// Time for detectors to estimate the loss rate and for initial gossip to spread, in seconds.
const WARM_UP: u64 = 60;

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The random seed.
    pub(crate) seed: u64,
    /// The cluster size.
    pub(crate) nodes: usize,
    /// The fault that is active throughout the run.
    pub(crate) network: Condition,
    /// Whether nodes crash, one at a time. False suspicions are counted either way.
    pub(crate) crashes: bool,
    /// Simulated seconds that are measured.
    pub(crate) seconds: f64,
}

/// Measures the failure detector. Each node monitors at most 16 peers.
pub(crate) fn watch(plan: &Plan) -> Outcome {
    let mut sim = cluster::<Watcher>(plan, 100 * MILLIS, plan.nodes);
    sim.run(Duration::from_secs(WARM_UP));
    measure(sim, plan)
}

/// Measures SWIM.
pub(crate) fn gossip(plan: &Plan) -> Outcome {
    let spread = 50 * MILLIS * plan.nodes as u64;
    let mut sim = cluster::<Gossiper>(plan, spread, Registry::new(plan.seed, plan.nodes));
    sim.shared.outcome.converged = f64::INFINITY;
    while sim.now.as_nanos() < DISCOVERY_MAX * SECONDS {
        sim.run(Duration::from_millis(100));
        let known = sim.nodes.iter().map(|node| node.protocol.living()).min();
        if sim.nodes.len() == plan.nodes && known >= Some(plan.nodes - 1) {
            sim.shared.outcome.converged = sim.now.as_nanos() as f64 / 1e9;
            break;
        }
    }
    sim.run(Duration::from_secs(WARM_UP));
    measure(sim, plan)
}
