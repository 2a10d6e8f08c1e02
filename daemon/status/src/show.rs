//! Renders the cluster status as text and as JSON.

use std::collections::{BTreeMap, BTreeSet};

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::{GroupStatus, NodeStatus, ReplicaReport, ReplicaStatus};
use haystack_wire::message::directory::{NodeState, Standing};
use haystack_wire::message::membership::MemberState;
use schemars::JsonSchema;
use serde::Serialize;

use crate::facts::{Deficit, lag};
use crate::health::{Health, Report, cause, meaning, names, of_groups};
use crate::json::NodeName;
use crate::roster::{Row, rows};
use crate::text::{self, Column};
use crate::view::{View, is_restoring};
use crate::{
    backup, caches, changes, findings, hosts, level, memory, redis, remedies, shared, splits, storage,
};

/// Up to this many unhealthy groups get a row each. Beyond that, groups with the same problem share a row.
const UNGROUPED_MAX: usize = 4;
/// The maximum number of node names in a table cell. Beyond that, only the count is shown.
const NAMES_MAX: usize = 4;

/// The text of `status`: the verdict with its causes and remedies, then the nodes and the unhealthy groups, or all with
/// `all_groups`. The last line has the health and the totals, and scripts rely on that.
pub fn text(view: &View, report: &Report, all_groups: bool) -> String {
    let mut text = format!(
        "{}\n\n{}\n\n{}\n\n",
        verdict(view, report).join("\n"),
        headline(view, all_groups),
        nodes(view)
    );
    text.extend(redis::table(view).into_iter().chain(caches::table(view)).map(|table| table + "\n\n"));
    let shown: Vec<&GroupStatus> =
        view.groups.iter().filter(|group| all_groups || !is_well(view, group)).collect();
    let is_grouped = !all_groups && shown.len() > UNGROUPED_MAX;
    if is_grouped {
        text.push_str(&format!("{}\n\n", groups_by_condition(view, &shown)));
    } else if !shown.is_empty() {
        text.push_str(&format!("{}\n\n", groups(view, &shown, all_groups)));
    }
    if all_groups && !view.groups.is_empty() {
        text.push_str(&format!("{}\n", groups_in_short(view)));
    }
    let facts = storage::line(view)
        .into_iter()
        .chain(level::line(view))
        .chain(shared::line(view))
        .chain(redis::lines(view));
    for line in facts.chain(backup::line(view)).chain(splits::lines(view)).chain(changes::lines(view)) {
        text.push_str(&format!("{line}\n"));
    }
    for (names, waits_for) in waits(view) {
        text.push_str(&format!("{}: {waits_for}\n", names.join(", ")));
    }
    if report.health != Health::Ok && !view.silent.is_empty() {
        text.push_str(&format!("no answer from {}\n", view.silent.join(", ")));
    }
    if let Some(deficit) = deficit(view) {
        text.push_str(&format!("{deficit}\n"));
    }
    text + &summary(view, report)
}

/// The lines that an operator reads first.
fn verdict(view: &View, report: &Report) -> Vec<String> {
    let warnings = warnings(view);
    let meaning = meaning(view, report.health, warnings.len());
    let mut problems: Vec<&String> = report.problems.iter().collect();
    let effects = of_groups(view);
    problems.sort_by_key(|problem| effects.iter().any(|(_, effect)| effect == *problem));
    let mut lines = vec![format!("{}: {meaning}", report.health.word())];
    lines.extend(problems.iter().map(|problem| format!("- {problem}")));
    if report.health != Health::Ok {
        lines.extend(remedies::of(view, &rows(view), false));
    }
    lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.extend(hosts::line(view));
    lines
}

pub(crate) fn warnings(view: &View) -> Vec<String> {
    findings::warnings(view)
        .into_iter()
        .chain(shared::warnings(view))
        .chain(backup::warnings(view))
        .chain(memory::warnings(view))
        .chain(storage::warnings(view))
        .chain(splits::warnings(view))
        .chain(hosts::warning(view))
        .collect()
}

