//! Tests of when checkpoints are written, and of what the files hold afterwards.

use std::time::Duration;

use haystack_client::core::Operation;
use haystack_core::config::StorageLimits;
use haystack_core::node::Command;
use haystack_core::storage::{self, DATA};
use haystack_core::store::StoreStats;

use super::{gauge, start};
use crate::cluster::Cluster;
use crate::disk::Files;
use crate::lab::{SEGMENT, finish, scenario, split};
use crate::phases::recovery::ask;
use crate::quorum::is_serving;
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::world::World;
use crate::world::host::Process;
use crate::world::setup::daemon_config;

const SECRET: [u8; 64] = [b's'; 64];
const SECRETS: u64 = 32;

fn single_node(change: impl FnOnce(&mut StorageLimits)) -> Scenario {
    let mut scenario = scenario(1, 1);
    let limits = &mut scenario.storage.as_mut().unwrap().limits;
    limits.piece = 16 << 10;
    change(limits);
    scenario
}

/// Stores values that each take a segment, or deletes them.
fn write_secrets(sim: &mut Cluster, is_put: bool) {
    for number in 0..SECRETS {
        let key = format!("secret-{number}");
        let operation = match is_put {
            true => Operation::put(key, SECRET.repeat(SEGMENT as usize / SECRET.len())),
            false => Operation::delete(key),
        };
        let at = sim.world.administrators().start;
        ask(sim, at, operation).unwrap().outcome.unwrap();
    }
}

fn files_with_secrets(world: &World) -> Vec<String> {
    let has_secret = |path: &String| {
        world.disks[0].files.contents(path).unwrap().windows(SECRET.len()).any(|bytes| bytes == SECRET)
    };
    world.disks[0].data_files().into_iter().filter(has_secret).collect()
}

/// Sums a counter over the replay that would follow a power cut.
fn replayed(world: &World, counter: fn(&StoreStats) -> u64) -> u64 {
    let mut disk = world.disks[0].files.synced();
    let contents = storage::inspect(&mut Files(&mut disk), DATA, &daemon_config(world, 0)).unwrap();
    contents.replicas.iter().filter_map(|image| image.machine.store()).map(|it| counter(it.stats())).sum()
}

fn restart(sim: &mut Cluster) {
    sim.world.restart(0);
    sim.await_state("the node serves", |world| world.id_at(0).is_some() && is_serving(world)).unwrap();
}

#[test]
#[ignore = "tests/run long"]
fn short_writes_bound_the_replay_by_their_number_across_restarts_and_slow_checkpoints() {
    // The budget covers 3,280 of the cheapest writes, which fill about half of `log_min`.
    const ENTRIES_MAX: u64 = 3_280 * 3 / 2;
    for restarts in [false, true] {
        let mut scenario = single_node(|limits| {
            limits.segment = 256 << 10;
            limits.batch = 64 << 10;
            limits.log_min = 1 << 20;
            limits.piece = 256;
        });
        scenario.disk = (5 * MILLIS, 10 * MILLIS);
        scenario.load.keys = 2_000;
        scenario.load.depth = (32, 32);
        scenario.load.think = MILLIS;
        scenario.load.mix = [0, 1, 0, 0, 0, 0];
        scenario.load.small = (100, 100);
        let mut sim = start(1, scenario);
        let mut longest = 0;
        for round in 1..=16 {
            let writes = sim.world.record.history.ops.len() + 400;
            sim.await_state("more is written", |world| world.record.history.ops.len() >= writes).unwrap();
            longest = longest.max(replayed(&sim.world, |stats| stats.entries));
            if restarts && round % 2 == 0 {
                restart(&mut sim);
            }
        }
        assert!((ENTRIES_MAX / 4..=ENTRIES_MAX).contains(&longest), "{longest} with restarts: {restarts}");
        finish(&mut sim).unwrap();
    }
}

#[test]
fn split_is_not_replayed_even_if_a_restart_precedes_its_checkpoints() {
    for restarts in [false, true] {
        let mut sim = start(1, single_node(|limits| limits.segment = 4 << 20));
        sim.world.stop_clients();
        sim.world.hosts[0].stalls_background = restarts;
        split(&mut sim).unwrap();
        if restarts {
            assert_eq!(replayed(&sim.world, |stats| stats.splits), 1);
            sim.world.hosts[0].stalls_background = false;
            restart(&mut sim);
        }
        sim.pass(2 * SECONDS).unwrap();
        assert_eq!(replayed(&sim.world, |stats| stats.splits), 0);
        assert_eq!(gauge(&sim.world, 0, "checkpoints"), 2);
        finish(&mut sim).unwrap();
    }
}

