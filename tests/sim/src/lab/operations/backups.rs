//! Directed schedules for backups. The first client transfers money, and the second takes the backup.

#[cfg(test)]
mod distance;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_wire::message::backup::{BackupRequest, HOLD_MAX, Step};
use haystack_wire::slot::slot_of;

use super::{Transfer, await_idle, decisions, has_locks, scenario, spawn, step_until, transact};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::operations::backups::{self, Gate};
use crate::operations::calls::{self, Outcome, op};
use crate::phases::workloads::{are_users_idle, check_operations};
use crate::scenario::operations::Workload;
use crate::scenario::{MILLIS, SECONDS};

/// The index of the participant partition's account in [`Transfer::accounts`].
const PARTICIPANT: usize = 0;
const PRIMARY: usize = 1;
/// A page size so small that each backup page holds one key.
const PAGE_BYTES: u32 = 1;
const FIRST_PAGE: Step = Step::Read { after: None, limit: PAGE_BYTES };

impl Transfer {
    fn start(mutations: Mutations) -> Result<Self, Violation> {
        Self::new(0, scenario(3, mutations), mutations)
    }

    fn complete(&mut self) -> Check {
        self.begin(0);
        await_idle(&mut self.sim, 0)
    }

    /// A gate that blocks the backup's `step` requests to the partition of `account`.
    fn gate(&self, step: Step, account: usize) -> Gate {
        let slot = slot_of(&self.accounts[account]);
        let filter = move |request: &BackupRequest| {
            request.step == step && (request.slots.first..=request.slots.last).contains(&slot)
        };
        Gate { filter: Some(Box::new(filter)), ..Gate::default() }
    }

    /// Starts a backup, and runs until `gate` blocks one of its requests.
    fn stop_at(&mut self, gate: Gate) -> Result<Rc<RefCell<Gate>>, Violation> {
        let gate = Rc::new(RefCell::new(gate));
        begin_backup(&mut self.sim, Rc::clone(&gate));
        step_until(&mut self.sim, "the backup reaches its gate", |_| !gate.borrow().waiting.is_empty())?;
        // Let the backup's requests reach the other partitions.
        self.sim.pass(10 * MILLIS)?;
        Ok(gate)
    }

    /// Starts a backup, runs `act` while the gate blocks it, and then completes and checks the backup.
    fn back_up_around(&mut self, gate: Gate, act: impl FnOnce(&mut Self) -> Check) -> Check {
        let gate = self.stop_at(gate)?;
        act(self)?;
        gate.borrow_mut().filter = None;
        await_idle(&mut self.sim, 1)?;
        check_operations(&self.sim.world)
    }
}

pub(super) fn begin_backup(sim: &mut Cluster, gate: Rc<RefCell<Gate>>) {
    spawn(sim, 1, |mut io| async move {
        let result = backups::take(&mut io, PAGE_BYTES, 0, gate).await?;
        ensure!(result.is_ok(), Live, "the backup fails: {result:?}");
        Ok(())
    });
}

fn back_up(sim: &mut Cluster) -> Check {
    begin_backup(sim, Rc::default());
    await_idle(sim, 1)?;
    check_operations(&sim.world)
}

/// A transfer begins when the backup has paused writes in only one of its two partitions.
pub(crate) fn a_transfer_between_two_holds(mutations: Mutations) -> Check {
    let mut transfer = Transfer::start(mutations)?;
    transfer.back_up_around(transfer.gate(Step::Hold, PRIMARY), |transfer| {
        transfer.begin(0);
        transfer.sim.pass(60 * MILLIS)
    })
}

/// The backup's write pause expires in one partition, and a transfer completes before the pause starts in the other
/// partition.
pub(crate) fn a_hold_that_runs_out(mutations: Mutations) -> Check {
    let mut transfer = Transfer::start(mutations)?;
    transfer.back_up_around(transfer.gate(Step::Hold, PRIMARY), Transfer::complete)
}

