//! The harness for scripted scenarios on whole clusters: a cluster under steady load, without random faults.

#[cfg(test)]
mod advice;
pub(crate) mod copies;
pub(crate) mod durable;
pub(crate) mod emptying;
pub(crate) mod failover;
pub(crate) mod forwarding;
pub(crate) mod health;
pub(crate) mod large;
pub(crate) mod levels;
#[cfg(test)]
mod memory;
pub(crate) mod operations;
pub(crate) mod orders;
pub(crate) mod placement;
pub(crate) mod redis;
pub(crate) mod reinstalls;
pub(crate) mod shared;
pub(crate) mod sites;
pub(crate) mod splits;
#[cfg(test)]
mod tolerance;
pub(crate) mod wipe;

use std::time::Duration;

use haystack_client::core::data::{Control, Request};
use haystack_client::core::{AdminTarget, Answer};
use haystack_core::config::StorageLimits;
use haystack_core::mutation::Mutations;
use haystack_wire::ids::GroupId;
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::plan::Order;

use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::phases::placement::await_placement;
use crate::phases::recovery::ask;
use crate::phases::restore_power;
use crate::quorum::{are_all_live, has_leaders, have_converged, is_answered, is_serving};
use crate::scenario::options::{Options, faults};
use crate::scenario::storage::Storage;
use crate::scenario::{Contacts, Load, MICROS, MILLIS, SECONDS, Scenario};
use crate::verdict::{self, SearchCounts};

pub(super) const SEGMENT: u64 = 32 << 10;

/// A durable cluster with small log segments, so that checkpoints and segment reuse happen within a second.
pub(crate) fn scenario(founders: usize, partitions: u32) -> Scenario {
    let mut scenario = calm(founders, partitions, false);
    let limits = StorageLimits {
        segment: SEGMENT,
        batch: 4 << 10,
        log_min: 4 * SEGMENT,
        piece: 256,
        ..StorageLimits::default()
    };
    scenario.storage = Some(Storage { limits, conversion: 1_000_000, has_clock: true, replays: 2_000 });
    scenario.disk = (50 * MICROS, 2 * MILLIS);
    scenario.shape.repair_after = Duration::from_secs(10);
    scenario.admins.administrators = 1;
    scenario.admins.is_scripted = true;
    let load = &mut scenario.load;
    load.clients = 2;
    load.depth = (2, 2);
    load.think = 40 * MILLIS;
    load.mix = [1, 4, 0, 2, 0, 0];
    load.small = (8, 200);
    scenario
}

/// Starts a cluster, and runs it until it has served writes for a second.
pub(crate) fn start(seed: u64, scenario: Scenario, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut sim = Cluster::new(seed, scenario, mutations);
    sim.await_state("the cluster serves", is_serving)?;
    sim.pass(SECONDS)?;
    Ok(sim)
}

fn submit_order(sim: &mut Cluster, order: &Order) -> Check {
    submit_order_to(sim, AdminTarget::Any, order)
}

fn submit_order_to(sim: &mut Cluster, target: AdminTarget, order: &Order) -> Check {
    let latest_plan = sim.world.record.references.orders.latest();
    let request = AdminRequest::Order { order: order.clone(), dry: false };
    let is_done = submit_request(sim, target, &request)?;
    ensure!(is_done, Live, "{order:?} is refused: {}", sim.world);
    sim.world.record.references.orders.check_done(order, latest_plan)
}

/// Retries an admin request until it is done or refused, and returns whether it was done.
fn administer(
    sim: &mut Cluster,
    target: AdminTarget,
    request: impl Into<Control>,
) -> Result<bool, Violation> {
    Ok(await_verdict(sim, target, request)? == Some(true))
}

