//! Directed schedules for large commits with tiny parts. The first client commits, and the second reads, watches and backs
//! up.

mod unlocked;

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use haystack_core::faults::FaultRates;
use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_wire::ids::GroupId;
use haystack_wire::message::data::Pattern;
use haystack_wire::message::plan::Order;
use haystack_wire::message::rows::Type;

use super::backups::begin_backup;
use super::{await_idle, scenario, spawn, start_watch, step_until, transact, while_stalled};
use crate::check::model::large::State;
use crate::check::{Check, Property, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::{self, submit_order};
use crate::operations::calls::{self, op};
use crate::operations::io::Io;
use crate::operations::large::{self, Draft, PLACES};
use crate::phases::restore_power;
use crate::phases::workloads::{are_users_idle, await_unlocked, await_watchers, check_operations};
use crate::quorum::has_leaders;
use crate::scenario::operations::{Parts, Workload};
use crate::scenario::{MILLIS, SECONDS};
use crate::value;
use crate::world::World;
pub(crate) use unlocked::{a_backup_after_the_observations, absent_keys_that_change};

/// The slots of the commit's keys. The cluster has two partitions, and splitting both separates all keys.
const SLOTS: [u16; 4] = [100, 5_000, 9_000, 13_000];
const PARTICIPANT: GroupId = GroupId(1);
const PRIMARY: GroupId = GroupId(2);

/// How far a commit has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// The primary partition has a record, and no partition has parts.
    Opened,
    Staging,
    /// All parts are staged, and the decision has not reached the primary.
    Staged,
    /// The primary has decided, and no slice is applied.
    Decided,
    /// Some keys are unlocked with their new state.
    Applying,
    /// All keys are unlocked, and the primary still has its record.
    Applied,
    /// The primary has aborted the commit of a dead client, and no part is discarded yet.
    Aborted,
}

impl Phase {
    const ALL: [Self; 7] = [
        Self::Opened,
        Self::Staging,
        Self::Staged,
        Self::Decided,
        Self::Applying,
        Self::Applied,
        Self::Aborted,
    ];

    /// Whether a commit that has passed the earlier phases has reached this one.
    fn is_reached(self, world: &World) -> bool {
        let open = || states(world).find_map(|state| state.open.first());
        let parts = || states(world).filter_map(|state| state.parts.get(open()?)).flat_map(|it| it.values());
        let pending = || states(world).map(|state| state.outcomes.len()).sum::<usize>();
        match self {
            Self::Opened => open().is_some(),
            Self::Staging => parts().count() >= 8,
            Self::Staged => parts().flatten().filter(|piece| piece.is_last).count() == SLOTS.len(),
            Self::Decided => pending() > 0,
            Self::Applying => pending() < SLOTS.len(),
            Self::Applied => pending() == 0,
            Self::Aborted => open().is_none(),
        }
    }
}

fn states(world: &World) -> impl Iterator<Item = &State> {
    world.record.references.iter().map(|(_, reference)| &reference.model.large)
}

fn keys() -> [Bytes; 4] {
    SLOTS.map(|slot| large::key(slot, 0))
}

/// Starts a cluster in which the two partitions have different leaders, and the second client watches all keys.
fn start(nodes: usize, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(2, mutations);
    scenario.shape.founders = nodes;
    scenario.parts = Some(Parts { work: 4, bytes: 128, slice_work: 4 });
    let mut sim = lab::start(0, scenario, mutations)?;
    sim.await_state("the leaders differ", |world| world.leader_of(PRIMARY) != world.leader_of(PARTICIPANT))?;
    start_watch(&mut sim, 1, Pattern::Prefix(Bytes::new()))?;
    Ok(sim)
}

async fn draft(io: &mut Io) -> Result<Draft, Violation> {
    Draft::begin(io, &keys()).await?.ok_or_else(|| Violation::new(Property::Live, "a key cannot be read"))
}

