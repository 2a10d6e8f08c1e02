//! The coordinator turns member health and group reports into directory commands.
//!
//! Its state is not replicated: a new coordinator restarts the timers, and the directory rejects duplicate commands.
//! Suspicion is only a hint. A node becomes `Down` after staying silent for a grace period (the hold-down), and `Gone`
//! only on proof that its process has ended.

mod backup_wait;
mod changes;
mod leaders;
mod pending;
mod preview;
mod rebalancer;
mod withdrawals;

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_instrument::mutation::Mutations;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::message::directory::{NODES_LIMIT, NodeInfo, NodeRecord, NodeState, PartitionMap};
use haystack_wire::message::plan::{PlanId, Plans, Purpose};
use haystack_wire::message::splitting::{LoadReport, Oversized, PartitionReport};
use haystack_wire::message::view::{GroupReport, ViewMessage};
use haystack_wire::sorted::{SortedMap, SortedSet};

use crate::health::{Health, MemberStatus};
use crate::limits::SplitLimits;
use crate::loads::{Loads, NodeLoad, PartitionLoad};
use crate::machine::{DirectoryCommand, DirectoryMachine, Rejection, name_taken, named};
use crate::splitter::Splitter;
use crate::zones::Eligibility;
use backup_wait::BackupWait;
use changes::Changes;
use leaders::LeaderBalancer;
use rebalancer::Rebalancer;

/// A command that is not applied after this long is proposed again.
const PROPOSED_AGAIN: Duration = Duration::from_secs(1);
/// How long a change of reachability must last before it is recorded. This keeps a flapping link from filling the log,
/// and lets a new coordinator hear from all nodes first.
const STEADY: Duration = Duration::from_secs(2);

/// The maximum hold-down once a node has a [replacement](replacements): before a durable node is marked down, and before
/// any node without replicas is removed if its address is taken too.
const DISPLACED_HOLD_DOWN: Duration = Duration::from_secs(10);

/// The key by which repeated proposals are rate-limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// A node's address, name, zone and host.
    Description(NodeId),
    /// A node's admission and state.
    Node(NodeId),
    /// The view of a group.
    View(GroupId),
}

/// Decides node states and replica moves.
#[derive(Debug, Default)]
pub struct Coordinator {
    /// The default time that a node may be silent before it is marked down. The cluster settings can override it.
    hold_down: Duration,
    durable_hold_down: Duration,
    /// Whether each node is silent, and when that last changed.
    since: SortedMap<NodeId, (bool, Instant)>,
    /// The silent nodes that are not marked down yet, with the rest of their hold-down at the latest review.
    holding_down: SortedMap<NodeId, Duration>,
    proposed: BTreeMap<Subject, (DirectoryCommand, Instant)>,
    rebalancer: Rebalancer,
    changes: Changes,
    leaders: LeaderBalancer,
    loads: Loads,
    backup_wait: BackupWait,
    splitter: Splitter,
}

impl Coordinator {
    /// A coordinator that marks nodes down after `hold_down` of silence.
    pub fn new(hold_down: Duration) -> Self {
        Self { hold_down, durable_hold_down: hold_down, ..Self::default() }
    }

    /// Sets the thresholds of automatic splits, and the rules for splits and placement that a test breaks.
    #[must_use]
    pub fn with_split_limits(mut self, limits: SplitLimits, mutations: Mutations) -> Self {
        self.splitter = Splitter::new(limits, mutations);
        self.rebalancer.set_mutations(mutations);
        self
    }

    /// Sets a separate hold-down for durable nodes, which return with their data.
    #[must_use]
    pub const fn with_durable_hold_down(mut self, hold_down: Duration) -> Self {
        self.durable_hold_down = hold_down;
        self
    }

    /// Clears the state when this node stops being the coordinator.
    pub fn resign(&mut self) {
        *self = Self::new(self.hold_down)
            .with_durable_hold_down(self.durable_hold_down)
            .with_split_limits(self.splitter.limits, self.splitter.mutations);
    }

    /// The leader transfers to request now, so that each node carries an equal share of the leaders' work.
    pub fn poll_leaders(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        members: &SortedMap<NodeId, MemberStatus>,
    ) -> Vec<(GroupId, NodeId)> {
        let is_by_load = self.balances_leaders_by_load();
        self.leaders.follow(now, &self.rebalancer.balancing().eligibility, &self.loads);
        directory.map().map_or_else(Vec::new, |map| self.leaders.poll(now, map, members, is_by_load))
    }

    /// Sets the node to which Sentinel clients are sent, if there are such clients.
    pub const fn set_primary(&mut self, primary: Option<NodeId>) {
        self.rebalancer.primary = primary;
    }

