//! The last phase of a random run, in which deadlines must hold through handovers and outages.

use super::handovers;
use super::outages::{CLOCKS_KNOWN_WITHIN, Outage, suspend};
use crate::check::Check;
use crate::cluster::Cluster;
use crate::quorum::are_all_live;
use crate::redis::Health;
use crate::scenario::wall_clocks::START_MS;

/// The outages of a random run. Each also shows whether the one before has left a correct origin.
const OUTAGES: usize = 3;

/// Ends a random run with handovers and outages, if it has drawn them and its cluster can survive them.
pub(crate) fn run_interruptions(sim: &mut Cluster) -> Check {
    if !sim.world.scenario.wall_clocks.as_ref().is_some_and(|clocks| clocks.has_outages) {
        return Ok(());
    }
    let is_ready = sim.world.nodes().all(|(_, node)| node.id().is_durable());
    if !is_ready || !are_all_live(&sim.world) {
        return Ok(());
    }
    sim.world.record.excuses.healthy.end = sim.world.now();
    sim.world.record.redis.borrow_mut().health = Health::default();
    let mut dice = sim.world.dice.fork();
    handovers::play(sim, &mut dice)?;
    // All hosts may boot in 1970 once. Neither that outage nor the next can then be measured.
    let is_unset_once = dice.chance(200_000);
    for number in 0..OUTAGES {
        sim.pass(CLOCKS_KNOWN_WITHIN)?;
        let mut outage = Outage::draw(&sim.world, &mut dice);
        if is_unset_once && number == 0 {
            outage.errors = Vec::from_iter(sim.world.daemons().map(|at| (at, -START_MS)));
        }
        outage.delay_max = outage.delay_max.filter(|_| !is_unset_once || number > 1);
        if dice.chance(600_000) {
            suspend(sim, &mut dice)?;
        }
        outage.play(sim)?;
    }
    Ok(())
}
