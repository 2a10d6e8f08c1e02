//! Directed schedules for a partition that is large compared with its limits. Odd seeds run in durable mode.

use std::time::Duration;

use haystack_core::group::Group;
use haystack_core::mutation::Mutations;
use haystack_core::store::Store;
use haystack_wire::ids::GroupId;
use haystack_wire::message::plan::{Order, Settings};

use super::{finish, set_paused, submit_order};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::history::Status;
use crate::lab;
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::verdict::{self, SearchCounts};
use crate::world::World;

const GROUP: GroupId = GroupId(1);
const KEYS: usize = 600;
/// This tail makes a split scan 2 records per step, or 8 in an urgent step.
const TAIL_MIN: u64 = 256;
/// The most records that a replica may scan within half a millisecond.
const SCANNED_MAX: u64 = 16;

/// Starts a cluster with one partition of three replicas, whose clients overwrite all keys about once a second.
fn start(seed: u64, nodes: usize, value: u64, mutations: Mutations) -> Result<Cluster, Violation> {
    start_from(seed, lab::scenario(nodes, 1), value, mutations)
}

fn start_from(
    seed: u64,
    mut scenario: Scenario,
    value: u64,
    mutations: Mutations,
) -> Result<Cluster, Violation> {
    scenario.storage.take_if(|_| seed & 1 == 0);
    if let Some(storage) = &mut scenario.storage {
        storage.limits.segment = 256 << 10;
        storage.limits.batch = 64 << 10;
        storage.limits.piece = 4 << 10;
        storage.replays = 10;
    }
    scenario.shape.degree = 3;
    scenario.shape.repair_after = Duration::from_secs(3);
    let limits = &mut scenario.limits;
    limits.tail_min = TAIL_MIN;
    limits.tail_lagging = 8 << 10;
    limits.tail_transfer = 256 << 10;
    limits.announce_batch = TAIL_MIN;
    let load = &mut scenario.load;
    load.keys = KEYS;
    load.depth = (4, 4);
    load.think = 10 * MILLIS;
    load.mix = [0, 1, 0, 0, 0, 0];
    load.small = (value, value);
    load.timeout = (SECONDS, SECONDS);
    let mut sim = lab::start(seed, scenario, mutations)?;
    sim.await_state("most keys exist", |world| {
        world.stores().all(|store| store.len() > KEYS as u64 * 3 / 4)
    })?;
    Ok(sim)
}

fn replicas(world: &World) -> impl Iterator<Item = (usize, &Group)> {
    world.daemons().filter_map(|at| Some((at, world.replica(at, GROUP)?)))
}

/// The host of a follower that is not the coordinator.
fn follower(world: &World) -> usize {
    let coordinator = world.leader_of(GroupId::DIRECTORY);
    replicas(world).find(|(at, own)| !own.leads() && *at != coordinator).expect("there are two followers").0
}

fn snapshots(world: &World) -> u64 {
    world.stores().map(|store| store.stats().frozen).sum()
}

/// Loses a replica, and runs until a copy has begun that unpaced writes would outrun.
fn start_repair(seed: u64, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut sim = start(seed, 4, 2000, mutations)?;
    submit_order(&mut sim, &Order::Set(Settings { snapshot_rate: 256 << 10, ..Settings::default() }))?;
    let lost = follower(&sim.world);
    sim.world.roster.retired.insert(lost);
    sim.world.kill(lost);
    sim.await_state("a learner exists", |world| replicas(world).any(|(_, own)| !own.votes()))?;
    Ok(sim)
}

/// A replica is rebuilt while clients write faster than the snapshot travels. No write may take over a second.
pub(crate) fn a_repair_under_saturating_writes(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start_repair(seed, mutations)?;
    let first = sim.world.record.history.ops.len();
    let is_repaired =
        sim.run_until(10 * SECONDS, |world| replicas(world).filter(|(_, own)| own.votes()).count() == 3)?;
    ensure!(is_repaired, Copy, "the replica is not rebuilt: {}", sim.world);
    sim.world.stop_clients();
    sim.pass(SECONDS)?;
    let failed =
        sim.world.record.history.ops[first..].iter().find(|op| !matches!(op.status, Status::Done(_)));
    ensure!(failed.is_none(), Copy, "a write did not succeed within a second: {failed:?}");
    verdict::check(&sim.world.record, &mut SearchCounts::default())
}

/// The only replica outside the preferred zone needs a snapshot, which it gets more slowly than clients write.
pub(crate) fn a_distant_replica_that_cannot_keep_up(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = lab::scenario(3, 1);
    scenario.shape.zones = 2;
    let sim = &mut start_from(seed, scenario, 2000, mutations)?;
    lab::sites::prefer_near_site(sim)?;
    submit_order(sim, &Order::Set(Settings { snapshot_rate: 256 << 10, ..Settings::default() }))?;
    sim.pass(2 * SECONDS)?;
    // The link's window hides a shorter pause.
    set_paused(sim, 1, true);
    sim.pass(6 * SECONDS)?;
    set_paused(sim, 1, false);
    let is_paced =
        sim.run_until(3 * SECONDS, |world| replicas(world).any(|(_, own)| own.write_rate().is_some()))?;
    ensure!(!is_paced, Copy, "the distant replica slows writes down");
    ensure!(snapshots(&sim.world) > 0, Live, "the distant replica has kept up");
    finish(sim)
}

