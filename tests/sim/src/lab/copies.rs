//! Scenarios in which a cluster's disks are copied to other hosts or reverted to earlier images.

#[cfg(test)]
mod tests;

use haystack_core::mutation::Mutations;
use haystack_wire::ids::NodeId;

use super::{finish, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::scenario::shape::{Joiner, Provisioning};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// Boots copies of two or three disks on spare hosts, which list only each other as `founders`. The copies must not
/// disturb the original cluster, whether it is running, unreachable, stopped or missing a node.
pub(crate) fn a_restore_drill(seed: u64, mutations: Mutations) -> Check {
    let mut sim = with_spare_hosts(seed, 3, if seed & 4 == 0 { 3 } else { 2 }, mutations)?;
    let ids = original_ids(&sim.world);
    match seed & 3 {
        0 => {}
        1 => sim
            .world
            .roster
            .copies
            .clone()
            .for_each(|copy| sim.world.founders().for_each(|at| sim.world.net.cut_both(copy, at))),
        2 => sim.world.founders().for_each(|at| sim.world.kill(at)),
        _ => sim.world.kill(0),
    }
    sim.world.roster.copies.clone().for_each(|copy| take_image(&mut sim, copy));
    for copy in sim.world.roster.copies.clone() {
        sim.world.start_at(copy, sim.world.now());
        let delay = sim.world.dice.magnitude(MILLIS, 3 * SECONDS);
        pass_apart(&mut sim, delay)?;
    }
    pass_apart(&mut sim, 4 * SECONDS)?;
    sim.heal(|_| true);
    // Restart each original node. While it is down, its copy has a chance to take its place.
    for at in sim.world.founders().rev() {
        sim.world.kill(at);
        pass_apart(&mut sim, 1_200 * MILLIS)?;
        sim.world.start_at(at, sim.world.now());
        pass_apart(&mut sim, SECONDS)?;
    }
    sim.world.roster.copies.clone().for_each(|copy| sim.world.restart(copy));
    pass_apart(&mut sim, 5 * SECONDS)?;
    finish_original(&mut sim, &ids)
}

/// Starts a cluster with a replication factor of three, plus `copies` idle hosts that can boot copies of the first
/// nodes' disks.
fn with_spare_hosts(
    seed: u64,
    nodes: usize,
    copies: usize,
    mutations: Mutations,
) -> Result<Cluster, Violation> {
    let mut scenario = scenario(nodes, 2);
    scenario.shape.degree = 3;
    scenario.shape.repair_after = std::time::Duration::from_secs(300);
    scenario.shape.joiners =
        vec![Joiner { starts: 0, provisioning: Provisioning::Own, seeds: Vec::new() }; copies];
    let mut sim = lab::start(seed, scenario, mutations)?;
    sim.world.roster.copies = nodes..nodes + copies;
    Ok(sim)
}

fn take_image(sim: &mut Cluster, copy: usize) {
    sim.world.disks[copy].files = sim.world.disks[copy - sim.world.roster.copies.start].files.synced();
}

fn original_ids(world: &World) -> Vec<Option<NodeId>> {
    world.founders().map(|at| world.id_at(at)).collect()
}

/// Lets time pass, and requires that no link or gossip connects the copies with the original cluster.
fn pass_apart(sim: &mut Cluster, nanos: u64) -> Check {
    for _ in 0..nanos.div_ceil(20 * MILLIS) {
        sim.pass(20 * MILLIS)?;
        for (at, node) in sim.world.nodes() {
            for other in sim.world.daemons().filter(|other| {
                sim.world.roster.copies.contains(other) != sim.world.roster.copies.contains(&at)
            }) {
                let who = &sim.world.hosts[at].name;
                let whom = &sim.world.hosts[other].name;
                ensure!(
                    node.role_at(sim.world.hosts[other].home).is_none(),
                    Durable,
                    "{who} treats {whom} as a peer"
                );
            }
        }
    }
    Ok(())
}

/// Discards the copies, and requires the original cluster to be intact.
fn finish_original(sim: &mut Cluster, ids: &[Option<NodeId>]) -> Check {
    for copy in sim.world.roster.copies.clone() {
        sim.world.roster.retired.insert(copy);
        sim.world.kill(copy);
    }
    finish(sim)?;
    ensure!(original_ids(&sim.world) == ids, Durable, "a node has lost its id to a copy: {}", sim.world);
    Ok(())
}
