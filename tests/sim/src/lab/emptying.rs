//! Directed schedules for replicas that free their state to make room for a snapshot. Odd seeds run in durable mode.

#[cfg(test)]
mod tests;

use std::time::Duration;

use haystack_core::faults::FaultRates;
use haystack_core::group::Group;
use haystack_core::mutation::Mutations;
use haystack_core::store::Store;
use haystack_wire::ids::GroupId;
use haystack_wire::message::plan::{Order, Settings};

use super::{finish, set_paused, submit_order};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::world::World;
use crate::world::host::Process;

const GROUP: GroupId = GroupId(1);
/// At this rate in bytes per second, a snapshot takes seconds.
const SLOW_RATE: u64 = 4 << 10;

/// Three nodes that keep short tails, and have no room for second copies.
fn scenario(seed: u64, partitions: u32) -> Scenario {
    let mut scenario = lab::scenario(3, partitions);
    scenario.storage.take_if(|_| seed & 1 == 0);
    if let Some(storage) = &mut scenario.storage {
        storage.limits.retention = 0;
        storage.limits.piece = 4 << 10;
        storage.replays = 10;
    }
    scenario.crowded_hosts = u64::MAX;
    scenario.shape.repair_after = Duration::from_secs(600);
    scenario.limits.tail_min = 256;
    scenario.limits.tail_lagging = 256;
    scenario.limits.tail_scale = 1;
    scenario.load.keys = 32;
    scenario.load.think = 100 * MILLIS;
    scenario.load.mix = [1, 4, 0, 0, 1, 0];
    scenario.load.small = (800, 800);
    scenario
}

fn set_snapshot_rate(sim: &mut Cluster, snapshot_rate: u64) -> Check {
    submit_order(sim, &Order::Set(Settings { snapshot_rate, ..Settings::default() }))
}

fn is_emptied(world: &World, at: usize) -> bool {
    world.replica(at, GROUP).is_some_and(Group::is_emptied)
}

fn keys(world: &World, at: usize) -> u64 {
    world.replica(at, GROUP).and_then(Group::store).map_or(0, Store::len)
}

/// The hosts of the partition's followers. The first is not the coordinator.
fn followers(world: &World) -> [usize; 2] {
    let mut hosts = [1, 2].map(|offset| (world.leading_host() + offset) % 3);
    hosts.sort_by_key(|at| *at == world.leader_of(GroupId::DIRECTORY));
    hosts
}

fn set_loss(world: &mut World, lose: u32) {
    for host in &mut world.hosts {
        if let Process::Daemon(daemon) = &mut host.process {
            daemon.node.set_fault_rates(FaultRates { lose, ..FaultRates::default() });
        }
    }
}

/// Pauses a follower until it needs a snapshot, and runs until it has freed its state for a copy at this rate.
fn empty_replica(sim: &mut Cluster, at: usize, rate: u64) -> Check {
    set_snapshot_rate(sim, rate)?;
    set_paused(sim, at, true);
    // The links would otherwise deliver everything that the follower has missed.
    set_loss(&mut sim.world, 150_000);
    sim.pass(2 * SECONDS)?;
    set_loss(&mut sim.world, 0);
    set_paused(sim, at, false);
    sim.await_state("the follower is emptied", |world| is_emptied(world, at))
}

/// All files are due to be rewritten while a replica is emptied. Then its node loses power.
pub(crate) fn a_power_cut_during_emptying(mutations: Mutations) -> Check {
    let mut scenario = scenario(1, 1);
    scenario.storage.iter_mut().for_each(|storage| storage.limits.refresh = Duration::from_secs(1));
    let mut sim = lab::start(1, scenario, mutations)?;
    let [at, _] = followers(&sim.world);
    empty_replica(&mut sim, at, SLOW_RATE)?;
    sim.pass(2 * SECONDS)?;
    ensure!(is_emptied(&sim.world, at), Live, "the copy has ended too early");
    sim.cut_power(&[at]);
    sim.await_state("the node is back", |world| world.hosts[at].daemon().is_some())?;
    ensure!(keys(&sim.world, at) > 0, Durable, "the replica restarts without its old state");
    set_snapshot_rate(&mut sim, 0)?;
    finish(&mut sim)
}
