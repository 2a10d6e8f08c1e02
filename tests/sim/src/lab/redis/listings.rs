//! Scripts and transactions list keys that other clients add, far more densely than in a random run.

use haystack_core::mutation::Mutations;

use super::eviction::lead;
use super::scenario;
use crate::check::{Check, Violation};
use crate::cluster::Cluster;
use crate::lab;
use crate::phases::workloads::{for_each_gateway, settle_gateways};
use crate::scenario::gateways::{Gateways, KEY_SPACES, Workload};
use crate::scenario::{MILLIS, SECONDS};

/// A seed with which the nodes are durable.
const DURABLE: u64 = 1;

fn start(seed: u64, think: u64, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut sim = lab::start(seed, scenario(seed, 1, mutations), mutations)?;
    for_each_gateway(&mut sim, |driver| {
        let workloads = Workload::ALL.map(|(workload, _)| workload == Workload::Listings);
        driver.settings =
            Gateways { workloads, think, key_space: KEY_SPACES[0], has_faults: true, ..driver.settings };
        driver.start_clients();
        Ok(())
    })?;
    Ok(sim)
}

fn finish(mut sim: Cluster) -> Check {
    sim.heal(|_| false);
    sim.world.stop_clients();
    sim.pass(SECONDS)?;
    settle_gateways(&mut sim)?;
    sim.world.record.redis.borrow().check()
}

/// Each new leader has lost the turn of a job that has already listed its keys.
pub(crate) fn listings_under_changing_leaders(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 5 * MILLIS, mutations)?;
    let group = sim.world.record.references.group_of(b"").expect("there is a map");
    for at in sim.world.daemons().cycle().take(24) {
        sim.pass(40 * MILLIS)?;
        lead(&mut sim, group, at)?;
    }
    finish(sim)
}

/// A listing takes less time than the decision of a write that was appended before it.
pub(crate) fn listings_on_slow_disks(mutations: Mutations) -> Check {
    let mut sim = start(DURABLE, 50 * MILLIS, mutations)?;
    sim.world.daemons().for_each(|at| sim.world.hosts[at].disk_slowness = 20);
    sim.pass(8 * SECONDS)?;
    finish(sim)
}
