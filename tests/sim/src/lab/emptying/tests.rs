use haystack_client::core::AdminTarget;
use haystack_core::mutation::Mutation;
use haystack_core::storage::{self, DATA};
use haystack_memory::Budget;
use haystack_wire::ids::HistoryId;
use haystack_wire::message::admin::AdminRequest;

use super::*;
use crate::check::{Property, Violation};
use crate::disk::Files;
use crate::lab::{split, submit_request};
use crate::phases::recovery::{lost_groups, recover_groups};
use crate::world::setup::daemon_config;

/// Runs until a follower is emptied. Returns the hosts of that follower, the other one and the leader.
fn start_emptied(seed: u64) -> Result<(Cluster, [usize; 3]), Violation> {
    let mut sim = lab::start(seed, scenario(seed, 1), Mutations::none())?;
    let [at, _] = followers(&sim.world);
    empty_replica(&mut sim, at, SLOW_RATE)?;
    let leader = sim.world.leading_host();
    Ok((sim, [at, 3 - at - leader, leader]))
}

/// Forces a recovery of the partition on a host, and repeats the request until it is done.
fn recover(sim: &mut Cluster, at: usize) -> Check {
    sim.monitor.is_disabled = true;
    sim.world.stop_clients();
    let target = AdminTarget::Node(sim.world.id_at(at).unwrap());
    for _ in 0..20 {
        sim.pass(SECONDS)?;
        submit_request(sim, target, &AdminRequest::Recover { group: GROUP, history: HistoryId(0) })?;
        if sim.world.replica(at, GROUP).is_some_and(|own| own.history() > HistoryId(0)) {
            return Ok(());
        }
    }
    panic!("the partition is not recovered: {}", sim.world);
}

#[test]
#[ignore = "tests/run simulations"]
fn emptied_voter_keeps_its_vote_and_completes_a_majority_after_its_source_has_died() -> Check {
    for seed in 0..2 {
        let (mut sim, [at, other, leader]) = start_emptied(seed)?;
        let vote = |world: &World| world.replica(at, GROUP).unwrap().broadcast().vote();
        let before = vote(&sim.world);
        assert_eq!(keys(&sim.world, at), 0);
        set_paused(&mut sim, leader, true);
        sim.await_state("the other follower leads", |world| world.replica(other, GROUP).unwrap().leads())?;
        let after = vote(&sim.world);
        assert_eq!((after.accepted_round, after.len), (before.accepted_round, before.len));
        assert!(after.promised > before.promised && is_emptied(&sim.world, at));
        let decided = |world: &World| world.replica(other, GROUP).unwrap().broadcast().decided();
        let stalled = decided(&sim.world);
        sim.await_state("writes resume", |world| !is_emptied(world, at) && decided(world) > stalled + 20)?;
        finish(&mut sim)?;
    }
    Ok(())
}

#[test]
fn emptied_voter_gets_a_snapshot_from_a_leader_that_has_the_whole_log() -> Check {
    let mut sim = lab::start(1, scenario(1, 1), Mutations::none())?;
    let [at, other] = followers(&sim.world);
    let leader = sim.world.leading_host();
    let short = std::mem::replace(&mut sim.world.scenario.limits.tail_min, 1 << 30);
    sim.world.restart(other);
    sim.pass(3 * SECONDS)?;
    sim.world.scenario.limits.tail_min = short;
    // If the restarted node has needed a snapshot, the leader keeps the entries after it for a while.
    let start = |world: &World| world.replica(leader, GROUP).unwrap().broadcast().compacted();
    let held = start(&sim.world);
    sim.await_state("the leader trims its log", |world| start(world) > held)?;
    empty_replica(&mut sim, at, SLOW_RATE)?;
    set_paused(&mut sim, leader, true);
    sim.await_state("the follower has its state", |world| !is_emptied(world, at))?;
    assert!(sim.world.replica(other, GROUP).unwrap().broadcast().counters().snapshots_requested > 0);
    finish(&mut sim)
}

#[test]
fn partition_splits_while_a_voter_is_emptied() -> Check {
    for seed in 0..2 {
        let (mut sim, [at, ..]) = start_emptied(seed)?;
        split(&mut sim)?;
        assert!(is_emptied(&sim.world, at));
        set_snapshot_rate(&mut sim, 0)?;
        finish(&mut sim)?;
    }
    Ok(())
}

#[test]
fn forced_recovery_of_an_emptied_replica_uses_its_disk_if_it_has_one() -> Check {
    for seed in 0..2 {
        let (mut sim, [at, other, leader]) = start_emptied(seed)?;
        sim.world.kill(other);
        sim.world.kill(leader);
        recover(&mut sim, at)?;
        assert!(!is_emptied(&sim.world, at));
        assert_eq!(keys(&sim.world, at) > 0, sim.world.disks[at].is_durable);
    }
    Ok(())
}

