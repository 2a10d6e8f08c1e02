//! Reconfiguration plans, and admin requests to the coordinator.

use super::directory::{Partition, REPLICAS_LIMIT};
use super::format::{Amount, Counter, Flag, Format as _, Many, Maybe, Plain, Text, record, tagged, wrapped};
use crate::ids::{GroupId, NodeId, ViewId};

pub use super::directory::Settings;

/// Names a plan of the directory: numbered from 1, never used again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PlanId(pub u64);

impl core::fmt::Display for PlanId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.0.fmt(f)
    }
}

/// Maximum plans that are open at once: one for every group.
pub const PLANS_LIMIT: usize = super::directory::GROUPS_LIMIT + 1;

/// Why replicas move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Purpose {
    /// A replica's node is down or gone.
    Repair,
    /// A node is drained.
    Drain,
    /// An administrator replaces a node by another.
    Replace,
    /// The group's size differs from the replication factor.
    Degree,
    /// Replicas are unevenly spread over the nodes.
    Balance,
    /// A partition is split in two.
    Split,
}

/// One group's next view, as the directory has planned it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The plan's ID.
    pub id: PlanId,
    /// The replication group.
    pub group: GroupId,
    /// The view that the plan replaces.
    pub view: ViewId,
    /// The next view's voters, in order of leader preference.
    pub replicas: Vec<NodeId>,
    /// The reason for the plan.
    pub purpose: Purpose,
    /// For a split: the new group with the slots that it takes over, in view 0.
    pub split: Option<Partition>,
}

/// A plan with what is known of its progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanStatus {
    /// The plan.
    pub plan: Plan,
    /// The current voters.
    pub before: Vec<NodeId>,
    /// Milliseconds since the current coordinator first saw the plan.
    pub age_ms: u64,
    /// Total bytes copied to the learners so far.
    pub copied: u64,
    /// Total bytes to copy; 0 if not yet known.
    pub total: u64,
}

/// The open plans, or the result of a dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plans {
    /// The open plans, in the order of their numbers.
    pub plans: Vec<PlanStatus>,
    /// Explains why a needed change is not planned, or which copies may never finish. Empty otherwise.
    pub held_up: String,
}

/// An action that an administrator requests from the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Order {
    /// Move all replicas off a node, and give it none until [`Self::Keep`], even if it restarts.
    Drain {
        /// The node.
        node: NodeId,
    },
    /// Cancel the draining of a node.
    Keep {
        /// The node.
        node: NodeId,
    },
    /// Permanently remove an unreachable node.
    Remove {
        /// The node.
        node: NodeId,
        /// Whether to proceed even if partitions lose their majority, and with it data.
        accept_data_loss: bool,
    },
    /// Move all replicas of one node to another, which may be new.
    Replace {
        /// The node to be drained.
        old: NodeId,
        /// The replacement node.
        new: NodeId,
    },
    /// Rebalance replicas and leaders now, however small the gain.
    Rebalance,
    /// Change the replication factor of all partitions.
    Degree {
        /// The new replication factor.
        degree: u32,
    },
    /// Split a partition in two.
    Split {
        /// The group of the partition to split.
        group: GroupId,
    },
    /// Transfer a group's leadership to one of its replicas.
    Lead {
        /// The replication group.
        group: GroupId,
        /// The replica that should become leader.
        node: NodeId,
    },
    /// Abort a plan, unless its group has already decided it.
    Abort {
        /// The plan.
        plan: PlanId,
    },
    /// Replace the cluster settings.
    Set(Settings),
    /// Like [`Self::Drain`], but only until the node's process ends. It needs feature level 10.
    Leave {
        /// The node.
        node: NodeId,
    },
}

const REPLICAS: Many<Plain> = Many::of(REPLICAS_LIMIT, 16, Plain);
/// Minimum encoded size of a [`PlanStatus`].
const PLAN_STATUS_MIN: usize = 10;

wrapped!(PlanId: Counter);
tagged!(Purpose {
    1 => Repair,
    2 => Drain,
    3 => Replace,
    4 => Degree,
    5 => Balance,
    6 => Split,
});
record!(Plan {
    id: Plain,
    group: Plain,
    view: Plain,
    replicas: REPLICAS,
    purpose: Plain,
    split: Maybe(Plain),
});
record!(PlanStatus { plan: Plain, before: REPLICAS, age_ms: Amount, copied: Amount, total: Amount });
record!(Plans {
    plans: Many::cut(PLANS_LIMIT, PLAN_STATUS_MIN, Plain),
    held_up: Text(super::limits::TEXT_LIMIT),
});
tagged!(Order {
    1 => Drain { node: Plain },
    2 => Keep { node: Plain },
    3 => Remove { node: Plain, accept_data_loss: Flag },
    4 => Replace { old: Plain, new: Plain },
    5 => Rebalance,
    6 => Degree { degree: Amount },
    7 => Split { group: Plain },
    8 => Lead { group: Plain, node: Plain },
    9 => Abort { plan: Plain },
    10 => Set(settings: Plain),
    11 => Leave { node: Plain },
});
