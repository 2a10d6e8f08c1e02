//! Memory usage in `status`.

use haystack_wire::ids::NodeId;
use haystack_wire::message::admin::NodeStatus;
use haystack_wire::message::memory::{MemoryUsage, Pressure};
use serde_json::{Value, json};

use crate::plans::learners;
use crate::units;
use crate::view::{View, group_name, who};

const REMEDY: &str = "delete keys, add nodes, or raise `memory_limit` (a restart is safe only when `haystackctl rolling-check` allows it)";

/// A node's memory usage. `None` if the node did not report, or if it or the answering daemon runs an older release.
fn usage(view: &View, node: Option<NodeId>) -> Option<MemoryUsage> {
    view.answers.iter().find_map(|(_, status)| MemoryUsage::from_status(status, node?))
}

/// The name and formatted memory usage of each node whose memory pressure equals `pressure`.
fn nodes_under(view: &View, pressure: Pressure) -> impl Iterator<Item = (String, String)> {
    view.nodes.iter().filter_map(move |node| {
        let usage = usage(view, node.node).filter(|usage| usage.pressure() == pressure)?;
        Some((who(node), describe(usage)))
    })
}

fn describe(usage: MemoryUsage) -> String {
    format!("{} of {}", units::about(usage.used), units::about(usage.limit))
}

/// A problem message for each node that has reached its memory limit. Such a node makes the cluster degraded.
pub(crate) fn problems(view: &View) -> impl Iterator<Item = String> {
    nodes_under(view, Pressure::Full).map(|(node, usage)| {
        format!("{node}: memory is full ({usage}); its partitions refuse writes beyond the limit: {REMEDY}")
    })
}

/// Warnings about nodes near their memory limit, and about planned replicas that do not fit on their target node.
/// Neither changes the health.
pub(crate) fn warnings(view: &View) -> Vec<String> {
    let high = nodes_under(view, Pressure::High)
        .map(|(node, usage)| format!("{node} is approaching its memory limit ({usage}): {REMEDY}"));
    let blocked = view.partitions().filter_map(|group| {
        let plan = view.plan_of(group.group).filter(|plan| plan.copied == 0)?;
        let facts = view.facts(group);
        let bytes = facts.best?.bytes;
        let mut targets = learners(plan).filter_map(|node| Some((node, usage(view, Some(node))?)));
        let (node, usage) =
            targets.find(|(_, usage)| !usage.fits_replica(bytes, facts.live < facts.wanted))?;
        Some(format!(
            "{} ({}) does not fit into the memory limit of {} ({}): {REMEDY}",
            group_name(group.group),
            units::about(bytes),
            view.name_of(node),
            describe(usage)
        ))
    });
    high.chain(blocked).collect()
}

/// Whether the table of nodes has a memory column.
pub(crate) fn is_reported(view: &View) -> bool {
    view.nodes.iter().any(|node| usage(view, node.node).is_some())
}

/// A node's cell in the memory column.
pub(crate) fn cell(view: &View, node: &NodeStatus) -> String {
    usage(view, node.node).map_or_else(|| "-".to_owned(), describe)
}

/// The `memory` field of a node.
pub(crate) fn json(view: &View, node: &NodeStatus) -> Value {
    usage(view, node.node).map_or(Value::Null, |usage| {
        json!({"used_bytes": usage.used, "limit_bytes": usage.limit, "full": usage.pressure() == Pressure::Full})
    })
}
