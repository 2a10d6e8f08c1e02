mod checkpoints;
mod copy_on_write;

use std::assert_matches;

use haystack_client::core::AdminTarget;
use haystack_core::config::StorageLimits;
use haystack_core::mutation::Mutations;
use haystack_core::node::Command;
use haystack_core::storage::{self, DATA, IDENTITY};
use haystack_kit::{Disk, Rot};
use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::level::Level;
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::Order;
use haystack_wire::rng::Rng;

use crate::check::Violation;
use crate::cluster::Cluster;
use crate::disk::Files;
use crate::history::Status;
use crate::lab::{self, SEGMENT, finish, scenario, submit_order, submit_request};
use crate::phases::bootstrap::finish_bootstrap;
use crate::quorum::is_serving;
use crate::scenario::{MILLIS, SECONDS, Scenario};
use crate::world::World;
use crate::world::host::Process;
use crate::world::setup::daemon_config;

fn start(seed: u64, scenario: Scenario) -> Cluster {
    lab::start(seed, scenario, Mutations::none()).unwrap()
}

/// Waits until a write submitted after this call succeeds, and returns how long that took.
fn await_write(sim: &mut Cluster) -> Result<u64, Violation> {
    let since = sim.world.now();
    let first = sim.world.record.history.ops.len();
    sim.await_state("a write succeeds", |world| {
        world.record.history.ops[first..]
            .iter()
            .any(|op| op.session.is_some() && matches!(op.status, Status::Done(_)))
    })?;
    Ok(sim.world.now() - since)
}

fn gauge(world: &World, at: usize, name: &str) -> u64 {
    let metrics = world.hosts[at].daemon().unwrap().node.metrics(world.hosts[at].clock.at(world.now()));
    metrics.gauges.iter().chain(&metrics.counters).find(|of| of.counter.name == name).unwrap().counter.count
}

/// The power cuts cover the first start, the bootstrap, the first checkpoints and the reuse of a log segment.
#[test]
#[ignore = "tests/run simulations"]
fn a_single_node_survives_a_power_cut_at_every_step() {
    let mut checkpoints = 0;
    for step in 0..220 {
        let mut sim = Cluster::new(step, scenario(1, 1), Mutations::none());
        sim.world.disks[0].files.fuse = Some(step);
        sim.await_state("the power is cut", |world| world.disks[0].files.fuse.is_none()).unwrap();
        checkpoints += sim.world.coverage.get("storage", "checkpoints");
        await_write(&mut sim)
            .and_then(|_| finish(&mut sim))
            .unwrap_or_else(|violation| panic!("step {step}: {violation}"));
    }
    assert!(checkpoints > 0);
}

/// Every node's data is damaged, so no member is left to admit the node that also lost its identity file. That node
/// must not bootstrap a second cluster.
#[test]
fn initial_member_without_identity_does_not_bootstrap_after_the_cluster_is_lost() {
    let mut sim = start(1, scenario(3, 1));
    sim.cut_power(&[0, 1, 2]);
    for at in sim.world.founders() {
        sim.world.mark_damaged(at);
        for path in sim.world.disks[at].data_files().into_iter().chain((at == 0).then(|| IDENTITY.to_owned()))
        {
            sim.world.disks[at].files.rot(&path, Rot::Flip, 30).unwrap();
        }
    }
    finish_bootstrap(&mut sim).unwrap();
    assert_eq!(sim.world.hosts[0].daemon().unwrap().node.cluster(), None);
}

