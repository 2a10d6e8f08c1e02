//! Backups over long round trips, under transfers across four partitions and writes to each of them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_wire::message::backup::{BackupRequest, Step};
use haystack_wire::message::rows::Type;

use super::tests::is_held;
use crate::check::{Check, Violation};
use crate::cluster::Cluster;
use crate::lab;
use crate::lab::operations::{await_idle, scenario, spawn};
use crate::operations::backups::{self, Gate};
use crate::operations::bank;
use crate::operations::calls::{self, op};
use crate::operations::large::{self, Draft, PLACES};
use crate::phases::distant_backup::set_distance;
use crate::phases::workloads::{are_users_idle, check_operations};
use crate::scenario::operations::{Parts, Workload};
use crate::scenario::{MICROS, MILLIS, SECONDS};
use crate::value;

/// A slot in each partition.
const SLOTS: [u16; 4] = [100, 5_000, 9_000, 13_000];

/// A cluster in which the first client writes, and the second takes backups.
struct Busy {
    sim: Cluster,
    is_over: Rc<Cell<bool>>,
    /// The timeout of each request of a backup.
    timeout: u64,
}

impl Busy {
    /// Starts the writes, with `round_trip` between any two hosts.
    fn start(round_trip: u64) -> Result<Self, Violation> {
        let mut scenario = scenario(4, Mutations::none());
        scenario.network.link_delay = Default::default();
        scenario.parts = Some(Parts { work: 4, bytes: 128, slice_work: 4 });
        let mut sim = lab::start(0, scenario, Mutations::none())?;
        let hosts = 0..sim.world.unused_host();
        set_distance(&mut sim.world, hosts, round_trip);
        let is_over = Rc::new(Cell::new(false));
        let accounts = Vec::from_iter((0..bank::ACCOUNTS).map(bank::account));
        let groups = accounts.iter().map(|account| sim.world.record.references.group_of(account));
        assert_eq!(BTreeSet::from_iter(groups).len(), SLOTS.len(), "the accounts span all partitions");
        let stop = Rc::clone(&is_over);
        spawn(&mut sim, 0, |mut io| async move {
            let mut accounts = accounts;
            while !stop.get() {
                accounts.rotate_left(1);
                let transfer = bank::transfer(&io, &accounts[0], &accounts[1..], 1);
                io.run(Workload::Bank, transfer).await?;
            }
            Ok(())
        });
        // Each write depends on the one before, in another partition.
        let stop = Rc::clone(&is_over);
        spawn(&mut sim, 0, |mut io| async move {
            let keys = SLOTS.map(|slot| large::key(slot, 1));
            for key in keys.iter().cycle().take_while(|_| !stop.get()) {
                let put = calls::all([op(key, calls::put(value::encode(io.unique(), 8)))]);
                io.run(Workload::Mixed, put).await?;
            }
            Ok(())
        });
        // The clients open their sessions, and the failure detectors adapt to the distance.
        sim.pass(40 * round_trip + 50 * MILLIS)?;
        Ok(Self { sim, is_over, timeout: 10 * SECONDS })
    }

    fn begin_backup(&mut self, gate: Rc<RefCell<Gate>>) {
        let timeout = self.timeout;
        spawn(&mut self.sim, 1, |mut io| async move {
            io.mix.timeout = (timeout, timeout);
            assert_eq!(backups::take(&mut io, 16 << 10, 0, gate).await?, Ok(()));
            Ok(())
        });
    }

    /// Repeats a large commit in each partition, and returns the count of those that have ended.
    fn begin_large_commits(&mut self) -> Rc<Cell<u64>> {
        let commits = Rc::new(Cell::new(0));
        for slot in SLOTS {
            let stop = Rc::clone(&self.is_over);
            let commits = Rc::clone(&commits);
            spawn(&mut self.sim, 0, move |mut io| async move {
                let keys: [Bytes; 1] = [large::key(slot, 0)];
                while !stop.get() {
                    let Some(mut draft) = Draft::begin(&mut io, &keys).await? else { continue };
                    draft.edit(
                        (&keys[0], None),
                        Type::SortedSet,
                        &[],
                        (0..PLACES).map(|place| (place, true)),
                    );
                    draft.commit(&mut io).await?;
                    commits.update(|commits| commits + 1);
                }
                Ok(())
            });
        }
        commits
    }

    /// Checks all backups against the logs and the bank's total, and returns their number.
    fn finish(&mut self) -> Result<usize, Violation> {
        await_idle(&mut self.sim, 1)?;
        self.is_over.set(true);
        self.sim.await_state("the writes end", are_users_idle)?;
        check_operations(&self.sim.world)?;
        Ok(self.sim.world.record.observed.borrow().backups.len())
    }

    /// The longest time that a single write has taken, among those that began at `start` or later and have ended.
    fn longest_write(&self, start: u64) -> u64 {
        let observed = self.sim.world.record.observed.borrow();
        let writes =
            observed.calls.iter().filter(|call| call.workload == Workload::Mixed && call.start >= start);
        let ended = writes.filter(|call| call.end <= self.sim.world.now());
        ended.map(|call| call.end - call.start).max().expect("a write has run")
    }
}