/// A leader that has paused writes for a backup is isolated, and its successor takes part in a transfer.
pub(crate) fn a_hold_at_a_deposed_leader(mutations: Mutations) -> Check {
    let mut transfer = Transfer::start(mutations)?;
    transfer.back_up_around(transfer.gate(Step::Hold, PRIMARY), |transfer| {
        let sim = &mut transfer.sim;
        let leader = sim.world.leader_of(transfer.participant);
        sim.world.daemons().filter(|at| *at != leader).for_each(|at| sim.world.net.cut_both(leader, at));
        transfer.complete()
    })
}

/// A backup runs while a transfer is committed in its primary partition but not yet applied in the participant.
pub(crate) fn a_backup_between_commit_and_finish(mutations: Mutations) -> Check {
    let mut transfer = Transfer::start(mutations)?;
    let before = decisions(&transfer.sim.world);
    transfer.begin(0);
    step_until(&mut transfer.sim, "the home partition has decided", |world| decisions(world) > before)?;
    let client = transfer.sim.world.clients().start;
    transfer.sim.world.hosts[client].pauses = 1;
    // By the time the backup reads the key, its lock has been released and the commit decision has been discarded.
    transfer.back_up_around(transfer.gate(FIRST_PAGE, PARTICIPANT), |transfer| {
        transfer.sim.world.hosts[client].pauses = 0;
        transfer.sim.world.schedule_turn(client);
        await_idle(&mut transfer.sim, 0)?;
        transfer.complete()
    })
}

/// A backup runs while a delayed duplicate Prepare locks a key that a later transfer has changed.
pub(crate) fn a_backup_of_a_duplicate_lock(mutations: Mutations) -> Check {
    let mut transfer = Transfer::start(mutations)?;
    let client = transfer.sim.world.clients().start;
    let leader = transfer.sim.world.leader_of(transfer.participant);
    let until = transfer.sim.world.now() + 2 * SECONDS;
    transfer.sim.world.net.inject(client, leader, LinkFault::Clogged(until));
    transfer.complete()?;
    transfer.begin(1);
    transfer.sim.run(until)?;
    step_until(&mut transfer.sim, "the duplicate has locked the key", has_locks)?;
    back_up(&mut transfer.sim)
}

/// The reply with a backup page is lost, and the key on that page changes before the page is requested again.
pub(crate) fn a_backup_page_that_is_lost(mutations: Mutations) -> Check {
    let mut transfer = Transfer::start(mutations)?;
    transfer.back_up_around(
        Gate { loses_answers: true, ..transfer.gate(FIRST_PAGE, PARTICIPANT) },
        Transfer::complete,
    )
}

/// A transfer completes during a backup, and then a node that holds one of the backup's snapshots crashes.
pub(crate) fn a_backup_source_that_dies(mutations: Mutations) -> Check {
    let mut transfer = Transfer::start(mutations)?;
    transfer.back_up_around(transfer.gate(FIRST_PAGE, PARTICIPANT), |transfer| {
        transfer.complete()?;
        transfer.sim.world.kill(transfer.sim.world.leader_of(transfer.participant));
        Ok(())
    })
}

/// A client whose probes were very slow dies while one partition holds its writes.
pub(crate) fn a_distant_client_that_dies_while_holding(mutations: Mutations) -> Check {
    let mut transfer = Transfer::start(mutations)?;
    transfer.stop_at(Gate { lag: 3 * SECONDS, ..transfer.gate(Step::Hold, PRIMARY) })?;
    transfer.sim.world.kill(transfer.sim.world.clients().start + 1);
    let start = transfer.sim.world.now();
    transfer.complete()?;
    let took = transfer.sim.world.now() - start;
    ensure!(took > SECONDS, Live, "the hold does not allow for the slow probes");
    ensure!(took < HOLD_MAX.as_nanos() as u64 + SECONDS, Progress, "a transfer has waited for {took} ns");
    Ok(())
}

