//! Measures how long a cluster takes to serve writes and to agree on a coordinator after a fault.

use std::collections::BTreeSet;

use haystack_core::group::Group;
use haystack_wire::ids::GroupId;

use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::history::Status;
use crate::quorum::{live_groups, replica_sets};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// Two heartbeat rounds of 100 ms. Round-trip times in these scenarios are too short to make the rounds longer.
const ELECTION_TIMEOUT: u64 = 200 * MILLIS;
/// The deadline for the first successful write after a fault (docs/internals/consensus.md#election).
const WITHIN: u64 = 4 * ELECTION_TIMEOUT;
/// How long to wait for recovery before giving up.
const TIMEOUT: u64 = 10 * SECONDS;
const STEP: u64 = 5 * MILLIS;

/// Collects the recovery times of one scenario.
#[derive(Default)]
pub(super) struct Stopwatch {
    /// The latest fault: its description, its time, and the index of the first operation after it.
    broke: (&'static str, u64, usize),
    pub(super) told: Vec<String>,
}

impl Stopwatch {
    /// Starts timing the fault `what`, and requires a new write to succeed in time in every partition with a quorum.
    pub(super) fn serves_in_time(&mut self, sim: &mut Cluster, what: &'static str) -> Check {
        self.broke = (what, sim.world.now(), sim.world.record.history.ops.len());
        let live = live_groups(&sim.world);
        let parts = replica_sets(&sim.world).len();
        let groups: Vec<GroupId> =
            live.keys().copied().filter(|group| *group != GroupId::DIRECTORY).collect();
        let mut slowest = 0;
        for group in &groups {
            let first = self.first_write(sim, |_, _, at| at == *group)?;
            slowest = slowest.max(self.in_time(&sim.world, first, &format!("partition {group}"))?);
        }
        let lost = if live.len() < parts { ", those without a majority excepted" } else { "" };
        self.tell(&format!(
            "{what}: a write succeeds after {} ms at the latest in each of {} partitions{lost}",
            slowest / MILLIS,
            groups.len()
        ));
        Ok(())
    }

    /// Starts timing the fault `what`, and requires a new write to succeed in time through every daemon.
    pub(super) fn serves_through_each(&mut self, sim: &mut Cluster, what: &'static str) -> Check {
        self.broke = (what, sim.world.now(), sim.world.record.history.ops.len());
        let mut slowest = 0;
        for at in sim.world.founders() {
            let client = sim.world.clients().start + at;
            let first = self.first_write(sim, |world, number, _| {
                world.hosts[client].actor().is_some_and(|actor| actor.numbers().contains(&number))
            })?;
            slowest = slowest.max(self.in_time(&sim.world, first, &format!("n{}", at + 1))?);
        }
        self.tell(&format!(
            "{what}: a write through each of {} daemons succeeds after {} ms at the latest",
            sim.world.founders().end,
            slowest / MILLIS
        ));
        Ok(())
    }

    fn tell(&mut self, what: &str) {
        self.told.push(format!(
            "{what}; at most {} ms, four election timeouts of two rounds of 100 ms",
            WITHIN / MILLIS
        ));
    }

    fn in_time(&self, world: &World, first: Option<u64>, place: &str) -> Result<u64, Violation> {
        let (what, ..) = self.broke;
        let took = first.unwrap_or(TIMEOUT);
        ensure!(
            took <= WITHIN,
            Live,
            "{what}: a write at {place} succeeds only after {} ms{}: {}",
            took / MILLIS,
            if first.is_none() { " or never" } else { "" },
            world
        );
        Ok(took)
    }

    /// The time from the fault until a new write succeeds. `wanted` filters writes by client number and group.
    fn first_write(
        &mut self,
        sim: &mut Cluster,
        wanted: impl Fn(&World, u32, GroupId) -> bool,
    ) -> Result<Option<u64>, Violation> {
        let (_, since, from) = self.broke;
        loop {
            let ops = sim.world.record.history.ops.iter().skip(from);
            let done = ops.filter(|op| matches!(op.status, Status::Done(_)));
            let done = done.filter(|op| op.group.is_some_and(|group| wanted(&sim.world, op.client, group)));
            if let Some(end) = done.filter_map(|op| op.end).min() {
                return Ok(Some(end - since));
            }
            if sim.world.now() >= since + TIMEOUT {
                return Ok(None);
            }
            sim.pass(STEP)?;
        }
    }

    /// Waits until all connected daemons agree on the active coordinator.
    pub(super) fn coordinated(&mut self, sim: &mut Cluster) -> Check {
        let (what, since, _) = self.broke;
        loop {
            let is_linked =
                |at| sim.world.founders().any(|other| other != at && !sim.world.net.is_cut(at, other));
            let survivors =
                || sim.world.nodes().filter(|(at, _)| sim.world.hosts[*at].runs() && is_linked(*at));
            let named: BTreeSet<_> =
                survivors().map(|(_, node)| node.coordinator().map(|ballot| ballot.node)).collect();
            let held = |group: &Group| group.id() == GroupId::DIRECTORY && group.as_coordinator().is_some();
            let coordinators = survivors().filter(|(_, node)| node.groups().any(held));
            let coordinators: BTreeSet<_> = coordinators.map(|(_, node)| Some(node.id())).collect();
            if named.len() == 1 && named == coordinators {
                break;
            }
            ensure!(
                sim.world.now() < since + TIMEOUT,
                Membership,
                "{what}: the survivors name {named:?}, but the coordinator is {coordinators:?}"
            );
            sim.pass(STEP)?;
        }
        let took = (sim.world.now() - since) / MILLIS;
        self.told.push(format!("{what}: all survivors name the coordinator after {took} ms"));
        Ok(())
    }
}