/// Takes `count` backups, and requires that each balances and delays a write by little more than a round trip.
fn check_backups(count: usize, round_trip: u64) -> Check {
    let mut busy = Busy::start(round_trip)?;
    let start = busy.sim.world.now();
    busy.sim.pass(40 * round_trip)?;
    let usual = busy.longest_write(start);
    for _ in 0..count {
        busy.begin_backup(Rc::default());
        await_idle(&mut busy.sim, 1)?;
    }
    assert_eq!(busy.finish()?, count);
    let longest = busy.longest_write(start);
    println!(
        "round trip {} us: {count} backups balance; the longest write took {} us, and {} us before them",
        round_trip / MICROS,
        longest / MICROS,
        usual / MICROS
    );
    // A write takes one round trip to its leader, one to the followers, and a disk write.
    assert!(longest <= 3 * round_trip + round_trip / 4 + 10 * MILLIS, "{longest} ns");
    Ok(())
}

#[test]
fn twenty_backups_balance_at_a_round_trip_of_1_ms() -> Check {
    check_backups(20, MILLIS)
}

#[test]
#[ignore = "tests/run long"]
fn twenty_backups_balance_at_a_round_trip_of_200_ms() -> Check {
    check_backups(20, 200 * MILLIS)
}

#[test]
#[ignore = "tests/run long"]
fn backups_balance_at_a_round_trip_of_800_ms() -> Check {
    check_backups(3, 800 * MILLIS)
}

#[test]
fn backup_survives_a_failover_during_its_hold() -> Check {
    let mut busy = Busy::start(200 * MILLIS)?;
    busy.begin_backup(Rc::default());
    busy.sim.await_state("writes are held", is_held)?;
    busy.sim.world.kill(busy.sim.world.leading_host());
    assert_eq!(busy.finish()?, 1);
    Ok(())
}

/// The probes are quick, so only the doubling of the limit lets an attempt succeed. The second cool-down outlasts a probe's
/// timeout.
#[test]
#[ignore = "tests/run long"]
fn backup_finishes_although_every_hold_or_release_is_late() -> Check {
    for step in [Step::Hold, Step::Release] {
        let mut busy = Busy { timeout: 700 * MILLIS, ..Busy::start(20 * MILLIS)? };
        let gate = Rc::new(RefCell::new(Gate::default()));
        busy.begin_backup(Rc::clone(&gate));
        let mut attempts = 0;
        while busy.sim.world.record.observed.borrow().backups.is_empty() {
            let step = step.clone();
            let filter = move |request: &BackupRequest| request.step == step && request.slots.first.0 == 0;
            gate.borrow_mut().filter = Some(Box::new(filter));
            busy.sim.await_state("the backup reaches its gate or ends", |world| {
                !gate.borrow().waiting.is_empty() || !world.record.observed.borrow().backups.is_empty()
            })?;
            attempts += gate.borrow().waiting.len();
            busy.sim.pass(500 * MILLIS)?;
            gate.borrow_mut().filter = None;
            busy.sim.pass(5 * MILLIS)?;
        }
        assert_eq!((busy.finish()?, attempts), (1, 3), "{step:?}");
    }
    Ok(())
}

/// The round trip outlasts the time for which one probe delays large commits.
#[test]
#[ignore = "tests/run long"]
fn distant_backup_finishes_under_constant_large_commits() -> Check {
    let mut busy = Busy::start(20 * MILLIS)?;
    busy.begin_large_commits();
    busy.sim.pass(SECONDS)?;
    busy.begin_backup(Rc::new(RefCell::new(Gate { lag: 1_500 * MILLIS, ..Gate::default() })));
    assert_eq!(busy.finish()?, 1);
    Ok(())
}

/// The holds expire after about 150 ms, and their cool-down ends 600 ms later. Meanwhile, the next attempt probes in vain.
#[test]
#[ignore = "tests/run long"]
fn large_commits_go_on_during_the_cool_down_after_a_hold() -> Check {
    let mut busy = Busy::start(MILLIS)?;
    let commits = busy.begin_large_commits();
    let filter = |request: &BackupRequest| request.step == Step::Release;
    let gate = Rc::new(RefCell::new(Gate { filter: Some(Box::new(filter)), ..Gate::default() }));
    busy.begin_backup(Rc::clone(&gate));
    busy.sim.await_state("the backup reaches its gate", |_| !gate.borrow().waiting.is_empty())?;
    busy.sim.pass(200 * MILLIS)?;
    gate.borrow_mut().filter = None;
    busy.sim.pass(250 * MILLIS)?;
    let before = commits.get();
    busy.sim.pass(200 * MILLIS)?;
    assert!(commits.get() > before, "refused probes keep large commits from being decided");
    assert_eq!(busy.finish()?, 1);
    Ok(())
}
