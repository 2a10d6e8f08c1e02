//! The phases of a random run, in order: the bootstrap, the fault phase (called the storm), healing a set of hosts that
//! includes a majority of each group (called the core), and healing all hosts.
//!
//! 1. Bootstrap 1 to 9 nodes with 1 to 16 partitions, with or without encryption.
//! 2. Run 1 to 6 clients for about 50 s under a random half of the faults, each at its own rate.
//! 3. Heal enough hosts for a majority. Require leaders within 2 s, and replies and equal replicas within 10 s, with
//!    allowances for long round trips and large values.
//! 4. Heal everything, and require all logs to converge.
//! 5. Force the recovery of groups that lost their majority, and check the surviving data and the rejection of old
//!    sessions.
//!
//! Some durable seeds lose a group's other replicas as soon as one has freed its state to make room for a snapshot. Phase 5
//! then compares what that replica reads from its disk with the reference log. A seed that loses a majority does so at
//! once if a split is unpublished, and may then lose only that of the directory.

pub(crate) mod bootstrap;
mod deadlines;
pub(crate) mod distant_backup;
pub(crate) mod handovers;
pub(crate) mod interruptions;
mod leases;
mod membership;
pub(crate) mod outages;
pub(crate) mod placement;
pub(crate) mod recovery;
pub(crate) mod restore;
pub(crate) mod roles;
pub(crate) mod secession;
pub(crate) mod settle;
mod upgrade;
mod users;
pub(crate) mod workloads;

use std::collections::BTreeSet;

use haystack_kit::Rot;

use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::faults::splits::publishers;
use crate::features::Feature;
use crate::quorum::{
    Expectation, are_all_live, choose_core, expectation, has_leaders, have_converged, is_answered,
    is_serving, live_groups, replica_sets,
};
use crate::scenario::{Losses, MILLIS, SECONDS};
use crate::world::World;
use crate::world::host::{Host, Process};
use bootstrap::finish_bootstrap;
use deadlines::{adoption_time, backlog_time, election_deadline};
use leases::await_lease_setting;
use membership::await_membership;
use placement::await_placement;
use users::{is_user_missing, store_user};
use workloads::{require_success, settle_gateways, settle_operations};

/// The deadline for a bootstrap without faults.
const BOOTSTRAP_WITHIN: u64 = 3 * SECONDS;
/// The time after healing within which an interrupted bootstrap must complete, including its elections.
pub(crate) const HEALED_BOOTSTRAP_WITHIN: u64 = 6 * SECONDS;
/// The time after healing within which every group must have a leader.
const LEADER_WITHIN: u64 = 2 * SECONDS;
/// The deadline after healing for all operations to be answered and replicas to converge.
pub(crate) const SETTLED_WITHIN: u64 = 10 * SECONDS;
/// How long clients keep sending operations after healing.
const HEALED_LOAD_TIME: u64 = 2 * SECONDS;

/// Runs all phases, or stops at the time `until` if that falls in the fault phase.
pub(crate) fn run_phases(sim: &mut Cluster, until: u64) -> Check {
    storm(sim, until)?;
    if sim.world.now() >= until {
        return Ok(());
    }
    if sim.world.scenario.features.contains(&Feature::Secession) && secession::cut_off_majority(sim)? {
        return Ok(());
    }
    if sim.world.scenario.storage.is_some() {
        restore_power(sim)?;
    }
    if sim.world.scenario.bootstrap_only {
        return finish_bootstrap(sim);
    }
    core_recovers(sim)?;
    all_recover(sim)?;
    if let Some(gateways) = sim.world.scenario.redis {
        settle_gateways(sim)?;
        if gateways.further_clients == 0 {
            return Ok(());
        }
    }
    settle_operations(sim)?;
    distant_backup::back_up_from_afar(sim)
}

/// Starts the durable daemons that are down, and waits for them.
pub(crate) fn restore_power(sim: &mut Cluster) -> Check {
    sim.injector.calm = true;
    let now = sim.world.now();
    for at in sim.world.daemons() {
        let files = &mut sim.world.disks[at].files;
        files.capacity = u64::MAX / 2;
        files.fails_sync = false;
        files.fuse = None;
        if sim.world.is_returning(at) {
            sim.world.start_at(at, now);
        }
    }
    sim.require(10_000 * MILLIS, "all durable daemons are back", |world| {
        world.daemons().all(|at| !world.is_returning(at))
    })
}

/// Crashes a majority of the initial members, or all daemons, at once. They restart without their data.
fn lose_majority(world: &mut World) {
    let mut hosts: Vec<usize> = world.daemons().collect();
    if world.scenario.losses == Losses::Majority {
        hosts.retain(|at| world.founders().contains(at));
        world.dice.shuffle(&mut hosts);
        hosts.truncate(hosts.len() / 2 + 1);
    }
    lose_hosts(world, hosts);
}

