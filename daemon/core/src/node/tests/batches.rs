//! Valid, malformed and excessive client batches.

use haystack_wire::batch;
use haystack_wire::codec::encode_whole;
use haystack_wire::message::client::{Request, RequestBody};
use haystack_wire::message::{ClientMessage, ServerMessage};

use super::*;
use crate::node::router::{AHEAD_BYTES, QUERIES};

/// A batch of `count` reads, followed by the bytes `more`.
fn reads(count: u64, more: &[u8]) -> Bytes {
    let mut bytes = vec![0];
    for id in 0..count {
        let body = RequestBody::Get { key: Bytes::new(), stale: true };
        let request = Request { id, group: GroupId(1), history: HistoryId(0), body };
        bytes.extend(encode_whole(&ClientMessage::Request(request)));
    }
    bytes.extend(more);
    bytes.into()
}

/// Sends a batch built by [`reads`], and returns the answered request IDs and the node's counters.
fn answered(count: u64, more: &[u8]) -> (Vec<u64>, Stats) {
    let mut sim = NodeSim::founders(1, 1, 1);
    sim.call(0);
    sim.pass(Duration::from_secs(3));
    let admin = sim.admin.as_mut().unwrap();
    let Some(LinkEvent::Up { link, .. }) = admin.poll_event() else { panic!("no link") };
    admin.send(sim.now, link, Class::Client, reads(count, more)).unwrap();
    sim.pass(Duration::from_secs(3));
    let mut ids = Vec::new();
    while let Some(LinkEvent::Deliver { message, .. }) = sim.admin.as_mut().unwrap().poll_event() {
        ids.extend(batch::messages(&message).map(|message| match message {
            Ok(ServerMessage::Reply(reply)) => reply.id,
            other => panic!("{other:?}"),
        }));
    }
    ids.sort_unstable();
    (ids, sim.node(0).stats())
}

#[test]
fn batch_is_served_up_to_the_first_malformed_request() {
    let (ids, stats) = answered(3, &[]);
    assert_eq!((ids, stats.drop_malformed), (vec![0, 1, 2], 0));
    let (ids, stats) = answered(3, &[99, 2, 5, 0]);
    assert_eq!((ids, stats.drop_malformed), (vec![0, 1, 2], 1));
}

#[test]
fn admin_message_inside_a_batch_is_dropped_as_malformed() {
    let status = encode_whole(&ClientMessage::Admin { id: 7, request: AdminRequest::Status });
    let (ids, stats) = answered(1, &status);
    assert_eq!((ids, stats.drop_malformed), (vec![0], 1));
}

/// Batch size is limited because one pending request keeps its whole batch in memory.
#[test]
fn oversized_batch_is_dropped_whole() {
    let (ids, stats) = answered(1, &[99; batch::LIMIT]);
    assert_eq!((ids, stats.requests, stats.drop_malformed), (vec![], 0, 1));
}

/// Runs two loop iterations and returns the node's counters. In each iteration, `message` is delivered 500 times, each
/// time after a datagram of `datagram` bytes.
fn flooded(datagram: usize, message: &Bytes) -> Stats {
    let mut sim = NodeSim::founders(1, 1, 1);
    for _ in 0..2 {
        sim.pass(Duration::from_secs(1));
        let node = sim.nodes[0].as_mut().unwrap();
        for _ in 0..500 {
            node.handle_datagram(sim.now, addr(ADMIN), &mut vec![0; datagram]);
            node.on_client_bytes(sim.now, LinkId(u64::MAX), &Access::Shared(Rights::ALL), message);
        }
    }
    sim.node(0).stats()
}

#[test]
fn batch_decoding_per_iteration_is_bounded_by_the_bytes_received() {
    let batch = reads(100, &[]);
    assert_eq!(flooded(batch.len(), &batch).drop_excess, 0);
    let read = (AHEAD_BYTES + 499 * 30) / batch.len();
    assert_eq!(flooded(30, &batch).requests, 2 * 100 * read as u64, "small final fragments");
}

#[test]
fn query_flood_is_limited_without_blocking_admin_changes_or_other_datagrams() {
    let mut sim = NodeSim::founders(1, 1, 1);
    sim.pass(Duration::from_secs(1));
    let now = sim.now;
    let node = sim.nodes[0].as_mut().unwrap();
    let is_taken = |node: &mut Node, request| {
        let before = node.stats().drop_excess;
        let message = ClientMessage::Admin { id: 7, request };
        node.on_client_bytes(now, LinkId(u64::MAX), &Access::Shared(Rights::ALL), &encode_whole(&message));
        node.stats().drop_excess == before
    };
    assert_eq!((0..1000).filter(|_| is_taken(node, AdminRequest::Status)).count(), QUERIES);
    assert!(is_taken(node, AdminRequest::AbandonOldData));
    node.handle_datagram(now, addr(ADMIN), &mut [0; 30]);
    assert_eq!([(); 2].map(|()| is_taken(node, AdminRequest::Status)), [true, false]);
}
