//! Measures the latency of 64 clients under packet loss. This is the simulated counterpart of the netem scenario
//! `writers`.

use std::time::Duration;

use haystack_core::mutation::Mutations;

use crate::check::{Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::calm;
use crate::scenario::{MILLIS, SECONDS};
use crate::verdict::{self, SearchCounts};

const CLIENTS: usize = 64;
const LOSSY_FOR: u64 = 10 * SECONDS;

#[test]
#[ignore = "tests/run simulations"]
fn p99_latency_of_small_requests_stays_below_500_ms_at_20_percent_loss() {
    let p99 = p99_latency(20).unwrap();
    assert!(p99 < Duration::from_millis(500), "{p99:?}");
}

/// The 99th percentile of the latency when every host drops `percent` of its incoming and outgoing datagrams.
fn p99_latency(percent: u32) -> Result<Duration, Violation> {
    let mut scenario = calm(3, 4, false);
    let load = &mut scenario.load;
    load.clients = CLIENTS;
    load.depth = (1, 1);
    load.think = 400 * MILLIS;
    load.mix = [1, 1, 0, 0, 0, 0];
    load.keys = 4 * CLIENTS;
    load.timeout = (LOSSY_FOR, LOSSY_FOR);
    let mut sim = Cluster::new(1, scenario, Mutations::none());
    sim.run(8 * SECONDS)?;
    let first = sim.world.record.history.ops.len();
    sim.world.net.faults.loss = 1.0 - (1.0 - f64::from(percent) / 100.0).powi(2);
    sim.pass(LOSSY_FOR)?;
    let begun = first..sim.world.record.history.ops.len();
    let is_answered = sim.run_until(LOSSY_FOR, |world| {
        world.record.history.ops[begun.clone()].iter().all(|op| !op.is_open())
    })?;
    ensure!(is_answered, Live, "operations are unanswered at {percent} % loss: {}", sim.world);
    verdict::check(&sim.world.record, &mut SearchCounts::default())?;
    let mut all: Vec<u64> =
        sim.world.record.history.ops[begun].iter().filter_map(|op| Some(op.end? - op.start)).collect();
    all.sort_unstable();
    Ok(Duration::from_nanos(all[(all.len() - 1) * 99 / 100]))
}
