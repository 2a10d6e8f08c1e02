//! Directed schedules for durable mode. Each must pass with any seed.

#[cfg(test)]
mod tests;

use haystack_client::core::AdminTarget;
use haystack_core::mutation::Mutations;
use haystack_kit::Rot;
use haystack_wire::ids::{GroupId, HistoryId};
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::plan::{Order, Settings};

use super::{finish, scenario, split, submit_order, submit_request};
use crate::check::{Check, ensure};
use crate::lab;
use crate::phases::restore_power;
use crate::quorum::{is_serving, replica_sets};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// A disk is rolled back to an earlier image. The seed selects whether the image is from the same boot, whether there
/// is a wall clock, and whether the peers restart too.
pub(crate) fn a_disk_that_is_rolled_back(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 1);
    scenario.storage.iter_mut().for_each(|storage| storage.has_clock = seed & 1 == 1);
    let mut sim = lab::start(seed, scenario, mutations)?;
    let image = sim.world.disks[0].files.synced();
    let old = sim.world.id_at(0);
    if seed & 2 == 0 {
        sim.world.restart(0);
    }
    // The 100 ms case checks that peers remember a boot even if it ends before the node's first tick.
    sim.pass(if seed & 6 == 0 { 100 * MILLIS } else { 3 * SECONDS })?;
    if seed & 4 == 0 {
        sim.cut_power(&[0])
    } else {
        sim.black_out()
    }
    sim.world.disks[0].files = image;
    sim.world.roster.rolled_back.extend(old);
    sim.world.mark_damaged(0);
    sim.await_state("the node has a new id", |world| world.id_at(0).is_some_and(|new| Some(new) != old))?;
    finish(&mut sim)
}

/// A bit flips in the last write-ahead log batch, after the node has acknowledged it.
pub(crate) fn a_flip_at_the_end_of_the_log(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(3, 1), mutations)?;
    let (path, offset) = loop {
        let before = sim.world.disks[0].files.synced();
        sim.pass(20 * MILLIS)?;
        let after = sim.world.disks[0].files.synced();
        let change = |path: String| {
            let mut pairs = before.contents(&path).ok()?.iter().zip(after.contents(&path).ok()?);
            pairs
                .position(|(old, new)| old != new)
                .filter(|_| path.contains("wal"))
                .map(|at| (path, at as u64))
        };
        if let Some(found) = sim.world.disks[0].data_files().into_iter().find_map(change) {
            break found;
        }
    };
    sim.cut_power(&[0]);
    sim.world.mark_damaged(0);
    ensure!(sim.world.disks[0].files.rot(&path, Rot::Flip, offset).is_ok(), Live, "{path} is gone");
    finish(&mut sim)
}

/// Two of three hosts go down. The third loses power right after a forced recovery, and then the other two return.
pub(crate) fn a_recovery_that_loses_power(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(3, 2), mutations)?;
    sim.world.kill(1);
    sim.world.kill(2);
    sim.pass(30 * SECONDS)?;
    sim.monitor.is_disabled = true;
    let target = sim.world.id_at(0).map_or(AdminTarget::Any, AdminTarget::Node);
    let keys = key_count(&sim.world, 0);
    let is_recovered =
        |world: &World, at, group| world.replica(at, group).is_some_and(|own| own.history() > HistoryId(0));
    for group in [1, 2, 0].map(GroupId) {
        for attempt in 0.. {
            let request = AdminRequest::Recover { group, history: HistoryId(0) };
            submit_request(&mut sim, target, &request)?;
            if attempt == 0 {
                let delay = sim.world.dice.magnitude(1, 2 * SECONDS);
                sim.pass(delay)?;
                sim.cut_power(&[0]);
                sim.await_state("the host is back", |world| world.hosts[0].daemon().is_some())?;
            }
            if is_recovered(&sim.world, 0, group) {
                break;
            }
            ensure!(attempt < 40, Live, "group {group} cannot be recovered: {}", sim.world);
            sim.pass(SECONDS)?;
        }
    }
    restore_power(&mut sim)?;
    sim.await_state("all three vote in the new histories", |world| {
        let votes = |at, group| {
            is_recovered(world, at, group)
                && world.replica(at, group).is_some_and(|own| own.votes() && own.is_current())
        };
        world.daemons().all(|at| (0..3).all(|group| votes(at, GroupId(group))))
    })?;
    ensure!(
        sim.world.daemons().all(|at| key_count(&sim.world, at) >= keys),
        Durable,
        "keys are lost: {}",
        sim.world
    );
    let has_saved = |world: &World, at: usize| {
        let names = world.disks[at].files.synced().list("");
        names.is_ok_and(|names| names.iter().any(|name| name.starts_with("quarantine")))
    };
    sim.await_state("the overruled replicas are in quarantine", |world| {
        has_saved(world, 1) && has_saved(world, 2)
    })
}

