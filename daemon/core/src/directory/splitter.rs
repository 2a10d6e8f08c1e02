//! Decides when the coordinator splits a partition (docs/internals/splitting.md).
//!
//! A split cannot be undone, so most conditions must last for a while. This file keeps those timers, `triggers` chooses
//! the partition, and `cut` chooses the slot. None of the state is replicated: a new coordinator restarts the timers.

mod cut;
mod triggers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeState, Partition, PartitionMap};
use haystack_wire::message::splitting::{Distribution, Oversized};

use super::health::Health;
use super::loads::Loads;
use super::machine::{DirectoryCommand, DirectoryMachine, named};
use crate::config::SplitLimits;
use crate::mutation::Mutations;
use triggers::{Candidate, Triggers};

/// How long a proposed split may take to appear among the plans before another one is proposed.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a partition is not split after an administrator has aborted its plan.
const POSTPONED_FOR: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Splitter {
    pub(super) limits: SplitLimits,
    pub(super) mutations: Mutations,
    /// The samples of each partition's latest report. They are valid as long as [`Loads`] has that report.
    distributions: BTreeMap<GroupId, Distribution>,
    /// The nodes that are up, and since when no node has come or gone.
    members: (Vec<NodeId>, Instant),
    /// Since when each busy node has been busy, without a plan that could relieve it.
    busy_since: BTreeMap<NodeId, Instant>,
    /// When to check next whether the partitions are too large for balancing.
    next_balance_check: Instant,
    /// Whether an administrator has requested a rebalance whose splits are not finished.
    is_hurried: bool,
    /// The group of the last proposed split, until its plan is open or the given time has come.
    proposed: Option<(GroupId, Instant)>,
    postponed_until: BTreeMap<GroupId, Instant>,
    oversized: Vec<Oversized>,
}

impl Splitter {
    pub(super) fn new(limits: SplitLimits, mutations: Mutations) -> Self {
        Self { limits, mutations, ..Self::default() }
    }

    pub(super) fn set_distribution(&mut self, group: GroupId, distribution: Option<Distribution>) {
        self.distributions.remove(&group);
        self.distributions.extend(distribution.map(|distribution| (group, distribution)));
    }

    /// Splits for the present nodes without waiting for stable membership.
    pub(super) const fn hurry(&mut self) {
        self.is_hurried = true;
    }

    pub(super) fn postpone(&mut self, now: Instant, group: GroupId) {
        self.postponed_until.insert(group, now + POSTPONED_FOR);
    }

    pub(super) fn oversized(&self) -> &[Oversized] {
        &self.oversized
    }

    /// The split to propose now, if any.
    pub(super) fn review(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        health: &BTreeMap<NodeId, Health>,
        loads: &Loads,
        awaits_backup: bool,
    ) -> Option<DirectoryCommand> {
        let Some(map) = directory.map().filter(|_| directory.mode().splitting.auto_split) else {
            *self = Self::new(self.limits, self.mutations);
            return None;
        };
        self.update_timers(now, directory, map, loads);
        let checks_balance = now >= self.next_balance_check;
        if checks_balance {
            self.next_balance_check = now + self.limits.balance_after;
        }
        let triggers = self.triggers(directory, health, loads)?;
        let stable_for = now.saturating_since(self.members.1);
        let patience =
            if triggers.needs_new_nodes() { self.limits.nodes_after } else { self.limits.spare_after };
        let splits_for_nodes = (self.is_hurried || stable_for >= patience) && triggers.is_complete();
        let is_overworked =
            |node| self.busy_since.get(&node).is_some_and(|since| *since + self.limits.busy_for <= now);
        let split = triggers
            .by_watchers()
            .or_else(|| splits_for_nodes.then(|| triggers.by_nodes())?)
            .or_else(|| triggers.by_size())
            .or_else(|| triggers.by_load(is_overworked))
            .or_else(|| {
                (checks_balance && stable_for >= self.limits.nodes_after).then(|| triggers.by_balance())?
            })
            .filter(|_| self.proposed.is_none() && !awaits_backup);
        self.oversized = triggers.oversized();
        let (proposal, reason) = split?;
        self.proposed = Some((proposal.group, now + PROPOSAL_TIMEOUT));
        Some(DirectoryCommand::AutoSplit(proposal, reason))
    }

    /// The next split that a rebalance would cause.
    pub(super) fn preview(
        &self,
        directory: &DirectoryMachine,
        health: &BTreeMap<NodeId, Health>,
        loads: &Loads,
    ) -> Option<DirectoryCommand> {
        let (proposal, reason) = self.triggers(directory, health, loads)?.by_nodes()?;
        Some(DirectoryCommand::AutoSplit(proposal, reason))
    }

    fn update_timers(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        map: &PartitionMap,
        loads: &Loads,
    ) {
        let in_state =
            |state| map.nodes.iter().filter(move |row| row.state == state).map(|row| row.info.node);
        let up: Vec<NodeId> = in_state(NodeState::Up).collect();
        for node in &up {
            if loads.node(*node).is_some_and(|load| load.processor_percent >= self.limits.busy_percent) {
                self.busy_since.entry(*node).or_insert(now);
            } else {
                self.busy_since.remove(node);
            }
        }
        let joining = in_state(NodeState::Joining).count();
        self.is_hurried &= up.len() + joining > map.partitions.len().max(map.degree as usize);
        let is_draining = in_state(NodeState::Draining).any(|node| named(map).any(|holder| holder == node));
        if is_draining || up != self.members.0 {
            self.members = (up, now);
            self.busy_since.clear();
        }
        for plan in directory.plans().values() {
            self.next_balance_check = now + self.limits.balance_after;
            self.busy_since.retain(|node, _| !plan.replicas.contains(node));
        }
        self.proposed.take_if(|(group, until)| *until <= now || directory.plans().contains_key(group));
        self.postponed_until.retain(|_, until| now < *until);
    }

    fn triggers<'a>(
        &'a self,
        directory: &'a DirectoryMachine,
        health: &BTreeMap<NodeId, Health>,
        loads: &'a Loads,
    ) -> Option<Triggers<'a>> {
        let (map, mode) = (directory.map()?, directory.mode());
        let nodes: Vec<_> =
            map.nodes.iter().filter(|row| row.state == NodeState::Up).map(|row| &row.info).collect();
        let splits = || directory.plans().values().filter(|plan| plan.split.is_some());
        let may_split = mode.splitting.auto_split
            && mode.restore.is_none()
            && map.partitions.len() + splits().count() < self.limits.partitions_max;
        // Preparing a split takes a share of every replica's event loop, so each node prepares one at a time.
        let splitting: BTreeSet<&NodeId> = splits().flat_map(|plan| &plan.replicas).collect();
        let is_available =
            |node: &NodeId| health.get(node) == Some(&Health::Alive) && !splitting.contains(node);
        let available: BTreeSet<NodeId> = nodes.iter().map(|info| info.node).filter(is_available).collect();
        let candidate = |partition: &'a Partition| Candidate {
            partition,
            report: loads.partition(partition.group).zip(self.distributions.get(&partition.group)),
            is_ready: may_split
                && partition.replicas.len() >= nodes.len().min(map.degree as usize)
                && partition.replicas.iter().all(|node| available.contains(node))
                && !directory.plans().contains_key(&partition.group)
                && !self.postponed_until.contains_key(&partition.group),
        };
        Some(Triggers {
            partitions: map.partitions.iter().map(candidate).collect(),
            nodes,
            degree: map.degree as usize,
            partition_size: mode.splitting.partition_size,
            loads,
            limits: &self.limits,
            mutations: self.mutations,
        })
    }
}
