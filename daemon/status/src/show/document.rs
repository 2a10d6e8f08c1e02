//! The cluster status as JSON.

use std::collections::BTreeMap;

use haystack_wire::ids::NodeId;
use haystack_wire::message::admin::{GroupStatus, NodeStatus, ReplicaReport, ReplicaStatus};
use schemars::JsonSchema;
use serde::Serialize;

use super::{Load, loads, member_word, node_state, standing_word, warnings};
use crate::facts::{Deficit, lag};
use crate::health::{Report, cause};
use crate::json::NodeName;
use crate::roster::{Row, rows};
use crate::view::{View, is_restoring};
use crate::{backup, caches, changes, findings, hosts, level, memory, redis, shared, storage, zones};

#[derive(Serialize, JsonSchema)]
struct AnswerJson {
    /// The address that was asked.
    address: String,
    /// The ID of the node.
    id: String,
    /// The name of the node.
    name: String,
    /// The version of its daemon.
    version: String,
    /// Its phase: `founding`, `member` or `standby`.
    standing: &'static str,
    /// The ID of its cluster.
    cluster: Option<String>,
    /// What it is waiting for; empty if nothing.
    waits_for: String,
    /// Its internal counters, as integers by name.
    counters: BTreeMap<String, u64>,
}

/// The output of `status` and `wait`.
#[derive(Serialize, JsonSchema)]
pub struct StatusJson {
    /// `ok`, `degraded` or `unavailable`.
    health: &'static str,
    /// The causes of that verdict, most severe first.
    problems: Vec<String>,
    /// Messages that do not affect the verdict.
    warnings: Vec<String>,
    /// Whether the cluster is bootstrapped, every group has a leader, and no restore is unfinished.
    ready: bool,
    /// The ID of the cluster.
    cluster: Option<String>,
    /// The cluster's history number, which a forced recovery raises.
    history: u64,
    /// The version of the partition map.
    epoch: u64,
    /// The replication factor, or 0 without a map.
    degree: u32,
    /// How many more hosts can fail, whichever they are, while every group still takes the writes that it takes now. Null
    /// if a group has no majority.
    pub tolerated_host_failures: Option<usize>,
    /// What the loss of each zone would do now. A node without a zone counts as part of every zone.
    zones: Vec<zones::ZoneLoss>,
    /// Where the cluster keeps its data.
    storage: Option<storage::Guarantee>,
    /// The cluster's feature level.
    feature_level: Option<level::FeatureLevelJson>,
    /// What `haystackctl` has set for all nodes.
    shared: Option<shared::SharedJson>,
    /// The state of the scheduled backups.
    backup: Option<backup::ScheduledBackupsJson>,
    /// The caches, or null without cache rules.
    caches: Option<caches::CachesJson>,
    /// Whether a restore is unfinished.
    restoring: bool,
    /// The leader of the directory.
    coordinator: Option<CoordinatorJson>,
    /// The totals of the open plans.
    plans: Option<changes::PlanTotalsJson>,
    /// What the groups lack.
    deficit: Deficit,
    /// The name of the reporting node.
    seen_by: String,
    /// What the reporting node is waiting for; empty if nothing.
    waits_for: String,
    /// The initial members in the config of the reporting node.
    founders: Vec<String>,
    /// One entry for each node name.
    nodes: Vec<NodeJson>,
    /// The directory and the partitions.
    groups: Vec<GroupJson>,
    /// The nodes that responded directly.
    answers: Vec<AnswerJson>,
    /// The addresses that did not respond.
    silent: Vec<String>,
}

