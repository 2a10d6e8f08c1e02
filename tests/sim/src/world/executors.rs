//! Pairs gateways with daemons, whose forwarded units they run. The two fail separately, unlike the threads of a daemon.

use haystack_wire::Instant;
use haystack_wire::message::forward::Forwarded;

use super::World;
use super::daemon::Daemon;
use super::host::Process;
use crate::check::{Check, ensure};
use crate::redis::Driver;

/// The hosts of each daemon that has an executor, and of that executor.
fn pairs(world: &World) -> impl Iterator<Item = (usize, usize)> + use<> {
    world.daemons().zip(world.gateway_hosts()).take(world.scenario.redis.map_or(0, |it| it.executors))
}

/// Handles start over with each node, so late answers for an earlier one must not match them.
fn generation(world: &World, daemon: usize) -> u64 {
    u64::from(world.hosts[daemon].boot) << 48
}

/// Passes forwarded units from a node to its executor, and their answers back.
pub(crate) fn exchange(world: &mut World, at: usize, now: Instant, daemon: &mut Daemon) {
    let Some((_, gateway)) = pairs(world).nth(at) else { return };
    let generation = generation(world, at);
    let node = &mut daemon.node;
    for (handle, report) in daemon.reports.drain(..) {
        node.answer_forwarded(now, handle ^ generation, report);
    }
    let Process::Gateway(driver) = &mut world.hosts[gateway].process else { return node.set_executor(false) };
    node.set_executor(!daemon.stopping);
    while let Some(unit) = node.poll_forwarded() {
        let handle = unit.handle ^ generation;
        driver.inbox.unanswered.insert(handle);
        driver.inbox.unread.push(Forwarded { handle, ..unit });
    }
    if !driver.inbox.unread.is_empty() {
        world.schedule_turn(gateway);
    }
}

pub(crate) fn start_units(driver: &mut Driver, now: Instant) {
    for unit in driver.inbox.unread.drain(..) {
        driver.threads.gateway(driver.pool.gateway_of(unit.group)).handle_forwarded(now, unit);
    }
}

pub(crate) fn send_reports(world: &mut World, at: usize, driver: &mut Driver) -> Check {
    let Some((host, _)) = pairs(world).find(|(_, gateway)| *gateway == at) else { return Ok(()) };
    let reports = driver.threads.gateways().flat_map(|gateway| std::iter::from_fn(|| gateway.poll_report()));
    for (handle, report) in reports {
        ensure!(driver.inbox.unanswered.remove(&handle), Integrity, "a forwarded unit was answered twice");
        world.coverage.add("redis", if report.is_some() { "units_reported" } else { "units_abandoned" }, 1);
        if let Some(daemon) = world.hosts[host].daemon_mut() {
            daemon.reports.push((handle, report));
            world.schedule_turn(host);
        }
    }
    Ok(())
}

pub(crate) fn have_answered(world: &World) -> bool {
    !world
        .hosts
        .iter()
        .any(|host| matches!(&host.process, Process::Gateway(it) if !it.inbox.unanswered.is_empty()))
}