/// The other hosts that have a replica of some emptied voter's group.
fn peers_of_emptied(world: &World) -> Option<Vec<usize>> {
    let (own, id) = world.nodes().find_map(|(at, node)| {
        let emptied =
            node.groups().find(|group| group.is_emptied() && group.votes() && group.store().is_some());
        Some((at, emptied?.id()))
    })?;
    Some(world.daemons().filter(|at| *at != own && world.replica(*at, id).is_some()).collect())
}

fn lose_hosts(world: &mut World, hosts: Vec<usize>) {
    for at in hosts {
        if world.hosts[at].daemon().is_some() {
            world.kill(at);
            if world.disks[at].is_durable {
                world.mark_damaged(at);
                world.disks[at].files.rot("data/manifest", Rot::Lose, 0).ok();
            }
            let returns = world.now() + world.dice.magnitude(20 * MILLIS, 2 * SECONDS);
            world.start_at(at, returns);
        }
    }
    world.coverage.add("losses", "of_a_majority", 1);
}

fn extend_deadlines(world: &mut World, deadline: u64) {
    world.hosts.iter_mut().filter_map(Host::actor_mut).for_each(|actor| actor.deadline = Some(deadline));
}

/// Bootstraps the cluster and runs the fault phase.
pub(crate) fn storm(sim: &mut Cluster, until: u64) -> Check {
    if !sim.world.scenario.bootstrap_in_storm {
        sim.require(BOOTSTRAP_WITHIN, "the fault-free cluster serves", is_serving)?;
        store_user(sim, sim.world.now() + BOOTSTRAP_WITHIN)?;
        ensure!(!is_user_missing(&sim.world), Live, "the directory does not store a user: {}", sim.world);
    }
    if sim.world.scenario.is_steady {
        sim.run(BOOTSTRAP_WITHIN)?;
        sim.world.record.excuses.healthy = sim.world.now()..u64::MAX;
        require_success(&mut sim.world);
        if sim.world.scenario.redis.is_some() {
            sim.world.gateway_hosts().for_each(|at| sim.world.start_at(at, sim.world.now()));
        }
    }
    sim.injector.begin_storm(&mut sim.world);
    let ends = (sim.world.now() + sim.world.scenario.storm).min(until);
    if !sim.world.scenario.previous_release.is_empty() {
        upgrade::upgrade(sim, until)?;
    }
    if sim.world.scenario.loses_majorities() {
        if sim.world.scenario.strands_emptied {
            sim.run_until(ends.saturating_sub(sim.world.now()), |world| peers_of_emptied(world).is_some())?;
            if let Some(peers) = peers_of_emptied(&sim.world) {
                // The faults end here, because a restart would give the replica its state back.
                lose_hosts(&mut sim.world, peers);
                return Ok(());
            }
        }
        let doom = sim.world.dice.range(sim.world.now(), ends);
        sim.run_until(doom - sim.world.now(), |world| publishers(world).is_some())?;
        if let Some(hosts) = publishers(&sim.world).filter(|_| sim.world.dice.coin()) {
            // The faults end here, so that the halves of the split keep their majority.
            sim.world.coverage.add("losses", "before_publication", 1);
            lose_hosts(&mut sim.world, hosts);
            return Ok(());
        }
        lose_majority(&mut sim.world);
    }
    if sim.world.scenario.has_roles {
        roles::change_preferences(sim, ends)?;
    }
    sim.run(ends)
}

/// Heals only a majority of each group, and requires progress while the other hosts stay faulty.
fn core_recovers(sim: &mut Cluster) -> Check {
    let core = choose_core(&mut sim.world);
    let healed_at = sim.world.now();
    let clients = sim.world.clients();
    sim.heal(|host| core.contains(&host) || clients.contains(&host));
    sim.world.roster.core = Some(core.clone());
    for at in sim.world.daemons().chain(sim.world.clients()) {
        let wanted = (core.contains(&at) || !sim.world.daemons().contains(&at))
            && !sim.world.roster.retired.contains(&at);
        if wanted && matches!(sim.world.hosts[at].process, Process::None) {
            sim.world.start_at(at, healed_at);
        }
    }
    extend_deadlines(&mut sim.world, healed_at + SETTLED_WITHIN);
    if expectation(&sim.world) == Expectation::Nothing {
        sim.world.coverage.add("losses", "without_liveness", 1);
        sim.run(healed_at + 2 * SECONDS)?;
        return end_load(sim, healed_at);
    }
    let parts = replica_sets(&sim.world).len();
    sim.world.coverage.add("losses", "of_some_groups", u64::from(live_groups(&sim.world).len() < parts));
    let mut within = election_deadline(&sim.world);
    let mut leads = sim.run_until(within, has_leaders)?;
    // Replies delayed before healing can still raise the RTT estimates, and with them the deadline.
    while !leads && election_deadline(&sim.world) > within {
        within = election_deadline(&sim.world);
        let left = (healed_at + within).saturating_sub(sim.world.now());
        leads = sim.run_until(left, has_leaders)?;
    }
    ensure!(leads, Live, "no leader {} ms after the core {core:?} healed: {}", within / MILLIS, sim.world);
    sim.world.coverage.add("live", "leader_after_ms", (sim.world.now() - healed_at) / MILLIS);
    // Postpone the remaining deadlines by the time that elections took beyond `LEADER_WITHIN`, plus the time that
    // lagging replicas need to receive their missing entries.
    let healed_at = healed_at.max(sim.world.now().saturating_sub(LEADER_WITHIN)) + backlog_time(&sim.world);
    extend_deadlines(&mut sim.world, healed_at + SETTLED_WITHIN);
    sim.run(sim.world.now().max(healed_at + HEALED_LOAD_TIME))?;
    end_load(sim, healed_at)?;
    let left = (healed_at + SETTLED_WITHIN).saturating_sub(sim.world.now());
    sim.require(left, "all operations are answered", is_answered)?;
    audit(sim, healed_at)?;
    ensure!(is_answered(&sim.world), Live, "reads after healing have no answer: {}", sim.world);
    let left = (healed_at + SETTLED_WITHIN + adoption_time(&sim.world)).saturating_sub(sim.world.now());
    sim.require(left, "the healed replicas converge", |world| have_converged(world, &core))?;
    sim.world.coverage.add("live", "settled_after_ms", (sim.world.now() - healed_at) / MILLIS);
    no_refusals(&sim.world, healed_at)
}

