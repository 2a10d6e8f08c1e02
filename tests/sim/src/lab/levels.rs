//! Directed schedules for the raising of the feature level. Each must pass with any seed.
//!
//! If this release adds no level, the coordinator cannot append [`NEXT`]. The schedules therefore observe the requests for it,
//! and their refusals.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use haystack_client::core::AdminTarget;
use haystack_core::mutation::Mutations;
use haystack_wire::level::Level;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::shared::{AUTO_FINALIZE, Change};
use slog::{Drain, Logger, Never, OwnedKVList, Record, o};

use super::shared::configure;
use super::{finish, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::{await_verdict, is_serving};
use crate::scenario::{SECONDS, Scenario};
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

/// Reads the daemons' logs, and notes whether one has asked for a higher level by itself.
#[derive(Clone, Default)]
struct Requests(Arc<AtomicBool>);

impl Drain for Requests {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        self.0.fetch_or(record.msg().to_string() == "requesting a higher feature level", Ordering::Relaxed);
        Ok(())
    }
}

impl Requests {
    /// Whether there has been a request since the last call.
    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }

    fn require_none(&self, sim: &mut Cluster, nanos: u64, situation: &str) -> Check {
        sim.pass(nanos)?;
        ensure!(
            level(&sim.world) == Level::OLDEST && !self.take(),
            Configuration,
            "a higher feature level was requested {situation}"
        );
        Ok(())
    }
}

fn start(seed: u64, scenario: Scenario, mutations: Mutations) -> Result<(Cluster, Requests), Violation> {
    let requests = Requests::default();
    let mut sim = Cluster::new(seed, scenario, mutations);
    sim.world.setup.log = Logger::root(requests.clone(), o!());
    sim.await_state("the cluster serves", is_serving)?;
    sim.pass(SECONDS)?;
    Ok((sim, requests))
}

/// A cluster in which only the last of three members lacks the next level.
fn start_upgrade(seed: u64, mutations: Mutations) -> Result<(Cluster, Requests), Violation> {
    let mut scenario = scenario(3, 1);
    scenario.supported_levels = [(0, NEXT), (1, NEXT), (2, Level::OLDEST)].into();
    scenario.first_level = Some(Level::OLDEST);
    scenario.finalize_after = DELAY;
    start(seed, scenario, mutations)
}

/// An operator cannot raise the level while a member lacks it.
pub(crate) fn a_level_that_waits_for_all(seed: u64, mutations: Mutations) -> Check {
    let (mut sim, requests) = start_upgrade(seed, mutations)?;
    // The request must reach a coordinator that has the level itself.
    sim.world.kill(2);
    sim.pass(2 * SECONDS)?;
    sim.world.start_at(2, sim.world.now());
    sim.pass(2 * SECONDS)?;
    let raise = Maintenance::RaiseLevel { level: NEXT.number() };
    let is_refused = await_verdict(&mut sim, AdminTarget::Any, raise)? == Some(false);
    ensure!(is_refused, Configuration, "a feature level above what a member supports was not refused");
    requests.require_none(&mut sim, SECONDS, "above what a member supports")?;
    finish(&mut sim)
}

/// The level does not rise until all members have supported it for the whole delay, nor while the operator holds it.
pub(crate) fn a_level_that_the_operator_holds(seed: u64, mutations: Mutations) -> Check {
    let (mut sim, requests) = start_upgrade(seed, mutations)?;
    requests.require_none(&mut sim, 2 * DELAY_NANOS, "beside a node of the previous release")?;
    restart_with(&mut sim, 2, NEXT);
    requests.require_none(&mut sim, DELAY_NANOS * 3 / 4, "before the delay had passed")?;
    restart_with(&mut sim, 2, Level::OLDEST);
    requests.require_none(&mut sim, DELAY_NANOS / 2, "after a rollback")?;
    restart_with(&mut sim, 2, NEXT);
    requests.require_none(&mut sim, DELAY_NANOS / 2, "although a rollback had restarted the delay")?;

    let hold = Change::Setting { name: AUTO_FINALIZE.to_owned(), value: Some(0) };
    ensure!(configure(&mut sim, &hold)?, Live, "auto_finalize cannot be turned off");
    requests.require_none(&mut sim, 2 * DELAY_NANOS, "although auto_finalize is off")?;

    let release = Change::Setting { name: AUTO_FINALIZE.to_owned(), value: None };
    ensure!(configure(&mut sim, &release)?, Live, "auto_finalize cannot be turned on");
    sim.pass(DELAY_NANOS / 4)?;
    ensure!(requests.take(), Live, "the next feature level was not requested once auto_finalize was on");
    finish(&mut sim)
}