/// The status as JSON (docs/reference/json.md).
pub fn json(view: &View, report: &Report) -> StatusJson {
    let base = &view.base;
    let loads = loads(view);
    StatusJson {
        health: report.health.word(),
        problems: report.problems.clone(),
        warnings: warnings(view),
        ready: view.is_ready(),
        cluster: base.cluster.map(|cluster| cluster.to_string()),
        history: base.history.0,
        epoch: base.epoch.0,
        degree: base.degree,
        tolerated_host_failures: hosts::tolerated_failures(view),
        zones: zones::losses(view),
        storage: storage::Guarantee::of(view),
        feature_level: level::json(view),
        shared: shared::json(view),
        backup: backup::json(view),
        caches: caches::json(view),
        restoring: is_restoring(view),
        coordinator: coordinator_json(view),
        plans: changes::json(view),
        deficit: Deficit::of(&view.groups, view.replicas_wanted()),
        seen_by: base.name.clone(),
        waits_for: base.waits_for.clone(),
        founders: base.founders.clone(),
        nodes: rows(view).iter().map(|row| node_json(view, row, Load::of(row, &loads))).collect(),
        groups: view.groups.iter().map(|group| group_json(view, group)).collect(),
        answers: view
            .answers
            .iter()
            .map(|(address, status)| AnswerJson {
                address: address.clone(),
                id: status.node.to_string(),
                name: status.name.clone(),
                version: status.version.clone(),
                standing: standing_word(status.standing),
                cluster: status.cluster.map(|cluster| cluster.to_string()),
                waits_for: status.waits_for.clone(),
                counters: status.counters.iter().cloned().collect(),
            })
            .collect(),
        silent: view.silent.clone(),
    }
}

/// The leader of the directory.
#[derive(Serialize, JsonSchema)]
pub struct CoordinatorJson {
    #[serde(flatten)]
    node: NodeName,
    /// The address of the node.
    address: Option<String>,
    /// The ballot with which it leads.
    ballot: u64,
    /// Whether it confirmed its role.
    answers: bool,
}

/// The coordinator, or null.
pub fn coordinator_json(view: &View) -> Option<CoordinatorJson> {
    let known = view.coordinator()?;
    let node = known.ballot.node;
    Some(CoordinatorJson {
        node: NodeName::new(node, view.known_name(node)),
        address: view.row(node).map(|row| row.addr.to_string()),
        ballot: known.ballot.n,
        answers: known.answers,
    })
}

/// The fields of a node that `status` and `members` share.
#[derive(Serialize, JsonSchema)]
pub struct MembershipJson {
    /// The ID of the node.
    id: Option<String>,
    /// The name of the node.
    name: String,
    /// The address that it advertises.
    address: String,
    /// Its zone; empty if unset.
    zone: String,
    /// Its host label; empty if unset.
    host: String,
    /// Its state in the directory: `joining`, `up`, `suspect`, `down`, `draining` or `gone`. An unreachable node is never
    /// shown as `up`.
    state: Option<&'static str>,
    /// Its state in gossip: `alive`, `suspect`, `dead` or `left`.
    member: Option<&'static str>,
    /// Its phase: `founding`, `member` or `standby`.
    standing: Option<&'static str>,
}

/// The membership of a node as JSON.
pub fn membership_json(node: &NodeStatus) -> MembershipJson {
    MembershipJson {
        id: node.node.map(|node| node.to_string()),
        name: node.name.clone(),
        address: node.addr.to_string(),
        zone: node.zone.clone(),
        host: node.host.clone(),
        state: node_state(node),
        member: node.member.map(member_word),
        standing: node.standing.map(standing_word),
    }
}

