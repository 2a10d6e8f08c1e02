//! Merges the statuses of one or more daemons into one *status view* of the cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use haystack_client_core::{AdminTarget, Error, Wait};
use haystack_wire::ids::{Ballot, GroupId, NodeId};
use haystack_wire::message::admin::{GroupStatus, NodeStatus, Status};
use haystack_wire::message::details::{Details, NodeDetails};
use haystack_wire::message::directory::{NodeState, Standing};
use haystack_wire::message::maintenance::Condition;
use haystack_wire::message::plan::{PlanStatus, Plans};
use haystack_wire::unlisted_variant;

use crate::facts::Facts;

/// The results of asking daemons for their status.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// Each status, with the address that it came from. Usually there is only one.
    pub answers: Vec<(String, Status)>,
    /// The addresses that did not answer, with their errors.
    pub silent: Vec<(String, Error)>,
    /// The details that came with each daemon's status.
    pub details: BTreeMap<NodeId, Details>,
}

impl Survey {
    /// Adds a daemon's answer, and returns its details. They are missing if the link has closed since.
    pub fn add(&mut self, address: String, status: Status, details: Option<Details>) -> &Details {
        let entry = self.details.entry(status.node).insert_entry(details.unwrap_or_default());
        self.answers.push((address, status));
        entry.into_mut()
    }
}

/// The cluster is not bootstrapped yet. The text says what it is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotBootstrapped(pub String);

/// The state of the cluster, merged from the statuses of all daemons that answered.
#[derive(Clone, Debug)]
pub struct View {
    /// The most complete status, on which the view is based. The lowest node ID wins a tie.
    pub base: Status,
    /// The nodes according to `base`, but with the phase that each node reports itself. If `base` is from a non-member,
    /// which has no regular contact with the others, every node that answered counts as up.
    pub nodes: Vec<NodeStatus>,
    /// The groups according to `base`, with the replica reports of all statuses.
    pub groups: Vec<GroupStatus>,
    /// All answers, with the address that was asked.
    pub answers: Vec<(String, Status)>,
    /// The details of each answer.
    pub details: BTreeMap<NodeId, Details>,
    /// Addresses that were asked and did not answer in time.
    pub silent: Vec<String>,
    /// The open plans, if they were requested and the coordinator answered.
    pub plans: Option<Plans>,
}

/// The coordinator, as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coordinator {
    /// The ballot in which the coordinator leads the directory.
    pub ballot: Ballot,
    /// Whether the node itself confirmed in this survey that it leads the directory.
    pub answers: bool,
}

impl View {
    /// Merges the statuses of a survey.
    ///
    /// # Errors
    /// The first error, if no daemon answered.
    pub fn of(survey: Survey) -> Result<Self, Error> {
        let Survey { answers, silent, mut details } = survey;
        for (_, status) in &answers {
            details.entry(status.node).or_default();
        }
        let Some((_, base)) =
            answers.iter().max_by_key(|(_, status)| (completeness(status), Reverse(status.node)))
        else {
            let reason = silent.into_iter().next().map(|(_, error)| error);
            return Err(reason.unwrap_or(Error::Unreachable(Wait::Connection)));
        };
        let base = base.clone();
        let mut groups = base.groups.clone();
        let of_cluster = |status: &&Status| (status.cluster, status.history) == (base.cluster, base.history);
        for status in answers.iter().map(|(_, status)| status).filter(of_cluster) {
            groups.iter_mut().for_each(|group| add_reports(group, status));
        }
        groups.iter_mut().for_each(|group| group.leader = leader(group));
        let is_part = |standing| standing == Standing::Member;
        let mut nodes = base.nodes.clone();
        for node in &mut nodes {
            let own = answers.iter().find(|(_, status)| Some(status.node) == node.node);
            if let Some((_, own)) = own {
                node.standing = Some(own.standing);
                node.up |= !(is_part(own.standing) && is_part(base.standing));
            }
        }
        let silent = silent.into_iter().map(|(address, _)| address).collect();
        Ok(Self { base, nodes, groups, answers, details, silent, plans: None })
    }

    /// The daemon through which to reach the coordinator: the one with the most complete status. The first to answer
    /// may be a non-member, which cannot forward.
    pub const fn admin_target(&self) -> AdminTarget {
        AdminTarget::Node(self.base.node)
    }

