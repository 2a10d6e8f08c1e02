//! Explains the repairs that wait for a silent node's hold-down. They have no plan yet.

use std::time::Duration;

use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::sorted::SortedMap;

/// The text for the node whose hold-down ends first. `silent` has the time that is left for each.
pub(super) fn describe(map: &PartitionMap, silent: &SortedMap<NodeId, Duration>) -> Option<String> {
    let groups = || map.partitions.iter().map(|it| &it.replicas).chain([&map.directory.replicas]);
    let holders: Vec<_> = silent.iter().filter(|(node, _)| groups().any(|it| it.contains(node))).collect();
    let (node, left) = *holders.iter().min_by_key(|(_, left)| **left)?;
    let name = &map.record(*node)?.info.name;
    let others = match holders.len() - 1 {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };
    let has_spare = map.nodes.iter().any(|it| {
        let spare = it.info.node;
        it.state == NodeState::Up
            && !silent.contains_key(&spare)
            && groups().any(|replicas| replicas.contains(node) && !replicas.contains(&spare))
    });
    let outlook = if map.settings.pause_repairs {
        "repairs are paused. Start it, or run `haystackctl config set pause_repairs no`".to_owned()
    } else if has_spare {
        format!(
            "the repair of its replicas starts within {} (`repair_after`), unless you start it",
            rounded_up(*left)
        )
    } else {
        "no spare node can take its replicas for a repair. Start it, or add a node".to_owned()
    };
    Some(format!("{name}{others} does not answer, and {outlook}"))
}

/// The steps are coarse, since a waiting command prints each new text.
fn rounded_up(time: Duration) -> String {
    match time.as_secs() + 1 {
        seconds @ ..=60 => format!("{} s", seconds.next_multiple_of(15)),
        seconds => format!("{} min", seconds.div_ceil(60)),
    }
}
