//! Caches on disks that carry far less than the memory limit, beside a queue in another database. No command may fail.

use std::cell::Cell;
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;

use super::{PARTITION, evictions, lead, run, scenario, set_rule, writes};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::lab::SEGMENT;
use crate::lab::redis::connect;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::command;
use crate::scenario::{MILLIS, SECONDS};

/// The data for which a small disk has room, in one partition.
const CARRIED: u64 = 16 * SEGMENT;
const SMALL: u64 = 3 * CARRIED + 6 * SEGMENT;
const LARGE: u64 = 1 << 40;
const PAGE: u64 = 2000;
/// About the bytes that a record takes beside its value, and those of one MSET.
const RECORD_BYTES: u64 = 44;
const WRITE_BYTES: u64 = 6200;
const WRITERS: usize = 2;

struct Rig {
    sim: Cluster,
    next_key: Rc<Cell<u64>>,
    /// Whether a node has lacked space during the last churn.
    was_short: bool,
}

impl Rig {
    fn without_rule(partitions: u32, disks: &[u64]) -> Self {
        let mut scenario = scenario(1, disks.len(), 3, partitions);
        scenario.memory_limit = Some(1 << 30);
        if let Some(storage) = &mut scenario.storage {
            storage.limits.piece = 4 << 10;
            storage.limits.batch = SEGMENT;
            storage.replays = 0;
        }
        let sim = lab::start(1, scenario, Mutations::none()).unwrap();
        let mut rig = Self { sim, next_key: Rc::default(), was_short: false };
        rig.resize(disks);
        rig.sim.pass(3 * SECONDS).unwrap();
        rig
    }

    fn new(partitions: u32, disks: &[u64]) -> Self {
        let mut rig = Self::without_rule(partitions, disks);
        set_rule(&mut rig.sim, "0:c", true).unwrap();
        rig
    }

    fn resize(&mut self, disks: &[u64]) {
        (0..).zip(disks).for_each(|(at, bytes)| self.sim.world.disks[at].files.capacity = *bytes);
    }

    /// Writes `bytes` to the cache in values of length `len`, and passes jobs through the queue meanwhile.
    fn churn(&mut self, bytes: u64, len: u64) -> Check {
        let end = self.next_key.get() + bytes / (len + RECORD_BYTES);
        for number in 0..=WRITERS {
            let next = Rc::clone(&self.next_key);
            connect(&mut self.sim, number, move |mut io| async move {
                let value = "x".repeat(len as usize);
                while next.get() < end {
                    let lines = if number == WRITERS {
                        io.sleep(50 * MILLIS).await;
                        ["SELECT 5", "LPUSH jobs job", "RPOP jobs"].map(str::to_owned).into()
                    } else {
                        let first = next.replace(next.get() + WRITE_BYTES / (len + RECORD_BYTES));
                        let pairs = (first..next.get()).map(|key| format!(" c{{{first}}}{key} {value}"));
                        vec![format!("MSET{}", String::from_iter(pairs))]
                    };
                    for line in lines {
                        let reply = io.ask(vec![command(&line)]).await?;
                        ensure!(
                            !matches!(reply, Reply::Error(_)),
                            Memory,
                            "`{line:.12}` has failed: {reply:?}"
                        );
                    }
                }
                Ok(())
            });
        }
        self.was_short = false;
        while self.next_key.get() < end {
            self.sim.pass(MILLIS)?;
            self.was_short |= self.is_short();
        }
        await_gateways(&mut self.sim, "the writes")
    }

    fn is_short(&self) -> bool {
        self.sim.world.nodes().any(|(_, node)| node.nodes_short_of_space().next().is_some())
    }

    /// Checks that host 0 comes to rest with somewhat less than `bytes`, and that all disks are healthy.
    #[track_caller]
    fn assert_holds(&mut self, bytes: u64) {
        self.sim.pass(SECONDS).unwrap();
        let groups = self.sim.world.hosts[0].daemon().unwrap().node.groups();
        let held: u64 = groups.filter_map(|group| group.store()).map(|store| store.unpacked_bytes()).sum();
        assert!((bytes * 3 / 4..=bytes).contains(&held), "{held} bytes instead of {bytes}");
        assert!(!self.is_short());
    }
}

#[test]
#[ignore = "tests/run long"]
fn a_cache_shrinks_before_the_disks_are_low() {
    let mut rig = Rig::new(1, &[SMALL; 3]);
    rig.churn(2 * SMALL, PAGE).unwrap();
    assert!(!rig.was_short);
    rig.assert_holds(CARRIED);
}

#[test]
#[ignore = "tests/run long"]
fn a_cache_shrinks_for_the_disk_of_one_follower() {
    let mut rig = Rig::new(1, &[SMALL, LARGE, LARGE]);
    lead(&mut rig.sim, PARTITION, 1).unwrap();
    rig.churn(2 * SMALL, PAGE).unwrap();
    rig.assert_holds(CARRIED);
}