/// Clients overwrite keys three times as fast as a backup reads them. The store is five times as large as the budget for old
/// values.
pub(crate) fn a_backup_that_writes_outrun(mutations: Mutations) -> Check {
    const KEYS: u64 = 160;
    const VALUE_BYTES: u32 = 4096;
    const PAUSE: u64 = 20 * MILLIS;
    let mut scenario = scenario(2, mutations);
    scenario.shape.founders = 1;
    scenario.shape.degree = 1;
    scenario.storage = None;
    scenario.memory_limit = Some(1 << 20);
    // This scales the lowest write rate down like the store.
    scenario.limits.tail_transfer = 256 << 10;
    let sim = &mut lab::start(0, scenario, mutations)?;
    let put = |number: u64| {
        calls::all([op(&Bytes::from(format!("m/{number}")), calls::put(vec![0; VALUE_BYTES as usize]))])
    };
    (0..KEYS).try_for_each(|number| transact(sim, 0, Workload::Mixed, put(number)))?;
    let is_over = Rc::new(Cell::new(false));
    for _ in 0..3 {
        let is_over = Rc::clone(&is_over);
        spawn(sim, 0, move |mut io| async move {
            while !is_over.get() {
                let start = io.now();
                let write = put(io.dice.below(KEYS));
                let outcome = io.run(Workload::Mixed, write).await?;
                let took = io.now() - start;
                ensure!(
                    matches!(outcome, Outcome::Done(_)) && took < 2 * SECONDS,
                    Progress,
                    "a write ends in {outcome:?} after {took} ns"
                );
                io.sleep(PAUSE).await;
            }
            Ok(())
        });
    }
    spawn(sim, 1, |mut io| async move {
        let result = backups::take(&mut io, VALUE_BYTES, PAUSE, Rc::default()).await?;
        is_over.set(true);
        ensure!(result.is_ok(), Progress, "the backup fails: {result:?}");
        Ok(())
    });
    sim.await_state("the backup and the writes end", are_users_idle)?;
    let attempts = sim.world.record.observed.borrow().backups[0].attempts;
    ensure!(attempts == 1, Progress, "the backup took {attempts} attempts");
    sim.pass(SECONDS)?;
    let is_paced = sim.world.nodes().any(|(_, node)| node.groups().any(|group| group.write_rate().is_some()));
    ensure!(!is_paced, Progress, "writes are still slowed after the backup");
    check_operations(&sim.world)
}

#[cfg(test)]
mod tests {
    use haystack_core::group::Group;
    use haystack_wire::message::backup::IDLE_MAX;
    use haystack_wire::message::plan::Order;

    use super::*;
    use crate::lab::submit_order;
    use crate::phases::workloads::has_backups;
    use crate::quorum::has_leaders;
    use crate::world::World;

    const IDLE: u64 = IDLE_MAX.as_nanos() as u64;

    pub(super) fn is_held(world: &World) -> bool {
        world.nodes().any(|(_, node)| node.groups().any(|group| group.broadcast().is_holding()))
    }

    fn attempts(world: &World) -> u32 {
        world.record.observed.borrow().backups[0].attempts
    }

    #[test]
    fn killed_backup_client_delays_writes_under_200_ms_and_its_memory_is_freed() -> Check {
        let mut transfer = Transfer::start(Mutations::none())?;
        let start = transfer.sim.world.now();
        transfer.stop_at(transfer.gate(Step::Hold, PRIMARY))?;
        transfer.sim.world.kill(transfer.sim.world.clients().start + 1);
        assert!(is_held(&transfer.sim.world));
        transfer.complete()?;
        let sim = &mut transfer.sim;
        let end = sim.world.record.observed.borrow().calls.last().map(|call| call.end - start);
        assert!(end.is_some_and(|end| (100 * MILLIS..200 * MILLIS).contains(&end)), "{end:?}");
        assert!(!is_held(&sim.world) && sim.world.stores().any(|store| store.overlays().backup_bytes() > 0));
        sim.pass(IDLE)?;
        assert!(!has_backups(&sim.world));
        Ok(())
    }