/// The leader fails while one follower lacks far more than the shortest tail.
pub(crate) fn a_failover_with_a_lagging_follower(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 3, 500, mutations)?;
    let leader = sim.world.leading_host();
    let lagging = follower(&sim.world);
    sim.world.net.cut(leader, lagging);
    sim.pass(150 * MILLIS)?;
    let decided = |world: &World, at| world.replica(at, GROUP).map(|own| own.broadcast().decided());
    let end = decided(&sim.world, leader);
    let before = snapshots(&sim.world);
    set_paused(&mut sim, leader, true);
    let has_resumed = sim.run_until(SECONDS, |world| decided(world, lagging) > end)?;
    ensure!(snapshots(&sim.world) == before, Tail, "the lagging follower needed a snapshot");
    ensure!(has_resumed, Tail, "writes did not resume within a second: {}", sim.world);
    finish(&mut sim)?;
    let is_short = |world: &World| replicas(world).all(|(_, own)| own.broadcast().log_bytes() < 4 * TAIL_MIN);
    ensure!(sim.run_until(15 * SECONDS, is_short)?, Tail, "an idle replica keeps a long log");
    Ok(())
}

/// A follower misses the preparation of a split, because it is paused or, in durable mode, down.
pub(crate) fn a_split_with_a_straggler(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start(seed, 3, 500, mutations)?;
    let straggler = follower(&sim.world);
    let is_down = seed & 3 == 3;
    // The straggler must catch up from the log, so that it performs the split itself. Only a durable leader keeps enough
    // log for the writes to continue.
    if seed & 1 == 0 {
        sim.world.stop_clients();
        sim.pass(200 * MILLIS)?;
    }
    submit_order(&mut sim, &Order::Split { group: GROUP })?;
    if is_down {
        sim.world.kill(straggler)
    } else {
        set_paused(&mut sim, straggler, true)
    }
    await_splits(&mut sim, 2)?;
    sim.world.stop_clients();
    if is_down {
        sim.world.start_at(straggler, sim.world.now())
    } else {
        set_paused(&mut sim, straggler, false)
    }
    if seed == 7 {
        sim.pass(40 * MILLIS)?;
        sim.black_out();
    } else {
        await_splits(&mut sim, 3)?;
    }
    finish(&mut sim)
}

/// A follower loses power after it has entered the view that follows a split, but before it has split its own store.
pub(crate) fn a_straggler_that_loses_power(mutations: Mutations) -> Check {
    let mut sim = start(1, 3, 500, mutations)?;
    let straggler = follower(&sim.world);
    submit_order(&mut sim, &Order::Split { group: GROUP })?;
    sim.world.kill(straggler);
    await_splits(&mut sim, 2)?;
    let restart_until = |sim: &mut Cluster, is_reached: &dyn Fn(&Group) -> bool| -> Check {
        let deadline = sim.world.now() + 20 * SECONDS;
        sim.world.start_at(straggler, sim.world.now());
        while !sim.world.replica(straggler, GROUP).is_some_and(is_reached) {
            ensure!(
                sim.world.now() < deadline,
                Live,
                "the straggler misses the awaited state: {}",
                sim.world
            );
            sim.pass(MILLIS)?;
        }
        Ok(())
    };
    let keys = |world: &World| -> u64 {
        [GROUP, GroupId(2)]
            .iter()
            .filter_map(|id| world.replica(straggler, *id)?.store())
            .map(Store::len)
            .sum()
    };
    restart_until(&mut sim, &|own| {
        let log = own.broadcast();
        log.applied() < log.view_start() && log.view_start() <= log.decided()
    })?;
    sim.pass(15 * MILLIS)?;
    let before = keys(&sim.world);
    sim.cut_power(&[straggler]);
    restart_until(&mut sim, &|_| true)?;
    let after = keys(&sim.world);
    ensure!(after > before * 2 / 3, Durable, "the straggler restarts with {after} of its {before} keys");
    finish(&mut sim)
}

/// Runs until `count` replicas have split their stores, and checks the size of every step.
fn await_splits(sim: &mut Cluster, count: u64) -> Check {
    let work = |world: &World| {
        [0, 1, 2].map(|at| {
            world.replica(at, GROUP).and_then(Group::store).map_or(0, |store| store.rows().split_work())
        })
    };
    let splits = |world: &World| world.stores().map(|store| store.stats().splits).sum::<u64>();
    ensure!(splits(&sim.world) < count, Step, "the split took no time");
    let deadline = sim.world.now() + 20 * SECONDS;
    while splits(&sim.world) < count {
        ensure!(sim.world.now() < deadline, Live, "fewer than {count} replicas split: {}", sim.world);
        let before = work(&sim.world);
        sim.pass(MILLIS / 2)?;
        for (after, before) in work(&sim.world).into_iter().zip(before) {
            ensure!(after <= before + SCANNED_MAX, Step, "one step scanned {} records", after - before);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "tests/run simulations"]
    fn stalled_receiver_stops_limiting_writes() -> Check {
        let mut sim = start_repair(0, Mutations::none())?;
        let is_paced = |world: &World| replicas(world).any(|(_, own)| own.write_rate().is_some());
        sim.await_state("writes are paced", is_paced)?;
        let (learner, _) = replicas(&sim.world).find(|(_, own)| !own.votes()).unwrap();
        set_paused(&mut sim, learner, true);
        for _ in 0..6 {
            let before = sim.world.record.history.ops.len();
            sim.pass(250 * MILLIS)?;
            assert!(sim.world.record.history.ops.len() > before, "writes stalled");
        }
        assert!(!is_paced(&sim.world));
        Ok(())
    }
}