#[cfg(test)]
mod tests {
    use haystack_core::node::Unready;
    use haystack_wire::message::shared::{User, UserEntry};

    use super::*;
    use crate::lab::administer;

    /// Stops a cluster of the previous release that is at `first`, and starts two of its three hosts with a later one.
    fn upgrade_with_a_dead_member(seed: u64, first: Level) -> (Cluster, Requests) {
        let mut scenario = scenario(3, 2);
        scenario.previous_release = vec![0, 1, 2];
        scenario.first_level = Some(first);
        scenario.finalize_after = DELAY;
        let (mut sim, requests) = start(seed, scenario, Mutations::default()).unwrap();
        sim.pass(3 * SECONDS).unwrap();
        assert_eq!(level(&sim.world), first);
        sim.world.kill(2);
        sim.world.scenario.previous_release.clear();
        restart_with(&mut sim, 0, NEXT);
        restart_with(&mut sim, 1, NEXT);
        (sim, requests)
    }

    fn have_readiness(world: &World, readiness: Result<(), Unready>) -> bool {
        world.nodes().filter(|(_, node)| node.readiness() == readiness).count() == 2
    }

    #[test]
    #[ignore = "tests/run long"]
    fn a_dead_member_holds_up_only_the_levels_above_the_oldest() {
        for number in [4, 8] {
            let (mut sim, requests) = upgrade_with_a_dead_member(number.into(), Level::new(number));
            sim.require(10 * SECONDS, "both nodes are ready", |world| have_readiness(world, Ok(()))).unwrap();
            assert!(requests.take(), "the nodes have asked for the oldest level");
            requests.require_none(&mut sim, DELAY_NANOS * 3 / 2, "without a member").unwrap();
        }
    }

    #[test]
    fn no_user_is_suspended_while_a_member_could_not_decode_that() {
        let (mut sim, _) = start_upgrade(1, Mutations::none()).unwrap();
        // The change must reach a coordinator that has the level itself.
        sim.world.kill(2);
        sim.pass(2 * SECONDS).unwrap();
        for is_suspended in [true, false] {
            let user = User {
                name: "shop".to_owned(),
                hashes: vec!["1".to_owned()],
                is_suspended,
                ..User::default()
            };
            let new = Some(UserEntry { user, replaces: None });
            let change = Change::User { name: "shop".to_owned(), expected: None, new };
            assert_eq!(await_verdict(&mut sim, AdminTarget::Any, change).unwrap(), Some(!is_suspended));
        }
    }

    #[test]
    #[ignore = "tests/run long"]
    fn a_level_that_may_hide_keys_is_left_to_the_operator() {
        let first = Level::new(3);
        let (mut sim, _) = upgrade_with_a_dead_member(1, first);
        sim.pass(10 * SECONDS).unwrap();
        assert!(have_readiness(&sim.world, Err(Unready::LevelTooLow(first))));
        let raise = Maintenance::RaiseLevel { level: Level::OLDEST.number() };
        let is_done = administer(&mut sim, AdminTarget::Any, raise);
        assert!(is_done.unwrap());
        sim.require(5 * SECONDS, "both nodes are ready", |world| have_readiness(world, Ok(()))).unwrap();
    }
}
