//! Hosts that half work (docs/internals/membership.md#health). An odd seed makes the cluster durable.

#[cfg(test)]
mod advice;

use haystack_client::core::{Answer, Operation};
use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_wire::ids::GroupId;
use haystack_wire::message::health::Fitness;

use super::{calm, finish, scenario, set_paused, start};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::phases::recovery::ask;
use crate::scenario::{Cpu, MICROS, MILLIS, SECONDS, Scenario};
use crate::world::World;

const HOSTS: usize = 3;
const PARTITIONS: u32 = 3;
/// The time within which clients must have recovered, and that over which their rate is then measured.
const RECOVERY: u64 = 15 * SECONDS;
const MEASUREMENT: u64 = 4 * SECONDS;
/// The time between two samples of the roles.
const STEP: u64 = 100 * MILLIS;
/// How long a Redis port may take to drain.
const GRACE_MS: u32 = 3500;
const LOSS: LinkFault = LinkFault::Lossy(300_000);
/// The delay in each direction.
const DELAY: LinkFault = LinkFault::Slow(100 * MILLIS);
/// A processor that the load keeps about a third busy.
const BUSY_CPU: Cpu = Cpu { turn: 20 * MICROS, datagram: 150 * MICROS };

/// A way in which a host is sick.
#[derive(Clone, Copy, Debug)]
enum Sickness {
    /// All its links have this fault, in both directions.
    Links(LinkFault),
    /// It sends nothing to this many of the other daemons.
    Mute(usize),
    /// It receives nothing from them.
    Deaf(usize),
    /// It stands still for 400 ms of each second.
    Freezes,
    /// Its processor is ten times slower.
    Slow,
}

impl Sickness {
    fn set(self, sim: &mut Cluster, sick: &[usize], is_present: bool) {
        let world = &mut sim.world;
        for &at in sick {
            let peers = |count| (1..=count).map(move |step| (at + step) % HOSTS);
            let (links, fault): (Vec<_>, _) = match self {
                Self::Links(fault) => {
                    let others = (0..world.hosts.len()).filter(|other| *other != at);
                    // A link between two sick hosts gets the fault once.
                    let inbound =
                        others.clone().filter(|other| !sick.contains(other)).map(|other| (other, at));
                    (others.map(|other| (at, other)).chain(inbound).collect(), fault)
                }
                Self::Mute(count) => (peers(count).map(|other| (at, other)).collect(), LinkFault::Cut),
                Self::Deaf(count) => (peers(count).map(|other| (other, at)).collect(), LinkFault::Cut),
                Self::Freezes => continue,
                Self::Slow => {
                    world.hosts[at].slowness = if is_present { 10 } else { 1 };
                    continue;
                }
            };
            for (from, to) in links {
                if is_present { world.net.inject(from, to, fault) } else { world.net.revert(from, to, fault) }
            }
        }
    }

    /// Keeps these hosts sick for a while.
    fn last(self, sim: &mut Cluster, sick: &[usize], nanos: u64, roles: &mut Roles) -> Check {
        for step in 0..nanos / STEP {
            if matches!(self, Self::Freezes) {
                sick.iter().for_each(|at| set_paused(sim, *at, step % 10 < 4));
            }
            sim.pass(STEP)?;
            roles.sample(&sim.world);
        }
        Ok(())
    }
}

/// The hosts of the Sentinel primary, the coordinator and the leaders, and how often each has changed.
#[derive(Debug)]
struct Roles {
    hosts: Vec<Option<usize>>,
    moves: Vec<u32>,
}

impl Roles {
    fn of(world: &World) -> Self {
        let hosts = Self::holders(world);
        Self { moves: vec![0; hosts.len()], hosts }
    }

    /// Each role's host, according to a majority of the daemons.
    fn holders(world: &World) -> Vec<Option<usize>> {
        let host_of = |named: Vec<_>| {
            world.founders().find(|at| 2 * named.iter().filter(|it| **it == world.id_at(*at)).count() > HOSTS)
        };
        let primary = host_of(world.nodes().map(|(_, node)| node.sentinel_primary()).collect());
        let leader = |group| {
            host_of(
                world.founders().map(|at| Some(world.replica(at, GroupId(group))?.leader()?.node)).collect(),
            )
        };
        [primary].into_iter().chain((0..=PARTITIONS).map(leader)).collect()
    }