#[derive(Serialize, JsonSchema)]
struct ProcessJson {
    /// The node ID of the process.
    id: Option<String>,
    /// The address that it advertises.
    address: String,
    /// Whether the reporting node reaches it.
    up: bool,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct NodeJson {
    #[serde(flatten)]
    membership: MembershipJson,
    #[serde(flatten)]
    load: Load,
    /// Whether the reporting node reaches it.
    up: bool,
    /// Its use of memory.
    memory: Option<memory::MemoryJson>,
    /// The load of its Redis port, or null without one.
    redis: Option<redis::RedisLoadJson>,
    /// Whether it syncs writes to disk.
    durable: Option<bool>,
    /// The state of its disk and replicas, or null if it did not report.
    condition: Option<storage::ConditionJson>,
    /// The round-trip time from the reporting node.
    rtt_us: u64,
    /// The loss rate of its packets to the reporting node, in parts per million.
    loss_ppm: u32,
    /// Whether it responded directly.
    answered: bool,
    /// Its problem, if it has one.
    cause: Option<String>,
    /// The reasons why it needs attention, named as in the metric `haystack_attention`.
    concerns: Vec<&'static str>,
    /// Its predecessors, and other processes with the same name.
    other_processes: Vec<ProcessJson>,
}

pub(crate) fn node_json(view: &View, row: &Row<'_>, load: Load) -> NodeJson {
    let node = row.current;
    let process = |other: &&NodeStatus| ProcessJson {
        id: other.node.map(|id| id.to_string()),
        address: other.addr.to_string(),
        up: other.up,
    };
    NodeJson {
        membership: membership_json(node),
        load,
        up: node.up,
        memory: memory::json(view, node),
        redis: redis::json(view, node),
        durable: node.node.map(|node| node.is_durable()),
        condition: storage::condition_json(view, node),
        rtt_us: node.rtt_us,
        loss_ppm: node.loss_ppm,
        answered: view.answered(node.node),
        cause: cause(view, row),
        concerns: findings::of(view, node).iter().map(|finding| finding.concern.name()).collect(),
        other_processes: row.others.iter().map(process).collect(),
    }
}

/// The node that holds a replica.
#[derive(Serialize, JsonSchema)]
struct Location {
    /// The ID of the node.
    id: String,
    /// The name of the node.
    name: String,
    /// The address of the node.
    address: Option<String>,
}

impl Location {
    fn of(view: &View, node: NodeId) -> Self {
        let address = view.row(node).map(|row| row.addr.to_string());
        Self { id: node.to_string(), name: view.name_of(node), address }
    }
}

#[derive(Serialize, JsonSchema)]
struct LeaderJson {
    #[serde(flatten)]
    node: Location,
    /// The ballot with which it leads.
    ballot: u64,
}

/// The directory or a partition.
#[derive(Serialize, JsonSchema)]
pub struct GroupJson {
    /// The number of the group. The directory is 0.
    group: u32,
    /// Its first and last slot, or null for the directory.
    slots: Option<[u16; 2]>,
    /// Its view in the partition map.
    view: u32,
    /// Its leader.
    leader: Option<LeaderJson>,
    /// The names of its nodes, with the preferred leader first.
    replicas: Vec<String>,
    /// One entry for each replica.
    reports: Vec<ReplicaJson>,
    /// The number of its open plan.
    plan: Option<u64>,
    /// The number of missing replicas.
    missing: usize,
    /// The largest number of entries that a replica has yet to apply.
    lag: u64,
    /// The replicas that the leader reaches, including itself. Without a leader, those that reported.
    live: usize,
    /// The length of the log. This and the other totals come from the leader or the most advanced replica, and are 0
    /// without a report.
    len: u64,
    /// The number of decided log entries.
    decided: u64,
    /// The number of applied log entries.
    applied: u64,
    /// The number of keys.
    keys: u64,
    /// The size of the stored data.
    bytes: u64,
    /// The number of open client sessions.
    sessions: u64,
}

/// A group as JSON (docs/reference/json.md).
pub fn group_json(view: &View, group: &GroupStatus) -> GroupJson {
    let facts = view.facts(group);
    let told = |what: fn(&ReplicaReport) -> u64| facts.best.as_ref().map_or(0, what);
    GroupJson {
        group: group.group.0,
        slots: group.slots.map(|slots| [slots.first.0, slots.last.0]),
        view: group.view.0,
        leader: group
            .leader
            .map(|ballot| LeaderJson { node: Location::of(view, ballot.node), ballot: ballot.n }),
        replicas: group.replicas.iter().map(|replica| view.name_of(replica.node)).collect(),
        reports: group.replicas.iter().map(|replica| replica_json(view, group, replica)).collect(),
        plan: view.plan_of(group.group).map(|status| status.plan.id.0),
        missing: facts.missing(),
        lag: facts.lag,
        live: facts.live,
        len: told(|report| report.len.0),
        decided: told(|report| report.decided.0),
        applied: told(|report| report.applied.0),
        keys: told(|report| report.keys),
        bytes: told(|report| report.bytes),
        sessions: told(|report| report.sessions),
    }
}

#[derive(Serialize, JsonSchema)]
struct ReplicaJson {
    #[serde(flatten)]
    node: Location,
    /// Whether the replica responded.
    reports: bool,
    /// Its view.
    view: Option<u32>,
    /// The number of log entries that it knows to be decided.
    decided: Option<u64>,
    /// The number of log entries that it has applied.
    applied: Option<u64>,
    /// The number of entries that it has yet to apply.
    lag: Option<u64>,
}

fn replica_json(view: &View, group: &GroupStatus, replica: &ReplicaStatus) -> ReplicaJson {
    let report = replica.report;
    ReplicaJson {
        node: Location::of(view, replica.node),
        reports: report.is_some(),
        view: report.map(|report| report.view.0),
        decided: report.map(|report| report.decided.0),
        applied: report.map(|report| report.applied.0),
        lag: lag(group, replica),
    }
}
