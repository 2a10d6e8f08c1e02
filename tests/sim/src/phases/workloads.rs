//! The final phases of `--operations` and `--redis` runs.

use std::rc::Rc;
use std::time::Duration;

use haystack_wire::message::backup::IDLE_MAX;
use haystack_wire::message::data::TIMEOUT_MAX_MS;

use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::operations::{User, appends, backups, bank, counters, expiry, large, listings, watches};
use crate::quorum::are_all_live;
use crate::redis::{self, Driver, Health};
use crate::scenario::operations::Workload;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;
use crate::world::host::Process;

/// The time within which tasks must end and watchers must catch up in a healed cluster.
pub(super) const IDLE_WITHIN: u64 = 60 * SECONDS;

/// Extra time allowed for recovering a timed-out lock or freeing an expired key. It far exceeds a tick period.
const SLACK: u64 = 20 * SECONDS;

/// A gateway's timeout is itself an injected fault if it is shorter than this, or than this many delays of a link:
/// contending transactions across partitions may then exceed it.
const HEALTHY_TIMEOUT_MIN: Duration = Duration::from_millis(1_500);
const HEALTHY_TIMEOUT_HOPS: u32 = 300;

pub(crate) fn user_at(sim: &mut Cluster, at: usize) -> &mut User {
    sim.world.schedule_turn(at);
    sim.world.hosts[at].actor_mut().and_then(|actor| actor.user.as_mut()).expect("the client runs")
}

pub(crate) fn are_users_idle(world: &World) -> bool {
    world.clients().filter_map(|at| world.hosts[at].actor()?.user.as_ref()).all(User::is_idle)
}

pub(crate) fn has_backups(world: &World) -> bool {
    world.stores().any(|store| store.overlays().backups().next().is_some())
}

pub(crate) fn await_unlocked(sim: &mut Cluster) -> Check {
    let timeout = u64::from(TIMEOUT_MAX_MS) * MILLIS;
    let is_unlocked =
        sim.run_until(timeout + SLACK, |world| world.stores().all(|store| store.locks().count() == 0))?;
    ensure!(is_unlocked, Unlocked, "keys stay locked in a healed cluster: {}", sim.world);
    let is_clean =
        sim.run_until(SLACK, |world| world.stores().all(|store| store.large_commits().is_empty()))?;
    ensure!(is_clean, Unlocked, "parts or records of large commits remain: {}", sim.world);
    Ok(())
}

/// Checks that the healed cluster releases locks and frees expired keys by itself, and then reads the final state.
pub(crate) fn settle_operations(sim: &mut Cluster) -> Check {
    if sim.world.scenario.operations.is_none() || !are_all_live(&sim.world) {
        return Ok(());
    }
    sim.require(IDLE_WITHIN, "all tasks end", are_users_idle)?;
    await_unlocked(sim)?;
    let ttl = expiry::TTL_MAX_MS * MILLIS;
    let is_freed = sim.run_until(ttl + SLACK, |world| {
        world.stores().all(|store| store.keys().expiring() == redis::flushes::lasting_keys(store))
    })?;
    ensure!(is_freed, Expiry, "expired keys are not freed: {}", sim.world);
    let is_thawed = sim.run_until(IDLE_MAX.as_nanos() as u64 + SLACK, |world| !has_backups(world))?;
    ensure!(is_thawed, Memory, "the states of abandoned backups are not freed: {}", sim.world);

    user_at(sim, sim.world.auditor()).spawn(false, |mut io| async move {
        let appends = io.observed().appends;
        io.mix.timeout = (10 * SECONDS, 10 * SECONDS);
        io.retry(Workload::Counters, counters::audit()).await?;
        io.retry(Workload::Bank, bank::audit()).await?;
        io.retry(Workload::Appends, appends::audit(appends)).await?;
        large::audit(&mut io).await?;
        let backup = backups::take(&mut io, 16 << 10, 0, Rc::default()).await?;
        ensure!(backup.is_ok(), Live, "a backup of the healed cluster fails: {backup:?}");
        listings::list(&mut io, listings::PREFIX.into(), 0).await
    });
    sim.require(IDLE_WITHIN, "the audit ends", are_users_idle)?;
    sim.world.coverage.add("operations", "settled", 1);
    await_watchers(sim)
}

