//! The reasons for which the directory rejects a command.

use haystack_wire::message::directory::{GROUPS_LIMIT, NODES_LIMIT, REPLICAS_LIMIT};
use haystack_wire::message::plan::PlanId;
use thiserror::Error;

/// Why a command was rejected. The messages are shown to administrators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Rejection {
    /// The entry cannot be decoded.
    #[error("the directory does not support this command: run the same version on all nodes")]
    Unreadable,
    /// The cluster is not bootstrapped yet, or a first map is repeated or invalid.
    #[error("the cluster is not bootstrapped yet, or was already bootstrapped: see `haystackctl status`")]
    Founding,
    /// The map has changed since the coordinator checked the command.
    #[error("the cluster changed while the request was checked: try again")]
    EpochPassed,
    /// The command would change nothing.
    #[error("the requested state is already in effect")]
    Unchanged,
    /// The table has no such node.
    #[error("the cluster has no such node: see `haystackctl status`")]
    NodeUnknown,
    /// The node is gone.
    #[error("the node is permanently gone: a restarted daemon joins as a new node")]
    NodeGone,
    /// The node is already draining.
    #[error("the node is already being drained: see `haystackctl plans` for progress")]
    Drained,
    /// Another node has this name.
    #[error("another node has that name: rename one of them")]
    NameTaken,
    /// The node table is full.
    #[error("the cluster has the maximum of {NODES_LIMIT} nodes: remove one that is gone")]
    NodesFull,
    /// The replacement node is not up.
    #[error("the replacement node is not up: start it, and wait until `haystackctl status` shows it as up")]
    ReplacementNotUp,
    /// Too few nodes would remain for the replication factor.
    #[error(
        "too few nodes ({others}) would remain for {degree} replicas per partition: add a node first, or set fewer \
         replicas"
    )]
    NoSpare {
        /// The number of remaining nodes.
        others: usize,
        /// The replication factor.
        degree: u32,
    },
    /// More replicas than nodes.
    #[error(
        "there are only {nodes} nodes to hold replicas: add nodes first, or set at most {nodes} replicas"
    )]
    TooFewNodes {
        /// The number of available nodes.
        nodes: usize,
    },
    /// The replication factor is out of range.
    #[error("invalid replication factor: use 1 to {REPLICAS_LIMIT}")]
    Degree,
    /// `min_replicas_for_writes` would exceed the replication factor.
    #[error(
        "writes cannot require {least} of {degree} replicas: set min_replicas_for_writes to at most {degree} first"
    )]
    LeastReplicas {
        /// The replication factor.
        degree: u32,
        /// The value of `min_replicas_for_writes`.
        least: u32,
    },
    /// A setting is out of range.
    #[error("min_replicas_for_writes and max_concurrent_repairs cannot be 0: use 1 or more")]
    Settings,
    /// The map has no such group.
    #[error("the cluster has no such partition: see `haystackctl partitions`")]
    GroupUnknown,
    /// The group's view has changed.
    #[error("the partition's replicas have changed: check `haystackctl plans` and try again")]
    ViewPassed,
    /// The replication factor was raised after the plan was made.
    #[error("the replication factor has increased: try again")]
    DegreePassed,
    /// The group has an open plan.
    #[error("plan {0} is already changing that partition: wait for it to finish, or abort it")]
    PlanOpen(PlanId),
    /// No such plan is open.
    #[error("no such plan is open: it may have finished or been aborted. See `haystackctl plans`")]
    PlanUnknown,
    /// The replica list is empty or too long, or has duplicate, unknown or removed nodes.
    #[error("the replicas must be 1 to {REPLICAS_LIMIT} different nodes that are not gone")]
    Replicas,
    /// The partition cannot be split at that slot.
    #[error("the directory and single-slot partitions cannot be split: choose another partition")]
    Slots,
    /// The partition limit is reached.
    #[error("the cluster has the maximum of {GROUPS_LIMIT} partitions")]
    GroupsFull,
}