/// Writes the keys in an ordinary transaction, and begins a commit with every kind of step on them.
fn begin_commit(sim: &mut Cluster) -> Check {
    spawn(sim, 0, |mut io| async move {
        let mut draft = draft(&mut io).await?;
        for (key, kind) in keys().iter().zip([Type::SortedSet, Type::List, Type::SortedSet, Type::List]) {
            draft.edit((key, None), kind, &[], (0..PLACES).map(|place| (place, true)));
        }
        draft.run(&mut io).await.map(drop)
    });
    await_idle(sim, 0)?;
    spawn(sim, 0, |mut io| async move {
        let mut draft = draft(&mut io).await?;
        let [source, target, trimmed, string] = keys();
        draft.edit((&source, None), Type::List, &[], (0..PLACES).map(|place| (place, true)));
        draft.edit((&target, Some(&source)), Type::SortedSet, &[], [(3, false)].into_iter());
        draft.edit((&trimmed, Some(&trimmed)), Type::SortedSet, &[(2, 20)], [(7, true)].into_iter());
        draft.put(&string, 1_000);
        draft.commit(&mut io).await.map(drop)
    });
    Ok(())
}

/// Makes all daemons refuse, or again accept, the calls that advance large commits.
fn set_held(sim: &mut Cluster, is_held: bool) {
    let rates = FaultRates { refuse_large: if is_held { 1_000_000 } else { 0 }, ..FaultRates::default() };
    for at in sim.world.daemons() {
        sim.world.hosts[at].daemon_mut().into_iter().for_each(|daemon| daemon.node.set_fault_rates(rates));
    }
}

/// Begins a commit, and holds it in `phase`.
fn hold_in(sim: &mut Cluster, phase: Phase) -> Check {
    begin_commit(sim)?;
    let last = if phase == Phase::Aborted { Phase::Staged } else { phase };
    for passed in Phase::ALL.into_iter().filter(|passed| *passed <= last) {
        step_until(sim, &format!("the commit is {passed:?}"), |world| passed.is_reached(world))?;
    }
    set_held(sim, true);
    if phase == Phase::Aborted {
        sim.world.restart(sim.world.clients().start);
        sim.await_state("the commit is aborted", |world| phase.is_reached(world))?;
    }
    Ok(())
}

/// Holds a commit in `phase`, and starts a read of each key and the disturbance. The disturbance returns whether the commit
/// must survive it. Then requires that the commit ends, has changed all keys or none, and leaves nothing behind.
fn disturb(
    sim: &mut Cluster,
    phase: Phase,
    act: impl FnOnce(&mut Cluster) -> Result<bool, Violation>,
) -> Check {
    let play = || {
        let before = decisions(&sim.world);
        hold_in(sim, phase)?;
        for key in keys() {
            spawn(sim, 1, |mut io| async move { large::read(&mut io, &key, false).await.map(drop) });
        }
        let must_survive = act(sim)? && phase != Phase::Aborted;
        settle(sim)?;
        ensure!(!must_survive || decisions(&sim.world) > before, Progress, "the commit has failed");
        check_all_or_nothing(sim)
    };
    play().map_err(|violation| Violation {
        what: format!("in phase {phase:?}, {}", violation.what),
        ..violation
    })
}

fn decisions(world: &World) -> u64 {
    world.record.references.iter().map(|(_, reference)| reference.model.rare.large_commits).sum()
}

fn settle(sim: &mut Cluster) -> Check {
    set_held(sim, false);
    restore_power(sim)?;
    sim.await_state("the clients are idle", |world| has_leaders(world) && are_users_idle(world))?;
    await_unlocked(sim)?;
    check_operations(&sim.world)
}

fn check_all_or_nothing(sim: &mut Cluster) -> Check {
    spawn(sim, 1, |mut io| async move {
        let stamps: BTreeSet<u64> = draft(&mut io).await?.stamps().collect();
        ensure!(stamps.len() == 1, Atomic, "the keys were written by the commits {stamps:?}");
        Ok(())
    });
    await_idle(sim, 1)?;
    await_watchers(sim)
}

