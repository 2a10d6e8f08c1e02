//! What a node reports to the peer that assembles a status. New facts go here, since a reader skips those that it does not
//! know.

use super::HEARTBEATS_LIMIT;
use super::admin::{REPORT_MIN, ReplicaReport};
use super::ages::Ages;
use super::caches::CacheUsage;
use super::format::{Amount, Many, Maybe, Plain, extensible};
use super::inspection::{CROSS_PARTITION, KeyRate, RedisLoad};
use super::memory::Footprint;
use super::splitting::{OVERSIZED_MAX, Oversized};

/// The state of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// Its replicas, in the order of their groups.
    pub replicas: Vec<ReplicaReport>,
    /// The partitions that it cannot split, if it is the coordinator.
    pub oversized: Vec<Oversized>,
    /// The load on its Redis port, if it has one.
    pub redis_load: Option<RedisLoad>,
    /// Its measured memory.
    pub footprint: Option<Footprint>,
    /// The figures of its caches, if it has rules.
    pub caches: Option<CacheUsage>,
    /// The part of its stored bytes that gives way to writes. Watch history does so even without rules.
    pub evictable_bytes: u64,
    /// How far replicas are behind.
    pub ages: Ages,
    /// The rates of its Redis clients' transactions and scripts across partitions, by key prefix, highest first.
    pub cross_partition: Vec<KeyRate>,
}

extensible!(NodeReport {
    1 => replicas: Many::of(HEARTBEATS_LIMIT, REPORT_MIN, Plain),
    2 => oversized: Many::cut(OVERSIZED_MAX, 3, Plain),
    3 => redis_load: Maybe(Plain),
    4 => footprint: Maybe(Plain),
    5 => caches: Maybe(Plain),
    6 => evictable_bytes: Amount,
    7 => ages: Plain,
    8 => cross_partition: CROSS_PARTITION,
});
