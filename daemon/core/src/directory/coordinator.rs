//! What the coordinator decides: from what membership and groups tell it to commands for the directory's log.
//!
//! Nothing here is remembered by anyone but the coordinator in office: a successor begins its hold-downs anew, and
//! what is decided twice is void the second time. A suspicion of the members is a hint; only a hold-down makes a node
//! Down, and only proof makes it Gone.

mod changes;
mod leaders;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::message::directory::{NODES_LIMIT, NodeInfo, NodeRecord, NodeState, PartitionMap};
use haystack_wire::message::plan::{PlanId, Plans};
use haystack_wire::message::view::{GroupReport, ViewMessage};

use super::health::{Health, MemberStatus};
use super::machine::{DirectoryCommand, DirectoryMachine, Rejection, name_taken, named};
use changes::Changes;
use leaders::LeaderBalancer;

/// A command that is not applied after this long is proposed again.
const PROPOSED_AGAIN: Duration = Duration::from_secs(1);
/// How long a node must be silent, or heard of, before that is decided (judgement: a path that comes and goes must not
/// fill the log, and a new coordinator must hear of everybody first).
const STEADY: Duration = Duration::from_secs(2);

/// The longest hold-down of a durable node whose address another daemon of the same name has taken.
const DISPLACED_HOLD_DOWN: Duration = Duration::from_secs(10);

/// What was last proposed about something, so that it is not proposed at every turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// How a node is described.
    Description(NodeId),
    /// All else about a node.
    Node(NodeId),
    /// The view of a group.
    View(GroupId),
}

/// The coordinator's judgement of nodes and groups.
#[derive(Debug)]
pub struct Coordinator {
    /// Unless the settings say otherwise.
    hold_down: Duration,
    durable_hold_down: Duration,
    /// Since when a node has been as it is now: silent, or heard of.
    since: BTreeMap<NodeId, (bool, Instant)>,
    proposed: BTreeMap<Subject, (DirectoryCommand, Instant)>,
    changes: Changes,
    leaders: LeaderBalancer,
}

impl Coordinator {
    /// One that takes silent nodes for down after `hold_down`.
    pub fn new(hold_down: Duration) -> Self {
        Self {
            hold_down,
            durable_hold_down: hold_down,
            since: BTreeMap::new(),
            proposed: BTreeMap::new(),
            changes: Changes::default(),
            leaders: LeaderBalancer::default(),
        }
    }

    /// Waits this long instead for durable nodes, which return with their data.
    #[must_use]
    pub const fn with_durable_hold_down(mut self, hold_down: Duration) -> Self {
        self.durable_hold_down = hold_down;
        self
    }

    /// Out of office: what it noted is for nobody.
    pub fn resign(&mut self) {
        *self = Self::new(self.hold_down).with_durable_hold_down(self.durable_hold_down);
    }

    /// The leader transfers to request now, so that each node leads an equal share of the partitions.
    pub fn poll_leaders(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        members: &BTreeMap<NodeId, MemberStatus>,
    ) -> Vec<(GroupId, NodeId)> {
        directory.map().map_or_else(Vec::new, |map| self.leaders.poll(now, map, members))
    }

    /// An administrator chose the leader of a group: it is exempt from rebalancing until a node fails or a replica moves.
    pub fn pin_leader(&mut self, now: Instant, group: GroupId, leader: NodeId) {
        self.leaders.pin(now, group, leader);
    }

    /// A group's leader, or that of another view of it, says how it stands.
    pub fn on_report(&mut self, now: Instant, report: GroupReport) {
        self.changes.on_report(now, report);
    }

    /// What groups are to be asked now, and whom: to be sent after every judgement, until it is done.
    pub fn messages(&self, directory: &DirectoryMachine) -> Vec<(Vec<NodeId>, ViewMessage)> {
        changes::messages(directory)
    }

    /// What is being changed, and why no more is.
    pub fn plans(&self, now: Instant, directory: &DirectoryMachine) -> Plans {
        self.changes.plans(now, directory)
    }

    /// What would come of a command: the plans that it opens, and those that follow from it first.
    ///
    /// # Errors
    /// If it is void.
    pub fn foresee(
        &self,
        directory: &DirectoryMachine,
        health: &BTreeMap<NodeId, Health>,
        command: Option<&DirectoryCommand>,
    ) -> Result<Plans, Rejection> {
        self.changes.foresee(directory, health, command)
    }

    /// An administrator lets go of a plan: its group does without the same newcomers for a while.
    pub fn give_up(&mut self, now: Instant, directory: &DirectoryMachine, plan: PlanId) {
        if let Some(plan) = directory.plans().values().find(|open| open.id == plan) {
            self.changes.avoid(now, directory, plan);
        }
    }

    /// Levels what nodes carry at the next judgement, without waiting for calm.
    pub const fn hurry(&mut self) {
        self.changes.hurry();
    }