/// In each phase, the client dies, the leader of either partition dies, or all daemons lose power.
pub(crate) fn kills_in_every_phase(mutations: Mutations) -> Check {
    abort_with_a_silent_participant(&mut start(3, mutations)?)?;
    let sim = &mut start(3, mutations)?;
    for phase in Phase::ALL {
        for group in [PRIMARY, PARTICIPANT] {
            disturb(sim, phase, |sim| {
                sim.world.kill(sim.world.leader_of(group));
                set_held(sim, false);
                sim.await_state("another node leads", has_leaders).map(|()| true)
            })?;
        }
        disturb(sim, phase, |sim| {
            sim.black_out();
            Ok(true)
        })?;
        disturb(sim, phase, |sim| {
            sim.world.restart(sim.world.clients().start);
            sim.pass(100 * MILLIS).map(|()| phase >= Phase::Decided)
        })?;
    }
    Ok(())
}

/// In each phase, both partitions are ordered to split. The participant must wait while it has a staged move.
pub(crate) fn splits_in_every_phase(mutations: Mutations) -> Check {
    let has = |count| {
        move |world: &World| world.record.references.map().is_some_and(|it| it.partitions.len() == count)
    };
    for phase in Phase::ALL {
        let sim = &mut start(3, mutations)?;
        disturb(sim, phase, |sim| {
            submit_order(sim, &Order::Split { group: PRIMARY })?;
            sim.await_state("the home has split", has(3))?;
            submit_order(sim, &Order::Split { group: PARTICIPANT })?;
            sim.run_until(SECONDS, has(4))?;
            // A commit that starts again may find the keys of its move in two partitions.
            Ok(phase >= Phase::Staged)
        })?;
        sim.await_state("the participant has split", has(4))?;
    }
    Ok(())
}

/// In each phase, a node is drained, and the replicas that replace its own become the leaders.
pub(crate) fn moves_in_every_phase(mutations: Mutations) -> Check {
    let replicas = |world: &World, group| {
        world.record.references.map().and_then(|map| map.replicas_of(group)).unwrap_or_default().to_vec()
    };
    for phase in Phase::ALL {
        disturb(&mut start(4, mutations)?, phase, |sim| {
            let before = [PRIMARY, PARTICIPANT].map(|group| replicas(&sim.world, group));
            let node = *before[0].iter().find(|node| before[1].contains(node)).expect("there are four nodes");
            submit_order(sim, &Order::Drain { node })?;
            for (group, before) in [PRIMARY, PARTICIPANT].into_iter().zip(before) {
                sim.await_state("the replica has moved", |world| !replicas(world, group).contains(&node))?;
                let new = replicas(&sim.world, group).into_iter().find(|node| !before.contains(node));
                submit_order(sim, &Order::Lead { group, node: new.expect("the group keeps its size") })?;
                sim.await_state("the new replica leads", |world| world.id_at(world.leader_of(group)) == new)?;
            }
            Ok(true)
        })?;
    }
    Ok(())
}

/// In each phase, a backup begins. It ends at once unless the commit is decided.
pub(crate) fn backups_in_every_phase(mutations: Mutations) -> Check {
    let sim = &mut start(3, mutations)?;
    let count = |world: &World| world.record.observed.borrow().backups.len();
    for phase in Phase::ALL {
        disturb(sim, phase, |sim| {
            let before = count(&sim.world);
            begin_backup(sim, Rc::default());
            let has_ended = sim.run_until(SECONDS, |world| count(world) > before)?;
            let may_wait = matches!(phase, Phase::Decided | Phase::Applying);
            ensure!(has_ended || may_wait, Progress, "the backup waits for a commit that changes nothing");
            Ok(true)
        })?;
    }
    Ok(())
}

fn overwrite(sim: &mut Cluster, key: &Bytes, stamp: u64) -> Check {
    transact(sim, 1, Workload::Large, calls::all([op(key, calls::put(value::encode(stamp, 8)))]))
}

