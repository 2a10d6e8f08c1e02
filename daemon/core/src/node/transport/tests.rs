use std::assert_matches;

use haystack_wire::ids::{Ballot, Boot, LogIndex, ViewId};
use haystack_wire::keys::Rights;
use haystack_wire::message::election::{HEARTBEAT_MAX, Heartbeat, HeartbeatAck, HeartbeatBody};
use haystack_wire::message::membership::{Beacon, GossipBody};
use haystack_wire::sorted::SortedSet;

use super::*;

/// A heartbeat reply whose field values scale with `magnitude`.
fn answer(magnitude: u32) -> GroupHeartbeat {
    let number = (1 << magnitude) - 1;
    let ballot = |node| Ballot { n: number, priority: u32::MAX, node: NodeId([node; 16]) };
    let ack = HeartbeatAck {
        nonce: u64::MAX,
        promised: ballot(1),
        accepted_round: ballot(2),
        len: LogIndex(number),
        decided: LogIndex(number),
        leader: ballot(3),
        quorum_connected: true,
        happy: true,
        grants_lease: true,
        is_disk_slow: false,
    };
    let group = GroupId(1024);
    let view = ViewId(u32::MAX);
    GroupHeartbeat { group, view, body: HeartbeatBody::Answer(ack) }
}

#[test]
fn heartbeats_fit_their_datagrams_and_messages_however_large_their_numbers_are() {
    for magnitude in [1, 13, 29, 60] {
        let mut heartbeats = vec![answer(magnitude); 1025];
        for room in [DATAGRAM_ROOM, MESSAGE_ROOM] {
            let count = fitting(&heartbeats, room);
            heartbeats.truncate(count);
            let len = PeerMessage::Heartbeats(heartbeats.clone()).encoded_len();
            assert!(len <= room + 16 && (room == MESSAGE_ROOM || len <= DATAGRAM_MAX_BYTES));
            heartbeats = vec![answer(magnitude); 1025];
            assert!(len + HEARTBEAT_MAX > room, "and none is left out");
        }
    }
    assert_eq!(fitting(&[answer(60)], 1), 1);
}

const NOW: Instant = Instant::ZERO;
const GROUP: GroupId = GroupId(1);
const PEER: NodeId = NodeId([2; 16]);
const BALLOT: Ballot = Ballot { n: 1, priority: 0, node: PEER };

fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 7400))
}

/// Hands all pending datagrams from one transport to the other.
fn deliver(from: &mut Transport, to: &mut Transport) {
    let mut datagram = Vec::new();
    while from.append_transmit(NOW, &mut datagram).is_some() {
        to.handle_datagram(NOW, addr(from.me.0[0]), &mut std::mem::take(&mut datagram));
    }
}

fn linked() -> (Transport, Transport, LinkId) {
    let [mut local, mut peer] = [1, 2].map(|host| {
        let end = LinkEnd { node: NodeId([host; 16]), boot: Boot(0) };
        let config = Config::new("n", addr(host), Vec::new());
        Transport::new(&config, end, NOW, Rng::from_u64(host.into()))
    });
    local.dial(NOW, [addr(2)].into(), [addr(2)].into());
    for _ in 0..8 {
        deliver(&mut local, &mut peer);
        deliver(&mut peer, &mut local);
    }
    while local.poll_incoming().or_else(|| peer.poll_incoming()).is_some() {}
    let link = local.link_to(PEER).unwrap();
    (local, peer, link)
}

fn send(from: &mut Transport, message: BroadcastMessage) {
    from.send_consensus(NOW, &[PEER], &PeerMessage::Broadcast { group: GROUP, view: ViewId(1), message });
}

#[test]
fn decided_messages_are_sent_unreliably_and_election_messages_overtake_queued_entries() {
    let (mut local, mut peer, link) = linked();
    let mut received = |local: &mut Transport, message| {
        send(local, message);
        deliver(local, &mut peer);
        std::iter::from_fn(|| peer.endpoint.poll_event()).collect::<Vec<_>>()
    };
    let events = received(&mut local, BroadcastMessage::Decided { ballot: BALLOT, decided: LogIndex(3) });
    assert_matches!(events[..], [LinkEvent::Datagram { .. }], "{events:?}");
    let events = received(&mut local, BroadcastMessage::Nack { promised: BALLOT });
    assert_matches!(events[..], [LinkEvent::Deliver { .. }], "{events:?}");
    local.endpoint.send(NOW, link, Class::Broadcast, vec![0; BYPASS_BYTES].into()).unwrap();
    let events = received(&mut local, BroadcastMessage::Nack { promised: BALLOT });
    assert_matches!(events[..], [LinkEvent::Datagram { .. }, ..], "{events:?}");
}

