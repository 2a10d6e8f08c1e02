//! All founders lose their state directories while nodes that joined later keep running. The founders must rejoin.

use haystack_core::config::BOOTSTRAP_DELAY;
use haystack_core::mutation::Mutations;
use haystack_kit::Dice;
use haystack_wire::message::directory::Standing;
use slog::{Logger, o};

use crate::check::{Check, Violation, ensure};
use crate::scenario::{Losses, MILLIS, SECONDS};
use crate::shape::{Joiner, Luggage};
use crate::verdict::{self, Looked};
use crate::world::{Setting, World};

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
        let mut world = self.world(seed);
        let mut dice = Dice::new(seed, "wipe");
        let joiners = self.founders..self.founders + JOINERS;
        joiners.clone().for_each(|at| world.start_at(at, 0));
        await_repair(&mut world, "bootstrap")?;
        for at in world.founders() {
            world.retired.insert(at);
            if self.clean_stop {
                ensure!(world.stop(at), Live, "founder {at} cannot be stopped");
            } else {
                world.kill(at);
            }
            await_repair(&mut world, "the loss of a founder")?;
            world.disks[at].life = None;
        }
        if self.survivors == Survivors::Restarted {
            for at in joiners.clone() {
                world.scenario.shape.joiners[at - self.founders].seeds = joiners.clone().collect();
                world.kill(at);
                world.start_at(at, world.queue.now());
                await_repair(&mut world, "the restart of a joiner")?;
            }
        }
        world.run(world.queue.now() + dice.magnitude(10 * MILLIS, 60 * SECONDS))?;
        for at in world.founders() {
            world.retired.remove(&at);
            world.start_at(at, world.queue.now() + dice.range(MILLIS, SECONDS));
        }
        if self.survivors == Survivors::PausedSeeds {
            world.scenario.founder_seeds = joiners.clone().collect();
            joiners.for_each(|at| world.hosts[at].pauses = 1);
            world.run(world.queue.now() + dice.range(5 * SECONDS, 12 * SECONDS))?;
            world.heal(|_| true);
        }
        // The world's own checks fail as soon as any process belongs to a second cluster.
        await_repair(&mut world, "the return of the founders")?;
        verdict::check(&world.record, &mut Looked::default())
    }

    fn world(self, seed: u64) -> World {
        let mut scenario = crate::drill::calm(self.founders, 1, false);
        scenario.bootstrap_delay = BOOTSTRAP_DELAY;
        scenario.losses = Losses::Any;
        scenario.shape.degree = 3;
        scenario.shape.joiners = vec![Joiner { starts: 0, luggage: Luggage::Own, seeds: vec![0] }; JOINERS];
        let load = &mut scenario.load;
        (load.depth, load.think, load.mix) = ((1, 1), SECONDS, [1, 1, 0, 0, 0, 0]);
        let log = Logger::root(slog::Discard, o!());
        World::new(Setting { seed, scenario, mutations: Mutations::none(), log })
    }
}

/// Waits until exactly the expected daemons run, all are members, and every group has at least three replicas, all alive.
fn await_repair(world: &mut World, after: &str) -> Check {
    let repaired = world.reach(STEP_TIMEOUT, |world| {
        let as_expected = |at: usize| match world.hosts[at].daemon() {
            Some(daemon) => !daemon.stopping && daemon.node.standing() == Standing::Member,
            None => world.retired.contains(&at),
        };
        let is_alive = |id| world.nodes().any(|(_, node)| node.id() == id);
        let parts = world.parts();
        world.daemons().all(as_expected)
            && world.has_leaders()
            && world.record.canons.directory().plans().is_empty()
            && parts
                .iter()
                .all(|part| part.replicas.len() >= 3 && part.replicas.iter().copied().all(is_alive))
    })?;
    ensure!(repaired, Live, "the cluster is not repaired after {after}: {}", world.scene());
    Ok(())
}