#[test]
fn deleting_long_values_shrinks_the_files_without_further_writes() {
    let mut sim = start(1, single_node(|limits| limits.log_min = 12 * SEGMENT));
    sim.world.stop_clients();
    write_secrets(&mut sim, true);
    let checkpoints = gauge(&sim.world, 0, "checkpoints");
    while gauge(&sim.world, 0, "checkpoints") == checkpoints {
        write_secrets(&mut sim, true);
    }
    write_secrets(&mut sim, false);
    sim.pass(2 * SECONDS).unwrap();
    let files = sim.world.disks[0].data_files().into_iter().filter(|path| path.contains("checkpoint"));
    let checkpointed: u64 = files.map(|path| sim.world.disks[0].files.size(&path).unwrap()).sum();
    let log = gauge(&sim.world, 0, "wal_bytes");
    assert!(checkpointed + log <= 13 * SEGMENT, "{checkpointed} bytes of checkpoints, and {log} of log");
}

#[test]
#[ignore = "tests/run long"]
fn a_start_after_a_mass_deletion_does_not_load_the_deleted_values() {
    const VALUES: u64 = 24;
    for ending in ["none", "stop", "crash"] {
        let mut sim = start(
            1,
            single_node(|limits| *limits = StorageLimits { segment: 4 << 20, ..StorageLimits::default() }),
        );
        sim.world.stop_clients();
        let write = |sim: &mut Cluster, operation| {
            let at = sim.world.administrators().start;
            ask(sim, at, operation).unwrap().outcome.unwrap();
        };
        (0..VALUES)
            .for_each(|key| write(&mut sim, Operation::put(format!("long-{key}"), vec![1; 512 << 10])));
        sim.pass(SECONDS).unwrap();
        (0..VALUES).for_each(|key| write(&mut sim, Operation::delete(format!("long-{key}"))));
        assert!(replayed(&sim.world, |stats| stats.entries) > VALUES);
        if ending == "stop" {
            let local = sim.world.hosts[0].clock.at(sim.world.now());
            let Process::Daemon(daemon) = &mut sim.world.hosts[0].process else { panic!("the node is down") };
            daemon.stopping = true;
            daemon.node.handle_command(local, Command::Stop).unwrap();
            sim.world.schedule_turn(0);
            sim.await_state("the node exits", |world| world.hosts[0].daemon().is_none()).unwrap();
        } else {
            if ending == "crash" {
                restart(&mut sim);
            }
            sim.pass(SECONDS).unwrap();
        }
        assert!(replayed(&sim.world, |stats| stats.entries) < VALUES, "{ending}");
        let disk = &sim.world.disks[0];
        let checkpoints = disk.data_files().into_iter().filter(|path| path.contains("checkpoint"));
        assert!(checkpoints.map(|path| disk.files.size(&path).unwrap()).sum::<u64>() < 1 << 20, "{ending}");
    }
}

#[test]
fn one_partition_stays_writable_on_a_disk_of_less_than_three_times_its_size() {
    let mut sim = start(1, single_node(|_| ()));
    sim.world.disks[0].files.capacity = SECRETS * SEGMENT * 29 / 10;
    write_secrets(&mut sim, true);
    let checkpoints = gauge(&sim.world, 0, "checkpoints");
    sim.await_state("more checkpoints are complete", |world| {
        assert_eq!(gauge(world, 0, "disk_low") + gauge(world, 0, "disk_full"), 0);
        gauge(world, 0, "checkpoints") >= checkpoints + 4
    })
    .unwrap();
}

#[test]
fn deleted_values_leave_an_idle_disk_within_the_refresh_period_across_restarts() {
    const PERIOD: u64 = 20;
    for uptime in [PERIOD, PERIOD / 4] {
        let mut sim = start(1, single_node(|limits| limits.refresh = Duration::from_secs(PERIOD)));
        sim.world.stop_clients();
        // The second round reuses segments, and leaves spares.
        for is_put in [true, true, false] {
            write_secrets(&mut sim, is_put);
        }
        sim.pass(SECONDS).unwrap();
        assert!(!files_with_secrets(&sim.world).is_empty());
        for _ in 1..PERIOD / uptime {
            sim.pass(uptime * SECONDS).unwrap();
            restart(&mut sim);
        }
        sim.pass(uptime * SECONDS).unwrap();
        assert_eq!(files_with_secrets(&sim.world), [""; 0], "with an uptime of {uptime} s");
    }
}

#[test]
fn restart_rewrites_no_files_that_are_younger_than_the_refresh_period() {
    let mut sim = start(1, single_node(|limits| limits.segment = 4 << 20));
    sim.world.stop_clients();
    restart(&mut sim);
    sim.pass(2 * SECONDS).unwrap();
    assert_eq!(gauge(&sim.world, 0, "checkpoints"), 0);
}
