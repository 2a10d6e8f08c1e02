//! Tests of full copy-on-write filesystems, where even overwriting the log needs free space.

use haystack_kit::CopyOnWrite;

use super::{await_write, gauge, start};
use crate::cluster::Cluster;
use crate::history::Status;
use crate::lab::{SEGMENT, finish, scenario};
use crate::phases::restore_power;
use crate::scenario::SECONDS;

/// Fills a host's disk until `free` bytes remain. `None` simulates a filesystem snapshot: even deletions free no space.
fn fill(sim: &mut Cluster, at: usize, seed: u64, free: Option<u64>) {
    let files = &mut sim.world.disks[at].files;
    files.copy_on_write = Some([CopyOnWrite::AtWrite, CopyOnWrite::AtSync][seed as usize % 2]);
    files.capacity = free.map_or(0, |free| files.used_bytes() + free);
}

fn set_load(sim: &mut Cluster, is_active: bool) {
    for at in sim.world.clients().take(sim.world.scenario.load.clients) {
        sim.world.hosts[at].actor_mut().unwrap().active = is_active;
        sim.world.schedule_turn(at);
    }
}

fn assert_all_keys_are_readable(sim: &mut Cluster, seed: u64) {
    let auditor = sim.world.auditor();
    let first = sim.world.record.history.ops.len();
    let keys = sim.world.record.keys.len();
    set_load(sim, false);
    sim.world.hosts[auditor].actor_mut().unwrap().read_all(0..keys as u32);
    sim.world.schedule_turn(auditor);
    sim.pass(3 * SECONDS).unwrap();
    let done = sim.world.record.history.ops[first..].iter().filter(|op| matches!(op.status, Status::Done(_)));
    assert!(done.count() >= keys, "seed {seed}: {}", sim.world);
}

/// Frees disk space and asserts that writes resume. Then cuts the power, so that the final reads see only the data that
/// the retried disk writes made durable.
fn assert_resumes(mut sim: Cluster) {
    restore_power(&mut sim).unwrap();
    sim.await_state("no disk is full", |world| world.daemons().all(|at| gauge(world, at, "disk_full") == 0))
        .unwrap();
    set_load(&mut sim, true);
    await_write(&mut sim).unwrap();
    assert_eq!(
        sim.world.coverage.get("storage", "exit_failed") + sim.world.coverage.get("storage", "exit_stalled"),
        0
    );
    sim.black_out();
    finish(&mut sim).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn reads_continue_when_any_number_of_disks_fill_under_load() {
    for seed in 0..16 {
        let (nodes, full) = [(1, 1), (3, 1), (3, 2), (3, 3)][seed as usize / 2 % 4];
        let mut sim = start(seed, scenario(nodes, 3));
        for at in 0..full {
            fill(&mut sim, at, seed, None);
            sim.pass(seed / 8 % 2 * 2 * SECONDS).unwrap();
        }
        // A full disk must not trigger the stall timeout, however long it lasts.
        sim.pass(if seed == 0 { 70 } else { 4 } * SECONDS).unwrap();
        // Once a majority is full, the other nodes may get nothing more to write. Only a write reveals a snapshot.
        let is_full = |at| gauge(&sim.world, at, "disk_full") == 1;
        let is_untried = |at| at > nodes / 2 && gauge(&sim.world, at, "write_failures") == 0;
        assert!((0..full).all(|at| is_full(at) || is_untried(at)), "seed {seed}");
        if 2 * full < nodes {
            await_write(&mut sim).unwrap();
        }
        assert_all_keys_are_readable(&mut sim, seed);
        assert_resumes(sim);
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn election_succeeds_on_full_disks_by_freeing_spare_segments() {
    for seed in 0..4 {
        let mut scenario = scenario(3, 1);
        scenario.storage.iter_mut().for_each(|storage| storage.limits.segment = 32 * SEGMENT);
        let mut sim = start(seed, scenario);
        (0..3).for_each(|at| fill(&mut sim, at, seed, Some(1024)));
        sim.pass(3 * SECONDS).unwrap();
        sim.world.kill(sim.world.leading_host());
        sim.pass(3 * SECONDS).unwrap();
        assert_all_keys_are_readable(&mut sim, seed);
        assert_resumes(sim);
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn batch_cut_short_by_a_full_disk_is_not_treated_as_damage_on_restart() {
    for seed in 0..8 {
        let mut sim = start(seed, scenario(1, 1));
        fill(&mut sim, 0, seed, Some(1024));
        sim.await_state("a write fails", |world| gauge(world, 0, "write_failures") > 0).unwrap();
        if seed < 4 {
            sim.world.restart(0)
        } else {
            sim.black_out()
        }
        sim.await_state("the node starts on the full disk", |world| world.id_at(0).is_some()).unwrap();
        assert_resumes(sim);
    }
}
