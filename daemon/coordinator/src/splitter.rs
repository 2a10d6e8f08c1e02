//! Decides when the coordinator splits a partition (docs/internals/partitions.md#splits).
//!
//! A split cannot be undone, so most conditions must last for a while. This file keeps those timers, `triggers` chooses
//! the partition, and `cut` chooses the slot. None of the state is replicated: a new coordinator restarts the timers.
//!
//! The coordinator proposes one split at a time, and only if all replicas are healthy. A cut for size halves the sampled
//! bytes, and a slot that is too large by itself gets a cut on each side. The cuts for load are chosen together, because
//! repeated halving cannot give nine nodes equal shares. The timer for load restarts when nodes join or leave, but not
//! after an election or a false suspicion, which overload itself can cause.
//!
//! # Size
//!
//! Requests that span partitions cost two to three times as much. An explicit `partition_size` always applies, but the
//! default one applies only if the split gains something: other nodes can take the pieces and so make room, or a node holds
//! too much to copy it at once. A cluster in which every node holds all data therefore keeps its one partition.
//!
//! # Compatibility
//!
//! The client library's `Settings` and events cannot gain fields without breaking older programs. `auto_split` and
//! `partition_size` are therefore part of the cluster mode, which every node stores, so they survive a forced recovery
//! and a fork. The reason for a split is part of the directory's log entry. The tools receive both as status counters.

mod cut;
mod triggers;

use std::collections::BTreeSet;
use std::time::Duration;

use haystack_instrument::mutation::Mutations;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId, Slot};
use haystack_wire::message::directory::{NodeState, Partition, PartitionMap};
use haystack_wire::message::splitting::{Distribution, Oversized};
use haystack_wire::sorted::{SortedMap, SortedSet};

use crate::health::Health;
use crate::limits::SplitLimits;
use crate::loads::Loads;
use crate::machine::{DirectoryCommand, DirectoryMachine, named};
use crate::zones::Quota;
use triggers::{Candidate, Triggers};

/// How long a proposed split may take to appear among the plans before another one is proposed.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a partition is not split after an administrator has aborted its plan.
const POSTPONED_FOR: Duration = Duration::from_secs(300);
/// A partition's strain falls this many times as fast as it rises. A short dip therefore only delays a split, while a
/// load that calls for one less than three quarters of the time never causes it.
const RECOVERY_FACTOR: u32 = 3;
/// How often the strain is updated.
const STRAIN_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Splitter {
    pub(super) limits: SplitLimits,
    pub(super) mutations: Mutations,
    /// The samples of each partition's latest report. They are valid as long as [`Loads`] has that report.
    distributions: SortedMap<GroupId, Distribution>,
    /// The nodes that are up, and since when no node has come or gone.
    members: (Vec<NodeId>, Instant),
    /// For how long each partition has had a load that a split would relieve, and when that was last updated.
    strain: SortedMap<GroupId, Duration>,
    strain_updated: Instant,
    /// The cuts for load that are chosen but not made yet.
    cuts: BTreeSet<Slot>,
    /// When to check next whether the partitions are too large for balancing.
    next_balance_check: Instant,
    /// The group of the last proposed split, until its plan is open or the given time has come.
    proposed: Option<(GroupId, Instant)>,
    postponed_until: SortedMap<GroupId, Instant>,
    oversized: Vec<Oversized>,
}

impl Splitter {
    pub(super) fn new(limits: SplitLimits, mutations: Mutations) -> Self {
        Self { limits, mutations, ..Self::default() }
    }

    pub(super) fn set_distribution(&mut self, group: GroupId, distribution: Option<Distribution>) {
        let before = self.distributions.remove(&group);
        let Some(mut distribution) = distribution else { return };
        // A pause in the traffic is no evidence that requests have stopped spanning a cut.
        if let Some(before) = before.filter(|_| distribution.requests.is_empty()) {
            distribution.requests = before.requests;
        }
        self.distributions.insert(group, distribution);
    }

    pub(super) fn postpone(&mut self, now: Instant, group: GroupId) {
        self.postponed_until.insert(group, now + POSTPONED_FOR);
        self.cuts.clear();
    }

    pub(super) fn oversized(&self) -> &[Oversized] {
        &self.oversized
    }