#[test]
fn short_replication_messages_share_a_batch_in_order() {
    let accepted =
        |len| BroadcastMessage::Accepted { ballot: BALLOT, len: LogIndex(len), missing: None, credit: 0 };
    let all = [accepted(1), accepted(2), BroadcastMessage::Nack { promised: BALLOT }, accepted(3)];
    let (mut local, mut peer, _) = linked();
    all.iter().for_each(|message| send(&mut local, message.clone()));
    deliver(&mut local, &mut peer);
    let mut batches: Vec<Vec<_>> = Vec::new();
    while let Some(Incoming::Peer { bytes, .. }) = peer.poll_incoming() {
        batches.push(haystack_wire::batch::messages::<PeerMessage>(&bytes).map(Result::unwrap).collect());
    }
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 1]);
    let sent = all.clone().map(|message| PeerMessage::Broadcast { group: GROUP, view: ViewId(1), message });
    assert_eq!(batches.concat(), sent);
}

/// The messages that a peer receives when `groups` groups each start a read round.
fn read_rounds(lease: u16, groups: usize) -> Vec<PeerMessage> {
    let (mut local, mut peer, _) = linked();
    let ballot = Ballot { node: local.me, ..BALLOT };
    let body =
        HeartbeatBody::Ask(Heartbeat { nonce: 1, ballot, len: LogIndex(0), decided: LogIndex(0), lease });
    for group in (1..).map(GroupId).take(groups) {
        local.queue_heartbeat(PEER, &GroupHeartbeat { group, view: ViewId(1), body }, true);
    }
    deliver(&mut local, &mut peer);
    let mut messages = Vec::new();
    while let Some(Incoming::Peer { bytes, .. }) = peer.poll_incoming() {
        messages.push(decode_whole(&bytes, "message").unwrap());
    }
    messages
}

#[test]
fn read_rounds_share_leader_check_messages_up_to_the_limit() {
    let count = |message| match message {
        PeerMessage::CheckLeader(checks) => checks.len(),
        other => panic!("{other:?}"),
    };
    let counts: BTreeSet<_> = read_rounds(0, LEADER_CHECKS_LIMIT + 3).into_iter().map(count).collect();
    assert_eq!(counts, [3, LEADER_CHECKS_LIMIT].into());
}

#[test]
fn read_rounds_use_heartbeats_for_lease_requests() {
    let messages = read_rounds(500, 3);
    assert_matches!(&messages[..], [PeerMessage::Heartbeats(all)] if all.len() == 3, "{messages:?}");
}

/// A transport whose full link has refused a message.
fn blocked() -> (Transport, LinkId) {
    let (mut local, _, link) = linked();
    let rest = vec![0; local.endpoint.capacity(link, Class::Broadcast)];
    local.endpoint.send(NOW, link, Class::Broadcast, rest.into()).unwrap();
    send(&mut local, BroadcastMessage::Nack { promised: BALLOT });
    (local, link)
}

#[test]
fn client_that_claims_a_peers_id_does_not_unblock_groups_waiting_for_that_peer() {
    let (mut local, _) = blocked();
    let link = LinkId(u64::MAX);
    let remote = LinkEnd { node: PEER, boot: Boot(0) };
    local.on_link_event(LinkEvent::Up { link, remote, role: Role::Client(Rights::ALL), addr: addr(9) });
    assert!(local.on_link_event(LinkEvent::Writable { link, class: Class::Broadcast }).is_none());
    assert_eq!(local.take_blocked(PEER), SortedSet::from([GROUP]));
}

#[test]
fn list_of_blocked_groups_is_cleared_when_the_link_goes_down() {
    let (mut local, link) = blocked();
    local.endpoint.gone(link);
    while local.poll_incoming().is_some() {}
    assert_eq!(local.take_blocked(PEER), SortedSet::new());
}

#[test]
fn a_node_hears_gossip_from_other_boots_of_itself() {
    let node = NodeId::new([1; 16], true);
    let boot = |boot| {
        Transport::new(
            &Config::new("n", addr(1), Vec::new()),
            LinkEnd { node, boot: Boot(boot) },
            NOW,
            Rng::from_u64(boot),
        )
    };
    let heard = |sender, receiver| {
        let mut sender = boot(sender);
        let mut receiver = boot(receiver);
        let gossip = Gossip {
            cluster: None,
            from: node,
            beacon: Beacon::default(),
            body: GossipBody::Delta,
            updates: Vec::new(),
        };
        sender.send_gossip(addr(2), None, &PeerMessage::Gossip(Box::new(gossip)));
        deliver(&mut sender, &mut receiver);
        receiver.poll_incoming().is_some()
    };
    assert!(!heard(1, 1));
    assert!(heard(1, 2), "an earlier boot may be the original, which answers an inquiry");
    assert!(heard(2, 1), "a later boot is a clone, which must be reported");
}