/// Heals all hosts, and requires replicas, membership and placement to converge.
fn all_recover(sim: &mut Cluster) -> Check {
    let healed_at = sim.world.now();
    sim.heal(|_| true);
    if !sim.world.scenario.is_steady {
        sim.world.record.excuses.healthy = healed_at + SETTLED_WITHIN..u64::MAX;
    }
    sim.world.roster.core = None;
    start_missing_daemons(&mut sim.world);
    if expectation(&sim.world) == Expectation::Nothing {
        sim.run(healed_at + SECONDS)?;
        return await_membership(sim);
    }
    let all: BTreeSet<usize> = sim.world.daemons().collect();
    sim.require(SETTLED_WITHIN, "all replicas converge", |world| have_converged(world, &all))?;
    await_lease_setting(sim)?;
    await_membership(sim)?;
    await_placement(sim)?;
    if sim.world.scenario.splits.is_some() && are_all_live(&sim.world) {
        settle::await_last_plan(sim, |sim| sim.pass(SECONDS))?;
    }
    if sim.world.scenario.has_roles {
        roles::await_roles(sim)?;
    }
    Ok(())
}

/// Stops the clients' workload.
fn end_load(sim: &mut Cluster, healed_at: u64) -> Check {
    sim.world.stop_clients();
    if expectation(&sim.world) == Expectation::Nothing {
        return sim.run(healed_at + 3 * SECONDS);
    }
    Ok(())
}

/// Resolves the writes with unknown outcomes, and reads every key of the live groups.
fn audit(sim: &mut Cluster, healed_at: u64) -> Check {
    let live = live_groups(&sim.world);
    let serves = |key: &u32| sim.world.record.group_of(*key).is_some_and(|id| live.contains_key(&id));
    let keys: Vec<u32> = (0..sim.world.record.keys.len() as u32).filter(serves).collect();
    let ops = &sim.world.record.history.ops;
    let mut tickets = std::mem::take(&mut sim.world.record.tickets);
    tickets.retain(|(op, _)| keys.contains(&ops[*op].key));
    let auditor = sim.world.auditor();
    if let Some(actor) = sim.world.hosts[auditor].actor_mut() {
        actor.read_all(keys.into_iter());
        actor.resolve_all(tickets);
    }
    sim.world.schedule_turn(auditor);
    let left = (healed_at + SETTLED_WITHIN).saturating_sub(sim.world.now());
    sim.run_until(left, is_answered).map(drop)
}

/// Checks that operations on live groups neither failed nor are still pending if they started at least `LEADER_WITHIN`
/// after healing, or at any time in a run without faults or caches.
fn no_refusals(world: &World, healed_at: u64) -> Check {
    use crate::history::Status;
    // A full cache may refuse writes.
    let calm = if world.scenario.is_steady && world.scenario.caches.is_empty() {
        world.record.excuses.healthy.start
    } else {
        healed_at + LEADER_WITHIN
    };
    let live = live_groups(world);
    for (at, op) in world.record.history.ops.iter().enumerate() {
        let group = world.record.group_of(op.key);
        if !group.is_some_and(|group| live.contains_key(&group)) {
            continue;
        }
        let bad = matches!(op.status, Status::Pending | Status::Failed) && op.start >= calm;
        ensure!(!bad, Live, "operation {at} did not succeed in a healed cluster: {op:?}");
    }
    Ok(())
}

fn start_missing_daemons(world: &mut World) {
    for at in world.daemons() {
        if world.hosts[at].daemon().is_none() && !world.roster.retired.contains(&at) {
            world.start_at(at, world.now());
        }
    }
}