    /// The replicas among which leaders are balanced, as of the last review.
    pub const fn eligibility(&self) -> &Eligibility {
        &self.rebalancer.balancing().eligibility
    }

    /// Whether leaders are balanced by traffic instead of by count.
    pub fn balances_leaders_by_load(&self) -> bool {
        !self.rebalancer.balancing().weights.operations.is_empty()
    }

    /// Records an administrator's choice of leader for a group. Leader rebalancing keeps that choice until a node fails
    /// or a replica moves.
    pub fn pin_leader(&mut self, now: Instant, group: GroupId, leader: NodeId) {
        self.leaders.pin(now, group, leader);
    }

    /// Handles a group leader's report, which may be from an outdated view.
    pub fn on_report(&mut self, now: Instant, report: GroupReport) {
        self.changes.on_report(now, report);
    }

    /// Handles a node's load report.
    pub fn on_load_report(&mut self, now: Instant, map: &PartitionMap, from: NodeId, report: LoadReport) {
        let LoadReport { memory_limit, processor_percent, has_backup, partitions } = report;
        self.loads.set_node(
            now,
            from,
            NodeLoad { memory_limit: Some(memory_limit), processor_percent, has_backup },
        );
        for PartitionReport { group, slots, bytes, operations, distribution } in partitions {
            // A report from before a split must not replace a current one.
            if map.partition(group).is_some_and(|partition| partition.slots() == slots) {
                self.loads.set_partition(
                    now,
                    group,
                    PartitionLoad { leader: from, slots, bytes, operations },
                );
                self.splitter.set_distribution(group, distribution);
            }
        }
    }

    /// The partitions that exceed `partition_size` but cannot be split.
    pub fn oversized(&self) -> &[Oversized] {
        self.splitter.oversized()
    }

    /// The change requests of all open plans, with their recipients. Resend them after every call to [`Self::judge`].
    pub fn messages(&self, directory: &DirectoryMachine) -> Vec<(Vec<NodeId>, ViewMessage)> {
        self.changes.messages(directory)
    }

    /// The open plans, and the reason why further ones are blocked.
    pub fn plans(&self, now: Instant, directory: &DirectoryMachine) -> Plans {
        let mut plans = self.changes.plans(now, directory);
        if plans.held_up.is_empty() {
            plans.held_up = directory
                .map()
                .and_then(|map| pending::describe(map, &self.holding_down))
                .unwrap_or_default();
        }
        plans
    }

    /// Dry run: the plans that a command would open or cause.
    ///
    /// # Errors
    /// If the directory would reject the command.
    pub fn foresee(
        &self,
        directory: &DirectoryMachine,
        health: &SortedMap<NodeId, Health>,
        command: Option<&DirectoryCommand>,
    ) -> Result<Plans, Rejection> {
        self.changes.preview(health, self.rebalancer.for_preview()).run(directory.clone(), command)
    }

    /// Withdraws and returns the plans that contradict an applied command. Acknowledge it only once they have ended.
    pub fn overrule(&mut self, directory: &DirectoryMachine, command: &DirectoryCommand) -> Vec<PlanId> {
        let plans = withdrawals::contradicted(directory, command);
        self.changes.withdraw(&plans);
        self.changes.reconsider(directory, command);
        plans
    }

    /// Withdraws a plan that an administrator aborts. Its group avoids the same target nodes for a while.
    pub fn give_up(&mut self, now: Instant, directory: &DirectoryMachine, plan: PlanId) {
        if let Some(plan) = directory.plans().values().find(|open| open.id == plan) {
            self.changes.withdraw(&[plan.id]);
            self.changes.avoid(now, directory, plan);
            self.splitter.postpone(now, plan.group);
        }
    }

    /// Rebalances at the next review, without waiting for stable membership, and ends manual leader choices.
    pub fn hurry(&mut self) {
        self.rebalancer.hurry();
        self.leaders.unpin_all();
        self.changes.hurry();
    }