#[test]
#[ignore = "tests/run simulations"]
fn cluster_repairs_any_file_corruption_on_one_node() {
    for (seed, rot) in (0..).zip(Rot::ALL) {
        for kind in [IDENTITY, "manifest", "checkpoint", "wal"] {
            let mut sim = start(seed, scenario(3, 1));
            let old = sim.world.id_at(0);
            // Damage to the unused part of a segment is harmless, so the log must fill a whole segment.
            sim.await_state("the log is long", |world| gauge(world, 0, "wal_bytes") > 2 * SEGMENT).unwrap();
            sim.cut_power(&[0]);
            sim.world.mark_damaged(0);
            let files = [sim.world.disks[0].data_files(), vec![IDENTITY.to_owned()]].concat();
            for path in files.iter().filter(|path| path.contains(kind)) {
                let offset = if kind == "wal" { SEGMENT / 2 } else { 30 };
                sim.world.disks[0].files.rot(path, rot, offset).unwrap();
            }
            finish(&mut sim).unwrap_or_else(|violation| panic!("{rot:?} in {kind}: {violation}"));
            // A misdirected write has no effect on a file of only one sector.
            if rot != Rot::Misdirect {
                assert_eq!(
                    sim.world.id_at(0) == old,
                    [IDENTITY, "checkpoint"].contains(&kind),
                    "{rot:?} in {kind}"
                );
            }
            sim.await_state("the quarantine is purged", |world| {
                world.disks[0].files.list("").unwrap().len() <= 2
            })
            .unwrap();
        }
    }
}

#[test]
fn damaged_log_segment_is_readable_up_to_the_damage() {
    let mut scenario = scenario(3, 1);
    scenario.storage.as_mut().unwrap().limits =
        StorageLimits { segment: 4 << 20, ..StorageLimits::default() };
    let sim = start(1, scenario);
    let path = &sim.world.disks[0].data_files().into_iter().find(|path| path.contains("wal")).unwrap();
    let entries_after = |damage: &dyn Fn(&mut Disk)| {
        let mut disk = sim.world.disks[0].files.synced();
        damage(&mut disk);
        let contents = storage::inspect(&mut Files(&mut disk), DATA, &daemon_config(&sim.world, 0)).unwrap();
        let entries: u64 = contents.replicas.iter().map(|image| image.log.vote().len.0).sum();
        (entries, contents.damage.is_some())
    };
    let (all, _) = entries_after(&|_| ());
    let batch = 25 * 4096;
    let (before, _) = entries_after(&|disk| disk.rot(path, Rot::Flip, batch).unwrap());
    assert!(0 < before && before < all, "{before} of {all}");
    for (offset, expected) in [(batch + 1, before), ((4 << 20) - 1, all)] {
        assert_eq!(entries_after(&|disk| disk.rot(path, Rot::Truncate, offset).unwrap()), (expected, true));
        assert_eq!(entries_after(&|disk| disk.unreadable = Some((path.clone(), offset))), (expected, true));
    }
}

/// Drains a node until it has closed its last view, and blocks the announcement, which nobody else can make. Returns
/// the cluster, and the node's host and ID.
fn drain_unannounced() -> (Cluster, usize, NodeId) {
    let mut scenario = scenario(4, 4);
    scenario.shape.degree = 1;
    let mut sim = start(1, scenario);
    let at = sim.world.daemons().find(|at| sim.world.replica(*at, GroupId::DIRECTORY).is_none()).unwrap();
    let node = sim.world.id_at(at).unwrap();
    let group = sim.world.hosts[at].daemon().unwrap().node.groups().next().unwrap().id();
    let others: Vec<usize> = sim.world.daemons().filter(|other| *other != at).collect();
    let run_until = |sim: &mut Cluster, condition: &dyn Fn(&World) -> bool| {
        while !condition(&sim.world) {
            assert!(sim.world.now() < 60 * SECONDS, "the partition does not move: {}", sim.world);
            sim.pass(MILLIS / 20).unwrap();
        }
    };
    // The future learner is cut off until the node has the map in which it is draining.
    let learner = others[0];
    sim.world.net.cut_both(at, learner);
    submit_order(&mut sim, &Order::Drain { node }).unwrap();
    run_until(&mut sim, &|world| {
        let map = world.hosts[at].daemon().unwrap().node.map().unwrap();
        map.record(node).unwrap().state == NodeState::Draining
    });
    sim.heal(|_| true);
    // The first view change adds the learner, and the second removes the node.
    run_until(&mut sim, &|world| {
        world.replica(learner, group).is_some_and(|own| own.votes() && own.broadcast().stopped())
    });
    others.iter().for_each(|other| sim.world.net.cut(at, *other));
    run_until(&mut sim, &|world| world.replica(at, group).is_none());
    (sim, at, node)
}

