//! Directed schedules for replica placement.

use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_wire::message::directory::NodeState;

use super::{calm, finish, scenario, start};
use crate::check::{Check, ensure};
use crate::phases::restore_power;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// All daemons of one host die together, and return after the hold-down. With three hosts the repair must wait, and
/// with four it must use the free host.
pub(crate) fn a_host_that_fails_whole(seed: u64, mutations: Mutations) -> Check {
    let hosts = 3 + seed as usize % 2;
    let mut scenario = scenario(2 * hosts, 4);
    scenario.shape.hosts = hosts;
    scenario.shape.repair_after = Duration::from_secs(1);
    scenario.load.think = 400 * MILLIS;
    let mut sim = start(seed, scenario, mutations)?;
    let failed = seed as usize / 2 % hosts;
    [failed, failed + hosts].into_iter().for_each(|at| sim.world.kill(at));
    sim.await_state("the host's nodes are marked down", |world| {
        let rows = world.record.references.map().into_iter().flat_map(|map| &map.nodes);
        rows.filter(|row| row.state == NodeState::Down).count() == 2
    })?;
    sim.pass(2 * SECONDS)?;
    if hosts > 3 {
        sim.await_state("the partitions are repaired", |world| {
            world.record.references.map().is_some_and(|map| {
                let mut replicas = map.partitions.iter().flat_map(|partition| &partition.replicas);
                replicas.all(|node| map.record(*node).is_some_and(|row| row.state == NodeState::Up))
            })
        })?;
    }
    restore_power(&mut sim)?;
    finish(&mut sim)
}

/// Overwrites keep changing the partitions' sizes a little, on nodes of unequal memory. Replicas must move at first,
/// and then stay.
pub(crate) fn sizes_that_fluctuate(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = calm(6, 16, false);
    scenario.memory_limit = Some(4 << 20);
    let load = &mut scenario.load;
    load.clients = 1;
    load.depth = (2, 2);
    load.keys = 256;
    load.small = (3_000, 3_600);
    let mut sim = start(seed, scenario, mutations)?;
    let epoch = |world: &World| world.record.references.map().map_or(0, |map| map.epoch.0);
    let first = epoch(&sim.world);
    sim.pass(100 * SECONDS)?;
    let settled = epoch(&sim.world);
    ensure!(settled > first, Live, "no replica has moved to the larger nodes: {}", sim.world);
    sim.pass(100 * SECONDS)?;
    let changes = epoch(&sim.world) - settled;
    ensure!(changes == 0, Settle, "the map has changed {changes} times under steady load");
    finish(&mut sim)
}
