//! A node stays within its memory budget under heavy writes, and short writes meet their deadline.

use std::cell::Cell;
use std::time::Duration;

use haystack_core::group::Group;
use haystack_core::mutation::Mutations;
use haystack_memory::Use;
use haystack_wire::frame::Class;
use haystack_wire::ids::GroupId;
use haystack_wire::message::plan::{Order, Settings};

use super::{set_paused, submit_order};
use crate::check::{Check, Violation};
use crate::cluster::Cluster;
use crate::history::Status;
use crate::lab;
use crate::scenario::{MILLIS, SECONDS};
use crate::verdict::{self, SearchCounts};
use crate::world::World;

/// The program alone exceeds this ceiling, so a node gets only its guarantee.
const CEILING: u64 = 16 << 20;
const GUARANTEE: u64 = CEILING / 8;
const KEYS: usize = 600;
/// The mean length of a value, and the longest that counts as short.
const VALUE: u64 = 4000;
const SHORT: u64 = 600;
/// The deadline of the Redis port's commands.
const DEADLINE: u64 = 2700 * MILLIS;

/// A cluster whose clients overwrite more than the guarantee in every second.
struct Lab {
    sim: Cluster,
    first_op: usize,
}

impl Lab {
    fn start(nodes: usize, partitions: u32, is_durable: bool) -> Result<Self, Violation> {
        let mut scenario = lab::scenario(nodes, partitions);
        scenario.storage.take_if(|_| !is_durable);
        if let Some(storage) = &mut scenario.storage {
            storage.limits.segment = 1 << 20;
            storage.limits.batch = 64 << 10;
            storage.limits.piece = 4 << 10;
            storage.replays = 0;
        }
        scenario.memory_ceiling = Some(CEILING);
        // The windows shrink with the ceiling, which is a sixteenth of the smallest real one.
        for (class, bytes) in [(Class::Broadcast, 256 << 10), (Class::Bulk, 384 << 10)] {
            let limits = &mut scenario.links.classes[class.index()];
            limits.bytes = bytes;
            limits.message_bytes = bytes;
        }
        scenario.limits.chunk = 32 << 10;
        scenario.limits.window = 256 << 10;
        scenario.limits.gap = 256 << 10;
        scenario.shape.degree = 3;
        scenario.shape.repair_after = Duration::from_secs(2);
        let load = &mut scenario.load;
        load.keys = KEYS;
        load.depth = (8, 8);
        load.think = 15 * MILLIS;
        load.mix = [0, 1, 0, 0, 0, 0];
        load.small = (8, 2 * VALUE);
        load.timeout = (DEADLINE, DEADLINE);
        let sim = lab::start(0, scenario, Mutations::none())?;
        let first_op = sim.world.record.history.ops.len();
        Ok(Self { sim, first_op })
    }

    /// Runs until `reached` holds or `time` has passed, and checks every node's shares at each step.
    fn run(&mut self, time: u64, reached: impl Fn(&World) -> bool) -> Result<bool, Violation> {
        let peak = Cell::new(0);
        let is_reached = self.sim.run_until(time, |world| {
            for (at, node) in world.nodes() {
                let held = node.memory().held(Use::Replication);
                peak.set(peak.get().max(held));
                let logs: u64 = node.groups().map(|group| group.broadcast().log_bytes()).sum();
                let stores = node.groups().filter_map(Group::store);
                let real = logs + stores.map(|store| store.overlays().bytes()).sum::<u64>();
                // A copy keeps what it was granted when other holders grow.
                let serves_copy = node.groups().any(|group| group.broadcast().serves_copy());
                assert!(
                    held.max(real) <= GUARANTEE + if serves_copy { GUARANTEE / 8 } else { 0 },
                    "host {at} holds {real} bytes, and is charged {held}; its links have {}",
                    node.endpoint().memory()
                );
                let records: u64 = node.groups().map(Group::stored_bytes).sum();
                assert!(records <= node.memory().held(Use::Records) + GUARANTEE / 16, "host {at}");
            }
            reached(world)
        })?;
        assert!(peak.get() > GUARANTEE / 8, "the load is too light");
        Ok(is_reached)
    }

    /// A host that has replicas, and is not the coordinator.
    fn victim(&self) -> usize {
        let world = &self.sim.world;
        let follows = |at: &usize| world.replica(*at, GroupId(1)).is_some_and(|own| !own.leads());
        let coordinator = world.leader_of(GroupId::DIRECTORY);
        world.daemons().filter(follows).find(|at| *at != coordinator).unwrap()
    }

    fn finish(mut self) -> Check {
        self.sim.world.stop_clients();
        self.sim.pass(DEADLINE)?;
        let ops = &self.sim.world.record.history.ops[self.first_op..];
        let failed = ops.iter().find(|op| op.length as u64 <= SHORT && !matches!(op.status, Status::Done(_)));
        assert!(failed.is_none(), "a short write missed its deadline: {failed:?}");
        assert!(ops.len() as u64 * VALUE > GUARANTEE, "only {} writes", ops.len());
        verdict::check(&self.sim.world.record, &mut SearchCounts::default())
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn tails_for_a_silent_follower_fit_the_budget_with_many_partitions() -> Check {
    let mut lab = Lab::start(3, 24, true)?;
    let victim = lab.victim();
    set_paused(&mut lab.sim, victim, true);
    lab.run(3 * SECONDS, |_| false)?;
    lab.finish()
}

#[test]
#[ignore = "tests/run simulations"]
fn queues_and_checkpoints_of_slow_disks_fit_the_budget() -> Check {
    let mut lab = Lab::start(3, 1, true)?;
    let victim = lab.victim();
    lab.sim.world.hosts[victim].disk_slowness = 200;
    lab.run(4 * SECONDS, |_| false)?;
    assert!(lab.sim.world.nodes().any(|(_, node)| node.stats().disk_backpressure > 0));
    lab.finish()
}

#[test]
#[ignore = "tests/run simulations"]
fn copies_that_writes_would_outrun_finish_within_the_budget() -> Check {
    for (partitions, is_durable) in [(1, true), (8, false)] {
        let mut lab = Lab::start(4, partitions, is_durable)?;
        submit_order(&mut lab.sim, &Order::Set(Settings { snapshot_rate: 1 << 20, ..Settings::default() }))?;
        let victim = lab.victim();
        lab.sim.world.roster.retired.insert(victim);
        lab.sim.world.kill(victim);
        let was_paced = Cell::new(false);
        let is_repaired = lab.run(20 * SECONDS, |world| {
            let groups = || world.nodes().flat_map(|(_, node)| node.groups());
            was_paced.set(was_paced.get() || groups().any(|group| group.write_rate().is_some()));
            groups().filter(|group| group.store().is_some() && group.votes()).count()
                == 3 * partitions as usize
        })?;
        assert!(is_repaired && was_paced.get(), "{}", lab.sim.world);
        lab.finish()?;
    }
    Ok(())
}