#[test]
#[ignore = "tests/run simulations"]
fn a_drained_node_keeps_its_id_while_it_alone_knows_of_a_view() {
    let (mut sim, at, node) = drain_unannounced();
    sim.pass(500 * MILLIS).unwrap();
    sim.cut_power(&[at]);
    sim.await_state("the host is back", |world| world.id_at(at).is_some()).unwrap();
    assert_eq!(sim.world.id_at(at), Some(node));
    finish(&mut sim).unwrap();

    // Once the node has stored a map with that view, it may rejoin as a new node.
    sim.pass(SECONDS).unwrap();
    sim.world.restart(at);
    sim.await_state("the node has a new id", |world| world.id_at(at).is_some_and(|new| new != node)).unwrap();
}

/// A short loss only delays the node's departure. After a long one, it exits as a member.
#[test]
#[ignore = "tests/run simulations"]
fn a_drained_node_does_not_leave_while_it_alone_knows_of_a_view() {
    for (loss, leaves) in [(200 * MILLIS, true), (3 * SECONDS, false)] {
        let (mut sim, at, node) = drain_unannounced();
        let local = sim.world.hosts[at].clock.at(sim.world.now());
        let Process::Daemon(daemon) = &mut sim.world.hosts[at].process else { panic!("the node is down") };
        daemon.stopping = true;
        daemon.node.handle_command(local, Command::Stop).unwrap();
        sim.world.schedule_turn(at);
        sim.pass(loss).unwrap();
        sim.world.net.reset_links(|_| true);
        sim.pass(3 * SECONDS).unwrap();
        assert_eq!(sim.world.roster.released.contains(&node), leaves, "after a loss of {loss} ns");
        finish(&mut sim).unwrap();
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn a_node_that_was_removed_while_down_joins_again() {
    let mut sim = start(1, scenario(3, 2));
    let node = sim.world.id_at(0).unwrap();
    sim.world.kill(0);
    sim.world.roster.expendable.insert(node);
    sim.pass(30 * SECONDS).unwrap();
    submit_order(&mut sim, &Order::Remove { node, accept_data_loss: false }).unwrap();
    sim.world.start_at(0, sim.world.now());
    sim.await_state("the node has a new ID", |world| world.id_at(0).is_some_and(|new| new != node)).unwrap();
    finish(&mut sim).unwrap();
}

/// The node cannot learn of its removal from the recovered map, and gossip no longer has a record of the node.
#[test]
#[ignore = "tests/run simulations"]
fn a_node_that_was_removed_before_a_forced_recovery_joins_again() {
    let mut scenario = scenario(4, 1);
    scenario.shape.degree = 3;
    let mut sim = start(1, scenario);
    let survivor =
        sim.world.daemons().find(|at| sim.world.replica(*at, GroupId::DIRECTORY).is_some()).unwrap();
    let removed = sim.world.daemons().find(|at| *at != survivor).unwrap();
    let node = sim.world.id_at(removed).unwrap();
    sim.world.kill(removed);
    sim.world.roster.expendable.insert(node);
    sim.pass(30 * SECONDS).unwrap();
    submit_order(&mut sim, &Order::Remove { node, accept_data_loss: false }).unwrap();
    sim.pass(10 * SECONDS).unwrap();
    sim.world.daemons().filter(|at| ![survivor, removed].contains(at)).for_each(|at| sim.world.kill(at));
    sim.pass(10 * SECONDS).unwrap();
    sim.monitor.is_disabled = true;
    let target = AdminTarget::Node(sim.world.id_at(survivor).unwrap());
    let request = AdminRequest::Recover { group: GroupId::DIRECTORY, history: HistoryId(0) };
    assert!(submit_request(&mut sim, target, &request).unwrap());
    sim.pass(5 * SECONDS).unwrap();
    sim.world.restart(survivor);
    sim.pass(5 * SECONDS).unwrap();
    sim.world.start_at(removed, sim.world.now());
    sim.await_state("the node has a new ID", |world| world.id_at(removed).is_some_and(|new| new != node))
        .unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn a_restarted_node_catches_up_without_a_snapshot() {
    let mut scenario = scenario(3, 1);
    scenario.limits.tail_min = 256;
    scenario.limits.tail_lagging = 256;
    scenario.limits.tail_scale = 1;
    let mut sim = start(1, scenario);
    let at = (sim.world.leading_host() + 1) % 3;
    sim.world.kill(at);
    sim.pass(8 * SECONDS).unwrap();
    finish(&mut sim).unwrap();
    assert_eq!(gauge(&sim.world, at, "synced_snapshot"), 0);
}

#[test]
#[ignore = "tests/run simulations"]
fn leader_with_a_stalled_disk_hands_over_and_exits() {
    let mut sim = start(1, scenario(3, 1));
    let at = sim.world.leading_host();
    sim.world.hosts[at].disk_slowness = 10_000_000;
    assert!(await_write(&mut sim).unwrap() < SECONDS, "the followers are a majority");
    sim.pass(4 * SECONDS).unwrap();
    assert_ne!(sim.world.leading_host(), at);
    sim.await_state("the node exits", |world| world.coverage.get("storage", "exit_stalled") == 1).unwrap();
    finish(&mut sim).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn leader_whose_background_disk_jobs_hang_hands_over_and_exits() {
    let mut sim = start(1, scenario(3, 1));
    let at = sim.world.leading_host();
    sim.world.hosts[at].stalls_background = true;
    sim.await_state("the node reports a stall", |world| gauge(world, at, "disk_stalled") == 1).unwrap();
    sim.pass(2 * SECONDS).unwrap();
    assert_ne!(sim.world.leading_host(), at);
    assert!(await_write(&mut sim).unwrap() < SECONDS);
    sim.await_state("the node exits", |world| world.coverage.get("storage", "exit_stalled") == 1).unwrap();
    sim.world.hosts[at].stalls_background = false;
    finish(&mut sim).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn a_leader_whose_checkpoints_fail_hands_over_and_recovers() {
    let mut sim = start(1, scenario(3, 1));
    let at = sim.world.leading_host();
    sim.world.disks[at].files.unwritable = Some("data/checkpoint");
    sim.pass(10 * SECONDS).unwrap();
    assert!(await_write(&mut sim).unwrap() < SECONDS);
    assert_eq!(gauge(&sim.world, at, "disk_stalled") + gauge(&sim.world, at, "disk_full"), 1);
    assert_ne!(sim.world.leading_host(), at);
    sim.pass(60 * SECONDS).unwrap();
    let failures = gauge(&sim.world, at, "write_failures");
    sim.pass(30 * SECONDS).unwrap();
    assert!((1..10).contains(&(gauge(&sim.world, at, "write_failures") - failures)), "retries back off");
    sim.world.disks[at].files.unwritable = None;
    finish(&mut sim).unwrap();
    assert_eq!(gauge(&sim.world, at, "disk_stalled"), 0);
}

/// A workload that keeps adding keys, to fill the disks.
fn growing() -> Scenario {
    let mut scenario = scenario(3, 2);
    let load = &mut scenario.load;
    load.keys = 1_500;
    load.small = (1_000, 1_000);
    load.mix = [0, 1, 0, 0, 0, 0];
    load.think = 20 * MILLIS;
    scenario.storage.iter_mut().for_each(|storage| storage.limits.piece = 16 << 10);
    scenario
}

#[test]
#[ignore = "tests/run simulations"]
fn full_disks_refuse_writes_until_there_is_space() {
    let mut sim = start(1, growing());
    sim.world.daemons().for_each(|at| sim.world.disks[at].files.capacity = 1 << 20);
    let refused =
        |world: &World| world.record.history.ops.iter().filter(|op| op.status == Status::Failed).count();
    sim.await_state("writes are refused", |world| refused(world) > 100).unwrap();
    // Free space changes with every checkpoint, so wait for the gauge instead of asserting it.
    sim.await_state("a disk is low", |world| world.daemons().any(|at| gauge(world, at, "disk_low") == 1))
        .unwrap();
    sim.black_out();
    sim.await_state("the cluster serves", is_serving).unwrap();
    await_write(&mut sim).unwrap();
    finish(&mut sim).unwrap();
    assert_eq!(sim.world.coverage.get("storage", "exit_failed"), 0);
}

#[test]
#[ignore = "tests/run simulations"]
fn one_full_disk_fails_no_writes_and_its_node_catches_up() {
    let mut sim = start(1, growing());
    let at = sim.world.leading_host();
    sim.world.disks[at].files.capacity = sim.world.disks[at].files.used_bytes();
    sim.pass(3 * SECONDS).unwrap();
    let first = sim.world.record.history.ops.len();
    sim.pass(3 * SECONDS).unwrap();
    assert!(
        sim.world.record.history.ops[first..]
            .iter()
            .all(|op| matches!(op.status, Status::Done(_) | Status::Pending))
    );
    assert_ne!(sim.world.leading_host(), at);
    finish(&mut sim).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn disk_use_and_writes_are_bounded_with_1024_groups() {
    let mut scenario = growing();
    scenario.shape.founders = 1;
    scenario.shape.degree = 1;
    scenario.shape.partitions = 1_024;
    scenario.load.depth = (64, 64);
    scenario.load.think = 40 * MILLIS;
    scenario.disk = (50_000, 100_000);
    if let Some(storage) = &mut scenario.storage {
        storage.replays = 0;
        storage.limits.batch = SEGMENT;
    }
    scenario.cpu.turn = MILLIS;
    let mut sim = start(1, scenario);
    let mut peak = 0;
    let mut state = 0;
    while sim.world.record.history.ops.len() < 5 * 1_500 {
        sim.pass(10 * MILLIS).unwrap();
        peak = peak.max(sim.world.disks[0].files.used_bytes());
        state = sim.world.nodes().flat_map(|(_, node)| node.groups()).map(|group| group.stored_bytes()).sum();
    }
    assert!(state > 1_000_000 && peak <= 3 * state + 1_024 * 8_192, "{peak} bytes on disk for {state}");
    let log = gauge(&sim.world, 0, "wal_written_bytes");
    let checkpoints = gauge(&sim.world, 0, "checkpoint_written_bytes");
    assert!(checkpoints > 0 && checkpoints < 4 * log, "{checkpoints} bytes of checkpoints for {log} of log");
    sim.black_out();
    finish(&mut sim).unwrap();
}

#[test]
fn node_starts_on_a_disk_filled_by_other_programs() {
    let mut sim = start(1, scenario(1, 1));
    sim.cut_power(&[0]);
    sim.world.disks[0].files.remove("data/manifest.next").unwrap();
    sim.world.disks[0].files.capacity = sim.world.disks[0].files.used_bytes();
    sim.await_state("the cluster serves", is_serving).unwrap();
    finish(&mut sim).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn a_removed_node_gives_up_its_id_on_a_full_disk() {
    let mut sim = start(1, scenario(3, 1));
    let node = sim.world.id_at(0).unwrap();
    sim.world.roster.expendable.insert(node);
    (1..3).for_each(|at| sim.world.net.cut_both(0, at));
    sim.pass(40 * SECONDS).unwrap();
    let target = AdminTarget::Node(sim.world.id_at(1).unwrap());
    let request = AdminRequest::Order { order: Order::Remove { node, accept_data_loss: false }, dry: false };
    assert!(submit_request(&mut sim, target, &request).unwrap());
    sim.world.disks[0].files.capacity = sim.world.disks[0].files.used_bytes();
    sim.heal(|_| true);
    sim.await_state("the node exits", |world| world.coverage.get("storage", "exit_removed") == 1).unwrap();
    finish(&mut sim).unwrap();
}

#[test]
fn disk_space_reserved_for_checkpoints_survives_a_restart() {
    let mut scenario = growing();
    scenario.shape.founders = 1;
    scenario.shape.degree = 1;
    scenario.shape.partitions = 16;
    scenario.storage.iter_mut().for_each(|storage| storage.limits.log_min = 2 << 20);
    let mut sim = start(1, scenario);
    sim.await_state("all have checkpoints", |world| gauge(world, 0, "checkpoints") >= 16).unwrap();
    sim.pass(SECONDS).unwrap();
    sim.world.stop_clients();
    sim.pass(SECONDS).unwrap();
    let before = gauge(&sim.world, 0, "needed_bytes");
    sim.world.restart(0);
    sim.pass(3 * SECONDS).unwrap();
    assert_eq!(gauge(&sim.world, 0, "needed_bytes"), before);
}

#[test]
#[ignore = "tests/run simulations"]
fn any_dead_node_can_be_removed() {
    for at in 0..4 {
        let mut scenario = scenario(4, 1);
        scenario.shape.degree = 3;
        let mut sim = start(1, scenario);
        let node = sim.world.id_at(at).unwrap();
        sim.world.kill(at);
        sim.world.roster.expendable.insert(node);
        sim.pass(30 * SECONDS).unwrap();
        submit_order(&mut sim, &Order::Remove { node, accept_data_loss: false }).unwrap();
    }
}

#[test]
fn older_release_refuses_to_inspect_data_written_at_a_higher_feature_level() {
    let sim = start(1, scenario(3, 1));
    let mut config = daemon_config(&sim.world, 0);
    config.feature_level = Level::LATEST.previous();
    let result = storage::inspect(&mut Files(&mut sim.world.disks[0].files.synced()), DATA, &config);
    assert_eq!(result.err(), Some(storage::Error::Newer { path: DATA.to_owned() }));
}

/// Asserts that a node refuses to start, and modifies nothing, on a copy of its disk that lacks the files of `kind`.
fn assert_refuses_without(world: &World, at: usize, kind: &str) {
    let mut disk = world.disks[at].files.synced();
    for path in world.disks[at].data_files().iter().filter(|path| path.contains(kind)) {
        disk.rot(path, Rot::Lose, 0).unwrap();
    }
    let before = disk.list(DATA).unwrap();
    let error = storage::open(&mut Files(&mut disk), &daemon_config(world, at), 0, Rng::from_u64(1)).err();
    assert_matches!(error, Some(storage::Error::Damaged { .. }));
    assert_eq!(disk.list(DATA).unwrap(), before);
}

#[test]
fn sole_replica_with_a_missing_checkpoint_refuses_to_start_and_keeps_its_files() {
    let mut scenario = scenario(3, 1);
    scenario.shape.degree = 1;
    let mut sim = start(1, scenario);
    let at = sim.world.leading_host();
    sim.await_state("the node has checkpoints", |world| gauge(world, at, "checkpoints") > 3).unwrap();
    sim.cut_power(&[at]);
    assert_refuses_without(&sim.world, at, "checkpoint");
}

#[test]
fn single_node_with_a_rebuilt_identity_file_still_refuses_to_start_without_its_log() {
    let mut sim = start(1, scenario(1, 1));
    sim.cut_power(&[0]);
    sim.world.mark_damaged(0);
    sim.world.disks[0].files.rot(IDENTITY, Rot::Lose, 0).unwrap();
    await_write(&mut sim).unwrap();
    sim.cut_power(&[0]);
    assert_refuses_without(&sim.world, 0, "wal");
}

/// The log's segments have been reused, and contain torn and duplicate batches.
#[test]
#[ignore = "tests/run simulations"]
fn inspect_reads_the_whole_log_when_the_manifest_is_missing() {
    let mut sim = start(1, scenario(1, 2));
    for round in 0..40 {
        sim.pass(round * 97 * MILLIS).unwrap();
        sim.cut_power(&[0]);
        let mut disk = sim.world.disks[0].files.synced();
        let read = |disk: &mut Disk| {
            let contents = storage::inspect(&mut Files(disk), DATA, &daemon_config(&sim.world, 0)).unwrap();
            let states: Vec<_> =
                contents.replicas.iter().map(|image| (image.log.vote(), image.machine.digest())).collect();
            (states, contents.damage.is_some())
        };
        let (states, _) = read(&mut disk);
        assert_eq!(states.len(), 3);
        disk.remove("data/manifest").unwrap();
        assert_eq!(read(&mut disk), (states, true), "round {round}");
    }
}

#[test]
fn the_only_node_of_a_cluster_serves_without_waiting_for_leases() {
    let mut sim = start(1, scenario(1, 1));
    sim.world.restart(0);
    let restarted = sim.world.now();
    sim.await_state("the node has stopped serving", |world| !is_serving(world)).unwrap();
    sim.await_state("the node serves", is_serving).unwrap();
    assert!(sim.world.now() - restarted < SECONDS, "{} ns", sim.world.now() - restarted);
}
