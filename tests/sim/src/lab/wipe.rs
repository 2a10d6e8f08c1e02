//! All initial members lose their state directories while later nodes keep running. The wiped nodes must rejoin.

use haystack_core::config::BOOTSTRAP_DELAY;
use haystack_core::mutation::Mutations;
use haystack_kit::Dice;
use haystack_wire::message::directory::Standing;

use super::calm;
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::faults::hosts::stop_daemon;
use crate::quorum::{has_leaders, replica_sets};
use crate::scenario::shape::{Joiner, Provisioning};
use crate::scenario::{Losses, MILLIS, SECONDS};
use crate::verdict::{self, SearchCounts};

const JOINERS: usize = 3;
/// Time limit of each step. The directory replaces a dead replica only after a minute.
const STEP_TIMEOUT: u64 = 180 * SECONDS;

/// One variant of the scenario.
#[derive(Clone, Copy, Debug)]
pub struct Wipe {
    /// The number of initial members.
    pub founders: usize,
    /// Whether the initial members stop gracefully instead of crashing.
    pub clean_stop: bool,
    /// What happens to the joiners while the initial members are down.
    pub survivors: Survivors,
}

/// What happens to the joiners while the initial members are down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survivors {
    /// The joiners keep running.
    Running,
    /// The joiners restart one by one, with seeds that name no initial member.
    Restarted,
    /// The initial members list the joiners as their seeds, but the joiners are paused when the initial members
    /// restart.
    PausedSeeds,
}

impl Wipe {
    /// Runs the scenario and returns the first violation.
    pub fn play(self, seed: u64) -> Option<Violation> {
        crate::run::guarded("wipe", || self.run(seed))
    }

    fn run(self, seed: u64) -> Check {
        let mut sim = self.sim(seed);
        let mut dice = Dice::new(seed, "wipe");
        let joiners = self.founders..self.founders + JOINERS;
        joiners.clone().for_each(|at| sim.world.start_at(at, 0));
        await_repair(&mut sim, "bootstrap")?;
        for at in sim.world.founders() {
            sim.world.roster.retired.insert(at);
            if self.clean_stop {
                ensure!(stop_daemon(&mut sim.world, at), Live, "founder {at} cannot be stopped");
            } else {
                sim.world.kill(at);
            }
            await_repair(&mut sim, "the loss of a founder")?;
            sim.injector.wipe(&mut sim.world, at);
        }
        if self.survivors == Survivors::Restarted {
            for at in joiners.clone() {
                sim.world.scenario.shape.joiners[at - self.founders].seeds = joiners.clone().collect();
                sim.world.kill(at);
                sim.world.start_at(at, sim.world.now());
                await_repair(&mut sim, "the restart of a joiner")?;
            }
        }
        sim.pass(dice.magnitude(10 * MILLIS, 60 * SECONDS))?;
        for at in sim.world.founders() {
            sim.world.roster.retired.remove(&at);
            sim.world.start_at(at, sim.world.now() + dice.range(MILLIS, SECONDS));
        }
        if self.survivors == Survivors::PausedSeeds {
            sim.world.scenario.founder_seeds = joiners.clone().collect();
            joiners.for_each(|at| sim.world.hosts[at].pauses = 1);
            sim.pass(dice.range(5 * SECONDS, 12 * SECONDS))?;
            sim.heal(|_| true);
        }
        // The simulation's own checks fail as soon as any process belongs to a second cluster.
        await_repair(&mut sim, "the return of the founders")?;
        verdict::check(&sim.world.record, &mut SearchCounts::default())
    }

    fn sim(self, seed: u64) -> Cluster {
        let mut scenario = calm(self.founders, 1, false);
        scenario.bootstrap_delay = BOOTSTRAP_DELAY;
        scenario.losses = Losses::Any;
        scenario.shape.degree = 3;
        scenario.shape.joiners =
            vec![Joiner { starts: 0, provisioning: Provisioning::Own, seeds: vec![0] }; JOINERS];
        let load = &mut scenario.load;
        load.depth = (1, 1);
        load.think = SECONDS;
        load.mix = [1, 1, 0, 0, 0, 0];
        Cluster::new(seed, scenario, Mutations::none())
    }
}

/// Waits until exactly the expected daemons run, all are members, and every group has at least three replicas, all alive.
pub(super) fn await_repair(sim: &mut Cluster, after: &str) -> Check {
    sim.require(STEP_TIMEOUT, &format!("the cluster is repaired after {after}"), |world| {
        let as_expected = |at: usize| match world.hosts[at].daemon() {
            Some(daemon) => !daemon.stopping && daemon.node.standing() == Standing::Member,
            None => world.roster.retired.contains(&at),
        };
        let is_alive = |id| world.nodes().any(|(_, node)| node.id() == id);
        let parts = replica_sets(world);
        world.daemons().all(as_expected)
            && has_leaders(world)
            && world.record.references.directory().plans().is_empty()
            && parts
                .iter()
                .all(|part| part.replicas.len() >= 3 && part.replicas.iter().copied().all(is_alive))
    })
}
