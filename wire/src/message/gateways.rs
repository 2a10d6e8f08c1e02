//! What nodes tell each other about their Redis ports (daemon/resp/src/connections/gateway/failover.rs).

use super::format::{Amount, Counter, Flag, Maybe, Plain, record};
use crate::ids::NodeId;

/// The daemon that Sentinel clients are sent to. Of two choices, the greater one holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PrimaryChoice {
    /// One more than the term of the choice that this one replaces.
    pub term: u64,
    /// The daemon's node.
    pub node: NodeId,
}

/// The state of the sender's Redis port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GatewayReport {
    /// Whether the port serves clients on other hosts.
    pub is_serving: bool,
    /// For how long the port may have unanswered writes after the sender falls silent, or from now if it does not serve.
    pub grace_ms: u32,
    /// The operations per second in the partitions that the sender leads.
    pub operations: u64,
    /// The number of those partitions.
    pub partitions: u32,
    /// The greatest choice that the sender knows.
    pub choice: Option<PrimaryChoice>,
    /// Whether the sender hears that daemon, and knows it to serve.
    pub hears_primary: bool,
}

/// The primary's answer to `SENTINEL FAILOVER`, as the count of a [`Share`](super::inspection::Share).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failover {
    /// It resigns.
    Started = 1,
    /// It is resigning already, or is no longer the primary.
    InProgress = 2,
    /// No other daemon serves and is healthy.
    NoSuccessor = 3,
}

record!(PrimaryChoice { term: Counter, node: Plain });
record!(GatewayReport {
    is_serving: Flag,
    grace_ms: Amount,
    operations: Counter,
    partitions: Amount,
    choice: Maybe(Plain),
    hears_primary: Flag
});