    fn sample(&mut self, world: &World) {
        for (at, host) in Self::holders(world).into_iter().enumerate().filter(|(_, host)| host.is_some()) {
            self.moves[at] += u32::from(std::mem::replace(&mut self.hosts[at], host) != host);
        }
    }
}

/// Clients that wait for each answer, with values of most of a packet.
fn loaded(seed: u64) -> Scenario {
    let mut loaded = calm(HOSTS, PARTITIONS, false);
    if seed % 2 == 1 {
        let Scenario { storage, disk, .. } = scenario(HOSTS, PARTITIONS);
        loaded.storage = storage;
        loaded.disk = disk;
    }
    loaded.shape.repair_after = std::time::Duration::from_secs(600);
    let load = &mut loaded.load;
    load.depth = (3, 3);
    load.think = 20 * MILLIS;
    load.mix = [1, 2, 0, 1, 0, 0];
    load.small = (700, 900);
    load.timeout = (3 * SECONDS, 3 * SECONDS);
    loaded
}

/// Starts a cluster whose daemons all serve Redis clients, and waits until its roles have settled.
fn settled(seed: u64, scenario: Scenario, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut sim = start(seed, scenario, mutations)?;
    sim.world.founders().for_each(|at| set_serving(&mut sim, at, true));
    sim.pass(8 * SECONDS)?;
    ensure!(!Roles::holders(&sim.world).contains(&None), Live, "a role has no holder: {}", sim.world);
    Ok(sim)
}

fn set_serving(sim: &mut Cluster, at: usize, is_serving: bool) {
    let now = sim.world.hosts[at].clock.at(sim.world.now());
    sim.world.hosts[at]
        .daemon_mut()
        .into_iter()
        .for_each(|it| it.node.set_serving(now, is_serving, GRACE_MS));
    sim.world.schedule_turn(at);
}

fn answered(sim: &Cluster) -> usize {
    sim.world.record.history.counts().0
}

/// Makes the Sentinel primary sick, and in a second cluster the coordinator.
fn roles_leave(seed: u64, scenario: &Scenario, sickness: Sickness, mutations: Mutations) -> Check {
    for role in 0..2 {
        let sim = &mut settled(seed, scenario.clone(), mutations)?;
        let mut roles = Roles::of(&sim.world);
        let sick = Vec::from_iter(roles.hosts[role]);
        let before = answered(sim);
        sim.pass(MEASUREMENT)?;
        let healthy = answered(sim) - before;

        sickness.set(sim, &sick, true);
        if matches!(sickness, Sickness::Mute(2) | Sickness::Deaf(2)) {
            // The Redis port of a daemon without any majority withdraws.
            sick.iter().for_each(|at| set_serving(sim, *at, false));
        }
        sickness.last(sim, &sick, RECOVERY, &mut roles)?;
        let holders = Roles::holders(&sim.world);
        let has_left = holders.iter().all(|host| host.is_some_and(|at| !sick.contains(&at)));
        ensure!(has_left, Progress, "with {sickness:?} on host {sick:?}, the roles are at {holders:?}");
        let before = answered(sim);
        sickness.last(sim, &sick, MEASUREMENT, &mut roles)?;
        let rate = answered(sim) - before;
        ensure!(
            10 * rate >= 8 * healthy,
            Progress,
            "with {sickness:?}, {rate} operations succeed instead of {healthy}"
        );
        sickness.set(sim, &sick, false);
        finish(sim)?;
    }
    Ok(())
}

pub(crate) fn a_host_that_loses_packets(seed: u64, mutations: Mutations) -> Check {
    roles_leave(seed, &loaded(seed), Sickness::Links(LOSS), mutations)
}

pub(crate) fn a_host_with_delay(seed: u64, mutations: Mutations) -> Check {
    roles_leave(seed, &loaded(seed), Sickness::Links(DELAY), mutations)
}

pub(crate) fn a_host_with_a_small_mtu(seed: u64, mutations: Mutations) -> Check {
    roles_leave(seed, &loaded(seed), Sickness::Links(LinkFault::DropLarge), mutations)
}