    #[test]
    fn values_retained_for_a_backup_stay_within_the_memory_budget() -> Check {
        const LIMIT: u64 = 256 << 10;
        let mut scenario = scenario(3, Mutations::none());
        scenario.memory_limit = Some(LIMIT);
        let mut transfer = Transfer::new(0, scenario, Mutations::none())?;
        let tag = String::from_utf8_lossy(&transfer.accounts[PARTICIPANT]).into_owned();
        let overwrite = |transfer: &mut Transfer| {
            for number in 0..40 {
                let key = Bytes::from(format!("{{{tag}}}{number}"));
                transact(
                    &mut transfer.sim,
                    0,
                    Workload::Mixed,
                    calls::all([op(&key, calls::put(vec![0; 4096]))]),
                )?;
                for (at, node) in transfer.sim.world.nodes() {
                    let bytes: u64 = node
                        .groups()
                        .filter_map(Group::store)
                        .map(|store| store.overlays().backup_bytes())
                        .sum();
                    // Each host has a different memory limit.
                    assert!(bytes <= (LIMIT << (at % 3)) / 8, "{bytes}");
                }
            }
            Ok(())
        };
        overwrite(&mut transfer)?;
        transfer.back_up_around(transfer.gate(FIRST_PAGE, PARTICIPANT), overwrite)?;
        assert_eq!(attempts(&transfer.sim.world), 2);
        Ok(())
    }

    #[test]
    fn slow_backup_needs_no_retry_despite_exceeding_the_idle_limit_and_a_leader_change() -> Check {
        let mut transfer = Transfer::start(Mutations::none())?;
        transfer.back_up_around(transfer.gate(FIRST_PAGE, PARTICIPANT), |transfer| {
            let group = transfer.participant;
            let sim = &mut transfer.sim;
            let old = sim.world.leader_of(group);
            let node = sim
                .world
                .nodes()
                .find(|(at, _)| *at != old)
                .map(|(_, node)| node.id())
                .expect("there are three");
            submit_order(sim, &Order::Lead { group, node })?;
            sim.await_state("another node leads", |world| {
                has_leaders(world) && world.leader_of(group) != old
            })?;
            transfer.complete()?;
            transfer.sim.pass(IDLE + 5 * SECONDS)
        })?;
        assert_eq!((attempts(&transfer.sim.world), has_backups(&transfer.sim.world)), (1, false));
        Ok(())
    }

    #[test]
    fn a_split_restarts_the_backup() -> Check {
        let mut transfer = Transfer::start(Mutations::none())?;
        transfer.back_up_around(transfer.gate(FIRST_PAGE, PARTICIPANT), |transfer| {
            submit_order(&mut transfer.sim, &Order::Split { group: transfer.participant })?;
            transfer.sim.await_state("the split is done", |world| {
                world.record.references.map().is_some_and(|map| map.partitions.len() == 4)
            })?;
            transfer.complete()
        })?;
        assert_eq!((attempts(&transfer.sim.world), has_backups(&transfer.sim.world)), (2, false));
        Ok(())
    }

    #[test]
    fn simultaneous_and_consecutive_backups_succeed_without_touching_the_logs() -> Check {
        let sim = &mut Transfer::start(Mutations::none())?.sim;
        let entries =
            |world: &World| world.record.references.iter().map(|(_, reference)| reference.len()).sum::<u64>();
        let before = entries(&sim.world);
        for _ in 0..10 {
            (0..3).for_each(|_| begin_backup(sim, Rc::default()));
            back_up(sim)?;
        }
        assert_eq!((entries(&sim.world), has_backups(&sim.world)), (before, false));
        Ok(())
    }
}
