use std::collections::BTreeMap;
use std::ops::Range;

use haystack_client::core::{AdminTarget, Answer};
use haystack_core::storage::{Claim, Error, IDENTITY};
use haystack_kit::{Disk, Rot};
use haystack_wire::ids::{GroupId, HistoryId};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::plan::Order;

use super::*;
use crate::host::moved;

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

fn start(seed: u64, nodes: usize, copies: usize) -> Cluster {
    println!("seed {seed}");
    with_spare_hosts(seed, nodes, copies, Mutations::none()).unwrap()
}

impl Cluster {
    fn node(&self, at: usize) -> &Node {
        &self.hosts[at].daemon().unwrap().node
    }

    fn waits_for(&self, at: usize) -> String {
        self.node(at).status(self.hosts[at].clock.at(self.queue.now())).waits_for
    }

    fn stop_load(&mut self) {
        self.clients()
            .for_each(|at| self.hosts[at].actor_mut().into_iter().for_each(|actor| actor.active = false));
        self.pass(SECONDS).unwrap();
    }

    /// The records of the cluster on these hosts, once each partition has a leader and all its replicas there.
    fn await_records(&mut self, hosts: &Range<usize>) -> Records {
        let records = |sim: &Self| {
            let ids: Vec<NodeId> = hosts.clone().map(|at| sim.id_at(at)).collect::<Option<_>>()?;
            let mut records = Records::new();
            for part in &sim.node(hosts.start).map()?.partitions {
                let is_whole =
                    part.replicas.iter().filter(|node| ids.contains(node)).count() == hosts.len().min(3);
                let mut replicas = hosts.clone().filter_map(|at| sim.replica(at, part.group));
                let store = replicas
                    .find(|own| is_whole && own.leads() && own.broadcast().unapplied_bytes() == 0)?
                    .store()?;
                assert_eq!(store.slots(), part.slots());
                records.extend(
                    store
                        .scan(None, usize::MAX)
                        .0
                        .iter()
                        .map(|pair| (pair.key.to_vec(), pair.value.to_vec())),
                );
            }
            Some(records)
        };
        self.await_state("all partitions are replicated", |sim| records(sim).is_some()).unwrap();
        records(self).filter(|records| !records.is_empty()).unwrap()
    }

    fn split_group(&mut self, group: u32) {
        self.order(&Order::Split { group: GroupId(group) }).unwrap();
        self.pass(2 * SECONDS).unwrap();
    }

    fn fork_copies(&mut self) {
        for copy in self.copies.clone() {
            let origin = self.disks[copy].cluster().unwrap();
            storage::fork(&mut Files(&mut self.disks[copy].files), origin).unwrap();
            self.start_at(copy, self.queue.now());
        }
    }

    fn open_error(&self, at: usize, mut disk: Disk) -> Option<Error> {
        storage::open(&mut Files(&mut disk), &self.daemon_config(at), 0, Rng::from_u64(1)).err()
    }

    /// Replaces the files in a data directory, which keeps its inode.
    fn restore_files(&mut self, at: usize, image: &Disk) {
        self.data_files(at).iter().for_each(|path| self.disks[at].files.remove(path).unwrap());
        let files = &mut self.disks[at].files;
        for path in image.list("data").unwrap().iter().map(|name| format!("data/{name}")) {
            files.create(&path).unwrap();
            files.write(&path, 0, image.contents(&path).unwrap()).and_then(|()| files.sync(&path)).unwrap();
        }
        files.sync_dir("data").unwrap();
    }

    /// Recovers a group from the first host that has it in quarantine, or else from `fallback`.
    fn recover(&mut self, group: GroupId, hosts: &[usize], fallback: usize) {
        let has_replica = |at: &usize| loop {
            let target = AdminTarget::Address(self.hosts[*at].home);
            let answer = self.ask(self.administrators().start, |core, now, due| {
                core.submit_read_quarantine(now, target, due)
            });
            let Ok(Answer::Admin(reply)) = answer.unwrap().outcome else { panic!("no answer") };
            match *reply {
                AdminReply::Status(status) => break status.groups.iter().any(|found| found.group == group),
                other => assert!(matches!(other, AdminReply::Again(_)), "{other:?}"),
            }
        };
        let source = hosts.iter().copied().find(has_replica).unwrap_or(fallback);
        let (target, request) = (
            AdminTarget::Address(self.hosts[source].home),
            AdminRequest::Recover { group, history: HistoryId(0) },
        );
        assert!(
            self.administer(|core, now, due| core.submit_admin(now, target, request.clone(), due)).unwrap()
        );
    }
}

