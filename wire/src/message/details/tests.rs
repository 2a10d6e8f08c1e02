use bytes::Bytes;

use super::*;
use crate::codec::{decode_whole, encode_whole};
use crate::ids::{Epoch, HistoryId};
use crate::level::Level;
use crate::message::admin::{COUNTERS_LIMIT, NodeStatus};
use crate::message::directory::Standing;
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
    };
    let nodes = (1..=count).map(|number| (node(number), about(number))).collect();
    Details { nodes, sentinel_primary: Some(node(1)), ..Details::default() }
}

/// What an earlier release's client learns from node 2.
fn through_counters(details: &Details) -> Details {
    let row = |node: &NodeId| NodeStatus {
        node: Some(*node),
        name: String::new(),
        addr: ([127, 0, 0, 1], 7400).into(),
        up: true,
        standing: None,
        state: None,
        member: None,
        reported: true,
        zone: String::new(),
        host: String::new(),
        rtt_us: 0,
        loss_ppm: 0,
    };
    Details::from_counters(&Status {
        node: node(2),
        name: String::new(),
        version: String::new(),
        standing: Standing::Member,
        waits_for: String::new(),
        cluster: None,
        history: HistoryId(0),
        epoch: Epoch(1),
        degree: 3,
        coordinator: None,
        founders: Vec::new(),
        nodes: details.nodes.keys().map(row).collect(),
        groups: Vec::new(),
        counters: details.to_counters(node(2)).into_iter().take(COUNTERS_LIMIT).collect(),
    })
}

#[test]
fn the_counters_of_a_small_cluster_say_the_same() {
    assert_eq!(through_counters(&details(3)), details(3));
}

#[test]
fn details_cover_the_largest_cluster_and_its_counters_the_nodes_that_matter() {
    let all = details(NODES_LIMIT);
    assert_eq!(decode_whole(&encode_whole(&all), "details").as_ref(), Ok(&all));
    let cut = through_counters(&all);
    for number in [2, NODES_LIMIT] {
        let [known, whole] = [&cut, &all].map(|it| &it.nodes[&node(number)]);
        assert_eq!((known.condition, known.memory), (whole.condition, whole.memory));
    }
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