#[test]
#[ignore = "tests/run long"]
fn many_partitions_leave_a_cache_more_of_the_disk() {
    let mut rig = Rig::new(8, &[SMALL, LARGE, SMALL, LARGE]);
    rig.churn(2 * SMALL, PAGE).unwrap();
    rig.assert_holds(CARRIED * 4 / 3);
}

#[test]
#[ignore = "tests/run long"]
fn tiny_values_count_by_their_size_on_disk() {
    let mut rig = Rig::new(1, &[SMALL; 3]);
    rig.churn(2 * CARRIED, 1).unwrap();
    assert!(!rig.was_short);
    rig.assert_holds(CARRIED);
}

#[test]
#[ignore = "tests/run long"]
fn a_cache_follows_the_space_that_another_program_takes_and_returns() {
    let mut rig = Rig::new(1, &[SMALL; 3]);
    rig.churn(SMALL, PAGE).unwrap();
    rig.sim.pass(SECONDS).unwrap();
    // What is left does not hold a second checkpoint.
    let disks = [0, 1, 2].map(|at| rig.sim.world.disks[at].files.used_bytes() + SEGMENT);
    rig.resize(&disks);
    rig.sim.pass(SECONDS).unwrap();
    rig.churn(SMALL, PAGE).unwrap();
    rig.assert_holds((disks.into_iter().min().unwrap() - 6 * SEGMENT) / 3);
    rig.resize(&[SMALL; 3]);
    rig.sim.pass(2 * SECONDS).unwrap();
    rig.churn(CARRIED, PAGE).unwrap();
    rig.assert_holds(CARRIED);
}

#[test]
#[ignore = "tests/run long"]
fn a_follower_that_loses_its_free_space_under_load_stays_a_replica() {
    let mut rig = Rig::new(1, &[LARGE; 3]);
    lead(&mut rig.sim, PARTITION, 1).unwrap();
    rig.churn(CARRIED, PAGE).unwrap();
    let disk = rig.sim.world.disks[0].files.used_bytes() + CARRIED / 2;
    rig.resize(&[disk]);
    rig.churn(SMALL, PAGE).unwrap();
    rig.sim.pass(2 * SECONDS).unwrap();
    rig.churn(CARRIED, PAGE).unwrap();
    rig.assert_holds((disk - 6 * SEGMENT) / 3);
}

#[test]
fn a_follower_that_no_eviction_can_help_causes_none() {
    let mut rig = Rig::new(1, &[LARGE; 3]);
    lead(&mut rig.sim, PARTITION, 1).unwrap();
    rig.resize(&[0]);
    rig.churn(CARRIED, PAGE).unwrap();
    rig.sim.pass(2 * SECONDS).unwrap();
    assert!(rig.is_short());
    assert_eq!(evictions(&rig.sim.world), 0);
}

#[test]
#[ignore = "tests/run long"]
fn nodes_that_start_without_room_for_a_checkpoint_evict_until_one_fits() {
    let mut rig = Rig::without_rule(1, &[LARGE; 3]);
    rig.churn(2 * CARRIED, PAGE).unwrap();
    rig.sim.pass(SECONDS).unwrap();
    let disks = [0, 1, 2].map(|at| rig.sim.world.disks[at].files.used_bytes() + 2 * SEGMENT);
    rig.resize(&disks);
    (0..3).for_each(|at| rig.sim.world.restart(at));
    rig.sim.pass(5 * SECONDS).unwrap();
    assert!(rig.is_short());
    set_rule(&mut rig.sim, "0:c", true).unwrap();
    rig.sim.pass(2 * SECONDS).unwrap();
    rig.churn(2 * CARRIED, PAGE).unwrap();
    rig.assert_holds((disks.into_iter().min().unwrap() - 6 * SEGMENT) / 3);
}

#[test]
#[ignore = "tests/run long"]
fn protected_data_displaces_a_cache_and_is_refused_once_it_fills_the_disks() {
    let mut rig = Rig::new(1, &[SMALL; 3]);
    rig.churn(2 * CARRIED, PAGE).unwrap();
    run(&mut rig.sim, writes("kept", 0..300)).unwrap();
    rig.churn(CARRIED, PAGE).unwrap();
    let refusal = run(&mut rig.sim, writes("kept", 300..600)).unwrap_err().to_string();
    assert!(refusal.contains("OOM"), "{refusal}");
    assert!(rig.sim.world.stores().all(|store| store.rows().evictable_keys() == 0));
}

#[test]
#[ignore = "tests/run long"]
fn a_new_rule_relieves_disks_that_are_already_low() {
    let mut rig = Rig::without_rule(1, &[SMALL; 3]);
    connect(&mut rig.sim, 0, |mut io| async move {
        for write in writes("c", 0..600) {
            io.ask(vec![write]).await?;
        }
        Ok(())
    });
    await_gateways(&mut rig.sim, "the writes").unwrap();
    assert!(rig.is_short());
    set_rule(&mut rig.sim, "0:c", true).unwrap();
    rig.churn(CARRIED, PAGE).unwrap();
    rig.assert_holds(CARRIED);
}