fn headline(view: &View, with_epoch: bool) -> String {
    let base = &view.base;
    let cluster = base.cluster.map_or_else(|| "not bootstrapped".to_owned(), |cluster| cluster.short());
    let coordinator = match view.coordinator() {
        None => "none".to_owned(),
        Some(known) if known.answers => view.name_of(known.ballot.node),
        Some(known) if view.row(known.ballot.node).is_some_and(|row| row.up) => {
            format!("none (last: {})", view.name_of(known.ballot.node))
        }
        Some(known) => format!("{} (does not answer)", view.name_of(known.ballot.node)),
    };
    let ready = if view.is_ready() { "ready" } else { "NOT ready" };
    let epoch = if with_epoch { format!(", epoch {}", base.epoch) } else { String::new() };
    format!("cluster {cluster}{epoch}, coordinator {coordinator}, {ready}, as seen by {}", base.name)
}

/// Each reason for which daemons are waiting, with the names of those daemons.
fn waits(view: &View) -> Vec<(Vec<&str>, &str)> {
    let mut said: Vec<(Vec<&str>, &str)> = Vec::new();
    let waits = |status: &haystack_wire::message::admin::Status| {
        // Skip members, whose `waits_for` text is listed under the problems instead.
        status.standing != Standing::Member && !status.waits_for.is_empty()
    };
    for (_, status) in view.answers.iter().filter(|(_, status)| waits(status)) {
        match said.iter_mut().find(|(_, text)| *text == status.waits_for) {
            Some((names, _)) => names.push(&status.name),
            None => said.push((vec![&status.name], &status.waits_for)),
        }
    }
    for (names, _) in &mut said {
        names.sort_unstable();
    }
    said
}

pub(crate) fn summary(view: &View, report: &Report) -> String {
    let rows = rows(view);
    let led = view.partitions().filter(|group| group.leader.is_some()).count();
    format!(
        "{}: {} of {} nodes up, {led} of {} partitions have a leader, {}",
        report.health.word(),
        rows.iter().filter(|row| row.is_up(view)).count(),
        rows.len(),
        view.partitions().count(),
        text::count(view.keys(), "key")
    )
}

/// The line that counts the missing replicas, leaders and majorities, if any are missing.
fn deficit(view: &View) -> Option<String> {
    let deficit = Deficit::of(&view.groups, view.replicas_wanted());
    let directory = view.groups.iter().find(|group| group.group == GroupId::DIRECTORY);
    let size = directory.map_or(0, |group| group.replicas.len());
    let count = |number: usize, what| text::count(number as u64, what);
    let Deficit { replicas, partitions, directory, leaderless, without_majority } = &deficit;
    let replicas = format!("{} of {}", count(*replicas, "replica"), count(*partitions, "partition"));
    let parts: Vec<String> = [
        (*partitions > 0).then_some(replicas),
        (*directory > 0).then(|| format!("{directory} of {size} replicas of the directory")),
        (!leaderless.is_empty()).then(|| format!("the leader of {}", count(leaderless.len(), "group"))),
        (!without_majority.is_empty())
            .then(|| format!("the majority of {}", count(without_majority.len(), "group"))),
    ]
    .into_iter()
    .flatten()
    .collect();
    (!parts.is_empty()).then(|| format!("missing: {}", parts.join("; ")))
}

/// A node's counts of assigned replicas, reported replicas, and partitions that it leads.
#[derive(Clone, Copy, Debug, Default, Serialize, JsonSchema)]
pub(crate) struct Load {
    /// The number of partitions that are assigned to it.
    replicas: usize,
    /// The number of partitions on which it has reported.
    #[serde(rename = "reported_replicas")]
    reported: usize,
    /// The number of partitions that it leads.
    leads: usize,
}

impl Load {
    /// Computes a node's load. Includes the replicas that the map still assigns to earlier processes of the node.
    pub(crate) fn of(row: &Row<'_>, loads: &BTreeMap<NodeId, Self>) -> Self {
        let load = |node: &NodeStatus| node.node.and_then(|id| loads.get(&id)).copied().unwrap_or_default();
        let mut sum = load(row.current);
        sum.replicas += row.others.iter().map(|other| load(other).replicas).sum::<usize>();
        sum
    }
}

