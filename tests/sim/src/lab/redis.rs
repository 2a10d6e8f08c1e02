//! Directed schedules for Redis gateways. Each must pass with any seed.

pub(crate) mod batching;
pub(crate) mod blocking;
pub(crate) mod eviction;
pub(crate) mod executors;
mod faults;
pub(crate) mod flushes;
pub(crate) mod functions;
pub(crate) mod grouped_transactions;
pub(crate) mod multiplexing;
pub(crate) mod pins;
pub(crate) mod pipelining;
pub(crate) mod progress;
pub(crate) mod pubsub;
pub(crate) mod resends;
pub(crate) mod scripts;
pub(crate) mod separate_keys;
#[cfg(test)]
mod tests;
pub(crate) mod threads;
pub(crate) mod tracking;
pub(crate) mod unpublished;
pub(crate) mod watches;
pub(crate) mod withdrawal;
pub(crate) mod zones;

use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;

use super::operations;
use crate::check::Check;
use crate::cluster::Cluster;
use crate::redis::connection::Connection;
use crate::scenario::gateways::Gateways;
use crate::scenario::{MILLIS, Scenario};
use crate::world::host::Process;

const GATEWAYS: usize = 3;

/// Three nodes, a native client, and gateways without connections. The nodes are durable if the seed is odd.
fn scenario(seed: u64, partitions: u32, mutations: Mutations) -> Scenario {
    let mut scenario = operations::scenario(partitions, mutations);
    scenario.storage = scenario.storage.filter(|_| seed & 1 == 1);
    scenario.load.clients = 1 + GATEWAYS;
    scenario.redis = Some(Gateways {
        timeout: Duration::from_millis(1_500),
        think: MILLIS,
        batches: true,
        executors: GATEWAYS,
        ..Gateways::default()
    });
    scenario
}

/// Opens a connection. Consecutive numbers use different gateways.
fn connect<F: Future<Output = Check> + 'static>(
    sim: &mut Cluster,
    number: usize,
    task: impl FnOnce(Connection) -> F,
) {
    let at = sim.world.gateway_hosts().start + number % GATEWAYS;
    sim.world.schedule_turn(at);
    let Process::Gateway(driver) = &mut sim.world.hosts[at].process else { unreachable!("the gateway runs") };
    driver.connect(task);
}

/// Puts each daemon and its gateway into a zone of their own.
fn separate(sim: &mut Cluster, round_trip: u64) {
    let hosts: Vec<_> =
        sim.world.daemons().enumerate().chain(sim.world.gateway_hosts().enumerate()).collect();
    for (zone, from) in &hosts {
        for (_, to) in hosts.iter().filter(|(other, _)| other != zone) {
            sim.world.net.inject(*from, *to, LinkFault::Slow(round_trip / 2));
        }
    }
}
