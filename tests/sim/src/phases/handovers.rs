//! Crashes, restarts and splits, one at a time, through which keys must keep their deadlines.

use haystack_kit::Dice;
use haystack_wire::ids::GroupId;

use super::outages::{CLOCKS_KNOWN_WITHIN, exists, has_latest_level, has_minorities, partition_leaders};
use super::restore_power;
use super::workloads::{are_users_idle, check_operations, user_at};
use crate::check::excuses::LATENESS_MAX;
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::operations::expiry;
use crate::quorum::has_leaders;
use crate::scenario::MILLIS;
use crate::scenario::operations::Workload;
use crate::world::World;
use crate::world::host::Process;

/// The keys' times to live are the first multiples of this.
const TTL_STEP: u64 = 900 * MILLIS;
const KEYS: u64 = 10;

/// Writes a key, and reads it just before and after its deadline.
pub(crate) fn follow_key(sim: &mut Cluster, ttl: u64, lateness_max: u64) {
    user_at(sim, sim.world.auditor()).spawn(false, move |mut io| async move {
        let key = expiry::key(io.unique());
        let earliest = io.now() + ttl;
        if io.run(Workload::Expiry, expiry::create(&key, ttl / MILLIS)).await?.then().is_none() {
            return Ok(());
        }
        let due = io.now() + ttl;
        // The workload's checker notices if this read misses the key too early.
        io.sleep(earliest.saturating_sub(io.now() + 50 * MILLIS)).await;
        exists(&mut io, &key).await?;
        io.sleep((due + lateness_max).saturating_sub(io.now())).await;
        ensure!(
            !exists(&mut io, &key).await?,
            Expiry,
            "{key:?} was due at {due}, and has outlived the handovers"
        );
        Ok(())
    });
}

/// Keeps time stamps in flight until `end`.
fn keep_writing(sim: &mut Cluster, end: u64) {
    user_at(sim, sim.world.auditor()).spawn(false, move |mut io| async move {
        while io.now() < end {
            let key = expiry::key(io.unique());
            io.run(Workload::Expiry, expiry::create(&key, 100)).await?;
            io.sleep(40 * MILLIS).await;
        }
        Ok(())
    });
}

/// Orders a split, if the run has an administrator.
fn split(world: &mut World, group: GroupId) {
    let Some(admin) = world.administrators().next() else { return };
    let now = world.hosts[admin].clock.at(world.now());
    if let Process::Admin(administrator) = &mut world.hosts[admin].process {
        administrator.split(now, group);
    }
    world.schedule_turn(admin);
}

/// Replaces one leader after another, and splits a partition, if the cluster can do so without losing a majority.
pub(crate) fn play(sim: &mut Cluster, dice: &mut Dice) -> Check {
    if !has_minorities(&sim.world) || !has_latest_level(&sim.world) {
        return Ok(());
    }
    sim.pass(CLOCKS_KNOWN_WITHIN)?;
    let end = sim.world.now() + KEYS * TTL_STEP;
    // Only a slow network or a slow monotonic clock may lose more time. No more than one handover fits in a step.
    let scenario = &sim.world.scenario;
    let lost = KEYS * (scenario.handover_loss() + TTL_STEP / 1_000_000 * u64::from(scenario.drift));
    (1..=KEYS).for_each(|steps| follow_key(sim, steps * TTL_STEP, LATENESS_MAX.max(lost)));
    if dice.coin() {
        keep_writing(sim, end);
    }
    let mut may_split = true;
    loop {
        sim.pass(TTL_STEP)?;
        if sim.world.now() >= end {
            break;
        }
        let groups = sim.world.record.references.map().into_iter().flat_map(|map| &map.partitions);
        if let Some(group) =
            dice.pick(&Vec::from_iter(groups.map(|it| it.group))).filter(|_| may_split && dice.coin())
        {
            may_split = false;
            split(&mut sim.world, group);
        } else if let Some(host) = dice.pick(&partition_leaders(&sim.world)) {
            sim.cut_power(&[host]);
            sim.pass(dice.below(TTL_STEP))?;
            restore_power(sim)?;
        }
        sim.await_state("all groups have leaders after a handover", has_leaders)?;
        sim.world.coverage.add("operations", "handovers", 1);
    }
    sim.await_state("the keys are read after the handovers", are_users_idle)?;
    check_operations(&sim.world)
}
