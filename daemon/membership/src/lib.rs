//! Cluster membership: SWIM gossip among all nodes, and a fast failure detector among nodes that share a group.

pub mod detector;
pub mod primary;
pub mod swim;
pub mod vetting;