pub(crate) fn a_host_with_one_way_cuts(seed: u64, mutations: Mutations) -> Check {
    let cuts = [Sickness::Mute(1), Sickness::Deaf(1), Sickness::Mute(2), Sickness::Deaf(2)];
    cuts.into_iter().try_for_each(|cut| roles_leave(seed, &loaded(seed), cut, mutations))
}

pub(crate) fn a_host_that_keeps_freezing(seed: u64, mutations: Mutations) -> Check {
    roles_leave(seed, &loaded(seed), Sickness::Freezes, mutations)
}

pub(crate) fn a_host_with_a_tenth_of_a_core(seed: u64, mutations: Mutations) -> Check {
    roles_leave(seed, &Scenario { cpu: BUSY_CPU, ..loaded(seed) }, Sickness::Slow, mutations)
}

/// No role moves, and no node finds itself impaired, if all have the same sickness, the zones are far apart, or the load
/// is too high.
pub(crate) fn hosts_that_are_equally_bad(seed: u64, mutations: Mutations) -> Check {
    let all: Vec<usize> = (0..HOSTS).collect();
    let busy = Scenario { cpu: BUSY_CPU, ..loaded(seed) };
    let mut far = loaded(seed);
    far.shape.zones = HOSTS;
    far.network.link_delay = (std::time::Duration::from_millis(1), std::time::Duration::from_millis(90));
    let mut overloaded = busy.clone();
    overloaded.load.depth = (32, 32);
    overloaded.load.keys = 1024;
    overloaded.load.think = MILLIS;
    overloaded.cpu.datagram *= 2;
    let cases = [
        ("loss", loaded(seed), Sickness::Links(LOSS), &all[..]),
        // A step of a whole election timeout would look like the leader's death.
        ("delay", loaded(seed), Sickness::Links(LinkFault::Slow(50 * MILLIS)), &all),
        ("freezes", loaded(seed), Sickness::Freezes, &all),
        ("slow processors", busy, Sickness::Slow, &all),
        ("distant zones", far, Sickness::Slow, &[]),
        ("overload", overloaded, Sickness::Slow, &[]),
    ];
    for (name, scenario, sickness, sick) in cases {
        let sim = &mut settled(seed, scenario, mutations)?;
        let mut roles = Roles::of(&sim.world);
        sickness.set(sim, sick, true);
        sickness.last(sim, sick, 30 * SECONDS, &mut roles)?;
        sickness.set(sim, sick, false);
        sickness.last(sim, &[], 15 * SECONDS, &mut roles)?;
        let verdicts: Vec<Fitness> = sim.world.nodes().map(|(_, node)| node.fitness()).collect();
        let is_calm =
            roles.moves.iter().all(|moves| *moves == 0) && verdicts.iter().all(|it| *it == Fitness::Fit);
        ensure!(
            is_calm,
            Settle,
            "with {name}, the nodes are {verdicts:?}, and the roles moved {:?} times",
            roles.moves
        );
        finish(sim)?;
    }
    Ok(())
}

/// The highest ballot of each group.
fn ballots(world: &World) -> Vec<Option<u64>> {
    let promised = |group| {
        world
            .founders()
            .filter_map(|at| Some(world.replica(at, GroupId(group))?.broadcast().promised().n))
            .max()
    };
    (0..=PARTITIONS).map(promised).collect()
}

/// Reads keys of all partitions for this long, and requires each answer within half a second.
fn keep_reading(sim: &mut Cluster, nanos: u64) -> Check {
    let end = sim.world.now() + nanos;
    for number in 0.. {
        let start = sim.world.now();
        if start >= end {
            break;
        }
        let get = Operation::Get { key: format!("unwritten{number}").into(), stale: false };
        let outcome = ask(sim, sim.world.administrators().start, get)?.outcome;
        let took = sim.world.now() - start;
        let is_served = matches!(outcome, Ok(Answer::Read { .. })) && took < 500 * MILLIS;
        ensure!(is_served, Progress, "a read ends with {outcome:?} after {} ms", took / MILLIS);
    }
    Ok(())
}

