//! Where drills take place: a founded cluster under steady writes, and a stopwatch.

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_core::group::Group;
use haystack_core::mutation::Mutations;
use haystack_wire::ids::GroupId;
use slog::{Logger, o};

use crate::check::{Check, Violation, ensure};
use crate::cluster::{Cluster, Setting};
use crate::history::Status;
use crate::run::Options;
use crate::scenario::{Contacts, Load, MICROS, MILLIS, SECONDS, Scenario};
use crate::verdict::{self, Looked};

/// Two rounds of 100 ms; the round trips here are too short to stretch them.
const ELECTION_TIMEOUT: u64 = 200 * MILLIS;
/// A write succeeds again within four of them (docs/internals/consensus.md#election).
const WITHIN: u64 = 4 * ELECTION_TIMEOUT;
/// How long a drill goes on looking before it gives up.
const PATIENCE: u64 = 10 * SECONDS;
const STEP: u64 = 5 * MILLIS;

/// A founded cluster, and what was measured.
pub(super) struct Stand {
    sim: Cluster,
    apart: bool,
    /// What broke last, when, and the first operation after it.
    broke: (&'static str, u64, usize),
    pub(super) told: Vec<String>,
}

/// A calm scenario: short round trips, small values, no fault by chance.
pub(crate) fn calm(founders: usize, partitions: u32, apart: bool) -> Scenario {
    let without = crate::run::faults().map(str::to_owned).collect();
    let mut scenario = Scenario::draw(1, &Options { without, ..Options::default() });
    let shape = &mut scenario.shape;
    (shape.founders, shape.partitions, shape.zones) = (founders, partitions, 0);
    shape.degree = if founders > 5 { 3 } else { founders as u32 };
    shape.joiners.clear();
    scenario.founding_in_storm = false;
    scenario.faults.fill(0);
    scenario.limits = haystack_core::broadcast::Limits::default();
    scenario.links = haystack_wire::link::Limits::default();
    scenario.network.link_delay = (Duration::from_micros(50), Duration::from_micros(500));
    scenario.network.jitter = Duration::from_micros(50);
    scenario.network.bandwidth = 1_000_000_000;
    scenario.cpu = crate::scenario::Cpu { turn: 5 * MICROS, datagram: MICROS };
    scenario.timer_grid = MILLIS;
    scenario.buffer = 4 << 20;
    scenario.load = Load {
        clients: if apart { founders } else { 3 },
        contacts: if apart { Contacts::Own } else { Contacts::All },
        depth: (16, 16),
        keys: 16 * partitions as usize,
        mix: [0, 1, 0, 0, 0, 0],
        think: 50 * MILLIS,
        small: (8, 16),
        large: (0, 0),
        patience: (500 * MILLIS, 500 * MILLIS),
        resolve: 0,
        close: 0,
    };
    scenario
}

impl Stand {
    pub(super) fn new(founders: usize, partitions: u32, apart: bool) -> Result<Self, Violation> {
        let scenario = calm(founders, partitions, apart);
        let log = Logger::root(slog::Discard, o!());
        let mut sim = Cluster::new(Setting { seed: 1, scenario, mutations: Mutations::none(), log });
        let serves = sim.reach(3 * SECONDS, Cluster::serves)?;
        ensure!(serves, Live, "the cluster does not serve after 3 s: {}", sim.scene());
        // Everybody has met everybody, and every partition has taken writes.
        sim.run(sim.queue.now() + 2 * SECONDS)?;
        let mut stand = Self { sim, apart, broke: ("", 0, 0), told: Vec::new() };
        if apart {
            stand.part_clients();
            stand.pass(SECONDS)?;
        }
        Ok(stand)
    }

    /// Each client reaches only the daemon of its number.
    fn part_clients(&mut self) {
        let (founders, auditor) = (self.sim.founders(), self.sim.auditor());
        for (number, client) in self.sim.clients().enumerate().filter(|(_, client)| *client != auditor) {
            for at in founders.clone().filter(|at| *at != number) {
                self.sim.net.cut_both(client, at);
            }
        }
    }