    /// The split to propose now, if any.
    pub(super) fn review(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        health: &SortedMap<NodeId, Health>,
        loads: &Loads,
        awaits_backup: bool,
    ) -> Option<DirectoryCommand> {
        let Some(map) = directory.map().filter(|_| directory.mode().splitting.auto_split) else {
            *self = Self::new(self.limits, self.mutations);
            return None;
        };
        self.update_timers(now, directory, map);
        if now >= self.strain_updated + STRAIN_PERIOD {
            let triggers = self.triggers(now, directory, health, loads)?;
            let relief = triggers.cuts_for_load();
            let duration = triggers.busy().lasting;
            self.update_strain(now, relief, duration);
        }
        let checks_balance = now >= self.next_balance_check;
        if checks_balance {
            self.next_balance_check = now + self.limits.balance_after;
        }
        let triggers = self.triggers(now, directory, health, loads)?;
        let split = triggers
            .by_watchers()
            .or_else(|| triggers.by_load(&self.cuts))
            .or_else(|| triggers.by_dominant_slot())
            .or_else(|| triggers.by_size())
            .or_else(|| (checks_balance && triggers.is_stable).then(|| triggers.by_balance())?)
            .filter(|_| self.proposed.is_none() && !awaits_backup);
        self.oversized = triggers.oversized();
        let (proposal, reason) = split?;
        self.proposed = Some((proposal.group, now + PROPOSAL_TIMEOUT));
        Some(DirectoryCommand::AutoSplit(proposal, reason))
    }

    /// Adopts the cuts in `relief` of the partitions that have needed relief for `duration`.
    fn update_strain(&mut self, now: Instant, relief: SortedMap<GroupId, Vec<Slot>>, duration: Duration) {
        let elapsed = now.saturating_since(std::mem::replace(&mut self.strain_updated, now));
        if !self.cuts.is_empty() {
            // The reports describe a cluster that is about to change.
            self.strain.clear();
            return;
        }
        self.strain.retain(|group, strain| {
            *strain = if relief.contains_key(group) {
                *strain + elapsed
            } else {
                strain.saturating_sub(elapsed * RECOVERY_FACTOR)
            };
            !strain.is_zero()
        });
        for (group, cuts) in relief {
            if *self.strain.entry(group).or_default() >= duration {
                self.cuts.extend(cuts);
            }
        }
    }

    fn update_timers(&mut self, now: Instant, directory: &DirectoryMachine, map: &PartitionMap) {
        let in_state =
            |state| map.nodes.iter().filter(move |row| row.state == state).map(|row| row.info.node);
        let up: Vec<NodeId> = in_state(NodeState::Up).collect();
        let is_draining = in_state(NodeState::Draining).any(|node| named(map).any(|holder| holder == node));
        if is_draining || up != self.members.0 {
            self.members = (up, now);
            self.strain.clear();
            self.cuts.clear();
        }
        if !directory.plans().is_empty() {
            self.next_balance_check = now + self.limits.balance_after;
        }
        self.cuts.retain(|cut| map.partitions.iter().all(|partition| partition.first != *cut));
        self.proposed.take_if(|(group, until)| *until <= now || directory.plans().contains_key(group));
        self.postponed_until.retain(|_, until| now < *until);
    }

    fn triggers<'a>(
        &'a self,
        now: Instant,
        directory: &'a DirectoryMachine,
        health: &SortedMap<NodeId, Health>,
        loads: &'a Loads,
    ) -> Option<Triggers<'a>> {
        let map = directory.map()?;
        let mode = directory.mode();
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
        let in_state =
            |state| map.nodes.iter().filter(move |row| row.state == state).map(|row| row.info.node);
        let draining: SortedSet<NodeId> = in_state(NodeState::Draining).collect();
        let available: SortedSet<NodeId> =
            in_state(NodeState::Up).chain(in_state(NodeState::Draining)).filter(is_available).collect();
        let candidate = |partition: &'a Partition| Candidate {
            partition,
            report: loads.partition(partition.group).zip(self.distributions.get(&partition.group)),
            is_eligible: may_split
                && partition.replicas.len() >= nodes.len().min(map.degree as usize)
                && !directory.plans().contains_key(&partition.group)
                && !self.postponed_until.contains_key(&partition.group),
            is_available: partition.replicas.iter().all(|node| available.contains(node)),
            is_draining: partition.replicas.iter().any(|node| draining.contains(node)),
        };
        Some(Triggers {
            partitions: map.partitions.iter().map(candidate).collect(),
            nodes,
            is_stable: now >= self.members.1 + self.limits.stable_for,
            degree: map.degree as usize,
            quota: Quota::new(map, &directory.shared().extension.preferred_zones),
            partition_size: mode.splitting.partition_size,
            loads,
            limits: &self.limits,
            mutations: self.mutations,
        })
    }
}