    /// Reviews the cluster and returns the commands to propose. Call it a few times a second, once all entries of
    /// earlier coordinators are applied.
    pub fn judge(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        members: &SortedMap<NodeId, MemberStatus>,
    ) -> Vec<DirectoryCommand> {
        let Some(map) = directory.map() else { return Vec::new() };
        let mut wanted = self.changes.views(directory);
        let hold_down = map.settings.repair_after_ms.map_or(self.hold_down, Duration::from_millis);
        let durable_hold_down =
            map.settings.repair_after_ms.map_or(self.durable_hold_down, Duration::from_millis);
        let retired = retired(map, members);
        self.holding_down.clear();
        for record in map.nodes.iter().filter(|record| record.state != NodeState::Gone) {
            let node = record.info.node;
            let (health, silence) = members
                .get(&node)
                .map_or((Health::Silent, Duration::ZERO), |member| (member.health, member.silence));
            // A wrong guess about a replacement costs only a copy of the data: a down node keeps its votes until each
            // group has replaced it, and is marked up again when it answers.
            let timeout = if !node.is_durable() || health == Health::Alive && silence.is_zero() {
                hold_down
            } else if replacements(&record.info, members).next().is_some() {
                hold_down.min(DISPLACED_HOLD_DOWN)
            } else {
                durable_hold_down
            };
            let state = self.state(now, node, record.state, health, (silence, timeout));
            if matches!(record.state, NodeState::Up | NodeState::Suspect)
                && (health == Health::Silent || !silence.is_zero())
            {
                let since = self.since.get(&node).filter(|(is_silent, _)| *is_silent);
                let lasted = since.map_or(silence, |(_, since)| silence.max(now.saturating_since(*since)));
                self.holding_down.insert(node, timeout.saturating_sub(lasted));
            }
            let grace = || {
                if successors(map, &record.info, members).any(|new| new.addr == record.info.addr) {
                    hold_down.min(DISPLACED_HOLD_DOWN)
                } else if record.state == NodeState::Down {
                    // The node may still run at its own address, and removal is permanent.
                    durable_hold_down
                } else {
                    hold_down
                }
            };
            // A retired node holds no replicas, so it is safe to remove without proof that its process has ended.
            let over = || retired.contains(&node) && self.is_silent(now, node, grace());
            if let Some(state) = state.or_else(|| over().then_some(NodeState::Gone)) {
                wanted.push(DirectoryCommand::Decide { node, state });
            }
            if let Some(MemberStatus { info, health: Health::Alive, .. }) = members.get(&node)
                && *info != record.info
            {
                // While another node has the new name, update only the other fields.
                let unnamed = NodeInfo { name: record.info.name.clone(), ..info.clone() };
                let mut known = [info.clone(), unnamed].into_iter();
                if let Some(info) = known.find(|info| !self.is_taken(now, map, info, hold_down))
                    && info != record.info
                {
                    wanted.push(DirectoryCommand::Describe(info));
                }
            }
        }
        for (node, member) in members {
            let is_unknown = map.record(*node).is_none() && !directory.is_gone(*node);
            // Skip an admission that would be rejected: repeating it would fill the log.
            let is_rejected =
                map.nodes.len() >= NODES_LIMIT || self.is_taken(now, map, &member.info, hold_down);
            if is_unknown && member.health == Health::Alive && !is_rejected {
                wanted.extend(admission(directory, member));
            }
        }
        self.since.retain(|node, _| map.record(*node).is_some());
        self.proposed.retain(|_, (_, at)| now.saturating_since(*at) < PROPOSED_AGAIN);
        wanted.retain(|command| self.is_new(now, command));
        let health = members.iter().map(|(node, member)| (*node, member.health)).collect();
        self.loads.refresh(now, map);
        let is_changing =
            directory.plans().values().any(|plan| matches!(plan.purpose, Purpose::Split | Purpose::Balance));
        let awaits_backup = self.backup_wait.review(now, self.loads.has_backup(map), is_changing);
        wanted.extend(self.splitter.review(now, directory, &health, &self.loads, awaits_backup));
        self.rebalancer.review(now, directory, &self.loads, self.leaders.pinned(), awaits_backup);
        wanted.extend(self.changes.judge(now, directory, health, &mut self.rebalancer));
        wanted
    }

    /// Whether another node still holds the name in `info`. A draining node that has been silent for `hold_down`
    /// releases its name, so that its replacement can use it.
    fn is_taken(&self, now: Instant, map: &PartitionMap, info: &NodeInfo, hold_down: Duration) -> bool {
        let mut leaving = map.nodes.iter().filter(|record| record.state == NodeState::Draining);
        let is_other = |record: &NodeRecord| record.info.name == info.name && record.info.node != info.node;
        name_taken(map, info)
            || leaving.any(|record| is_other(record) && !self.is_silent(now, record.info.node, hold_down))
    }

    /// Whether a node has been silent for `time`.
    fn is_silent(&self, now: Instant, node: NodeId, time: Duration) -> bool {
        self.since.get(&node).is_some_and(|(silent, since)| *silent && now.saturating_since(*since) >= time)
    }

