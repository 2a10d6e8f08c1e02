//! Directed schedules for the raising of the feature level without an operator. Each must pass with any seed.

use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_wire::level::Level;
use haystack_wire::message::shared::{AUTO_FINALIZE, Change};

use super::shared::configure;
use super::{finish, scenario};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::scenario::SECONDS;
use crate::world::World;

/// Stands in for the day that a cluster waits.
const DELAY: Duration = Duration::from_secs(20);
const DELAY_NANOS: u64 = DELAY.as_secs() * SECONDS;

fn level(world: &World) -> Level {
    world.record.references.directory().mode().level
}

/// Restarts a daemon, after which exactly the hosts in `old` have the previous release.
fn restart(sim: &mut Cluster, at: usize, old: &[usize]) {
    sim.world.scenario.previous_release = old.to_vec();
    sim.world.restart(at);
}

fn require_rollback_possible(sim: &mut Cluster, nanos: u64, situation: &str) -> Check {
    sim.pass(nanos)?;
    ensure!(level(&sim.world) == Level::OLDEST, Configuration, "the feature level was raised {situation}");
    Ok(())
}

/// The level rises only after all members have supported it for the whole delay, and not while the operator holds it.
pub(crate) fn a_level_that_rises_by_itself(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(3, 1);
    scenario.previous_release = vec![2];
    scenario.finalize_after = DELAY;
    let mut sim = lab::start(seed, scenario, mutations)?;
    require_rollback_possible(&mut sim, 2 * DELAY_NANOS, "beside a node of the previous release")?;
    restart(&mut sim, 2, &[]);
    require_rollback_possible(&mut sim, DELAY_NANOS * 3 / 4, "before the delay had passed")?;
    restart(&mut sim, 2, &[2]);
    require_rollback_possible(&mut sim, DELAY_NANOS / 2, "after a rollback")?;
    restart(&mut sim, 2, &[]);
    require_rollback_possible(&mut sim, DELAY_NANOS / 2, "although a rollback had restarted the delay")?;

    let set = |value| Change::Setting { name: AUTO_FINALIZE.to_owned(), value };
    ensure!(configure(&mut sim, &set(Some(0)))?, Live, "auto_finalize cannot be turned off");
    require_rollback_possible(&mut sim, 2 * DELAY_NANOS, "although auto_finalize is off")?;
    ensure!(configure(&mut sim, &set(None))?, Live, "auto_finalize cannot be turned on");
    sim.require(5 * SECONDS, "the level rises", |world| level(world) == Level::LATEST)?;
    finish(&mut sim)
}

#[cfg(test)]
mod tests {
    use haystack_client::core::AdminTarget;
    use haystack_client::core::data::Request;
    use haystack_client::{Error, Refusal};
    use haystack_core::node::Unready;
    use haystack_wire::ids::Slot;
    use haystack_wire::message::data::Query;
    use haystack_wire::message::maintenance::Maintenance;

    use super::*;
    use crate::lab::administer;

    /// Stops a cluster of the previous release that is at `first`, and starts two of its three hosts with this release.
    fn upgrade_with_a_dead_member(seed: u64, first: Level) -> Cluster {
        let mut scenario = scenario(3, 2);
        scenario.previous_release = vec![0, 1, 2];
        scenario.first_level = Some(first);
        scenario.finalize_after = DELAY;
        let mut sim = lab::start(seed, scenario, Mutations::default()).unwrap();
        sim.pass(3 * SECONDS).unwrap();
        assert_eq!(level(&sim.world), first);
        sim.world.kill(2);
        restart(&mut sim, 0, &[]);
        restart(&mut sim, 1, &[]);
        sim
    }

    fn have_readiness(world: &World, readiness: Result<(), Unready>) -> bool {
        world.nodes().filter(|(_, node)| node.readiness() == readiness).count() == 2
    }

    #[test]
    fn a_dead_member_holds_up_only_the_levels_above_the_oldest() {
        for number in [4, 7] {
            let mut sim = upgrade_with_a_dead_member(number.into(), Level::new(number));
            sim.require(10 * SECONDS, "both nodes are ready", |world| have_readiness(world, Ok(()))).unwrap();
            require_rollback_possible(&mut sim, DELAY_NANOS * 3 / 2, "without a member").unwrap();
        }
    }

    #[test]
    fn a_level_that_may_hide_keys_is_left_to_the_operator() {
        let first = Level::new(3);
        let mut sim = upgrade_with_a_dead_member(1, first);
        sim.pass(10 * SECONDS).unwrap();
        assert!(have_readiness(&sim.world, Err(Unready::LevelTooLow(first))));
        let census = |sim: &mut Cluster| {
            let query = Request::Query(Query::Census { slot: Slot(0) });
            let at = sim.world.administrators().start;
            let now = sim.world.hosts[at].clock.at(sim.world.now());
            let due = now + Duration::from_secs(5);
            sim.world.hosts[at].client_mut().unwrap().submit(now, query, due).unwrap();
            sim.world.schedule_turn(at);
            sim.pass(5 * SECONDS).unwrap();
            sim.world.hosts[at].client_mut().unwrap().poll_completion().unwrap().outcome.map(drop)
        };
        assert_eq!(census(&mut sim), Err(Error::Refused(Refusal::Malformed)));

        let raise = Maintenance::RaiseLevel { level: Level::OLDEST.number() };
        let is_done = administer(&mut sim, AdminTarget::Any, raise);
        assert!(is_done.unwrap());
        sim.require(5 * SECONDS, "both nodes are ready", |world| have_readiness(world, Ok(()))).unwrap();
        assert_eq!(census(&mut sim), Ok(()));
    }
}
