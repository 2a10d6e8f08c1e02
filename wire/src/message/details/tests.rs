use bytes::Bytes;

use super::*;
use crate::codec::{decode_whole, encode_whole};
use crate::level::Level;
use crate::message::maintenance::DiskState;

fn node(number: usize) -> NodeId {
    NodeId((number as u128).to_be_bytes())
}

/// The details of a cluster whose last node has a full disk.
fn details(count: usize) -> Details {
    let about = |number| NodeDetails {
        condition: Some(Condition {
            disk: if number == count { DiskState::Full } else { DiskState::Healthy },
            ..Condition::healthy(Level::LATEST)
        }),
        memory: Some(MemoryUsage { used: 1, limit: 1 << 30 }),
        footprint: Some(Footprint { resident: 2, ceiling: 3, is_near_ceiling: false }),
        redis_load: Some(RedisLoad { connections: 4, ..RedisLoad::default() }),
        findings: vec![Finding { concern: Concern::Lag, amount: 5 }],
        silence_ms: Some(6),
        is_misaddressed: true,
        ports: vec![(RESP_TAG.to_owned(), 6379)],
        evictable_bytes: 0,
        disk_shortfall: None,
        leaderless_age_ms: None,
    };
    let nodes = (1..=count).map(|number| (node(number), about(number))).collect();
    Details { nodes, sentinel_primary: Some(node(1)), ..Details::default() }
}

#[test]
fn details_cover_the_largest_cluster() {
    let all = details(NODES_LIMIT);
    assert_eq!(decode_whole(&encode_whole(&all), "details"), Ok(all));
}

#[test]
fn the_fields_and_concerns_of_a_later_release_are_skipped() {
    let later: &[&[u8]] = &[&[99, 2, 7, 7], &[5, 5, 2, 200, 1, 11, 5], &[1, 1, 9], &[7, 1, 1], &[0]];
    let findings = vec![Finding { concern: Concern::Lag, amount: 5 }];
    assert_eq!(
        decode_whole(&Bytes::from(later.concat()), "details"),
        Ok(NodeDetails { findings, is_misaddressed: true, ..NodeDetails::default() })
    );
}
