//! Renders the cluster status as text and as JSON.

mod document;

use std::collections::{BTreeMap, BTreeSet};

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::{GroupStatus, NodeStatus, ReplicaReport};
use haystack_wire::message::directory::{NodeState, Standing};
use haystack_wire::message::membership::MemberState;
use haystack_wire::unlisted_variant;
use schemars::JsonSchema;
use serde::Serialize;

use crate::facts::Deficit;
use crate::health::{Health, Report, meaning, names, of_groups};
use crate::roster::{Row, rows};
use crate::text::{self, Column};
use crate::view::View;
use crate::{
    backup, caches, changes, cross_partition, findings, hosts, level, memory, redis, remedies, shared,
    splits, storage, zones,
};
pub(crate) use document::node_json;
pub use document::{
    CoordinatorJson, GroupJson, MembershipJson, StatusJson, coordinator_json, group_json, json,
    membership_json,
};

/// Up to this many unhealthy groups get a row each. Beyond that, groups with the same problem share a row.
const UNGROUPED_MAX: usize = 4;
/// The maximum number of node names in a table cell. Beyond that, only the count is shown.
const NAMES_MAX: usize = 4;

/// The text of `status`: the verdict with its causes and remedies, the tables that help to find a cause, and the notes. Only
/// `is_verbose` adds what needs no attention. The last line has the health and the totals, and scripts rely on that.
pub fn text(view: &View, report: &Report, is_verbose: bool) -> String {
    let mut lines = verdict(view, report);
    if is_verbose || report.health != Health::Ok {
        lines.push(format!("\n{}\n", tables(view, is_verbose).join("\n\n")));
    }
    lines.extend(notes(view, is_verbose));
    lines.extend(waits(view).iter().map(|(names, waits_for)| format!("{}: {waits_for}", names.join(", "))));
    if report.health != Health::Ok && !view.silent.is_empty() {
        lines.push(format!("no answer from {}", view.silent.join(", ")));
    }
    lines.extend(deficit(view));
    lines.push(summary(view, report));
    lines.join("\n")
}

/// The headline, the nodes and the unhealthy groups. `is_verbose` adds the Redis ports, the caches and the healthy groups.
fn tables(view: &View, is_verbose: bool) -> Vec<String> {
    let mut tables = vec![headline(view, is_verbose), nodes(view)];
    if is_verbose {
        tables.extend(redis::table(view));
        tables.extend(caches::table(view));
    }
    let shown = Vec::from_iter(view.groups.iter().filter(|group| is_verbose || !is_well(view, group)));
    if !is_verbose && shown.len() > UNGROUPED_MAX {
        tables.push(groups_by_condition(view, &shown));
    } else if !shown.is_empty() {
        tables.push(groups(view, &shown, is_verbose));
    }
    tables
}

/// How safe the data is, and what is changing. `is_verbose` adds the cluster's settings.
fn notes(view: &View, is_verbose: bool) -> Vec<String> {
    let mut lines = Vec::new();
    if is_verbose {
        lines.extend((!view.groups.is_empty()).then(|| groups_in_short(view)));
        lines.extend(shared::line(view));
        lines.extend(redis::lines(view));
        lines.extend(splits::size_line(view));
    }
    lines.extend(level::line(view).filter(|_| is_verbose || level::is_upgrading(view)));
    lines.extend(storage::line(view));
    lines.extend(backup::line(view));
    lines.extend(splits::unused_nodes_line(view));
    lines.extend(changes::lines(view));
    lines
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
    lines.extend(zones::lines(view));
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
        .chain(cross_partition::warnings(view))
        .chain(hosts::warning(view))
        .chain(changes::warning(view))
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
    // Skip members, whose `waits_for` text is listed under the problems instead.
    let outsiders = view.answers.iter().filter(|(_, status)| status.standing != Standing::Member);
    for (_, status) in outsiders.filter(|(_, status)| !status.waits_for.is_empty()) {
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
    let names = |groups: &[u32]| crate::names_of(groups.iter().copied().map(GroupId)).unwrap_or_default();
    let replicas = format!("{} of {}", count(*replicas, "replica"), count(*partitions, "partition"));
    let parts: Vec<String> = [
        (*partitions > 0).then_some(replicas),
        (*directory > 0).then(|| format!("{directory} of {size} replicas of the directory")),
        (!leaderless.is_empty()).then(|| format!("the leader of {}", names(leaderless))),
        (!without_majority.is_empty()).then(|| format!("the majority of {}", names(without_majority))),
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
    let has_memory = view.nodes.iter().any(|node| memory::cell(view, node).is_some());
    columns.extend(has_memory.then(|| Column::right("memory")));
    let has_resident = view.nodes.iter().any(|node| memory::resident_cell(view, node).is_some());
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
        cells.extend(has_memory.then(|| memory::cell(view, node).unwrap_or_else(|| "-".into())));
        cells.extend(has_resident.then(|| memory::resident_cell(view, node).unwrap_or_else(|| "-".into())));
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
        Column::left("unhealthy (--verbose lists each)"),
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
        _ => unlisted_variant(),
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
        _ => unlisted_variant(),
    }
}

/// The display name of a node's gossip state.
pub const fn member_word(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Dead => "dead",
        MemberState::Left => "left",
        _ => unlisted_variant(),
    }
}

#[cfg(test)]
mod tests;
