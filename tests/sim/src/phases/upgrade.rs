//! A rolling upgrade from the previous feature level, amid the faults of the storm.

use haystack_core::directory::finalizer::FINALIZE_AFTER;
use haystack_wire::level::Level;

use crate::check::Check;
use crate::cluster::Cluster;
use crate::faults::hosts::stop_daemon;
use crate::scenario::MILLIS;
use crate::world::host::Process;

/// The pause between two steps of the operator.
const PAUSE: u64 = 200 * MILLIS;

/// Restarts the daemons of the previous release, and then raises the level, unless the cluster will.
/// The storm may end first, or the run at `until`.
pub(super) fn upgrade(sim: &mut Cluster, until: u64) -> Check {
    let now = sim.world.now();
    let ends = (now + sim.world.scenario.storm).min(until);
    let begins = now + sim.world.dice.below(sim.world.scenario.storm / 3);
    sim.run(begins.min(ends))?;
    // From now on, a daemon that starts for any reason has the new release.
    let mut old = std::mem::take(&mut sim.world.scenario.previous_release);
    while sim.world.now() + PAUSE < ends {
        let world = &mut sim.world;
        let admin = world.administrators().start;
        let now = world.hosts[admin].clock.at(world.now());
        if let Some(&at) = old.last() {
            old.pop_if(|_| world.hosts[at].daemon().is_none() || stop_daemon(world, at));
        } else if world.record.references.directory().mode().level == Level::LATEST {
            world.coverage.add("scenario", "upgraded", 1);
            break;
        } else if world.scenario.finalize_after == FINALIZE_AFTER
            && let Process::Admin(administrator) = &mut world.hosts[admin].process
        {
            administrator.finalize_upgrade(now);
            world.schedule_turn(admin);
        }
        sim.pass(PAUSE)?;
    }
    Ok(())
}