pub(crate) fn loads(view: &View) -> BTreeMap<NodeId, Load> {
    let mut loads: BTreeMap<NodeId, Load> = BTreeMap::new();
    for group in view.partitions() {
        for replica in &group.replicas {
            let load = loads.entry(replica.node).or_default();
            load.replicas += 1;
            load.reported += usize::from(replica.report.is_some());
        }
        if let Some(leader) = group.leader {
            loads.entry(leader.node).or_default().leads += 1;
        }
    }
    loads
}

fn nodes(view: &View) -> String {
    let has_zones = view.nodes.iter().any(|node| !node.zone.is_empty());
    let has_hosts = view.nodes.iter().any(|node| !node.host.is_empty());
    let mut columns = vec![Column::left("node"), Column::left("address")];
    columns.extend(has_zones.then(|| Column::left("zone")));
    columns.extend(has_hosts.then(|| Column::left("host")));
    columns.extend(["state", "reachable"].map(Column::left));
    columns.extend(["replicas", "leads", "rtt", "loss"].map(Column::right));
    let has_memory = memory::is_reported(view);
    columns.extend(has_memory.then(|| Column::right("memory")));
    let has_resident = memory::is_measured(view);
    columns.extend(has_resident.then(|| Column::right("resident")));
    let loads = loads(view);
    let rows = rows(view).into_iter().map(|row| {
        let node = row.current;
        let is_self = node.node == Some(view.base.node);
        let measured = |text: String| if node.up && !is_self { text } else { "-".to_owned() };
        let load = Load::of(&row, &loads);
        let mut cells = vec![or(&node.name, "?"), node.addr.to_string()];
        cells.extend(has_zones.then(|| or(&node.zone, "-")));
        cells.extend(has_hosts.then(|| or(&node.host, "-")));
        cells.push(state_of(node).unwrap_or("?").to_owned());
        cells.push(if node.up { "yes" } else { "NO" }.to_owned());
        cells.push(match load {
            Load { replicas, reported, .. } if reported < replicas => format!("{reported} of {replicas}"),
            Load { replicas, .. } => replicas.to_string(),
        });
        cells.push(load.leads.to_string());
        cells.push(measured(format!("{:.2} ms", node.rtt_us as f64 / 1000.0)));
        cells.push(measured(format!("{:.2} %", f64::from(node.loss_ppm) / 10_000.0)));
        cells.extend(has_memory.then(|| memory::cell(view, node)));
        cells.extend(has_resident.then(|| memory::resident_cell(view, node)));
        cells
    });
    text::table(&columns, rows)
}

fn or(text: &str, instead: &str) -> String {
    if text.is_empty() { instead } else { text }.to_owned()
}

/// A node's state in the directory, or its phase if it has not been admitted.
fn state_of(node: &NodeStatus) -> Option<&'static str> {
    node_state(node).or_else(|| node.standing.filter(|_| node.up).map(standing_word))
}

/// The display name of a node's state. Without a majority, the directory cannot record that a node has failed.
pub fn node_state(node: &NodeStatus) -> Option<&'static str> {
    node.state
        .map(|state| state_word(if state == NodeState::Up && !node.up { NodeState::Suspect } else { state }))
}

pub(crate) fn is_well(view: &View, group: &GroupStatus) -> bool {
    let facts = view.facts(group);
    group.leader.is_some() && facts.has_majority() && !facts.is_degraded()
}

/// A one-line summary of all groups.
fn groups_in_short(view: &View) -> String {
    let well = view.groups.iter().filter(|group| is_well(view, group)).count();
    let views = || view.groups.iter().map(|group| group.view.0);
    let worst = view.groups.iter().map(|group| (view.facts(group).lag, group.group)).max();
    let lag = match worst {
        Some((lag, group)) if lag > 0 => {
            format!("largest lag {} ({})", text::count(lag, "entry"), crate::group_name(group))
        }
        _ => "no lag".to_owned(),
    };
    let first = views().min().unwrap_or(0);
    let last = views().max().unwrap_or(0);
    let views = if first == last { format!("view {first}") } else { format!("views {first} to {last}") };
    let all = view.groups.len();
    format!(
        "{well} of {all} groups (the directory and the partitions) have a leader and all replicas, {views}, {lag}"
    )
}