/// Like [`administer`], but returns `None` if the request was neither done nor refused.
fn await_verdict(
    sim: &mut Cluster,
    target: AdminTarget,
    request: impl Into<Control>,
) -> Result<Option<bool>, Violation> {
    let request = Request::admin(target, request);
    for _ in 0..20 {
        if let Ok(Answer::Admin(reply)) = ask(sim, sim.world.administrators().start, request.clone())?.outcome
        {
            match *reply {
                AdminReply::Done(_) => return Ok(Some(true)),
                AdminReply::Refused(_) => return Ok(Some(false)),
                _ => {}
            }
        }
        sim.pass(200 * MILLIS)?;
    }
    Ok(None)
}

/// Ends a scenario: heals all faults, requires every group to be repaired and writable, reads every key, and checks the
/// clients' history.
fn finish(sim: &mut Cluster) -> Check {
    restore_power(sim)?;
    sim.heal(|_| true);
    sim.await_state("all groups have leaders", |world| are_all_live(world) && has_leaders(world))?;
    sim.world.stop_clients();
    let auditor = sim.world.auditor();
    let keys = 0..sim.world.record.keys.len() as u32;
    sim.world.hosts[auditor].actor_mut().into_iter().for_each(|actor| actor.read_all(keys.clone()));
    sim.world.schedule_turn(auditor);
    await_idle_cluster(sim, 90 * SECONDS)?;
    await_placement(sim)?;
    verdict::check(&sim.world.record, &mut SearchCounts::default())
}

/// A scenario with short round trips, small values and no random faults. With `apart`, each client knows one daemon.
pub(crate) fn calm(founders: usize, partitions: u32, apart: bool) -> Scenario {
    let without = faults().map(str::to_owned).collect();
    let mut scenario = Scenario::draw(1, &Options { without, ..Options::default() });
    let shape = &mut scenario.shape;
    shape.founders = founders;
    shape.partitions = partitions;
    shape.zones = 0;
    shape.degree = if founders > 5 { 3 } else { founders as u32 };
    shape.joiners.clear();
    scenario.bootstrap_in_storm = false;
    scenario.faults.fill(0);
    scenario.crowded_hosts = 0;
    scenario.limits = haystack_core::broadcast::Limits::default();
    scenario.links = haystack_wire::link::Limits::default();
    scenario.network.link_delay = (Duration::from_micros(50), Duration::from_micros(500));
    scenario.network.jitter = Duration::from_micros(50);
    scenario.network.bandwidth = 1_000_000_000;
    scenario.cpu = crate::scenario::Cpu { turn: 5 * MICROS, datagram: MICROS };
    scenario.timer_grid = MILLIS;
    scenario.buffer = 4 << 20;
    scenario.load = Load {
        clients: if apart { founders } else { 3 },
        contacts: if apart { Contacts::Own } else { Contacts::All },
        depth: (16, 16),
        keys: 16 * partitions as usize,
        mix: [0, 1, 0, 0, 0, 0],
        think: 50 * MILLIS,
        small: (8, 16),
        timeout: (500 * MILLIS, 500 * MILLIS),
        ..Load::default()
    };
    scenario
}

/// Cuts every one-way link between initial members for which `keep(from, to)` is false.
fn keep_links(sim: &mut Cluster, keep: impl Fn(usize, usize) -> bool) {
    for from in sim.world.founders() {
        for to in sim.world.founders().filter(|to| *to != from && !keep(from, *to)) {
            sim.world.net.cut(from, to);
        }
    }
}

fn set_paused(sim: &mut Cluster, at: usize, is_paused: bool) {
    sim.world.hosts[at].pauses = u32::from(is_paused);
    sim.world.schedule_turn(at);
}

fn await_idle_cluster(sim: &mut Cluster, within: u64) -> Check {
    let all = sim.world.daemons().collect();
    sim.require(within, "the cluster is idle", |world| is_answered(world) && have_converged(world, &all))
}

fn submit_request(sim: &mut Cluster, target: AdminTarget, request: &AdminRequest) -> Result<bool, Violation> {
    administer(sim, target, request.clone())
}

fn split(sim: &mut Cluster) -> Check {
    submit_order(sim, &Order::Split { group: GroupId(1) })?;
    sim.await_state("the split is in the map", |world| {
        world.record.references.map().is_some_and(|map| map.partitions.len() == 2)
    })
}
