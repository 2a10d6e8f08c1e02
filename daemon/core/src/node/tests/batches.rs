//! Batches of clients, well and ill meant.

use haystack_wire::batch;
use haystack_wire::codec::encode_whole;
use haystack_wire::message::client::{Request, RequestBody};
use haystack_wire::message::{ClientMessage, ServerMessage};

use super::*;
use crate::node::client::MESSAGES_PER_DATAGRAM;

/// Sends a node a batch of so many reads, and `more` bytes at its end. Gives those that are answered, and the node's counters.
fn answered(count: u64, more: &[u8]) -> (Vec<u64>, Stats) {
    let mut world = World::founders(1, 1, 1);
    world.call(0);
    world.pass(Duration::from_secs(3));
    let mut bytes = vec![0];
    for id in 0..count {
        let body = RequestBody::Get { key: Bytes::new(), stale: true };
        let request = Request { id, group: GroupId(1), history: HistoryId(0), body };
        bytes.extend(encode_whole(&ClientMessage::Request(request)));
    }
    bytes.extend(more);
    let desk = world.desk.as_mut().unwrap();
    let Some(LinkEvent::Up { link, .. }) = desk.poll_event() else { panic!("no link") };
    desk.send(world.now, link, Class::Client, bytes.into()).unwrap();
    world.pass(Duration::from_secs(3));
    let mut ids = Vec::new();
    while let Some(LinkEvent::Deliver { message, .. }) = world.desk.as_mut().unwrap().poll_event() {
        ids.extend(batch::messages(&message).map(|message| match message {
            Ok(ServerMessage::Reply(reply)) => reply.id,
            other => panic!("{other:?}"),
        }));
    }
    ids.sort_unstable();
    (ids, *world.node(0).stats())
}

#[test]
fn requests_of_a_batch_are_answered_up_to_the_first_without_meaning() {
    let (ids, stats) = answered(3, &[]);
    assert_eq!((ids, stats.drop_malformed), (vec![0, 1, 2], 0));
    let (ids, stats) = answered(3, &[99, 2, 5, 0]);
    assert_eq!((ids, stats.drop_malformed), (vec![0, 1, 2], 1));
}

#[test]
fn the_last_piece_of_a_huge_batch_leads_to_bounded_work() {
    let most = MESSAGES_PER_DATAGRAM as u64;
    let (ids, stats) = answered(3 * most, &[]);
    assert_eq!((stats.requests, stats.drop_batch), (most, 1));
    assert!(ids.into_iter().eq(0..most));
}
