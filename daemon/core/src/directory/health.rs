//! The health of nodes, which membership supplies to the coordinator and the planner.

use std::time::Duration;

use haystack_wire::message::directory::NodeInfo;

/// What membership knows about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// It responds.
    Alive,
    /// A member suspects it.
    Doubtful,
    /// The members have declared it dead.
    Silent,
    /// It has left, or its successor has proven that it ended.
    Ended,
}

/// A node as membership knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its identity and location.
    pub info: NodeInfo,
    /// Its health.
    pub health: Health,
    /// How long it has been silent, if the coordinator's own failure detector suspects it. Zero otherwise.
    pub silence: Duration,
}
