//! Schedules for the absent keys that a large commit does not lock (wire/client/src/large/unlocked.rs).

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_wire::message::data::Action;
use haystack_wire::message::plan::Order;

use super::super::backups::begin_backup;
use super::super::{await_idle, spawn, step_until, transact, while_stalled};
use super::{PARTICIPANT, PRIMARY, Phase, keys, overwrite, set_held, settle, start, states};
use crate::check::{Check, Property, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::submit_order;
use crate::operations::calls::{self, op};
use crate::operations::large::{self, Draft};
use crate::quorum::has_leaders;
use crate::scenario::operations::Workload;
use crate::scenario::{MICROS, MILLIS};
use crate::value;
use crate::world::World;

/// Keys in both partitions, for more pages than are observed at once. The first keys are observed after the last.
fn absent_keys() -> Vec<Bytes> {
    let slots = [100, 5_000, 9_000].map(|slot| large::key(slot, 0));
    let numbered = |key: Bytes| (0..12).map(move |number| [&key[..], &[number]].concat().into());
    slots.into_iter().flat_map(numbered).collect()
}

/// Begins a commit that writes a key if the others are absent. Returns whether it is known to have applied.
fn begin(sim: &mut Cluster, client: usize, written: &Bytes, mut read: Vec<Bytes>) -> Rc<Cell<bool>> {
    let has_applied = Rc::new(Cell::new(false));
    let result = Rc::clone(&has_applied);
    let written = written.clone();
    read.push(written.clone());
    spawn(sim, client, |mut io| async move {
        let draft = Draft::begin(&mut io, &read).await?;
        let mut draft = draft.ok_or_else(|| Violation::new(Property::Live, "a key cannot be read"))?;
        draft.put(&written, 8);
        draft.unlock_absent();
        result.set(draft.commit(&mut io).await?.then().is_some());
        Ok(())
    });
    has_applied
}

/// Holds a commit after its reads, and disturbs it. Returns whether it has applied.
fn commit_after(sim: &mut Cluster, act: impl FnOnce(&mut Cluster) -> Check) -> Result<bool, Violation> {
    let [.., written] = keys();
    let has_applied = begin(sim, 0, &written, absent_keys());
    step_until(sim, "the commit is open", |world| Phase::Opened.is_reached(world))?;
    set_held(sim, true);
    act(sim)?;
    settle(sim)?;
    Ok(has_applied.get())
}

fn delete(sim: &mut Cluster, keys: &[Bytes]) -> Check {
    transact(sim, 1, Workload::Large, calls::all(keys.iter().map(|key| op(key, Action::Delete))))
}

/// The keys stay absent, although an observation may not show that. The commit must apply.
fn doubts(sim: &mut Cluster) -> Check {
    let key = &absent_keys()[0];
    let has_applied = commit_after(sim, |sim| {
        set_held(sim, false);
        step_until(sim, "the commit is decided", |world| Phase::Decided.is_reached(world))?;
        let locks = sim.world.stores().map(|store| store.locks().count()).max();
        ensure!(locks <= Some(2), Progress, "an undisturbed commit has {locks:?} locks in one partition");
        Ok(())
    })?;
    ensure!(has_applied, Progress, "an undisturbed commit has failed");
    let has_applied = commit_after(sim, |sim| {
        overwrite(sim, key, u64::MAX)?;
        delete(sim, std::slice::from_ref(key))
    })?;
    ensure!(has_applied, Progress, "a commit has failed although its keys were absent again");
    let has_applied = commit_after(sim, |sim| {
        sim.world.kill(sim.world.leader_of(PARTICIPANT));
        sim.await_state("another node leads", has_leaders)
    })?;
    ensure!(has_applied, Progress, "a commit has failed in a failover");
    let has_applied = commit_after(sim, |sim| {
        submit_order(sim, &Order::Split { group: PARTICIPANT })?;
        sim.await_state("the participant has split", |world| {
            world.record.references.map().is_some_and(|it| it.partitions.len() == 3)
        })
    })?;
    ensure!(has_applied, Progress, "a commit has failed in a split");
    Ok(())
}

/// One of two keys exists at every instant. It is renamed while the client stalls, ever later among its observations.
fn a_key_that_evades_the_observations(sim: &mut Cluster) -> Check {
    let absent = absent_keys();
    let from = &absent[0];
    let to = &absent[absent.len() - 2];
    for round in 0..12 {
        let has_applied = commit_after(sim, |sim| {
            overwrite(sim, from, u64::MAX - 2 * round - 1)?;
            set_held(sim, false);
            step_until(sim, "the commit has parts", |world| {
                states(world).any(|it| it.open.iter().any(|id| it.parts.contains_key(id)))
            })?;
            sim.pass(round * 200 * MICROS)?;
            while_stalled(sim, 0, |sim| {
                let put = calls::put(value::encode(u64::MAX - 2 * round - 2, 8));
                transact(sim, 1, Workload::Large, calls::all([op(from, Action::Delete), op(to, put)]))
            })
        })?;
        ensure!(!has_applied, Atomic, "a commit has found two keys absent, of which one always existed");
        delete(sim, std::slice::from_ref(to))?;
    }
    Ok(())
}

/// Two commits each write the key that the other needs to be absent, so their observations wait for each other's locks.
fn crossing_commits(sim: &mut Cluster) -> Check {
    let [a, b, ..] = keys();
    // The commits have no locked key in common: each locks its own key, and one in its highest slot.
    let highest = [1, 2].map(|number| large::key(13_000, number));
    let results = [(0, &a, &b), (1, &b, &a)].map(|(client, own, other)| {
        begin(sim, client, own, [absent_keys(), vec![other.clone(), highest[client].clone()]].concat())
    });
    set_held(sim, true);
    sim.pass(200 * MILLIS)?;
    set_held(sim, false);
    for (client, last) in highest.iter().enumerate() {
        let has_locked = |world: &World| world.stores().any(|store| store.locks().is_locked(last));
        while_stalled(sim, 1 - client, |sim| step_until(sim, "a commit has all its locks", has_locked))?;
    }
    settle(sim)?;
    let applied = results.iter().filter(|it| it.get()).count();
    ensure!(applied == 1, Atomic, "{applied} of two commits that exclude each other have applied");
    Ok(())
}

/// Absent keys are set, moved and locked between their read and their observation.
pub(crate) fn absent_keys_that_change(mutations: Mutations) -> Check {
    let sim = &mut start(3, mutations)?;
    a_key_that_evades_the_observations(sim)?;
    crossing_commits(sim)?;
    doubts(sim)
}

/// Holds a commit between its observations and its decision, and disturbs it. Returns whether it has applied.
fn decide_after(sim: &mut Cluster, act: impl FnOnce(&mut Cluster) -> Check) -> Result<bool, Violation> {
    let [.., written] = keys();
    commit_after(sim, |sim| {
        set_held(sim, false);
        let has_locked = |world: &World| world.stores().any(|store| store.locks().is_locked(&written));
        step_until(sim, "the commit has all its locks", has_locked)?;
        set_held(sim, true);
        sim.pass(20 * MILLIS)?;
        act(sim)
    })
}

type Event = fn(&mut Cluster) -> Check;

fn fail_over(sim: &mut Cluster) -> Check {
    sim.world.kill(sim.world.leader_of(PRIMARY));
    sim.await_state("another node leads", has_leaders)
}

fn back_up(sim: &mut Cluster) -> Check {
    begin_backup(sim, Rc::default());
    await_idle(sim, 1)
}

/// A key is set after its observation, and a backup has that write. The commit could only precede the write, and the backup
/// lacks it, so it must not apply.
pub(crate) fn a_backup_after_the_observations(mutations: Mutations) -> Check {
    let sim = &mut start(3, mutations)?;
    let key = &absent_keys()[0];
    let has_applied = decide_after(sim, |sim| overwrite(sim, key, u64::MAX))?;
    ensure!(has_applied, Progress, "a write after the observations has stopped a commit");
    let orders: [&[Event]; 3] = [&[back_up], &[back_up, fail_over], &[fail_over, back_up]];
    for (round, events) in (1..).zip(orders) {
        delete(sim, std::slice::from_ref(key))?;
        let has_applied = decide_after(sim, |sim| {
            overwrite(sim, key, u64::MAX - round)?;
            events.iter().try_for_each(|event| event(sim))
        })?;
        ensure!(!has_applied, Cut, "a backup has a write, and lacks a commit that precedes it");
    }
    delete(sim, std::slice::from_ref(key))?;
    ensure!(decide_after(sim, back_up)?, Progress, "a backup has made a commit fail");
    Ok(())
}