/// Renders a table in which groups with the same problem share a row.
fn groups_by_condition(view: &View, shown: &[&GroupStatus]) -> String {
    let mut alike: BTreeMap<(bool, usize, usize), Vec<&GroupStatus>> = BTreeMap::new();
    for group in shown {
        let facts = view.facts(group);
        alike.entry((group.leader.is_some(), facts.there(), facts.wanted)).or_default().push(group);
    }
    let listed = |nodes: BTreeSet<NodeId>, instead: &str| {
        let names = Vec::from_iter(nodes.into_iter().map(|node| view.name_of(node)).collect::<BTreeSet<_>>());
        if names.len() > NAMES_MAX {
            format!("{} nodes", names.len())
        } else {
            or(&names.join(", "), instead)
        }
    };
    let rows = alike.into_iter().map(|((_, there, wanted), groups)| {
        let silent =
            groups.iter().flat_map(|group| &group.replicas).filter(|replica| replica.report.is_none());
        vec![
            names(groups.iter().copied()).unwrap_or_default(),
            listed(groups.iter().filter_map(|group| Some(group.leader?.node)).collect(), "NONE"),
            format!("{there}/{wanted}"),
            listed(silent.map(|replica| replica.node).collect(), "-"),
        ]
    });
    let columns = [
        Column::left("unhealthy (--groups lists each)"),
        Column::left("leaders"),
        Column::right("replicas"),
        Column::left("missing on"),
    ];
    text::table(&columns, rows)
}

/// Renders a table of groups. Views and log positions are shown only `in_detail`.
fn groups(view: &View, shown: &[&GroupStatus], in_detail: bool) -> String {
    let mut columns = vec![Column::left("partition"), Column::left("leader")];
    columns.extend(in_detail.then(|| Column::right("view")));
    columns.extend(["replicas", "lag"].map(Column::right));
    columns.extend(in_detail.then(|| Column::right("decided")));
    columns.extend(["keys", "bytes"].map(Column::right));
    let rows = shown.iter().map(|group| {
        let is_directory = group.group == GroupId::DIRECTORY;
        let facts = view.facts(group);
        let told = |what: fn(&ReplicaReport) -> u64| facts.best.as_ref().map_or(0, what);
        let stored = |number: u64| if is_directory { "-".to_owned() } else { number.to_string() };
        let mut cells = vec![
            if is_directory { "directory".to_owned() } else { group.group.to_string() },
            group.leader.map_or_else(|| "NONE".to_owned(), |ballot| view.name_of(ballot.node)),
        ];
        cells.extend(in_detail.then(|| group.view.to_string()));
        cells.extend([format!("{}/{}", facts.reporting, facts.wanted), facts.lag.to_string()]);
        cells.extend(in_detail.then(|| told(|report| report.decided.0).to_string()));
        cells.extend([stored(told(|report| report.keys)), stored(told(|report| report.bytes))]);
        cells
    });
    text::table(&columns, rows)
}

/// The display name of a node's phase.
pub const fn standing_word(standing: Standing) -> &'static str {
    match standing {
        Standing::Founding => "founding",
        Standing::Member => "member",
        Standing::Standby => "standby",
    }
}

/// The display name of a node's state in the directory.
pub const fn state_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Joining => "joining",
        NodeState::Up => "up",
        NodeState::Suspect => "suspect",
        NodeState::Down => "down",
        NodeState::Draining => "draining",
        NodeState::Gone => "gone",
    }
}

/// The display name of a node's gossip state.
pub const fn member_word(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Dead => "dead",
        MemberState::Left => "left",
    }
}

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
    restoring: Option<bool>,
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

#[cfg(test)]
mod tests;
