//! Schedules and completes the daemons' disk writes.

use haystack_core::node::Lsn;
use haystack_core::storage::Lane;

use super::Cluster;
use crate::check::medium::Ledger;
use crate::check::{Check, ensure};
use crate::disk::Files;
use crate::faults::Injector;
use crate::monitor::media::replay_medium;
use crate::scenario::MILLIS;
use crate::world::daemon::Daemon;
use crate::world::host::Process;
use crate::world::{Event, World};

/// Delivers finished disk jobs to a daemon, and schedules its new ones.
pub(super) fn drive_disk(
    world: &mut World,
    injector: &mut Injector,
    at: usize,
    daemon: &mut Daemon,
) -> Check {
    let local = world.hosts[at].clock.at(world.queue.now());
    for completion in std::mem::take(&mut daemon.completions) {
        daemon.node.handle_disk(local, completion);
    }
    while let Some(job) = daemon.node.poll_disk(local) {
        let lane = job.lane();
        ensure!(daemon.jobs[lane as usize].replace(job).is_none(), Assertion, "two jobs on lane {lane:?}");
        let host = &mut world.hosts[at];
        if lane == Lane::Background && host.stalls_background {
            daemon.disk_faults.longest_job = u64::MAX;
            continue;
        }
        host.impact.slow_writes += u64::from(host.disk_slowness > 1);
        let stall = host.disk_stalled_until.saturating_sub(world.queue.now());
        if stall > 0 {
            world.coverage.add("fault", "stalled_writes", 1);
        }
        let takes =
            stall + world.dice.range(world.scenario.disk.0, world.scenario.disk.1) * host.disk_slowness;
        daemon.disk_faults.longest_job = daemon.disk_faults.longest_job.max(takes);
        world
            .queue
            .push(world.queue.now() + takes, Event::Written { host: at as u16, boot: host.boot, lane });
        injector.aim_at_job(world, at, lane, takes);
    }
    Ok(())
}

/// Writes a daemon's copy of the shared configuration. A write ends in a later turn, and is lost if the daemon dies first.
pub(super) fn store_shared(world: &mut World, at: usize, daemon: &mut Daemon) {
    let now = world.now();
    if let Some((shared, _)) = daemon.storing.take_if(|(_, end)| *end <= now) {
        daemon.node.handle_shared_stored(world.hosts[at].clock.at(now), shared.version);
        world.disks[at].shared = shared;
    }
    if daemon.storing.is_none() && !std::sync::Arc::ptr_eq(daemon.node.shared(), &world.disks[at].shared) {
        let takes = world.dice.magnitude(MILLIS, 300 * MILLIS);
        daemon.storing = Some((daemon.node.shared().clone(), now + takes));
    }
}

/// Runs a lane's pending job against the simulated disk.
pub(super) fn complete_job(sim: &mut Cluster, at: usize, lane: Lane) -> Check {
    let Some(daemon) = sim.world.hosts[at].daemon_mut() else { return Ok(()) };
    let Some(job) = daemon.jobs[lane as usize].take() else { return Ok(()) };
    let files = &mut sim.world.disks[at].files;
    let was_armed = files.fails_sync;
    daemon.completions.push(job.run(&mut Files(files)));
    daemon.disk_faults.has_failed_sync |= was_armed && !files.fails_sync;
    if sim.world.disks[at].files.fuse == Some(0) {
        sim.cut_power(&[at]);
    }
    sim.world.schedule_turn(at);
    sim.world.disks[at].touch();
    let is_watched = sim.world.disks[at].ledger.as_ref().is_some_and(Ledger::is_watching);
    if is_watched && lane == Lane::Log || sim.world.dice.chance(sim.world.scenario.storage().replays) {
        replay_medium(&mut sim.world, at)
    } else {
        Ok(())
    }
}

pub(super) fn complete_identity_write(sim: &mut Cluster, at: usize, lsn: u64) -> Check {
    let Cluster { world, monitor, .. } = sim;
    let now = world.queue.now();
    let host = &mut world.hosts[at];
    let local = host.clock.at(now);
    let Process::Daemon(daemon) = &mut host.process else { return Ok(()) };
    while let Some((number, bytes)) = daemon.writing.pop_front_if(|(number, _)| number.0 <= lsn) {
        world.disks[at].write_identity(&bytes);
        daemon.node.handle_persisted(local, number);
    }
    if let Some(cluster) = world.disks[at].cluster().filter(|_| !world.roster.copies.contains(&at)) {
        monitor.clusters.note(&host.name, cluster)?;
    }
    world.schedule_turn(at);
    Ok(())
}

/// Schedules the completion of a write of the identity file.
pub(super) fn begin_identity_write(world: &mut World, at: usize, lsn: Lsn) {
    let (least, most) = world.scenario.disk;
    let host = &mut world.hosts[at];
    let takes = world.dice.range(least, most) * host.disk_slowness;
    host.impact.slow_writes += u64::from(host.disk_slowness > 1);
    host.disk_free_at = host.disk_free_at.max(world.queue.now()) + takes;
    world.queue.push(host.disk_free_at, Event::Persisted { host: at as u16, boot: host.boot, lsn: lsn.0 });
}