    /// The host of a group's leader.
    pub(super) fn leader(&self, group: GroupId) -> Result<usize, Violation> {
        let leads = |replica: &Group| replica.id() == group && replica.leads();
        let found = self.sim.nodes().find(|(_, node)| node.groups().any(leads));
        ensure!(found.is_some(), Live, "group {group} has no leader before anything broke");
        Ok(found.map_or(0, |(at, _)| at))
    }

    /// The founder after `at`.
    pub(super) fn other(&self, at: usize) -> usize {
        (at + 1) % self.sim.founders().end
    }

    /// Whether a founder has a replica of the directory.
    pub(super) fn directs(&self, at: usize) -> bool {
        self.sim.replica(at, GroupId::DIRECTORY).is_some()
    }

    /// All founders, from `first` on.
    pub(super) fn row_from(&self, first: usize) -> Vec<usize> {
        let count = self.sim.founders().end;
        (0..count).map(|step| (first + step) % count).collect()
    }

    /// Cuts every direction between founders that `cut` names.
    pub(super) fn cut_ways(&mut self, cut: impl Fn(usize, usize) -> bool) {
        for from in self.sim.founders() {
            for to in self.sim.founders().filter(|to| *to != from && cut(from, *to)) {
                self.sim.net.cut(from, to);
            }
        }
    }

    /// Cuts every pair of founders but those that `keep` names.
    pub(super) fn cut_all_but(&mut self, keep: impl Fn(usize, usize) -> bool) {
        self.cut_ways(|a, b| !keep(a, b));
    }

    /// Everything arrives twice from now on.
    pub(super) fn duplicate_all(&mut self) {
        let mut network = self.sim.scenario.network.healthy();
        (network.duplication, network.reorder_window) = (1.0, Duration::from_millis(1));
        self.sim.net.faults = network;
    }

    /// All founders reach each other again.
    pub(super) fn heal(&mut self) {
        let founders = self.sim.founders();
        self.sim.net.reset_links(|host| founders.contains(&host));
    }

    pub(super) fn kill(&mut self, at: usize) {
        self.sim.kill(at);
    }

    pub(super) fn pause(&mut self, at: usize, still: bool) {
        self.sim.hosts[at].pauses = u32::from(still);
        self.sim.schedule_turn(at);
    }

    pub(super) fn pass(&mut self, nanos: u64) -> Check {
        self.sim.run(self.sim.queue.now() + nanos)
    }

    /// The stopwatch starts.
    pub(super) fn breaks(&mut self, what: &'static str) -> Check {
        self.broke = (what, self.sim.queue.now(), self.sim.record.history.ops.len());
        Ok(())
    }

    /// In every partition that can live, a write that was begun after the break succeeds in time.
    pub(super) fn serves_in_time(&mut self) -> Check {
        let lively = self.sim.lively();
        let parts = self.sim.parts().len();
        let groups: Vec<GroupId> =
            lively.keys().copied().filter(|group| *group != GroupId::DIRECTORY).collect();
        let mut slowest = 0;
        for group in &groups {
            let first = self.first_write(|_, _, at| at == *group)?;
            slowest = slowest.max(self.in_time(first, &format!("partition {group}"))?);
        }
        let (what, ..) = self.broke;
        let lost = if lively.len() < parts { ", those without a majority excepted" } else { "" };
        self.tell(&format!(
            "{what}: a write succeeds after {} ms at the latest in each of {} partitions{lost}",
            slowest / MILLIS,
            groups.len()
        ));
        Ok(())
    }