#[test]
fn a_clone_is_refused_whether_or_not_it_lacks_writes() {
    for seed in 0..8 {
        let mut sim = start(seed, 3, 1);
        sim.scenario.shape.joiners[0].seeds = vec![1];
        let ids = sim.original_ids();
        if seed & 1 == 0 {
            sim.stop_load();
        }
        sim.take_image(3);
        sim.pass(2 * SECONDS).unwrap();
        match seed & 7 {
            // Only the peers can tell.
            2 | 3 => sim.net.cut_both(0, 3),
            5 => sim.kill(0),
            // Only the original can.
            6 | 7 => (1..3).for_each(|at| sim.net.cut_both(at, 3)),
            _ => {}
        }
        sim.start_at(3, sim.queue.now());
        sim.pass_apart(5 * SECONDS).unwrap();
        assert!(matches!(sim.open_error(3, sim.disks[3].files.synced()), Some(Error::Relocated { .. })));
        sim.finish_original(&ids).unwrap();
    }
}

/// Damage gives each copy a new id, which no peer would object to.
#[test]
fn damaged_copies_do_not_join_the_original() {
    let mut sim = start(1, 3, 3);
    let ids = sim.original_ids();
    for copy in sim.copies.clone() {
        sim.take_image(copy);
        sim.disks[copy].files.rot("data/manifest", Rot::Flip, 30).unwrap();
        sim.start_at(copy, sim.queue.now());
    }
    sim.pass_apart(15 * SECONDS).unwrap();
    assert!(sim.waits_for(3).contains("storage fork"));
    sim.finish_original(&ids).unwrap();
}

#[test]
fn nodes_that_return_at_new_addresses_keep_their_ids() {
    for seed in 0..6 {
        let mut sim = start(seed, 3, 0);
        sim.stop_load();
        let (ids, records) = (sim.original_ids(), sim.await_records(&(0..3)));
        for hosts in [0, 1, 2].chunks(1 + seed as usize % 3) {
            sim.cut_power(hosts);
            hosts.iter().for_each(|at| sim.hosts[*at].home = moved(sim.hosts[*at].home, 1));
            sim.await_state("all are ready", |sim| {
                sim.nodes().filter(|(_, node)| node.readiness().is_ok()).count() == 3
            })
            .unwrap();
        }
        assert_eq!((sim.original_ids(), sim.await_records(&(0..3))), (ids, records));
    }
}

#[test]
fn a_fork_takes_the_newest_of_staggered_images_through_power_cuts() {
    for seed in 0..12 {
        let mut sim = start(seed, 3, 3);
        let ids = sim.original_ids();
        let copy = |step: usize| 3 + (seed as usize + step) % 3;
        sim.take_image(copy(0));
        sim.split_group(1);
        sim.take_image(copy(1));
        sim.split_group(3);
        sim.stop_load();
        sim.take_image(copy(2));
        let records = sim.await_records(&(0..3));
        sim.fork_copies();
        for step in 0..seed as usize {
            sim.disks[copy(step)].files.fuse = Some(sim.dice.below(80));
            sim.pass_apart(500 * MILLIS).unwrap();
        }
        assert_eq!(sim.await_records(&(3..6)), records);
        assert_ne!(sim.node(3).cluster(), sim.node(0).cluster());
        sim.pass_apart(SECONDS).unwrap();
        sim.cut_power(&[3, 4, 5]);
        assert_eq!(sim.await_records(&(3..6)), records);
        sim.await_state("the markers are gone", |sim| {
            (3..6).all(|at| storage::pending_fork(&mut Files(&mut sim.disks[at].files.clone())) == Ok(None))
        })
        .unwrap();
        sim.finish_original(&ids).unwrap();
    }
}

#[test]
fn a_fork_does_not_join_an_original_that_its_seeds_name() {
    let mut sim = start(1, 3, 1);
    sim.scenario.shape.joiners[0].seeds = vec![1];
    sim.take_image(3);
    sim.fork_copies();
    sim.pass(20 * SECONDS).unwrap();
    assert_eq!(sim.node(3).cluster(), None);
    assert!(sim.waits_for(3).contains("belongs to the original cluster"));
}

/// The newest image exposes the other two as rolled back. They predate a split, and the recovery has to use them.
#[test]
fn recovery_uses_the_quarantine_after_all_disks_are_reverted() {
    for seed in 0..4 {
        let mut sim = start(seed, 3, 0);
        let oldest = sim.disks[0].files.synced();
        sim.pass(2 * SECONDS).unwrap();
        sim.stop_load();
        let (middle, records) = (sim.disks[1].files.synced(), sim.await_records(&(0..3)));
        sim.split_group(1);
        sim.cut_power(&[0, 1, 2]);
        (sim.disks[0].files, sim.disks[1].files, sim.copies, sim.unjudged) = (oldest, middle, 0..3, true);
        sim.disks.iter_mut().for_each(|disk| disk.ledger = None);
        sim.pass(20 * SECONDS).unwrap();
        for group in if seed & 1 == 0 { [0, 3, 2, 1] } else { [1, 2, 3, 0] } {
            sim.recover(GroupId(group), &[1], 2);
            assert!(group == 0 || sim.replica(1, GroupId(group)).is_some());
        }
        assert_eq!(sim.await_records(&(0..3)), records);
    }
}