/// Waits until every watcher has reported all changes in the reference logs.
pub(crate) fn await_watchers(sim: &mut Cluster) -> Check {
    await_check(sim, |world| {
        watches::check(&world.record.observed.borrow().watches, &world.record.references, true)
    })
}

/// Repeats a check every second until it passes, or the time for catching up is over.
fn await_check(sim: &mut Cluster, check: impl Fn(&World) -> Check) -> Check {
    let until = sim.world.now() + IDLE_WITHIN;
    while check(&sim.world).is_err() && sim.world.now() < until {
        sim.pass(SECONDS)?;
    }
    check(&sim.world)
}

/// Checks the history that the `--operations` workloads have recorded so far.
pub(crate) fn check_operations(world: &World) -> Check {
    world.record.observed.borrow().check(&world.scenario, &world.record.references, &world.record.excuses)
}

pub(crate) fn await_gateways(sim: &mut Cluster, what: &str) -> Check {
    let is_idle =
        |world: &World, at: usize| matches!(&world.hosts[at].process, Process::Gateway(it) if it.is_idle());
    sim.require(IDLE_WITHIN, &format!("{what} end"), |world| {
        world.gateway_hosts().all(|at| is_idle(world, at))
    })
}

pub(crate) fn for_each_gateway(sim: &mut Cluster, mut visit: impl FnMut(&mut Driver) -> Check) -> Check {
    for at in sim.world.gateway_hosts() {
        sim.world.schedule_turn(at);
        if let Process::Gateway(driver) = &mut sim.world.hosts[at].process {
            visit(driver)?;
        }
    }
    Ok(())
}

/// From now on, no Redis command may fail while the cluster is healthy.
pub(crate) fn require_success(world: &mut World) {
    let scenario = &world.scenario;
    let timeout_min = HEALTHY_TIMEOUT_MIN.max(HEALTHY_TIMEOUT_HOPS * scenario.network.link_delay.1);
    if scenario.redis.is_some_and(|gateways| gateways.timeout < timeout_min) {
        return;
    }
    let is_overfilled = scenario.memory_limit.or(scenario.storm_memory_limit).is_some();
    world.record.redis.borrow_mut().health =
        Health { time: world.record.excuses.healthy.clone(), is_overfilled };
}

/// Checks that every gateway serves after healing, sees a correct final state, and frees its buffers. Also
/// checks that the watcher has seen every write, and the subscribers every message.
pub(crate) fn settle_gateways(sim: &mut Cluster) -> Check {
    if !are_all_live(&sim.world) {
        return Ok(());
    }
    await_unlocked(sim)?;
    let stranded = |world: &World| world.record.redis.borrow().waiters.stranded();
    let are_served = sim.run_until(SLACK, |world| stranded(world).is_none())?;
    ensure!(are_served, Progress, "a client stays blocked after {:?}", stranded(&sim.world));
    await_gateways(sim, "Redis commands")?;
    sim.require(IDLE_WITHIN, "all backups end", are_users_idle)?;
    await_unlocked(sim)?;
    // The locks of crashed clients are gone, so no fault outlasts the deadline for the cluster's recovery.
    sim.run(sim.world.record.excuses.healthy.start.max(sim.world.now()))?;
    require_success(&mut sim.world);
    let mut is_first = true;
    for_each_gateway(sim, |driver| {
        driver.start_audits(std::mem::take(&mut is_first));
        Ok(())
    })?;
    await_gateways(sim, "the gateways' audits")?;
    await_check(sim, |world| world.record.redis.borrow().messages.check())?;
    await_watchers(sim)?;
    for watch in &sim.world.record.observed.borrow().watches {
        redis::events::check(&mut sim.world.record.redis.borrow_mut(), watch)?;
    }
    sim.require(SLACK, "all forwarded units are answered", crate::world::executors::have_answered)?;
    sim.world.coverage.add("redis", "settled", 1);
    for_each_gateway(sim, Driver::close)
}
