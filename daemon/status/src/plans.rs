//! Replica moves and splits, as text and as JSON.

use std::time::Duration;

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::plan::{PLANS_LIMIT, Plan, PlanStatus, Plans, Purpose};
use haystack_wire::unlisted_variant;
use schemars::JsonSchema;
use serde::Serialize;

use crate::json::NodeName;
use crate::text::{self, Column};
use crate::units;
use crate::view::View;

/// Formats the open plans or, if `dry`, the plans of a dry run.
pub fn text(view: &View, plans: &Plans, dry: bool) -> String {
    let held_up =
        if plans.held_up.is_empty() { String::new() } else { format!("\nblocked: {}", plans.held_up) };
    if plans.plans.is_empty() {
        return format!("{}{held_up}", if dry { "no replica would be moved" } else { "no open plans" });
    }
    let mut columns = if dry { Vec::new() } else { vec![Column::right("plan")] };
    columns.extend(["partition", "from", "to", "why"].map(Column::left));
    columns.extend(if dry { &["bytes"][..] } else { &["copied", "age"] }.iter().copied().map(Column::right));
    let rows = plans.plans.iter().map(|status| {
        let (from, to) = change(view, status);
        let mut cells = if dry { Vec::new() } else { vec![status.plan.id.to_string()] };
        cells.extend([partition(status.plan.group), from, to, purpose(status.plan.purpose).to_owned()]);
        let bytes = bytes(view, status);
        if dry {
            cells.push(bytes.map_or_else(|| "-".to_owned(), units::about));
        } else {
            cells.push(bytes.map_or_else(|| "-".to_owned(), |all| units::part(status.copied, all)));
            cells.push(units::about_time(Duration::from_millis(status.age_ms)));
        }
        cells
    });
    let table = text::table(&columns, rows);
    if !dry {
        format!("{table}\n\n{}{held_up}", in_short(view, plans))
    } else if plans.plans.len() >= PLANS_LIMIT {
        format!("{table}\na preview ends after {PLANS_LIMIT} moves, so more may follow{held_up}")
    } else {
        format!("{table}{held_up}")
    }
}

/// All plans in a line: `3 plans open, 120 of 800 MiB copied`.
pub fn in_short(view: &View, plans: &Plans) -> String {
    let open = text::count(plans.plans.len() as u64, "plan");
    match sum(view, plans) {
        (_, 0) => format!("{open} open"),
        (copied, all) => format!("{open} open, {} copied", units::part(copied, all)),
    }
}

/// The bytes copied so far, and the known total.
pub fn sum(view: &View, plans: &Plans) -> (u64, u64) {
    let each = plans.plans.iter().filter_map(|status| Some((status.copied, bytes(view, status)?)));
    each.fold((0, 0), |sum, (copied, all)| (sum.0 + copied.min(all), sum.1 + all))
}

/// The bytes that a plan must copy to its learners. Estimated from the size of keys and values until the leader reports
/// it.
pub(crate) fn bytes(view: &View, status: &PlanStatus) -> Option<u64> {
    if status.total > 0 {
        return Some(status.total);
    }
    let learners = learners(status).count() as u64;
    let group = view.groups.iter().find(|group| group.group == status.plan.group)?;
    let stored = view.facts(group).best?.bytes;
    (learners > 0 && stored > 0).then(|| (stored * learners).max(status.copied))
}

/// The nodes that gain a replica.
pub fn learners(status: &PlanStatus) -> impl Iterator<Item = NodeId> {
    status.plan.replicas.iter().copied().filter(|node| !status.before.contains(node))
}

/// The nodes that lose a replica.
fn leavers(status: &PlanStatus) -> impl Iterator<Item = NodeId> {
    status.before.iter().copied().filter(|node| !status.plan.replicas.contains(node))
}

/// The `from` and `to` texts of a plan.
pub fn change(view: &View, status: &PlanStatus) -> (String, String) {
    let names = |nodes: Vec<NodeId>| {
        let names: Vec<String> = nodes.into_iter().map(|node| view.name_of(node)).collect();
        if names.is_empty() { "-".to_owned() } else { names.join(", ") }
    };
    let Plan { split, replicas, .. } = &status.plan;
    if let Some(new) = split {
        return ("-".to_owned(), format!("partition {} (slots {}-{})", new.group, new.first, new.last));
    }
    let from: Vec<_> = leavers(status).collect();
    let to: Vec<_> = learners(status).collect();
    let first = |nodes: &[NodeId]| nodes.first().map(|node| view.name_of(*node)).unwrap_or_default();
    if from.is_empty() && to.is_empty() {
        return (format!("{} leads", first(&status.before)), format!("{} leads", first(replicas)));
    }
    (names(from), names(to))
}

fn partition(group: GroupId) -> String {
    if group == GroupId::DIRECTORY { "directory".to_owned() } else { group.to_string() }
}

/// The name of a plan's purpose in text and JSON.
pub const fn purpose(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Repair => "repair",
        Purpose::Drain => "drain",
        Purpose::Replace => "replace",
        Purpose::Degree => "degree",
        Purpose::Balance => "balance",
        Purpose::Split => "split",
        _ => unlisted_variant(),
    }
}

#[derive(Serialize, JsonSchema)]
struct NewPartitionJson {
    /// Its number.
    group: u32,
    /// Its first and last slot.
    slots: [u16; 2],
}

#[derive(Serialize, JsonSchema)]
struct PlanJson {
    /// The number of the plan, or null in a preview with `--plan`.
    plan: Option<u64>,
    /// The group that it changes.
    group: u32,
    /// `repair`, `drain`, `replace`, `degree`, `balance` or `split`.
    purpose: &'static str,
    /// The departing replicas.
    from: Vec<NodeName>,
    /// The arriving replicas.
    to: Vec<NodeName>,
    /// The final replicas.
    replicas: Vec<NodeName>,
    /// The partition that a split creates.
    split: Option<NewPartitionJson>,
    /// The bytes that have been copied so far.
    copied: u64,
    /// The bytes to copy, or null if nothing is copied.
    bytes: Option<u64>,
    /// The time since the current coordinator learned of the plan, or null in a preview.
    age_ms: Option<u64>,
}

/// The output of `plans`, and of a preview with `--plan`.
#[derive(Serialize, JsonSchema)]
pub struct PlansJson {
    /// The open plans.
    plans: Vec<PlanJson>,
    /// Why a needed change is not planned, or cannot finish.
    held_up: Option<String>,
}

/// The plans as JSON (docs/reference/json.md).
pub fn shape(view: &View, plans: &Plans, dry: bool) -> PlansJson {
    let name = |node| NodeName::new(node, view.known_name(node));
    let one = |status: &PlanStatus| {
        let Plan { id, group, replicas, purpose: why, split, .. } = &status.plan;
        PlanJson {
            plan: (!dry).then_some(id.0),
            group: group.0,
            purpose: purpose(*why),
            from: leavers(status).map(name).collect(),
            to: learners(status).map(name).collect(),
            replicas: replicas.iter().copied().map(name).collect(),
            split: split
                .as_ref()
                .map(|new| NewPartitionJson { group: new.group.0, slots: [new.first.0, new.last.0] }),
            copied: status.copied,
            bytes: bytes(view, status),
            age_ms: (!dry).then_some(status.age_ms),
        }
    };
    PlansJson {
        plans: plans.plans.iter().map(one).collect(),
        held_up: (!plans.held_up.is_empty()).then(|| plans.held_up.clone()),
    }
}

#[cfg(test)]
mod tests;
