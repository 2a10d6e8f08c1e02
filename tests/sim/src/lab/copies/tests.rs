use std::assert_matches;
use std::collections::BTreeMap;
use std::ops::Range;

use haystack_client::core::data::{Control, Request};
use haystack_client::core::{AdminTarget, Answer};
use haystack_core::mutation::Mutations;
use haystack_core::node::Node;
use haystack_core::storage::{self, Claim, Error, ForkDecision, IDENTITY, Once};
use haystack_kit::{Disk, Rot};
use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::plan::Order;
use haystack_wire::rng::Rng;

use super::{finish_original, original_ids, pass_apart, take_image, with_spare_hosts};
use crate::cluster::Cluster;
use crate::disk::Files;
use crate::lab::{finish, submit_order, submit_request};
use crate::phases::recovery::ask;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;
use crate::world::host::moved;
use crate::world::setup::daemon_config;

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

fn start(seed: u64, nodes: usize, copies: usize) -> Cluster {
    println!("seed {seed}");
    with_spare_hosts(seed, nodes, copies, Mutations::none()).unwrap()
}

fn node_at(world: &World, at: usize) -> &Node {
    &world.hosts[at].daemon().unwrap().node
}

fn waits_for(world: &World, at: usize) -> String {
    node_at(world, at).status(world.hosts[at].clock.at(world.now())).waits_for
}

fn stop_load(sim: &mut Cluster) {
    sim.world.stop_clients();
    sim.pass(SECONDS).unwrap();
}

/// Waits until every partition has a leader and all its replicas on `hosts`, and returns the stored records.
fn await_records(sim: &mut Cluster, hosts: &Range<usize>) -> Records {
    let records = |world: &World| {
        let ids: Vec<NodeId> = hosts.clone().map(|at| world.id_at(at)).collect::<Option<_>>()?;
        let mut records = Records::new();
        for part in &node_at(world, hosts.start).map()?.partitions {
            let is_whole =
                part.replicas.iter().filter(|node| ids.contains(node)).count() == hosts.len().min(3);
            let mut replicas = hosts.clone().filter_map(|at| world.replica(at, part.group));
            let store = replicas
                .find(|own| is_whole && own.leads() && own.broadcast().unapplied_bytes() == 0)?
                .store()?;
            assert_eq!(store.slots(), part.slots());
            let pairs = store.keys().scan(None, usize::MAX).0;
            records.extend(pairs.iter().map(|pair| (pair.key.to_vec(), pair.value.to_vec())));
        }
        Some(records)
    };
    sim.await_state("all partitions are replicated", |world| records(world).is_some()).unwrap();
    records(&sim.world).filter(|records| !records.is_empty()).unwrap()
}

fn split_group(sim: &mut Cluster, group: u32) {
    submit_order(sim, &Order::Split { group: GroupId(group) }).unwrap();
    sim.pass(2 * SECONDS).unwrap();
}

fn fork_copies(sim: &mut Cluster) {
    for copy in sim.world.roster.copies.clone() {
        let origin = sim.world.disks[copy].cluster().unwrap();
        storage::fork(&mut Files(&mut sim.world.disks[copy].files), origin).unwrap();
        sim.world.start_at(copy, sim.world.now());
    }
}

fn open_error(world: &World, at: usize, mut disk: Disk) -> Option<Error> {
    storage::open(&mut Files(&mut disk), &daemon_config(world, at), 0, Rng::from_u64(1)).err()
}

/// Replaces the files in a host's data directory with those of `image`. The directory itself keeps its inode.
fn restore_files(sim: &mut Cluster, at: usize, image: &Disk) {
    sim.world.disks[at].data_files().iter().for_each(|path| sim.world.disks[at].files.remove(path).unwrap());
    let files = &mut sim.world.disks[at].files;
    for path in image.list("data").unwrap().iter().map(|name| format!("data/{name}")) {
        files.create(&path).unwrap();
        files.write(&path, 0, image.contents(&path).unwrap()).and_then(|()| files.sync(&path)).unwrap();
    }
    files.sync_dir("data").unwrap();
}

