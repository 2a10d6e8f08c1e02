//! All founders lose their state directories while nodes that joined later keep running. The founders must rejoin.

use haystack_core::config::BOOTSTRAP_DELAY;
use haystack_core::mutation::Mutations;
use haystack_kit::Dice;
use haystack_wire::message::directory::Standing;
use slog::{Logger, o};

use crate::check::{Check, Violation, ensure};
use crate::cluster::{Cluster, Setting};
use crate::scenario::{Losses, MILLIS, SECONDS};
use crate::shape::{Joiner, Luggage};
use crate::verdict::{self, Looked};

const JOINERS: usize = 3;
/// Time limit of each step. The directory replaces a dead replica only after a minute.
const STEP_TIMEOUT: u64 = 180 * SECONDS;

/// One variant of the scenario.
#[derive(Clone, Copy, Debug)]
pub struct Wipe {
    /// Number of founders.
    pub founders: usize,
    /// Whether they stop cleanly instead of crashing.
    pub clean_stop: bool,
    /// What happens to the joiners meanwhile.
    pub survivors: Survivors,
}

/// What happens to the joiners while the founders are away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survivors {
    /// They keep running.
    Running,
    /// They restart one by one, with seeds that name no founder.
    Restarted,
    /// They are the founders' seeds, and are paused when the founders return.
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
        joiners.clone().for_each(|at| sim.start_at(at, 0));
        await_repair(&mut sim, "bootstrap")?;
        for at in sim.founders() {
            sim.retired.insert(at);
            if self.clean_stop {
                ensure!(sim.stop(at), Live, "founder {at} cannot be stopped");
            } else {
                sim.kill(at);
            }
            await_repair(&mut sim, "the loss of a founder")?;
            sim.wipe(at);
        }
        if self.survivors == Survivors::Restarted {
            for at in joiners.clone() {
                sim.scenario.shape.joiners[at - self.founders].seeds = joiners.clone().collect();
                sim.kill(at);
                sim.start_at(at, sim.queue.now());
                await_repair(&mut sim, "the restart of a joiner")?;
            }
        }
        sim.run(sim.queue.now() + dice.magnitude(10 * MILLIS, 60 * SECONDS))?;
        for at in sim.founders() {
            sim.retired.remove(&at);
            sim.start_at(at, sim.queue.now() + dice.range(MILLIS, SECONDS));
        }
        if self.survivors == Survivors::PausedSeeds {
            sim.scenario.founder_seeds = joiners.clone().collect();
            joiners.for_each(|at| sim.hosts[at].pauses = 1);
            sim.run(sim.queue.now() + dice.range(5 * SECONDS, 12 * SECONDS))?;
            sim.heal(|_| true);
        }
        // The simulation's own checks fail as soon as any process belongs to a second cluster.
        await_repair(&mut sim, "the return of the founders")?;
        verdict::check(&sim.record, &mut Looked::default())
    }

    fn sim(self, seed: u64) -> Cluster {
        let mut scenario = crate::drill::calm(self.founders, 1, false);
        scenario.bootstrap_delay = BOOTSTRAP_DELAY;
        scenario.losses = Losses::Any;
        scenario.shape.degree = 3;
        scenario.shape.joiners = vec![Joiner { starts: 0, luggage: Luggage::Own, seeds: vec![0] }; JOINERS];
        let load = &mut scenario.load;
        (load.depth, load.think, load.mix) = ((1, 1), SECONDS, [1, 1, 0, 0, 0, 0]);
        let log = Logger::root(slog::Discard, o!());
        Cluster::new(Setting { seed, scenario, mutations: Mutations::none(), log })
    }
}

/// Waits until exactly the expected daemons run, all are members, and every group has at least three replicas, all alive.
fn await_repair(sim: &mut Cluster, after: &str) -> Check {
    let repaired = sim.reach(STEP_TIMEOUT, |sim| {
        let as_expected = |at: usize| match sim.hosts[at].daemon() {
            Some(daemon) => !daemon.stopping && daemon.node.standing() == Standing::Member,
            None => sim.retired.contains(&at),
        };
        let is_alive = |id| sim.nodes().any(|(_, node)| node.id() == id);
        let parts = sim.parts();
        sim.daemons().all(as_expected)
            && sim.has_leaders()
            && sim.record.canons.directory().plans().is_empty()
            && parts
                .iter()
                .all(|part| part.replicas.len() >= 3 && part.replicas.iter().copied().all(is_alive))
    })?;
    ensure!(repaired, Live, "the cluster is not repaired after {after}: {}", sim.scene());
    Ok(())
}
