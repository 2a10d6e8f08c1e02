//! Explains why partitions were split, and why some cannot be.

use std::collections::BTreeMap;

use haystack_client::Status;
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::plan::{PlanId, Purpose};
use haystack_wire::message::splitting::{Oversized, SplitReason};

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

/// A warning for each partition that is too large but cannot be split.
pub(crate) fn warnings(view: &View) -> impl Iterator<Item = String> {
    Oversized::from_status(&view.base).map(|Oversized { group, slot }| {
        format!(
            "{} exceeds partition_size but cannot be split, because slot {} holds most of its data. Spread those keys \
             over more hash tags, or raise partition_size",
            group_name(group),
            slot.0
        )
    })
}