/// Forces the recovery of a group on the first of `hosts` that has a quarantined replica of it, or else on `fallback`.
fn recover(sim: &mut Cluster, group: GroupId, hosts: &[usize], fallback: usize) {
    let has_replica = |at: &usize| loop {
        let target = AdminTarget::Address(sim.world.hosts[*at].home);
        let answer =
            ask(sim, sim.world.administrators().start, Request::Admin(target, Control::ReadQuarantine));
        let Ok(Answer::Admin(reply)) = answer.unwrap().outcome else { panic!("no answer") };
        match *reply {
            AdminReply::Status(status) => break status.groups.iter().any(|found| found.group == group),
            other => assert_matches!(other, AdminReply::Again(_)),
        }
    };
    let source = hosts.iter().copied().find(has_replica).unwrap_or(fallback);
    let target = AdminTarget::Address(sim.world.hosts[source].home);
    let request = AdminRequest::Recover { group, history: HistoryId(0) };
    assert!(submit_request(sim, target, &request).unwrap());
}

#[test]
#[ignore = "tests/run simulations"]
fn cloned_node_is_rejected_whether_stale_or_up_to_date() {
    for seed in 0..8 {
        let mut sim = start(seed, 3, 1);
        sim.world.scenario.shape.joiners[0].seeds = vec![1];
        let ids = original_ids(&sim.world);
        if seed & 1 == 0 {
            stop_load(&mut sim);
        }
        take_image(&mut sim, 3);
        sim.pass(2 * SECONDS).unwrap();
        match seed & 7 {
            // Only the peers can detect the clone.
            2 | 3 => sim.world.net.cut_both(0, 3),
            5 => sim.world.kill(0),
            // Only the original node can detect the clone.
            6 | 7 => (1..3).for_each(|at| sim.world.net.cut_both(at, 3)),
            _ => {}
        }
        sim.world.start_at(3, sim.world.now());
        pass_apart(&mut sim, 5 * SECONDS).unwrap();
        assert_matches!(
            open_error(&sim.world, 3, sim.world.disks[3].files.synced()),
            Some(Error::Relocated { .. })
        );
        finish_original(&mut sim, &ids).unwrap();
    }
}

