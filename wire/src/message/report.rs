//! What a node reports to the peer that assembles a status. New facts go here, since a reader skips those that it does not
//! know.
//!
//! A node without [`Feature::NodeReports`] sends and reads a sequence of messages instead. Only this module knows it.

use super::admin::{REPORT_MIN, ReplicaReport};
use super::ages::Ages;
use super::caches::CacheUsage;
use super::format::{Amount, Many, Maybe, Plain, extensible};
use super::inspection::{CROSS_PARTITION, KeyRate, RedisLoad};
use super::memory::Footprint;
use super::splitting::{OVERSIZED_MAX, Oversized};
use super::{HEARTBEATS_LIMIT, PeerMessage};
use crate::level::{Feature, Level};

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

impl NodeReport {
    /// The messages that answer the [`PeerMessage::ReportPull`] of a node that supports `level`, in order.
    pub fn into_messages(self, mark: u64, level: Level) -> Vec<PeerMessage> {
        if level.has(Feature::NodeReports) {
            return vec![PeerMessage::NodeReport { mark, report: Box::new(self) }];
        }
        let Self { replicas, oversized, redis_load, footprint, caches, evictable_bytes: evictable, .. } =
            self;
        let caches =
            caches.or_else(|| (evictable > 0).then(|| CacheUsage { evictable, ..CacheUsage::default() }));
        let messages = [
            (!oversized.is_empty()).then_some(PeerMessage::Oversized(oversized)),
            redis_load.map(PeerMessage::RedisLoad),
            footprint.map(PeerMessage::Footprint),
            caches.map(|usage| PeerMessage::CacheUsage(Box::new(usage))),
            Some(PeerMessage::Report { mark, replicas }),
        ];
        messages.into_iter().flatten().collect()
    }

    /// Whether [`Self::into_messages`] can produce this kind of message.
    pub const fn is_part(message: &PeerMessage) -> bool {
        use PeerMessage::{CacheUsage, Footprint, NodeReport, Oversized, RedisLoad, Report};
        matches!(
            message,
            NodeReport { .. } | Oversized(_) | RedisLoad(_) | Footprint(_) | CacheUsage(_) | Report { .. }
        )
    }

    /// Adds a node's next message to what it has sent so far. If that completes a report, takes it and returns it with its
    /// request's ID.
    pub fn add_part(&mut self, message: PeerMessage) -> Option<(u64, Self)> {
        match message {
            PeerMessage::NodeReport { mark, report } => return Some((mark, *report)),
            PeerMessage::Report { mark, replicas } => {
                return Some((mark, Self { replicas, ..core::mem::take(self) }));
            }
            PeerMessage::Oversized(partitions) => self.oversized = partitions,
            PeerMessage::RedisLoad(load) => self.redis_load = Some(load),
            PeerMessage::Footprint(footprint) => self.footprint = Some(footprint),
            PeerMessage::CacheUsage(usage) => {
                self.evictable_bytes = usage.evictable;
                self.caches = Some(*usage);
            }
            _ => {}
        }
        None
    }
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
