//! Explains why a finished rebalance has left nodes without a partition.

use haystack_client::NodeStatus;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::splitting::SplitSettings;

use super::super::status::View;
use crate::output::count;

/// Names the nodes that could hold a partition but do not, with the reason and the remedy. `None` if there are none.
pub(super) fn explanation(view: &View) -> Option<String> {
    let replicas = Vec::from_iter(view.partitions().flat_map(|group| &group.replicas));
    let nodes = Vec::from_iter(view.members().filter(|row| row.up && row.state == Some(NodeState::Up)));
    let is_unused = |row: &&&NodeStatus| replicas.iter().all(|replica| Some(replica.node) != row.node);
    let unused = Vec::from_iter(nodes.iter().filter(is_unused).map(|row| &*row.name));
    let verb = match unused.len() {
        0 => return None,
        1 => "holds",
        _ => "hold",
    };
    let reason = if nodes.len() - unused.len() == replicas.len() {
        format!(
            "the cluster has only {}, with {} in all, for {} nodes",
            count(view.partitions().count() as u64, "partition"),
            count(replicas.len() as u64, "replica"),
            nodes.len()
        )
    } else {
        "a move would gain too little, exceed a memory limit, or put a partition's replicas closer together"
            .to_owned()
    };
    // A split cannot be undone, so it is advised only if the cluster will not make it by itself.
    let remedy = if SplitSettings::from_status(&view.base).is_some_and(|settings| settings.auto_split) {
        "The cluster splits partitions by itself as their data or load grows, and then rebalances again"
    } else {
        "For more partitions, run `haystackctl config set auto_split yes`, or `haystackctl split`, which cannot be undone"
    };
    Some(format!(
        "nothing is left to move, but {} {verb} no partition: {reason}. {remedy}",
        unused.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{node, status_of, view_of};

    #[test]
    fn unused_nodes_are_named_with_the_reason_and_a_split_is_advised_only_without_auto_split() {
        let mut status = status_of(1);
        assert_eq!(explanation(&view_of([status.clone()])), None);
        for number in 4..=7 {
            let row = status.nodes[0].clone();
            status.nodes.push(NodeStatus { node: Some(node(number)), name: format!("n{number}"), ..row });
        }
        let told = explanation(&view_of([status.clone()])).unwrap();
        assert!(told.contains("n4, n5, n6, n7 hold no partition: a move would gain too little"), "{told}");

        status.groups.pop();
        let told = explanation(&view_of([status.clone()])).unwrap();
        assert!(told.contains("only 1 partition, with 3 replicas in all, for 7 nodes"), "{told}");
        assert!(told.contains("`haystackctl split`"), "{told}");

        status.counters.extend(SplitSettings { auto_split: true, partition_size: None }.to_counters());
        status.nodes[3].state = Some(NodeState::Draining);
        let told = explanation(&view_of([status])).unwrap();
        assert!(told.contains("but n5, n6, n7 hold") && !told.contains("haystackctl"), "{told}");
    }
}