/// Requires that a key still has the value that [`overwrite`] gave it.
fn check_overwritten(sim: &mut Cluster, key: Bytes, stamp: u64) -> Check {
    spawn(sim, 1, move |mut io| async move {
        let found = large::read(&mut io, &key, false).await?.map(|found| found.stamp);
        ensure!(found == Some(stamp), Atomic, "the write of commit {found:?} has replaced a later one");
        Ok(())
    });
    await_idle(sim, 1)
}

/// A key changes after a commit has read it, and before the commit locks it.
pub(crate) fn a_write_before_the_lock(mutations: Mutations) -> Check {
    let sim = &mut start(3, mutations)?;
    let [.., string] = keys();
    hold_in(sim, Phase::Opened)?;
    overwrite(sim, &string, u64::MAX)?;
    settle(sim)?;
    check_overwritten(sim, string, u64::MAX)
}

/// A participant does not discard the parts of an aborted commit. The primary must not keep a record for it meanwhile.
fn abort_with_a_silent_participant(sim: &mut Cluster) -> Check {
    disturb(sim, Phase::Aborted, |sim| {
        let primary = sim.world.leader_of(PRIMARY);
        let daemon = sim.world.hosts[primary].daemon_mut();
        daemon.into_iter().for_each(|daemon| daemon.node.set_fault_rates(FaultRates::default()));
        let has_record =
            |world: &World| world.stores().any(|store| store.large_commits().recorded().next().is_some());
        step_until(sim, "the home has forgotten the commit", |world| !has_record(world)).map(|()| false)
    })
}

/// A client stalls before its decision, and sends it when the primary has aborted the commit and discarded some parts.
pub(crate) fn a_client_that_outsleeps_its_commit(mutations: Mutations) -> Check {
    let sim = &mut start(3, mutations)?;
    hold_in(sim, Phase::Staged)?;
    let rows = |world: &World| world.stores().map(|store| store.large_commits().len()).sum::<u64>();
    while_stalled(sim, 0, |sim| {
        sim.await_state("the commit is aborted", |world| Phase::Aborted.is_reached(world))?;
        let before = rows(&sim.world);
        set_held(sim, false);
        step_until(sim, "some parts are discarded", |world| rows(world) < before * 3 / 4)
    })?;
    settle(sim)?;
    check_all_or_nothing(sim)
}

/// A delayed copy of a `Stage` locks its key again, after the commit has unlocked it and another client has written it.
pub(crate) fn a_stage_that_comes_late(mutations: Mutations) -> Check {
    let sim = &mut start(3, mutations)?;
    let [first, second, ..] = keys();
    let client = sim.world.clients().start;
    let leader = sim.world.leader_of(PARTICIPANT);
    spawn(sim, 0, |mut io| async move {
        let mut draft = draft(&mut io).await?;
        let [first, second, .., string] = keys();
        draft.put(&first, 8);
        draft.ignore_state(&first);
        draft.edit((&second, None), Type::SortedSet, &[], (0..PLACES).map(|place| (place, true)));
        draft.put(&string, 8);
        draft.commit(&mut io).await.map(drop)
    });
    step_until(sim, "the commit is open", |world| Phase::Opened.is_reached(world))?;
    // The client sends its calls again through another node.
    let until = sim.world.now() + 4 * SECONDS;
    sim.world.net.inject(client, leader, LinkFault::Clogged(until));
    step_until(sim, "the commit is decided", |world| Phase::Decided.is_reached(world))?;
    let is_pending = |world: &World, key: &Bytes| states(world).any(|state| state.outcomes.contains_key(key));
    step_until(sim, "the first key is unlocked", |world| !is_pending(world, &first))?;
    set_held(sim, true);
    overwrite(sim, &first, u64::MAX)?;
    ensure!(
        sim.world.now() < until && is_pending(&sim.world, &second),
        Live,
        "the commit ends before the copy arrives"
    );
    sim.run(until - 1)?;
    set_held(sim, false);
    let is_locked = |world: &World| world.stores().any(|store| store.locks().is_locked(&first));
    step_until(sim, "the copy has locked the key", is_locked)?;
    settle(sim)?;
    check_overwritten(sim, first, u64::MAX)
}