    /// What is to be decided now, by `directory` as it stands and what membership knows. To be called a few times a
    /// second while in office, and only once everything that predecessors decided is applied.
    pub fn judge(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        members: &BTreeMap<NodeId, MemberStatus>,
    ) -> Vec<DirectoryCommand> {
        let Some(map) = directory.map() else { return Vec::new() };
        let mut wanted = self.changes.views(directory);
        let hold_down = map.settings.repair_after_ms.map_or(self.hold_down, Duration::from_millis);
        let retired = retired(map);
        for record in map.nodes.iter().filter(|record| record.state != NodeState::Gone) {
            let node = record.info.node;
            let (health, silence) = members
                .get(&node)
                .map_or((Health::Silent, Duration::ZERO), |member| (member.health, member.silence));
            let patience = match map.settings.repair_after_ms {
                _ if !node.is_durable() || health == Health::Alive => hold_down,
                _ if is_displaced(&record.info, members) => hold_down.min(DISPLACED_HOLD_DOWN),
                Some(_) => hold_down,
                None => self.durable_hold_down,
            };
            let state = self.state(now, node, record.state, health, (silence, patience));
            // Nothing is left that could be missed when it comes back.
            let over = || retired.contains(&node) && self.is_silent(now, node, hold_down);
            if let Some(state) = state.or_else(|| over().then_some(NodeState::Gone)) {
                wanted.push(DirectoryCommand::Decide { node, state });
            }
            if let Some(MemberStatus { info, health: Health::Alive, .. }) = members.get(&node)
                && *info != record.info
            {
                // As long as its name is another's, all but that.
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
            let newcomer = map.record(*node).is_none() && !directory.is_gone(*node);
            // What would be void is not proposed: it would fill the log for as long as the other one lives.
            let void = map.nodes.len() >= NODES_LIMIT || self.is_taken(now, map, &member.info, hold_down);
            if newcomer && member.health == Health::Alive && !void {
                wanted.push(DirectoryCommand::Admit(member.info.clone()));
            }
        }
        self.since.retain(|node, _| map.record(*node).is_some());
        self.proposed.retain(|_, (_, at)| now.saturating_since(*at) < PROPOSED_AGAIN);
        wanted.retain(|command| self.is_new(now, command));
        let health = members.iter().map(|(node, member)| (*node, member.health)).collect();
        wanted.extend(self.changes.judge(now, directory, health));
        wanted
    }

    /// Whether a node may not go by its name yet. One that is drained and silent has it no more: it may have to be
    /// replaced by this very node.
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

    /// The state that a node is to get, if it is another.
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
            // Neither counts: what was so far goes on.
            Health::Doubtful => self.since.get(&node).is_some_and(|(silent, _)| *silent),
        };
        let since = self.since.entry(node).or_insert((silent, now));
        if since.0 != silent {
            *since = (silent, now);
        }
        let lasted = now.saturating_since(since.1);
        // The hold-down counts from when the node fell silent, and not from when the members agreed on that.
        let silence = silence.max(lasted);
        match state {
            NodeState::Joining if !silent => Some(NodeState::Up),
            NodeState::Joining | NodeState::Up if silent && lasted >= STEADY => Some(NodeState::Suspect),
            NodeState::Suspect if silent && silence >= hold_down => Some(NodeState::Down),
            NodeState::Suspect | NodeState::Down if !silent && lasted >= STEADY => Some(NodeState::Up),
            // What an administrator drains stays so while it is silent: that it leaves is decided.
            _ => None,
        }
    }

    fn is_new(&mut self, now: Instant, command: &DirectoryCommand) -> bool {
        let subject = match command {
            DirectoryCommand::Admit(info) => Subject::Node(info.node),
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

/// The members that were removed and are no longer in the map. Gossip forgets removals, and a recovered map does not show
/// them, so these nodes would wait for admission for ever unless they are told.
///
/// Empty if the directory's history is older than `latest`, since the recovered directory may have admitted them again.
pub fn removed_members(
    directory: &DirectoryMachine,
    members: &BTreeMap<NodeId, MemberStatus>,
    latest: HistoryId,
) -> Vec<NodeId> {
    let Some(map) = directory.map().filter(|map| map.history >= latest) else { return Vec::new() };
    members.keys().copied().filter(|node| map.record(*node).is_none() && directory.is_gone(*node)).collect()
}

/// Whether another node runs under this one's name and address, as after the loss of its disk.
fn is_displaced(old: &NodeInfo, members: &BTreeMap<NodeId, MemberStatus>) -> bool {
    members.values().any(|MemberStatus { info, health, .. }| {
        *health == Health::Alive && info.node != old.node && info.name == old.name && info.addr == old.addr
    })
}

/// The nodes without replicas that are drained, or are down while another node has their name and address. The latter
/// are left by restarts with an empty state directory, and would fill the node table.
fn retired(map: &PartitionMap) -> BTreeSet<NodeId> {
    let is_superseded = |old: &NodeInfo| {
        let mut up = map.nodes.iter().filter(|record| record.state == NodeState::Up);
        up.any(|new| new.info.name == old.name && new.info.addr == old.addr)
    };
    let leaving = map.nodes.iter().filter(|record| {
        record.state == NodeState::Draining || record.state == NodeState::Down && is_superseded(&record.info)
    });
    let leaving: BTreeSet<NodeId> = leaving.map(|record| record.info.node).collect();
    if leaving.is_empty() {
        return leaving;
    }
    let named: BTreeSet<NodeId> = named(map).collect();
    leaving.difference(&named).copied().collect()
}

#[cfg(test)]
mod tests;
