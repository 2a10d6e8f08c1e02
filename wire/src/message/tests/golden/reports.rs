//! Golden samples of a node's report.

use super::*;
use crate::message::ages::Ages;
use crate::message::caches::CacheUsage;
use crate::message::inspection::{KeyName, KeyRate, RedisLoad};
use crate::message::memory::Footprint;
use crate::message::report::NodeReport;
use crate::message::splitting::Oversized;

fn sample() -> NodeReport {
    NodeReport {
        replicas: vec![report()],
        oversized: vec![Oversized { group: GROUP, slot: Slot(2) }],
        redis_load: Some(RedisLoad { connections: 1, ..RedisLoad::default() }),
        footprint: Some(Footprint { resident: 1, ceiling: 2, is_near_ceiling: true }),
        caches: Some(CacheUsage { evictable: 6, ..CacheUsage::default() }),
        evictable_bytes: 6,
        ages: Ages { leaderless_ms: Some(7), followers_ms: vec![(B, 9)], is_lower_bound: true },
        cross_partition: vec![KeyRate { key: KeyName::of(b"a:"), per_minute: 9 }],
    }
}

pub(super) fn peers() -> Vec<(PeerMessage, String)> {
    let replicas = format!("01 {:02x} 01 {REPORT}", 1 + report().encoded_len());
    let figures = "02 04 01 05 0002 03 06 01 01 00 00 00 00 04 04 01 01 02 01 05 05 01 03 01 06 00 06 01 06";
    let bytes = format!("2f 09 {replicas} {figures} 07 15 01 07 01 bb*16 09 01 08 06 01 02 61 3a 02 09 00");
    vec![(PeerMessage::NodeReport { mark: 9, report: Box::new(sample()) }, bytes)]
}
