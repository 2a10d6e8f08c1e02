//! Why a command of the directory changes nothing.

use haystack_wire::message::directory::{GROUPS_LIMIT, NODES_LIMIT, REPLICAS_LIMIT};
use haystack_wire::message::plan::PlanId;
use thiserror::Error;

/// Why a command is void, in a sentence for administrators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Rejection {
    /// The entry is no command.
    #[error("the directory does not know such a command: run the same version everywhere")]
    Unreadable,
    /// There is no map yet, or there is one already.
    #[error("the cluster is not founded yet, or was before: look at the status")]
    Founding,
    /// It is so already.
    #[error("that is so already")]
    Unchanged,
    /// The table has no such node.
    #[error("the cluster has no such node: the status lists those that it has")]
    NodeUnknown,
    /// The node is gone.
    #[error("the node is gone for good: a daemon that is started again joins as a new one")]
    NodeGone,
    /// The node is drained already.
    #[error("the node is being drained already: the plans show how far that is")]
    Drained,
    /// Another node goes by the name.
    #[error("another node goes by that name: give one of them another")]
    NameTaken,
    /// The table is full.
    #[error("the cluster has {NODES_LIMIT} nodes, which is the most: remove one that is gone")]
    NodesFull,
    /// The node that is to take over does not take part.
    #[error("the node that is to take over is not up: start it, and wait until the status shows it as up")]
    HeirNotUp,
    /// Without the node there are too few for the degree.
    #[error(
        "without the node there are only {others} to hold {degree} replicas of every partition: add a node first, or \
         set fewer replicas"
    )]
    NoSpare {
        /// The other nodes.
        others: usize,
        /// The degree.
        degree: u32,
    },
    /// More replicas than nodes.
    #[error(
        "there are only {nodes} nodes to hold replicas: add nodes first, or set the degree to {nodes} at most"
    )]
    TooFewNodes {
        /// How many there are.
        nodes: usize,
    },
    /// The degree is out of range.
    #[error("a partition has 1 to {REPLICAS_LIMIT} replicas: choose a degree in that range")]
    Degree,
    /// Writes would need more replicas than there are to be.
    #[error(
        "with {degree} replicas writes cannot need {least} of them: set min_replicas_for_writes to {degree} at most \
         first"
    )]
    LeastReplicas {
        /// The degree.
        degree: u32,
        /// What writes need.
        least: u32,
    },
    /// A setting is out of range.
    #[error("min_replicas_for_writes and max_concurrent_repairs must be 1 or more: set them so")]
    Settings,
    /// The map has no such group.
    #[error("the cluster has no such partition: the status lists those that it has")]
    GroupUnknown,
    /// The group's view is another one by now.
    #[error("the partition has other replicas by now: look at the plans, and ask again")]
    ViewPassed,
    /// More replicas were asked for since the plan was made.
    #[error("partitions are to have more replicas by now: ask again")]
    DegreePassed,
    /// The group has an open plan.
    #[error("plan {0} is changing that partition already: wait until it is done, or abort it")]
    PlanOpen(PlanId),
    /// No such plan is open.
    #[error(
        "no such plan is open: it is done, was aborted, or never was. The plans list those that are open"
    )]
    PlanUnknown,
    /// The replicas are none, too many, doubled, unknown or gone.
    #[error("the replicas must be 1 to {REPLICAS_LIMIT} different nodes that are not gone")]
    Replicas,
    /// The partition cannot be divided there.
    #[error("a partition of one slot, and the directory, cannot be divided: choose another partition")]
    Slots,
    /// There are as many partitions as there may be.
    #[error("the cluster has {GROUPS_LIMIT} partitions, which is the most")]
    GroupsFull,
}