/// Leaves only an emptied replica, and runs the recovery phase of a random seed.
fn recover_from_disk(mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(1, 1);
    // The replica's files are due to be rewritten while it has no state.
    scenario.storage.iter_mut().for_each(|storage| storage.limits.refresh = Duration::from_secs(1));
    let mut sim = lab::start(1, scenario, mutations)?;
    let [at, _] = followers(&sim.world);
    // The checks of disks would report a bad checkpoint before the recovery phase compares any key.
    let mut ledger = sim.world.disks[at].ledger.take();
    empty_replica(&mut sim, at, SLOW_RATE)?;
    sim.world.stop_clients();
    sim.pass(2 * SECONDS)?;
    sim.world.daemons().filter(|host| *host != at).for_each(|host| sim.world.kill(host));
    sim.heal(|_| true);
    let lost = lost_groups(&sim.world);
    ledger.iter_mut().for_each(|ledger| ledger.is_damaged = true);
    sim.world.disks[at].ledger = ledger;
    recover_groups(&mut sim, lost).map(|()| sim)
}

#[test]
fn recovery_phase_compares_the_state_that_an_emptied_replica_reads_from_its_disk() -> Check {
    let sim = recover_from_disk(Mutations::none())?;
    assert_eq!(sim.world.coverage.get("recovery", "keys_reloaded"), sim.world.record.keys.len() as u64);
    let violation = recover_from_disk(Mutations::only(Mutation::EmptiedCheckpointed)).err();
    assert_eq!(violation.as_ref().map(|it| it.property), Some(Property::Linearizable), "{violation:?}");
    Ok(())
}

#[test]
fn emptied_replica_that_is_overruled_saves_its_old_state_in_quarantine() -> Check {
    let (mut sim, [at, other, leader]) = start_emptied(1)?;
    sim.world.kill(leader);
    set_paused(&mut sim, at, true);
    recover(&mut sim, other)?;
    sim.world.start_at(leader, sim.world.now());
    set_paused(&mut sim, at, false);
    sim.await_state("the replica is in quarantine", |world| {
        world.disks[at].files.synced().list("").unwrap().iter().any(|name| name.starts_with("quarantine"))
    })?;
    assert_eq!(sim.world.coverage.get("storage", "exit_reload"), 1);
    Ok(())
}

#[test]
#[ignore = "tests/run simulations"]
fn emptied_replica_catches_up_although_another_group_fills_the_log() -> Check {
    let mut sim = lab::start(1, scenario(1, 1), Mutations::none())?;
    let [at, _] = followers(&sim.world);
    empty_replica(&mut sim, at, SLOW_RATE / 6)?;
    let is_stalled = |world: &World| {
        let metrics = world.hosts[at].daemon().unwrap().node.metrics(world.hosts[at].clock.at(world.now()));
        metrics.gauges.iter().any(|of| of.counter.name == "disk_stalled" && of.counter.count == 1)
    };
    // Each change of a setting is an entry of the directory.
    for change in 1..200 {
        if !is_stalled(&sim.world) {
            set_snapshot_rate(&mut sim, SLOW_RATE / 6 + change)?;
        }
    }
    assert!(is_stalled(&sim.world));
    assert!(is_emptied(&sim.world, at));
    // The next Sync carries entries, which a full log refuses for other replicas.
    let leader = sim.world.leading_host();
    set_snapshot_rate(&mut sim, SLOW_RATE)?;
    sim.world.restart(leader);
    sim.await_state("the follower has its state", |world| !is_emptied(world, at))?;
    assert_eq!(sim.world.coverage.get("storage", "exit_reload"), 0);
    set_snapshot_rate(&mut sim, 0)?;
    finish(&mut sim)
}

#[test]
fn replay_gives_the_same_states_if_it_loads_checkpoints_late() -> Check {
    let mut sim = lab::start(1, scenario(1, 4), Mutations::none())?;
    sim.pass(6 * SECONDS)?;
    let mut config = daemon_config(&sim.world, 0);
    let [early, late] = [Budget::default(), Budget::new(0)].map(|memory| {
        config.memory = memory;
        let contents =
            storage::inspect(&mut Files(&mut sim.world.disks[0].files.synced()), DATA, &config).unwrap();
        assert!(
            contents.lost.is_empty() && contents.replicas.iter().any(|image| image.checkpointed_bytes > 0)
        );
        Vec::from_iter(contents.replicas.iter().map(|image| (image.log.vote(), image.machine.digest())))
    });
    assert_eq!(early, late);
    Ok(())
}
