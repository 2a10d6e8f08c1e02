//! Directed schedules for the raising of the feature level. Each must pass with any seed.
//!
//! Daemons that report [`NEXT`] stand in for a later release. Their replicas would halt at a level that no release has.

use std::time::Duration;

use haystack_client::core::AdminTarget;
use haystack_core::group::Group;
use haystack_core::mutation::Mutations;
use haystack_wire::level::Level;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::shared::{AUTO_FINALIZE, Change};

use super::shared::configure;
use super::{finish, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::{self, await_verdict};
use crate::scenario::SECONDS;
use crate::world::World;

/// Stands in for the day that a cluster waits.
const DELAY: Duration = Duration::from_secs(20);
const DELAY_NANOS: u64 = DELAY.as_secs() * SECONDS;

const NEXT: Level = Level::new(Level::OLDEST.number() + 1);

fn level(world: &World) -> Level {
    world.record.references.directory().mode().level
}

/// Restarts a daemon, which then reports this level.
fn restart_with(sim: &mut Cluster, at: usize, supported: Level) {
    sim.world.scenario.supported_levels.insert(at, supported);
    sim.world.restart(at);
}

fn require_rollback_possible(sim: &mut Cluster, nanos: u64, situation: &str) -> Check {
    sim.pass(nanos)?;
    let has_halted = sim.world.nodes().any(|(_, node)| node.groups().any(Group::is_halted));
    ensure!(
        level(&sim.world) == Level::OLDEST && !has_halted,
        Configuration,
        "the feature level was raised {situation}"
    );
    Ok(())
}

/// A cluster in which only the last of three members lacks the next level.
fn start_upgrade(seed: u64, mutations: Mutations) -> Result<Cluster, Violation> {
    let mut scenario = scenario(3, 1);
    scenario.supported_levels = [(0, NEXT), (1, NEXT), (2, Level::OLDEST)].into();
    scenario.first_level = Some(Level::OLDEST);
    scenario.finalize_after = DELAY;
    lab::start(seed, scenario, mutations)
}

/// An operator cannot raise the level while a member lacks it.
pub(crate) fn a_level_that_waits_for_all(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start_upgrade(seed, mutations)?;
    // The request must reach a coordinator that has the level itself.
    sim.world.kill(2);
    sim.pass(2 * SECONDS)?;
    sim.world.start_at(2, sim.world.now());
    sim.pass(2 * SECONDS)?;
    // No replica could decode this level, so the command would never be appended. Only the refusal shows the check.
    let raise = Maintenance::RaiseLevel { level: NEXT.number() };
    let is_refused = await_verdict(&mut sim, AdminTarget::Any, raise)? == Some(false);
    ensure!(is_refused, Configuration, "a feature level above what a member supports was not refused");
    require_rollback_possible(&mut sim, SECONDS, "above what a member supports")?;
    finish(&mut sim)
}

/// The level does not rise until all members have supported it for the whole delay, nor while the operator holds it.
pub(crate) fn a_level_that_the_operator_holds(seed: u64, mutations: Mutations) -> Check {
    let mut sim = start_upgrade(seed, mutations)?;
    require_rollback_possible(&mut sim, 2 * DELAY_NANOS, "beside a node of the previous release")?;
    restart_with(&mut sim, 2, NEXT);
    require_rollback_possible(&mut sim, DELAY_NANOS * 3 / 4, "before the delay had passed")?;
    restart_with(&mut sim, 2, Level::OLDEST);
    require_rollback_possible(&mut sim, DELAY_NANOS / 2, "after a rollback")?;
    restart_with(&mut sim, 2, NEXT);
    require_rollback_possible(&mut sim, DELAY_NANOS / 2, "although a rollback had restarted the delay")?;

    let hold = Change::Setting { name: AUTO_FINALIZE.to_owned(), value: Some(0) };
    ensure!(configure(&mut sim, &hold)?, Live, "auto_finalize cannot be turned off");
    require_rollback_possible(&mut sim, 2 * DELAY_NANOS, "although auto_finalize is off")?;
    finish(&mut sim)
}

#[cfg(test)]
mod tests {
    use haystack_core::node::Unready;

    use super::*;
    use crate::lab::administer;

    /// Stops a cluster of the previous release that is at `first`, and starts two of its three hosts with a later one.
    fn upgrade_with_a_dead_member(seed: u64, first: Level) -> Cluster {
        let mut scenario = scenario(3, 2);
        scenario.previous_release = vec![0, 1, 2];
        scenario.first_level = Some(first);
        scenario.finalize_after = DELAY;
        let mut sim = lab::start(seed, scenario, Mutations::default()).unwrap();
        sim.pass(3 * SECONDS).unwrap();
        assert_eq!(level(&sim.world), first);
        sim.world.kill(2);
        sim.world.scenario.previous_release.clear();
        restart_with(&mut sim, 0, NEXT);
        restart_with(&mut sim, 1, NEXT);
        sim
    }

    fn have_readiness(world: &World, readiness: Result<(), Unready>) -> bool {
        world.nodes().filter(|(_, node)| node.readiness() == readiness).count() == 2
    }

    #[test]
    #[ignore = "tests/run long"]
    fn a_dead_member_holds_up_only_the_levels_above_the_oldest() {
        for number in [4, 8] {
            let mut sim = upgrade_with_a_dead_member(number.into(), Level::new(number));
            sim.require(10 * SECONDS, "both nodes are ready", |world| have_readiness(world, Ok(()))).unwrap();
            require_rollback_possible(&mut sim, DELAY_NANOS * 3 / 2, "without a member").unwrap();
        }
    }

    #[test]
    #[ignore = "tests/run long"]
    fn a_level_that_may_hide_keys_is_left_to_the_operator() {
        let first = Level::new(3);
        let mut sim = upgrade_with_a_dead_member(1, first);
        sim.pass(10 * SECONDS).unwrap();
        assert!(have_readiness(&sim.world, Err(Unready::LevelTooLow(first))));
        let raise = Maintenance::RaiseLevel { level: Level::OLDEST.number() };
        let is_done = administer(&mut sim, AdminTarget::Any, raise);
        assert!(is_done.unwrap());
        sim.require(5 * SECONDS, "both nodes are ready", |world| have_readiness(world, Ok(()))).unwrap();
    }
}