    /// Through every daemon a write that was begun after the break succeeds in time.
    pub(super) fn serves_through_each(&mut self) -> Check {
        let mut slowest = 0;
        for at in self.sim.founders() {
            let client = self.sim.clients().start + at;
            let first = self.first_write(|sim, number, _| {
                sim.hosts[client].actor().is_some_and(|actor| actor.numbers().contains(&number))
            })?;
            slowest = slowest.max(self.in_time(first, &format!("n{}", at + 1))?);
        }
        let (what, ..) = self.broke;
        self.tell(&format!(
            "{what}: a write through each of {} daemons succeeds after {} ms at the latest",
            self.sim.founders().end,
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

    fn in_time(&self, first: Option<u64>, place: &str) -> Result<u64, Violation> {
        let (what, ..) = self.broke;
        let took = first.unwrap_or(PATIENCE);
        ensure!(
            took <= WITHIN,
            Live,
            "{what}: a write at {place} succeeds only after {} ms{}: {}",
            took / MILLIS,
            if first.is_none() { " or never" } else { "" },
            self.sim.scene()
        );
        Ok(took)
    }

    /// How long after the break the first write succeeded that was begun after it, of those that `wanted` names by
    /// the client's number and group.
    fn first_write(
        &mut self,
        wanted: impl Fn(&Cluster, u32, GroupId) -> bool,
    ) -> Result<Option<u64>, Violation> {
        let (_, since, from) = self.broke;
        loop {
            let ops = self.sim.record.history.ops.iter().skip(from);
            let done = ops.filter(|op| matches!(op.status, Status::Done(_)));
            let done = done.filter(|op| op.group.is_some_and(|group| wanted(&self.sim, op.client, group)));
            if let Some(end) = done.filter_map(|op| op.end).min() {
                return Ok(Some(end - since));
            }
            if self.sim.queue.now() >= since + PATIENCE {
                return Ok(None);
            }
            self.pass(STEP)?;
        }
    }

    /// All survivors that reach each other name one coordinator within the same time, and it is in office.
    pub(super) fn coordinated(&mut self) -> Check {
        let (what, since, _) = self.broke;
        loop {
            let named: BTreeSet<_> = self
                .sim
                .nodes()
                .filter(|(at, _)| self.sim.hosts[*at].runs() && !self.is_cut_off(*at))
                .map(|(_, node)| node.coordinator().map(|ballot| ballot.node))
                .collect();
            let in_office = self.sim.nodes().filter(|(at, node)| {
                let held =
                    |group: &Group| group.id() == GroupId::DIRECTORY && group.as_coordinator().is_some();
                self.sim.hosts[*at].runs() && !self.is_cut_off(*at) && node.groups().any(held)
            });
            let in_office: BTreeSet<_> = in_office.map(|(_, node)| Some(node.id())).collect();
            if named.len() == 1 && named == in_office {
                break;
            }
            ensure!(
                self.sim.queue.now() < since + PATIENCE,
                Membership,
                "{what}: the survivors name {named:?}, and in office is {in_office:?}"
            );
            self.pass(STEP)?;
        }
        let took = (self.sim.queue.now() - since) / MILLIS;
        self.told.push(format!("{what}: all survivors name the coordinator in office after {took} ms"));
        Ok(())
    }

    /// Whether a founder reaches no other.
    fn is_cut_off(&self, at: usize) -> bool {
        self.sim.founders().filter(|other| *other != at).all(|other| self.sim.net.is_cut(at, other))
    }

    /// All heals: replicas come to one log, and what clients were told has one order.
    pub(super) fn end(&mut self) -> Check {
        self.sim.heal(|_| true);
        if self.apart {
            self.pass(SECONDS)?;
        }
        for at in self.sim.clients() {
            if let Some(actor) = self.sim.hosts[at].actor_mut() {
                actor.active = false;
            }
        }
        let all: BTreeSet<usize> = self.sim.founders().collect();
        let equal = self.sim.reach(10 * SECONDS, |sim| sim.is_equal(&all) && sim.is_answered())?;
        ensure!(equal, Live, "replicas differ 10 s after all healed: {}", self.sim.scene());
        verdict::check(&self.sim.record, &mut Looked::default())
    }
}