/// All hosts lose power during a partition split.
pub(crate) fn a_split_that_loses_power(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(3, 1), mutations)?;
    for count in 2..5 {
        submit_order(&mut sim, &Order::Split { group: GroupId(count as u32 - 1) })?;
        while sim.world.nodes().all(|(_, node)| node.groups().count() <= count) {
            ensure!(sim.world.now() < 300 * SECONDS, Live, "the split does not begin: {}", sim.world);
            sim.pass(MILLIS)?;
        }
        let delay = sim.world.dice.magnitude(MILLIS, 100 * MILLIS);
        sim.pass(delay)?;
        sim.black_out();
        sim.await_state("the split is in the map", |world| {
            world.record.references.map().is_some_and(|map| map.partitions.len() == count)
                && is_serving(world)
        })?;
    }
    finish(&mut sim)
}

/// After a split, the parent partition moves away before the child has a checkpoint, and the host loses power.
pub(crate) fn a_child_that_outlives_its_parent(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 1);
    scenario.shape.degree = 1;
    scenario.storage.iter_mut().for_each(|storage| storage.limits.segment = 1 << 20);
    scenario.load.think = 400 * MILLIS;
    let mut sim = lab::start(seed, scenario, mutations)?;
    let at = sim.world.leading_host();
    sim.world.hosts[at].stalls_background = true;
    submit_order(&mut sim, &Order::Set(Settings { max_concurrent_repairs: 1, ..Settings::default() }))?;
    split(&mut sim)?;
    let Some(node) = sim.world.id_at(at) else { return Ok(()) };
    submit_order(&mut sim, &Order::Drain { node })?;
    while sim.world.replica(at, GroupId(1)).is_some()
        || sim.world.hosts[at].daemon().is_some_and(|daemon| !daemon.node.is_flushed())
    {
        ensure!(sim.world.now() < 300 * SECONDS, Live, "the parent does not move: {}", sim.world);
        sim.pass(MILLIS / 10)?;
    }
    sim.world.hosts[at].stalls_background = false;
    sim.cut_power(&[at]);
    finish(&mut sim)
}

/// Moves single-replica partitions to nodes with slow disks and back, so that each new view depends on the learner
/// having synced its snapshot.
pub(crate) fn a_move_that_loses_power(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 3);
    scenario.shape.degree = 1;
    scenario.limits.tail_min = 256;
    scenario.limits.tail_lagging = 256;
    scenario.limits.tail_scale = 1;
    let mut sim = lab::start(seed, scenario, mutations)?;
    for at in 0..3 {
        let Some(node) = sim.world.id_at(at) else { continue };
        sim.world
            .daemons()
            .for_each(|host| sim.world.hosts[host].disk_slowness = if host == at { 1 } else { 10 });
        submit_order(&mut sim, &Order::Drain { node })?;
        sim.await_state("the partitions have moved", |world| {
            (1..=3).all(|group| world.replica(at, GroupId(group)).is_none())
        })?;
        submit_order(&mut sim, &Order::Keep { node })?;
        sim.black_out();
        sim.await_state("the cluster serves", is_serving)?;
    }
    finish(&mut sim)
}

/// Lowers the replication factor while the leader has the slowest disk. The next view must wait for the leader's sync.
pub(crate) fn a_view_that_waits_for_its_leader(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(3, 4), mutations)?;
    let at = sim.world.leading_host();
    sim.world.hosts[at].disk_slowness = 30;
    submit_order(&mut sim, &Order::Degree { degree: 1 })?;
    sim.await_state("the groups have shrunk", |world| {
        replica_sets(world).iter().skip(1).all(|part| part.replicas.len() == 1)
    })?;
    sim.black_out();
    finish(&mut sim)
}

/// Both followers restart quickly while their leader, which still holds a read lease, is cut off from them.
pub(crate) fn a_lease_across_a_restart(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 1);
    scenario.lease = std::time::Duration::from_secs(1);
    let mut sim = lab::start(seed, scenario, mutations)?;
    let leader = sim.world.leading_host();
    for at in sim.world.daemons().filter(|at| *at != leader) {
        sim.world.net.cut_both(leader, at);
        sim.world.restart(at);
    }
    sim.pass(3 * SECONDS)?;
    finish(&mut sim)
}

fn key_count(world: &World, at: usize) -> u64 {
    let groups = world.hosts[at].daemon().into_iter().flat_map(|daemon| daemon.node.groups());
    groups.filter_map(|own| Some(own.store()?.len())).sum()
}
