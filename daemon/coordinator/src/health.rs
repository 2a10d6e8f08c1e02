//! The health of nodes, which membership supplies to the coordinator and the planner.

use std::time::Duration;

use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::NodeInfo;
use haystack_wire::message::health::Fitness;

/// What membership knows about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The node responds.
    Alive,
    /// A member suspects that the node has failed.
    Doubtful,
    /// The members have declared the node dead.
    Silent,
    /// The node has left, or a successor in its state directory has proven that its process ended.
    Ended,
}

/// A node as membership knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its identity and location.
    pub info: NodeInfo,
    /// Its health.
    pub health: Health,
    /// How well it is suited for roles, by its own judgement.
    pub fitness: Fitness,
    /// How long the node has been silent, if the coordinator's own failure detector suspects it. Zero otherwise.
    pub silence: Duration,
    /// Whether the node has run at the same time as another with its name. If so, it is not that node's replacement.
    pub is_namesake: bool,
    /// The earlier processes in its state directory, newest first. `None` until the node has introduced itself.
    pub predecessors: Option<Vec<NodeId>>,
}
