//! Full disks on which even an overwrite of the log needs space.

use haystack_kit::CopyOnWrite;

use super::*;

/// Leaves a host `free` bytes. With `None`, deleting files frees nothing either, as under a snapshot.
fn fill(sim: &mut Cluster, at: usize, seed: u64, free: Option<u64>) {
    let files = &mut sim.disks[at].files;
    files.copy_on_write = Some([CopyOnWrite::AtWrite, CopyOnWrite::AtSync][seed as usize % 2]);
    files.capacity = free.map_or(0, |free| files.used_bytes() + free);
}

fn set_load(sim: &mut Cluster, is_active: bool) {
    for at in sim.clients().take(sim.scenario.load.clients) {
        sim.hosts[at].actor_mut().unwrap().active = is_active;
        sim.schedule_turn(at);
    }
}

fn assert_all_keys_are_readable(sim: &mut Cluster, seed: u64) {
    let (auditor, first, keys) = (sim.auditor(), sim.record.history.ops.len(), sim.record.keys.len());
    set_load(sim, false);
    sim.hosts[auditor].actor_mut().unwrap().read_all(0..keys as u32);
    sim.schedule_turn(auditor);
    sim.pass(3 * SECONDS).unwrap();
    let done = sim.record.history.ops[first..].iter().filter(|op| matches!(op.status, Status::Done(_)));
    assert!(done.count() >= keys, "seed {seed}: {}", sim.scene());
}

/// Frees the space, and then cuts the power, so that the final reads see only what the retries have made durable.
fn assert_resumes(mut sim: Cluster) {
    sim.restore_power().unwrap();
    sim.await_state("no disk is full", |sim| sim.daemons().all(|at| gauge(sim, at, "disk_full") == 0))
        .unwrap();
    set_load(&mut sim, true);
    sim.await_write().unwrap();
    assert_eq!(sim.coverage.get("storage", "exit_failed") + sim.coverage.get("storage", "exit_stalled"), 0);
    sim.black_out();
    sim.finish().unwrap();
}

#[test]
fn reads_continue_when_any_number_of_disks_fill_under_load() {
    for seed in 0..16 {
        let (nodes, full) = [(1, 1), (3, 1), (3, 2), (3, 3)][seed as usize / 2 % 4];
        let mut sim = start(seed, scenario(nodes, 3));
        for at in 0..full {
            fill(&mut sim, at, seed, None);
            sim.pass(seed / 8 % 2 * 2 * SECONDS).unwrap();
        }
        // A full disk is no stall, however long it lasts.
        sim.pass(if seed == 0 { 70 } else { 4 } * SECONDS).unwrap();
        assert!((0..full).all(|at| gauge(&sim, at, "disk_full") == 1), "seed {seed}");
        if 2 * full < nodes {
            sim.await_write().unwrap();
        }
        assert_all_keys_are_readable(&mut sim, seed);
        assert_resumes(sim);
    }
}

#[test]
fn spare_segments_make_room_for_an_election() {
    for seed in 0..4 {
        let mut scenario = scenario(3, 1);
        scenario.storage.iter_mut().for_each(|storage| storage.limits.segment = 32 * SEGMENT);
        let mut sim = start(seed, scenario);
        (0..3).for_each(|at| fill(&mut sim, at, seed, Some(1024)));
        sim.pass(3 * SECONDS).unwrap();
        sim.kill(sim.leading_host());
        sim.pass(3 * SECONDS).unwrap();
        assert_all_keys_are_readable(&mut sim, seed);
        assert_resumes(sim);
    }
}

#[test]
fn a_batch_that_did_not_fit_is_no_damage_after_a_restart() {
    for seed in 0..8 {
        let mut sim = start(seed, scenario(1, 1));
        fill(&mut sim, 0, seed, Some(1024));
        sim.await_state("a write fails", |sim| gauge(sim, 0, "write_failures") > 0).unwrap();
        if seed < 4 {
            sim.restart(0)
        } else {
            sim.black_out()
        }
        sim.await_state("it starts on the full disk", |sim| sim.id_at(0).is_some()).unwrap();
        assert_resumes(sim);
    }
}