/// Reads continue, and no leader changes, while the disks of a majority are slow or stalled. One such disk loses its leaders.
pub(crate) fn disks_that_are_slow_together(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = Scenario { disk: (MILLIS, MILLIS), ..scenario(HOSTS, PARTITIONS) };
    scenario.shape.repair_after = std::time::Duration::from_secs(600);
    scenario.load.depth = (8, 8);
    let sim = &mut settled(seed, scenario, mutations)?;
    let set_slowness = |sim: &mut Cluster, count: usize, millis: u64| {
        (0..count).for_each(|at| sim.world.hosts[(seed as usize + at) % HOSTS].disk_slowness = millis);
    };
    let before = ballots(&sim.world);
    for (count, millis, seconds) in [(3, 4000, 1), (2, 4000, 1), (3, 1000, 8), (3, 300, 3)] {
        set_slowness(sim, count, millis);
        keep_reading(sim, seconds * SECONDS)?;
        set_slowness(sim, count, 1);
        keep_reading(sim, 10 * SECONDS)?;
        let after = ballots(&sim.world);
        ensure!(
            after == before,
            Settle,
            "{count} disks with syncs of {millis} ms turn {before:?} into {after:?}"
        );
    }
    let slow = sim.world.leading_host();
    sim.world.hosts[slow].disk_slowness = 8000;
    keep_reading(sim, 5 * SECONDS)?;
    let holders = Roles::holders(&sim.world);
    ensure!(!holders[1..].contains(&Some(slow)), Progress, "host {slow} still leads: {holders:?}");
    sim.world.hosts[slow].disk_slowness = 1;
    finish(sim)
}

pub(crate) fn a_host_that_is_sick_every_other_minute(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = loaded(seed);
    scenario.load.think = 2 * SECONDS;
    let sim = &mut settled(seed, scenario, mutations)?;
    let mut roles = Roles::of(&sim.world);
    let sick = Vec::from_iter(roles.hosts[0]);
    for sickness in
        [Sickness::Links(LOSS), Sickness::Links(DELAY), Sickness::Freezes].into_iter().cycle().take(30)
    {
        sickness.set(sim, &sick, true);
        sickness.last(sim, &sick, 60 * SECONDS, &mut roles)?;
        sickness.set(sim, &sick, false);
        sickness.last(sim, &[], 60 * SECONDS, &mut roles)?;
        ensure!(
            roles.moves.iter().all(|moves| *moves <= 3),
            Settle,
            "the roles have moved {:?} times",
            roles.moves
        );
    }
    finish(sim)
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::health::Concern;

    use super::*;

    #[test]
    #[ignore = "tests/run simulations"]
    fn a_leader_whose_long_entries_do_not_arrive_is_replaced_before_daemons_withdraw() {
        for seed in 0..4 {
            let mut scenario = calm(HOSTS, 1, false);
            scenario.load.small = (200_000, 400_000);
            scenario.load.depth = (4, 4);
            scenario.load.think = 300 * MILLIS;
            let sim = &mut start(seed, scenario, Mutations::none()).unwrap();
            let sick = sim.world.leading_host();
            for step in 1..HOSTS {
                sim.world.net.inject(sick, (sick + step) % HOSTS, LinkFault::DropLarge);
            }
            sim.pass(2200 * MILLIS).unwrap();
            let leads = |at| sim.world.replica(at, GroupId(1)).is_some_and(|it| it.leads());
            assert!(sim.world.founders().any(|at| at != sick && leads(at)), "seed {seed}");
        }
    }

    #[test]
    #[ignore = "tests/run simulations"]
    fn a_follower_that_stays_behind_reports_that() {
        let mut scenario = scenario(HOSTS, 1);
        scenario.disk = (MILLIS, MILLIS);
        let sim = &mut start(1, scenario, Mutations::none()).unwrap();
        let slow = (sim.world.leading_host() + 1) % HOSTS;
        let lagging = |world: &World| {
            let lags = |(at, node): &(usize, &haystack_core::node::Node)| {
                let findings = node.metrics(world.hosts[*at].clock.at(world.now())).findings;
                findings.iter().any(|it| it.concern == Concern::Lag)
            };
            world.nodes().filter(lags).map(|(at, _)| at).collect::<Vec<_>>()
        };
        sim.world.hosts[slow].disk_slowness = 1200;
        sim.pass(15 * SECONDS).unwrap();
        assert_eq!(lagging(&sim.world), [slow]);
        sim.world.hosts[slow].disk_slowness = 1;
        sim.pass(10 * SECONDS).unwrap();
        assert_eq!(lagging(&sim.world), [0; 0]);
    }
}