/// A damaged copy gets a new node ID, so peers cannot detect it as a duplicate.
#[test]
#[ignore = "tests/run simulations"]
fn damaged_copies_do_not_join_the_original_cluster() {
    let mut sim = start(1, 3, 3);
    let ids = original_ids(&sim.world);
    for copy in sim.world.roster.copies.clone() {
        take_image(&mut sim, copy);
        sim.world.disks[copy].files.rot("data/manifest", Rot::Flip, 30).unwrap();
        sim.world.start_at(copy, sim.world.now());
    }
    pass_apart(&mut sim, 15 * SECONDS).unwrap();
    assert!(waits_for(&sim.world, 3).contains("storage fork"));
    finish_original(&mut sim, &ids).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn nodes_that_return_at_new_addresses_keep_their_ids() {
    for seed in 0..6 {
        let mut sim = start(seed, 3, 0);
        stop_load(&mut sim);
        let ids = original_ids(&sim.world);
        let records = await_records(&mut sim, &(0..3));
        for hosts in [0, 1, 2].chunks(1 + seed as usize % 3) {
            sim.cut_power(hosts);
            hosts.iter().for_each(|at| sim.world.hosts[*at].home = moved(sim.world.hosts[*at].home, 1));
            sim.await_state("all are ready", |world| {
                world.nodes().filter(|(_, node)| node.readiness().is_ok()).count() == 3
            })
            .unwrap();
        }
        assert_eq!((original_ids(&sim.world), await_records(&mut sim, &(0..3))), (ids, records));
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn node_that_returns_empty_at_a_new_address_replaces_its_predecessor_promptly() {
    for seed in 0..3 {
        let mut sim = start(seed, 3, 0);
        let at = seed as usize;
        sim.world.kill(at);
        sim.injector.wipe(&mut sim.world, at);
        sim.world.hosts[at].home = moved(sim.world.hosts[at].home, 1);
        sim.world.start_at(at, sim.world.now());
        sim.require(30 * SECONDS, "the replacement is ready", |world| {
            world.nodes().filter(|(_, node)| node.readiness().is_ok()).count() == 3
        })
        .unwrap();
        finish(&mut sim).unwrap();
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn fork_uses_the_newest_disk_image_despite_power_cuts() {
    for seed in 0..12 {
        let mut sim = start(seed, 3, 3);
        let ids = original_ids(&sim.world);
        let copy = |step: usize| 3 + (seed as usize + step) % 3;
        take_image(&mut sim, copy(0));
        split_group(&mut sim, 1);
        take_image(&mut sim, copy(1));
        split_group(&mut sim, 3);
        stop_load(&mut sim);
        take_image(&mut sim, copy(2));
        let records = await_records(&mut sim, &(0..3));
        fork_copies(&mut sim);
        for step in 0..seed as usize {
            sim.world.disks[copy(step)].files.fuse = Some(sim.world.dice.below(80));
            pass_apart(&mut sim, 500 * MILLIS).unwrap();
        }
        assert_eq!(await_records(&mut sim, &(3..6)), records);
        assert_ne!(node_at(&sim.world, 3).cluster(), node_at(&sim.world, 0).cluster());
        pass_apart(&mut sim, SECONDS).unwrap();
        sim.cut_power(&[3, 4, 5]);
        assert_eq!(await_records(&mut sim, &(3..6)), records);
        sim.await_state("the markers are gone", |world| {
            (3..6).all(|at| storage::pending_fork(&mut Files(&mut world.disks[at].files.clone())) == Ok(None))
        })
        .unwrap();
        finish_original(&mut sim, &ids).unwrap();
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn forked_cluster_does_not_join_the_original_listed_in_its_seeds() {
    let mut sim = start(1, 3, 1);
    sim.world.scenario.shape.joiners[0].seeds = vec![1];
    take_image(&mut sim, 3);
    fork_copies(&mut sim);
    sim.pass(20 * SECONDS).unwrap();
    assert_eq!(node_at(&sim.world, 3).cluster(), None);
    assert!(waits_for(&sim.world, 3).contains("belongs to the original cluster"));
}

/// Two of three disks are rolled back to before a split. The third node detects the rollback, so the two nodes
/// quarantine their data, and forced recovery must read the data from the quarantine.
#[test]
#[ignore = "tests/run simulations"]
fn forced_recovery_reads_quarantined_data_after_two_of_three_disks_are_rolled_back() {
    for seed in 0..4 {
        let mut sim = start(seed, 3, 0);
        let oldest = sim.world.disks[0].files.synced();
        sim.pass(2 * SECONDS).unwrap();
        stop_load(&mut sim);
        let middle = sim.world.disks[1].files.synced();
        let records = await_records(&mut sim, &(0..3));
        split_group(&mut sim, 1);
        sim.cut_power(&[0, 1, 2]);
        sim.world.disks[0].files = oldest;
        sim.world.disks[1].files = middle;
        sim.world.roster.copies = 0..3;
        sim.monitor.is_disabled = true;
        sim.world.disks.iter_mut().for_each(|disk| disk.ledger = None);
        sim.pass(20 * SECONDS).unwrap();
        for group in if seed & 1 == 0 { [0, 3, 2, 1] } else { [1, 2, 3, 0] } {
            recover(&mut sim, GroupId(group), &[1], 2);
            assert!(group == 0 || sim.world.replica(1, GroupId(group)).is_some());
        }
        assert_eq!(await_records(&mut sim, &(0..3)), records);
    }
}

/// Two of three disks are rolled back by 150 ms, too little for the third node's witness records to detect reliably.
#[test]
#[ignore = "tests/run simulations"]
fn replica_that_conflicts_with_a_rolled_back_majority_is_quarantined_and_rebuilt() {
    let mut rebuilt = 0;
    for seed in 0..24 {
        let mut sim = start(seed, 3, 0);
        let images = [0, 1].map(|at| sim.world.disks[at].files.synced());
        sim.pass(150 * MILLIS).unwrap();
        let ids = original_ids(&sim.world);
        (0..3).for_each(|at| sim.world.kill(at));
        [sim.world.disks[0].files, sim.world.disks[1].files] = images;
        sim.world.roster.copies = 0..3;
        sim.monitor.is_disabled = true;
        sim.world.disks.iter_mut().for_each(|disk| disk.ledger = None);
        (0..2).for_each(|at| sim.world.restart(at));
        sim.pass(seed % 3 * 2 * SECONDS).unwrap();
        sim.world.restart(2);
        sim.pass(10 * SECONDS).unwrap();
        if original_ids(&sim.world) == ids {
            assert!((0..3).all(|at| node_at(&sim.world, at).readiness().is_ok()
                && node_at(&sim.world, at).groups().count() == 3));
            rebuilt += sim.world.disks[2]
                .files
                .list("")
                .unwrap()
                .iter()
                .filter(|name| name.contains("overruled"))
                .count();
        }
    }
    assert!(rebuilt > 0);
}

#[test]
fn disk_copy_with_identical_inodes_requires_storage_claim() {
    let sim = start(1, 3, 0);
    let mut copy = sim.world.disks[0].files.synced();
    copy.formatted += 1_000;
    assert_matches!(open_error(&sim.world, 0, copy.clone()), Some(Error::Relocated { .. }));
    storage::claim(&mut Files(&mut copy), Claim::Moved).unwrap();
    assert_eq!(open_error(&sim.world, 0, copy), None);
}

/// Starts on a file-level copy as the daemon does, with a power cut after each possible number of disk operations.
#[test]
#[ignore = "tests/run simulations"]
fn labels_take_effect_exactly_once_despite_power_cuts() {
    let sim = start(1, 3, 0);
    let config = daemon_config(&sim.world, 0);
    let id = sim.world.id_at(0);
    let open = |disk: &mut Disk, once: &Once| {
        let disk = &mut Files(disk);
        once.claim_moved(disk, &config)?;
        if let Some(origin) = once.prepare(disk, &config)? {
            once.decide(disk, ForkDecision::Fork(origin.cluster))?;
        }
        storage::open(disk, &config, 0, Rng::from_u64(1))
    };
    let copy = |formatted| {
        let mut disk = sim.world.disks[0].files.synced();
        disk.formatted += formatted;
        disk
    };
    let Err(Error::Relocated { token: Some(token), .. }) = open(&mut copy(1_000), &Once::default()) else {
        panic!("the copy must be refused with a token");
    };
    let moved = Once { moved: vec![token], ..Once::default() };
    assert_matches!(open(&mut copy(2_000), &moved), Err(Error::Relocated { .. }));
    for once in [Once { fork: Some("one".to_owned()), ..Once::default() }, moved] {
        for fuse in 0.. {
            let mut disk = copy(1_000);
            disk.fuse = Some(fuse);
            let is_complete = open(&mut disk, &once).is_ok();
            let mut disk = disk.synced();
            disk.fuse = None;
            for _ in 0..2 {
                let opened = open(&mut disk, &once).unwrap();
                let copies = opened.stored.intent.inventory().map(|inventory| inventory.replicas.len());
                let expected = if once.fork.is_some() { (false, Some(2)) } else { (true, None) };
                assert_eq!((Some(opened.node) == id, copies), expected, "{once:?}, fuse {fuse}");
            }
            if !once.moved.is_empty() {
                disk.formatted += 1_000;
                assert_matches!(open(&mut disk, &once), Err(Error::Relocated { .. }));
            }
            if is_complete {
                break;
            }
        }
    }
}

/// Node n1 loses writes when its files are restored. Only n2 has seen those writes, and n2 is down while n1 and n3
/// could form a majority.
#[test]
#[ignore = "tests/run simulations"]
fn node_with_files_restored_in_place_does_not_vote_until_all_witnesses_have_answered() {
    let mut sim = start(1, 3, 0);
    sim.world.kill(2);
    let image = sim.world.disks[0].files.synced();
    let old = sim.world.id_at(0);
    sim.pass(4 * SECONDS).unwrap();
    [0, 1].into_iter().for_each(|at| sim.world.kill(at));
    restore_files(&mut sim, 0, &image);
    sim.world.roster.rolled_back.extend(old);
    sim.world.mark_damaged(0);
    for _ in 0..2 {
        [0, 2].into_iter().for_each(|at| sim.world.restart(at));
        sim.pass(5 * SECONDS).unwrap();
        assert!(waits_for(&sim.world, 0).contains("waits for n2 to confirm"), "{}", waits_for(&sim.world, 0));
    }
    finish(&mut sim).unwrap();
    assert_ne!(sim.world.id_at(0), old);
}

#[test]
fn restored_node_gets_confirmation_from_a_peer_at_a_new_address() {
    let mut sim = start(1, 3, 0);
    stop_load(&mut sim);
    [0, 2].into_iter().for_each(|at| sim.world.kill(at));
    let image = sim.world.disks[0].files.synced();
    restore_files(&mut sim, 0, &image);
    sim.world.restart(0);
    sim.pass(SECONDS).unwrap();
    sim.world.hosts[2].home = moved(sim.world.hosts[2].home, 1);
    sim.world.restart(2);
    sim.await_state("the node is ready", |world| node_at(world, 0).readiness().is_ok()).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn up_to_date_restored_files_need_peer_confirmation_only_once() {
    let mut sim = start(1, 3, 0);
    let ids = original_ids(&sim.world);
    sim.cut_power(&[0, 1, 2]);
    for at in 0..3 {
        let image = sim.world.disks[at].files.synced();
        restore_files(&mut sim, at, &image);
    }
    await_records(&mut sim, &(0..3));
    sim.pass(SECONDS).unwrap();
    sim.world.kill(2);
    sim.world.restart(0);
    sim.pass(3 * SECONDS).unwrap();
    assert_eq!(node_at(&sim.world, 0).readiness(), Ok(()));
    finish_original(&mut sim, &ids).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn node_with_damaged_identity_file_and_data_recovers_without_an_operator() {
    for (seed, rot, kind) in [(0, Rot::Flip, "wal"), (1, Rot::Flip, "manifest"), (2, Rot::Lose, "data")] {
        let mut sim = start(seed, 3, 0);
        sim.cut_power(&[0]);
        sim.world.mark_damaged(0);
        for path in sim.world.disks[0].data_files().iter().filter(|path| path.contains(kind)) {
            sim.world.disks[0].files.rot(path, rot, 30).unwrap();
        }
        sim.world.disks[0].files.rot(IDENTITY, Rot::Flip, 30).unwrap();
        finish(&mut sim).unwrap();
        assert_eq!(sim.world.coverage.get("storage", "wiped_by_operator"), 0);
    }
}

#[test]
fn no_new_cluster_forms_when_all_identity_files_are_lost() {
    let mut sim = start(1, 3, 0);
    sim.cut_power(&[0, 1, 2]);
    for at in 0..3 {
        sim.world.mark_damaged(at);
        [IDENTITY, "data/manifest"]
            .iter()
            .for_each(|path| sim.world.disks[at].files.rot(path, Rot::Flip, 30).unwrap());
    }
    for _ in 0..2 {
        sim.pass(20 * SECONDS).unwrap();
        assert!((0..3).all(|at| node_at(&sim.world, at).cluster().is_none()
            && waits_for(&sim.world, at).contains("--abandon-old-data")));
        sim.black_out();
    }
}
