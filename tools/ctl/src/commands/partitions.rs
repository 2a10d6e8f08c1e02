//! `partitions`: which slots are served by which nodes, and how much they hold.

use haystack_client::{GroupStatus, NodeId};
use haystack_status::show::{GroupJson, group_json};
use haystack_wire::message::admin::ReplicaStatus;
use haystack_wire::message::plan::PlanStatus;
use schemars::JsonSchema;
use serde::Serialize;

use super::node::find_node;
use super::status::{View, ask, lag};
use crate::cli::Partitions;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::{self, Column};
use crate::units;
use haystack_status::plans::{change, purpose};

/// Lists the directory and all partitions or, if a node is given, only the groups with a replica on that node.
///
/// # Errors
/// If no daemon with a partition map answers, or there is no such node.
pub(crate) fn partitions(asked: &Partitions, context: &Context) -> Result<Exit, Failure> {
    let view = ask(context)?;
    view.founded()?;
    let of = asked.of.as_deref().map(|text| find_node(&view, text)).transpose()?;
    let shown = shown(&view, of);
    context.print(&text(&view, &shown), &shape(&view, &shown))?;
    Ok(Exit::Done)
}

fn shown(view: &View, of: Option<NodeId>) -> Vec<&GroupStatus> {
    let has = |group: &&GroupStatus| {
        of.is_none_or(|node| group.replicas.iter().any(|replica| replica.node == node))
    };
    view.groups.iter().filter(has).collect()
}

fn text(view: &View, shown: &[&GroupStatus]) -> String {
    let mut columns = vec![
        Column::left("partition"),
        Column::left("slots"),
        Column::left("leader"),
        Column::right("view"),
        Column::left("replicas"),
        Column::right("keys"),
        Column::right("size"),
    ];
    let is_changing = shown.iter().any(|group| view.plan_of(group.group).is_some());
    columns.extend(is_changing.then(|| Column::left("change")));
    let rows = shown.iter().map(|group| {
        let stored = group.slots.and(view.facts(group).best);
        let mut cells = vec![
            group.slots.map_or_else(|| "directory".to_owned(), |_| group.group.to_string()),
            group.slots.map_or_else(|| "-".to_owned(), |slots| format!("{}-{}", slots.first, slots.last)),
            group.leader.map_or_else(|| "NONE".to_owned(), |ballot| view.name_of(ballot.node)),
            group.view.to_string(),
            replicas(view, group),
            stored.map_or_else(|| "-".to_owned(), |report| report.keys.to_string()),
            stored.map_or_else(|| "-".to_owned(), |report| units::about(report.bytes)),
        ];
        cells.extend(
            is_changing
                .then(|| view.plan_of(group.group).map_or_else(String::new, |plan| planned(view, plan))),
        );
        cells
    });
    format!("{}\n\nas seen by {}", output::table(&columns, rows), view.base.name)
}

/// What a plan changes, and why: `n3 to n4 (drain)`.
fn planned(view: &View, plan: &PlanStatus) -> String {
    let (from, to) = change(view, plan);
    format!("{from} to {to} ({})", purpose(plan.plan.purpose))
}

/// The replicas in order of leader preference, each with its lag.
pub(crate) fn replicas(view: &View, group: &GroupStatus) -> String {
    let one = |replica: &ReplicaStatus| {
        let name = view.name_of(replica.node);
        match lag(group, replica) {
            Some(0) => name,
            Some(lag) => format!("{name} (lag {lag})"),
            None => format!("{name} (unreachable)"),
        }
    };
    group.replicas.iter().map(one).collect::<Vec<_>>().join(", ")
}

#[derive(Serialize, JsonSchema)]
pub(super) struct PartitionsJson {
    /// The version of the partition map.
    epoch: u64,
    /// The replication factor.
    degree: u32,
    /// The name of the reporting node.
    seen_by: String,
    /// The listed groups.
    groups: Vec<GroupJson>,
}

fn shape(view: &View, shown: &[&GroupStatus]) -> PartitionsJson {
    PartitionsJson {
        epoch: view.base.epoch.0,
        degree: view.base.degree,
        seen_by: view.base.name.clone(),
        groups: shown.iter().map(|group| group_json(view, group)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use haystack_client::LogIndex;
    use haystack_status::json::to_value;
    use serde_json::json;

    use super::*;
    use crate::fixtures::{node, status_of, view_of, without, words};

    #[test]
    fn partitions_are_shown_with_slots_leader_view_and_lagging_replicas() {
        let mut status = without(status_of(1), 3);
        let replica = &mut status.groups[2].replicas[0];
        replica.report.iter_mut().for_each(|report| report.applied = LogIndex(7));
        for report in status
            .groups
            .iter_mut()
            .flat_map(|group| &mut group.replicas)
            .flat_map(|replica| &mut replica.report)
        {
            report.keys = 7;
            report.bytes = 500;
        }
        let view = view_of([status]);
        let text = text(&view, &shown(&view, None));
        let lines = words(&text);
        assert_eq!(
            lines[1],
            ["directory", "-", "n1", "0", "n1,", "n2,", "n3", "(unreachable)", "-", "-"],
            "{text}"
        );
        assert_eq!(
            lines[2],
            ["1", "0-8191", "n1", "0", "n1,", "n2,", "n3", "(unreachable)", "7", "500", "B"],
            "{text}"
        );
        let last = [
            "2",
            "8192-16383",
            "n2",
            "0",
            "n1",
            "(lag",
            "3),",
            "n2,",
            "n3",
            "(unreachable)",
            "7",
            "500",
            "B",
        ];
        assert_eq!(lines[3], last, "{text}");
        assert!(text.ends_with("\nas seen by n1"), "{text}");
    }

    #[test]
    fn the_node_filter_lists_only_partitions_with_a_replica_on_that_node() {
        let mut status = status_of(1);
        status.groups[1].replicas.pop();
        let view = view_of([status]);
        let numbers = |of| shown(&view, of).iter().map(|group| group.group.0).collect::<Vec<_>>();
        assert_eq!(numbers(None), [0, 1, 2]);
        assert_eq!(numbers(Some(node(3))), [0, 2]);
    }

    #[test]
    fn partitions_json_has_the_documented_shape() {
        let view = view_of([status_of(1)]);
        let json = to_value(&shape(&view, &shown(&view, None)));
        assert_eq!((&json["epoch"], &json["degree"], &json["seen_by"]), (&1.into(), &3.into(), &"n1".into()));
        assert_eq!(json["groups"][0]["slots"], json!(null));
        assert_eq!(json["groups"][2]["slots"], json!([8192, 16383]));
        assert_eq!(json["groups"][2]["leader"]["address"], "127.0.0.2:7400");
        assert_eq!(json["groups"][2]["reports"][1]["address"], "127.0.0.2:7400");
    }
}