    /// A node's name, if it is known.
    pub fn known_name(&self, node: NodeId) -> Option<&str> {
        let told = self.answers.iter().map(|(_, status)| (Some(status.node), &*status.name));
        let seen = self.nodes.iter().map(|row| (row.node, &*row.name));
        let found = told.chain(seen).find(|(id, name)| *id == Some(node) && !name.is_empty());
        found.map(|(_, name)| name)
    }

    /// A node's name, or the beginning of its id.
    pub fn name_of(&self, node: NodeId) -> String {
        self.known_name(node).map_or_else(|| node.short(), str::to_owned)
    }

    /// A node's row.
    pub fn row(&self, node: NodeId) -> Option<&NodeStatus> {
        self.nodes.iter().find(|row| row.node == Some(node))
    }

    /// The number of groups that have a replica on `node`.
    pub fn replicas_on(&self, node: NodeId) -> usize {
        self.groups.iter().filter(|group| group.replicas.iter().any(|replica| replica.node == node)).count()
    }

    /// Whether `row` is a dead process without replicas, whose name has passed to another member.
    pub fn is_superseded(&self, row: &NodeStatus) -> bool {
        let matters = |row: &NodeStatus| row.up || row.node.is_some_and(|node| self.replicas_on(node) > 0);
        !matters(row)
            && self
                .nodes
                .iter()
                .any(|other| other.name == row.name && other.state.is_some() && matters(other))
    }

    /// A node's condition. `None` if it did not report.
    pub fn condition(&self, node: Option<NodeId>) -> Option<Condition> {
        self.about(node, |it| it.condition)
    }

    /// A fact about a node, from the first answer that has it.
    pub fn about<T>(&self, node: Option<NodeId>, fact: impl Fn(&NodeDetails) -> Option<T>) -> Option<T> {
        self.answers.iter().find_map(|(_, status)| fact(self.details.get(&status.node)?.nodes.get(&node?)?))
    }

    /// The details of `base`.
    pub fn base_details(&self) -> &Details {
        &self.details[&self.base.node]
    }

    /// Whether a node that seems to be down is sending datagrams with a key that its peers cannot read.
    pub(crate) fn has_other_key(&self, row: &NodeStatus) -> bool {
        !row.up && self.details.values().any(|details| details.other_keys.contains(&row.addr))
    }

    /// The nodes that the directory has admitted and not removed.
    pub fn members(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter(|row| row.state.is_some_and(|state| state != NodeState::Gone))
    }

    /// Whether the node itself answered.
    pub fn answered(&self, node: Option<NodeId>) -> bool {
        self.answers.iter().any(|(_, status)| Some(status.node) == node)
    }

    /// The partitions: all groups but the directory.
    pub fn partitions(&self) -> impl Iterator<Item = &GroupStatus> {
        self.groups.iter().filter(|group| group.group != GroupId::DIRECTORY)
    }

    /// The number of keys in all partitions that report.
    pub fn keys(&self) -> u64 {
        self.partitions().filter_map(|group| self.facts(group).best).map(|report| report.keys).sum()
    }

    /// The open plan of a group.
    pub fn plan_of(&self, group: GroupId) -> Option<&PlanStatus> {
        self.plans.as_ref()?.plans.iter().find(|status| status.plan.group == group)
    }

    /// Summarizes the reports of a group's replicas.
    pub fn facts(&self, group: &GroupStatus) -> Facts {
        Facts::of(group, self.replicas_wanted())
    }

    /// The replicas that each partition should have: the replication factor, or 1 if the cluster has never had a second
    /// node.
    pub fn replicas_wanted(&self) -> u32 {
        if counter(&self.base, "cluster.replication_factor") == Some(1) { 1 } else { self.base.degree }
    }

    /// Why further plans are blocked. A deliberate single node lacks no replica, so it has no repair to wait for.
    pub(crate) fn held_up(&self) -> Option<&str> {
        let why = self.plans.as_ref().map(|plans| plans.held_up.as_str());
        why.filter(|why| !why.is_empty() && self.replicas_wanted() == self.base.degree)
    }

    /// The coordinator: the node that reports leading the directory, or else the one known from gossip.
    pub fn coordinator(&self) -> Option<Coordinator> {
        let directory = self.groups.iter().find(|group| group.group == GroupId::DIRECTORY);
        let leads = directory.and_then(|group| group.leader);
        // A ballot above the visible leader's belongs to a newer leader that the answering daemon cannot reach.
        let named = self.base.coordinator.filter(|named| leads.is_none_or(|leads| leads < *named));
        let ballot = named.or(leads)?;
        Some(Coordinator { ballot, answers: Some(ballot) == leads })
    }