/// The newest image is too close to the others for its witness records to expose them.
#[test]
fn a_replica_that_an_older_majority_contradicts_is_quarantined_and_rebuilt() {
    let mut rebuilt = 0;
    for seed in 0..24 {
        let mut sim = start(seed, 3, 0);
        let images = [0, 1].map(|at| sim.disks[at].files.synced());
        sim.pass(150 * MILLIS).unwrap();
        let ids = sim.original_ids();
        (0..3).for_each(|at| sim.kill(at));
        ([sim.disks[0].files, sim.disks[1].files], sim.copies, sim.unjudged) = (images, 0..3, true);
        sim.disks.iter_mut().for_each(|disk| disk.ledger = None);
        (0..2).for_each(|at| sim.restart(at));
        sim.pass(seed % 3 * 2 * SECONDS).unwrap();
        sim.restart(2);
        sim.pass(10 * SECONDS).unwrap();
        if sim.original_ids() == ids {
            assert!((0..3).all(|at| sim.node(at).readiness().is_ok() && sim.node(at).groups().count() == 3));
            rebuilt +=
                sim.disks[2].files.list("").unwrap().iter().filter(|name| name.contains("overruled")).count();
        }
    }
    assert!(rebuilt > 0);
}

#[test]
fn a_copy_with_the_same_inode_numbers_needs_a_claim() {
    let sim = start(1, 3, 0);
    let mut copy = sim.disks[0].files.synced();
    copy.formatted += 1_000;
    assert!(matches!(sim.open_error(0, copy.clone()), Some(Error::Relocated { .. })));
    storage::claim(&mut Files(&mut copy), Claim::Moved).unwrap();
    assert_eq!(sim.open_error(0, copy), None);
}

/// Only n2 has seen the writes that n1 loses, and it is down while n1 and n3 could form a majority.
#[test]
fn files_restored_in_place_do_not_vote_until_all_witnesses_have_answered() {
    let mut sim = start(1, 3, 0);
    sim.kill(2);
    let (image, old) = (sim.disks[0].files.synced(), sim.id_at(0));
    sim.pass(4 * SECONDS).unwrap();
    [0, 1].into_iter().for_each(|at| sim.kill(at));
    sim.restore_files(0, &image);
    sim.rolled_back.extend(old);
    sim.write_off(0);
    for _ in 0..2 {
        [0, 2].into_iter().for_each(|at| sim.restart(at));
        sim.pass(5 * SECONDS).unwrap();
        assert!(sim.waits_for(0).contains("waits for n2 to confirm"), "{}", sim.waits_for(0));
    }
    sim.finish().unwrap();
    assert_ne!(sim.id_at(0), old);
}

#[test]
fn a_witness_that_has_moved_is_still_asked() {
    let mut sim = start(1, 3, 0);
    sim.stop_load();
    [0, 2].into_iter().for_each(|at| sim.kill(at));
    sim.restore_files(0, &sim.disks[0].files.synced());
    sim.restart(0);
    sim.pass(SECONDS).unwrap();
    sim.hosts[2].home = moved(sim.hosts[2].home, 1);
    sim.restart(2);
    sim.await_state("it is ready", |sim| sim.node(0).readiness().is_ok()).unwrap();
}

#[test]
fn current_files_restored_in_place_are_confirmed_once() {
    let mut sim = start(1, 3, 0);
    let ids = sim.original_ids();
    sim.cut_power(&[0, 1, 2]);
    (0..3).for_each(|at| sim.restore_files(at, &sim.disks[at].files.synced()));
    sim.await_records(&(0..3));
    sim.pass(SECONDS).unwrap();
    sim.kill(2);
    sim.restart(0);
    sim.pass(3 * SECONDS).unwrap();
    assert_eq!(sim.node(0).readiness(), Ok(()));
    sim.finish_original(&ids).unwrap();
}

#[test]
fn damage_to_both_the_identity_file_and_the_data_heals() {
    for (seed, rot, kind) in [(0, Rot::Flip, "wal"), (1, Rot::Flip, "manifest"), (2, Rot::Lose, "data")] {
        let mut sim = start(seed, 3, 0);
        sim.cut_power(&[0]);
        sim.write_off(0);
        for path in sim.data_files(0).iter().filter(|path| path.contains(kind)) {
            sim.disks[0].files.rot(path, rot, 30).unwrap();
        }
        sim.disks[0].files.rot(IDENTITY, Rot::Flip, 30).unwrap();
        sim.finish().unwrap();
        assert_eq!(sim.coverage.get("storage", "wiped_by_operator"), 0);
    }
}

#[test]
fn nodes_that_have_all_lost_their_identity_bootstrap_nothing() {
    let mut sim = start(1, 3, 0);
    sim.cut_power(&[0, 1, 2]);
    for at in 0..3 {
        sim.write_off(at);
        [IDENTITY, "data/manifest"]
            .iter()
            .for_each(|path| sim.disks[at].files.rot(path, Rot::Flip, 30).unwrap());
    }
    for _ in 0..2 {
        sim.pass(20 * SECONDS).unwrap();
        assert!(
            (0..3).all(
                |at| sim.node(at).cluster().is_none() && sim.waits_for(at).contains("--abandon-old-data")
            )
        );
        sim.black_out();
    }
}
