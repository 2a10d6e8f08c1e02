//! Memory usage, as nodes report it to each other and to administrators.

use super::admin::Status;
use super::directory::GROUPS_LIMIT;
use super::format::{Amount, Many, Plain, record};
use crate::ids::{GroupId, NodeId};

/// Upper bound on the bytes that one write adds to a store: the largest key and value, with their overhead.
pub const WRITE_GROWTH_MAX: u64 = 2 << 20;

/// The figures that a leader needs to keep the sending node within its memory limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryReport {
    /// The sender's memory limit in bytes.
    pub limit: u64,
    /// The sender's partitions that the receiver does not replicate.
    pub unshared: Vec<PartitionSize>,
}

/// The size of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionSize {
    /// The partition.
    pub group: GroupId,
    /// Bytes that count towards the memory limit.
    pub bytes: u64,
}

record!(MemoryReport { limit: Amount, unshared: Many::of(GROUPS_LIMIT, 2, Plain) });
record!(PartitionSize { group: Plain, bytes: Amount });

/// How close a node is to its memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Usage is below 80 % of the limit.
    Normal,
    /// Usage is at least 80 % of the limit.
    High,
    /// Writes are refused, or about to be.
    Full,
}

/// A node's stored bytes and their limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Bytes that count towards the limit.
    pub used: u64,
    /// The limit in bytes.
    pub limit: u64,
}

impl MemoryUsage {
    /// Classifies the usage. Writes are refused before they cross the limit, so a node counts as full once it has no
    /// room for the largest write. That margin is clamped to between 2 % and 10 % of the limit.
    pub fn pressure(self) -> Pressure {
        let free = self.limit.saturating_sub(self.used);
        if free <= WRITE_GROWTH_MAX.clamp(self.limit / 50, self.limit / 10) {
            Pressure::Full
        } else if free <= self.limit / 5 {
            Pressure::High
        } else {
            Pressure::Normal
        }
    }

    /// Whether a replica of `bytes` may be copied to the node. A move may exceed the limit by 5 %, so that a full node
    /// can be replaced by one of its size. A repair may exceed it by 25 %, as a missing replica is the greater risk.
    pub const fn fits_replica(self, bytes: u64, is_repair: bool) -> bool {
        let tolerance = self.limit / if is_repair { 4 } else { 20 };
        self.used.saturating_add(bytes) <= self.limit.saturating_add(tolerance)
    }

    /// Entries for [`Status::counters`], the only part of a status that can grow without breaking older clients.
    pub fn to_counters(self, node: NodeId) -> [(String, u64); 2] {
        let [used, limit] = counter_names(node);
        [(used, self.used), (limit, self.limit)]
    }

    /// The usage of `node`, if the status includes it.
    pub fn from_status(status: &Status, node: NodeId) -> Option<Self> {
        let [used, limit] =
            counter_names(node).map(|wanted| status.counters.iter().find(|(name, _)| *name == wanted));
        Some(Self { used: used?.1, limit: limit?.1 })
    }
}

fn counter_names(node: NodeId) -> [String; 2] {
    ["used", "limit"].map(|field| format!("usage.{node}.{field}_bytes"))
}