    /// The node's new state, if it should change.
    fn state(
        &mut self,
        now: Instant,
        node: NodeId,
        state: NodeState,
        health: Health,
        (silence, hold_down): (Duration, Duration),
    ) -> Option<NodeState> {
        let silent = match health {
            Health::Ended => return Some(NodeState::Gone),
            Health::Silent => true,
            Health::Alive => false,
            // Inconclusive, so keep the previous assessment.
            Health::Doubtful => self.since.get(&node).is_some_and(|(silent, _)| *silent),
        };
        let since = self.since.entry(node).or_insert((silent, now));
        if since.0 != silent {
            *since = (silent, now);
        }
        let lasted = now.saturating_since(since.1);
        // The hold-down counts from when the node fell silent, not from when gossip declared it dead.
        let silence = silence.max(lasted);
        match state {
            NodeState::Joining if !silent => Some(NodeState::Up),
            NodeState::Joining | NodeState::Up if silent && lasted >= STEADY => Some(NodeState::Suspect),
            NodeState::Suspect if silent && silence >= hold_down => Some(NodeState::Down),
            NodeState::Suspect | NodeState::Down if !silent && lasted >= STEADY => Some(NodeState::Up),
            // A draining node stays in that state even while it is silent.
            _ => None,
        }
    }

    fn is_new(&mut self, now: Instant, command: &DirectoryCommand) -> bool {
        let subject = match command {
            DirectoryCommand::Admit(info) | DirectoryCommand::AdmitDrained(info) => Subject::Node(info.node),
            DirectoryCommand::Describe(info) => Subject::Description(info.node),
            DirectoryCommand::Decide { node, .. } => Subject::Node(*node),
            DirectoryCommand::Record(report) | DirectoryCommand::Divide { old: report, .. } => {
                Subject::View(report.group)
            }
            _ => return true,
        };
        if self.proposed.get(&subject).is_some_and(|(proposed, _)| proposed == command) {
            return false;
        }
        self.proposed.insert(subject, (command.clone(), now));
        true
    }
}

/// The command that admits a node, once it is known whether the node inherits a drain.
fn admission(directory: &DirectoryMachine, member: &MemberStatus) -> Option<DirectoryCommand> {
    let is_drained =
        directory.has_drained_nodes() && directory.passes_drain_on(member.predecessors.as_ref()?);
    let info = member.info.clone();
    Some(if is_drained { DirectoryCommand::AdmitDrained(info) } else { DirectoryCommand::Admit(info) })
}

/// The gossip members that the directory has removed and that are no longer in the map. They must be told of their
/// removal, or they would wait for admission forever: gossip forgets removals, and a recovered map does not record
/// them.
///
/// Empty if the directory's history is older than `latest`, since the recovered directory may have admitted them again.
pub fn removed_members(
    directory: &DirectoryMachine,
    members: &SortedMap<NodeId, MemberStatus>,
    latest: HistoryId,
) -> Vec<NodeId> {
    let Some(map) = directory.map().filter(|map| map.history >= latest) else { return Vec::new() };
    members.keys().copied().filter(|node| map.record(*node).is_none() && directory.is_gone(*node)).collect()
}

/// The live nodes that appear to replace `old`, as a daemon does that restarts after losing its disk. They have its name,
/// and either have its address too or were never seen running beside it.
fn replacements<'a>(
    old: &'a NodeInfo,
    members: &'a SortedMap<NodeId, MemberStatus>,
) -> impl Iterator<Item = &'a NodeInfo> {
    let replaces = move |new: &&MemberStatus| {
        new.health == Health::Alive
            && new.info.node != old.node
            && new.info.name == old.name
            && (new.info.addr == old.addr || !new.is_namesake)
    };
    members.values().filter(replaces).map(|new| &new.info)
}

/// The [`replacements`] of `old` that the map lists as up.
fn successors<'a>(
    map: &'a PartitionMap,
    old: &'a NodeInfo,
    members: &'a SortedMap<NodeId, MemberStatus>,
) -> impl Iterator<Item = &'a NodeInfo> {
    replacements(old, members)
        .filter(|new| map.record(new.node).is_some_and(|row| row.state == NodeState::Up))
}

/// The nodes that hold no replicas and are no longer needed: drained nodes, and down nodes with a successor. Each restart
/// with an empty state directory leaves such a down node, so they would otherwise fill the node table.
fn retired(map: &PartitionMap, members: &SortedMap<NodeId, MemberStatus>) -> SortedSet<NodeId> {
    let leaving = map.nodes.iter().filter(|record| {
        record.state == NodeState::Draining
            || record.state == NodeState::Down && successors(map, &record.info, members).next().is_some()
    });
    let leaving: SortedSet<NodeId> = leaving.map(|record| record.info.node).collect();
    if leaving.is_empty() {
        return leaving;
    }
    let named: SortedSet<NodeId> = named(map).collect();
    leaving.difference(&named).copied().collect()
}

#[cfg(test)]
mod tests;
