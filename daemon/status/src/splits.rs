//! Explains why partitions were split, and why some cannot be.

use std::collections::BTreeMap;

use haystack_wire::database::Database;
use haystack_wire::message::admin::{ClusterEvent, NodeStatus, Status};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::{PlanId, Purpose};
use haystack_wire::message::splitting::{Oversized, SplitReason, SplitSettings};

use crate::health::{Health, judge};
use crate::units;
use crate::view::{View, group_name};

/// The reasons for recent splits, collected from statuses.
#[derive(Debug, Default)]
pub struct Reasons(BTreeMap<PlanId, SplitReason>);

impl Reasons {
    /// Adds the reasons that a status lists.
    pub fn learn(&mut self, status: &Status) {
        self.0.extend(SplitReason::from_status(status));
    }

    /// The reason for the split that an event announces, if it is known.
    pub fn of(&self, event: &ClusterEvent) -> Option<SplitReason> {
        self.0.get(&split_plan(event)?).copied()
    }

    /// Whether an event announces a split whose reason is not known.
    pub fn lacks(&self, event: &ClusterEvent) -> bool {
        split_plan(event).is_some_and(|plan| !self.0.contains_key(&plan))
    }
}

const fn split_plan(event: &ClusterEvent) -> Option<PlanId> {
    if let ClusterEvent::Planned { plan, purpose: Purpose::Split, .. } = event { Some(*plan) } else { None }
}

pub(crate) const fn explanation(reason: SplitReason) -> &'static str {
    match reason {
        SplitReason::Manual => "an administrator requested it",
        SplitReason::Size => "its size exceeds partition_size",
        SplitReason::Nodes => "there are more nodes than partitions",
        SplitReason::Load => "its load keeps its leader busy",
        SplitReason::Watchers => "it has many watchers",
        SplitReason::Balance => "moves alone cannot balance the nodes",
    }
}

/// The cluster's settings, if it splits automatically.
fn automatic(view: &View) -> Option<SplitSettings> {
    SplitSettings::from_status(&view.base).filter(|settings| settings.auto_split)
}

/// If the cluster splits automatically, says at which size.
pub(crate) fn size_line(view: &View) -> Option<String> {
    let default = "1 GiB, or a quarter of the median memory limit if that is less, but only if there are more nodes \
                   than replicas, or a node holds over 8 GiB";
    let size = automatic(view)?.partition_size.map_or_else(|| default.to_owned(), units::about);
    Some(format!("partitions split automatically above {size}"))
}

/// If the cluster splits automatically, explains why some nodes are still without data.
pub(crate) fn unused_nodes_line(view: &View) -> Option<String> {
    automatic(view)?;
    let is_unused = |row: &NodeStatus| {
        let mut replicas = view.partitions().flat_map(|group| &group.replicas);
        row.up && row.state == Some(NodeState::Up) && replicas.all(|replica| Some(replica.node) != row.node)
    };
    // A split cannot be undone, and the cluster makes one when it helps, so none is advised.
    (view.nodes.iter().any(is_unused) && judge(view).health == Health::Ok).then(|| {
        "some nodes hold no partition. The cluster rebalances by itself, and splits a partition when its data grows, or \
         independent keys keep its leader half busy for a minute"
            .to_owned()
    })
}

/// A warning for each partition that is too large but cannot be split.
pub(crate) fn warnings(view: &View) -> impl Iterator<Item = String> {
    Oversized::from_status(&view.base).map(|Oversized { group, slot }| {
let (holder, remedy) = match Database::all().find(|database| database.slot() == Some(slot)) {
Some(database) => (format!("slot {} (Redis database {})", slot.0, database.number()), "Move those keys to database 0, which can be split"),
None => (format!("slot {}", slot.0), "Spread those keys over more hash tags"),
};
format!("{} exceeds partition_size but cannot be split, because {holder} holds most of its data. {remedy}, or \
             raise partition_size", group_name(group))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{status_of, view_of};
    use crate::tests::text_of;

    #[test]
    fn warning_about_an_oversized_slot_names_its_redis_database() {
        let mut status = status_of(1);
        let slot = Database::new(3).unwrap().slot().unwrap();
        status.counters.push(Oversized { group: haystack_wire::ids::GroupId(1), slot }.to_counter());
        assert!(warnings(&view_of([status])).any(|warning| warning.contains("(Redis database 3)")));
    }

    #[test]
    fn status_of_an_automatic_cluster_gives_the_split_size_and_explains_empty_nodes() {
        let mut status = status_of(1);
        assert_eq!(size_line(&view_of([status.clone()])), None);
        status
            .counters
            .extend(SplitSettings { auto_split: true, partition_size: Some(8 << 20) }.to_counters());
        let view = view_of([status.clone()]);
        assert_eq!(size_line(&view).unwrap(), "partitions split automatically above 8.0 MiB");
        assert_eq!(unused_nodes_line(&view), None);
        status.groups.iter_mut().for_each(|group| group.replicas.truncate(2));
        let degraded = view_of([status.clone()]);
        assert_eq!(unused_nodes_line(&degraded), None, "a degraded cluster has other reasons");
        status.degree = 2;
        let text = text_of(&view_of([status]));
        assert!(text.contains("hold no partition") && !text.contains("haystackctl split"), "{text}");
    }
}