    /// Checks that the cluster is bootstrapped.
    ///
    /// # Errors
    /// If the cluster is not bootstrapped. The error says what the bootstrap is waiting for.
    pub fn founded(&self) -> Result<(), NotBootstrapped> {
        founding(self).map_or(Ok(()), |why| Err(NotBootstrapped(why)))
    }

    /// Whether the cluster is bootstrapped and not fenced, every group has a leader, and no restore is unfinished.
    pub fn is_ready(&self) -> bool {
        self.base.standing == Standing::Member
            && !self.groups.is_empty()
            && !is_fenced(self)
            && !is_restoring(self)
            && self.groups.iter().all(|group| group.leader.is_some())
    }
}

/// The value of a daemon's counter, or `None` if the daemon does not report it.
pub fn counter(status: &Status, wanted: &str) -> Option<u64> {
    status.counters.iter().find(|(name, _)| name == wanted).map(|(_, count)| *count)
}

/// Merges the replica reports of `status` into `group`, where they are newer.
fn add_reports(group: &mut GroupStatus, status: &Status) {
    let Some(told) = status.groups.iter().find(|other| other.group == group.group) else { return };
    for replica in &mut group.replicas {
        let other = told.replicas.iter().find(|other| other.node == replica.node);
        let age = |report: &haystack_wire::message::admin::ReplicaReport| {
            (report.view, report.applied, report.decided, report.leader)
        };
        if let Some(report) = other.and_then(|other| other.report)
            && replica.report.is_none_or(|held| age(&held) < age(&report))
        {
            replica.report = Some(report);
        }
    }
}

/// The group's leader: the highest ballot among the replicas that report themselves as leader. If there is none, keeps
/// a reported leader that is not among the listed replicas, since it leads a newer view that the map has yet to record.
fn leader(group: &GroupStatus) -> Option<Ballot> {
    let told = group.replicas.iter().filter_map(|replica| {
        replica.report.and_then(|report| report.leader).filter(|ballot| ballot.node == replica.node)
    });
    let is_named = |node| group.replicas.iter().any(|replica| replica.node == node);
    told.max().or(group.leader.filter(|leader| !is_named(leader.node)))
}

/// Ranks a status by completeness: members first, then by map epoch, reporting nodes, groups with a leader, and
/// reachable nodes. Reporting nodes rank above leaders because an isolated leader still reports itself as leader.
fn completeness(status: &Status) -> (bool, u64, usize, usize, usize) {
    let is_member = status.standing == Standing::Member;
    let count = |is_such: fn(&NodeStatus) -> bool| status.nodes.iter().filter(|node| is_such(node)).count();
    let led = status.groups.iter().filter(|group| group.leader.is_some()).count();
    (is_member, status.epoch.0, count(|node| node.reported), led, count(|node| node.up))
}

/// Why the cluster is not bootstrapped and what it waits for. `None` once it has partitions.
pub(crate) fn founding(view: &View) -> Option<String> {
    let why = no_cluster(view)?;
    let waits_for = &view.base.waits_for;
    Some(if waits_for.is_empty() { why.to_owned() } else { format!("{why}: {waits_for}") })
}

pub(crate) fn no_cluster(view: &View) -> Option<&'static str> {
    match view.base.standing {
        Standing::Founding if view.base.founders.is_empty() => {
            Some("this daemon has not joined a cluster yet")
        }
        Standing::Founding => Some("the cluster is not bootstrapped yet"),
        Standing::Standby => Some("no member of the cluster answers"),
        Standing::Member if view.partitions().next().is_none() => Some("the cluster has no partitions yet"),
        Standing::Member => None,
        _ => unlisted_variant(),
    }
}

/// Whether a restore is unfinished.
pub fn is_restoring(view: &View) -> bool {
    counter(&view.base, "cluster.restoring") == Some(1)
}

/// Whether the cluster was set up for a restore that has not completed.
pub fn awaits_restore(status: &Status) -> bool {
    counter(status, "cluster.awaiting_restore") == Some(1)
}

/// Whether the cluster refuses clients because an older one has the same name.
pub(crate) fn is_fenced(view: &View) -> bool {
    counter(&view.base, "cluster.fenced") == Some(1)
}

/// Formats a node's name and address.
pub fn who(node: &NodeStatus) -> String {
    if node.name.is_empty() { node.addr.to_string() } else { format!("{} ({})", node.name, node.addr) }
}

/// Formats a group's name.
pub fn group_name(group: GroupId) -> String {
    if group == GroupId::DIRECTORY { "the directory".to_owned() } else { format!("partition {group}") }
}
