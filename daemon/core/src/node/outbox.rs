//! From groups to links: one encoding for several receivers, heartbeats of all groups together.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use haystack_wire::Instant;
use haystack_wire::codec::Encode;
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::link::{DATAGRAM_MAX_BYTES, Endpoint, SendError};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::election::GroupHeartbeat;

use super::buggify::Gremlin;
use crate::stats::Stats;

/// Bytes of heartbeats in one datagram: with tag and count below the links' limit.
const DATAGRAM_ROOM: usize = DATAGRAM_MAX_BYTES - 16;
/// Bytes of heartbeats in one reliable message, well below the 16 KiB that class 0 takes (judgement).
const MESSAGE_ROOM: usize = 8 << 10;

/// Messages are cut from chunks of this many bytes, or are one themselves. One that waits for a slow peer keeps its
/// chunk, so that chunks are small.
const CHUNK: usize = 1 << 10;

/// So many bytes of the broadcast on their way are overtaken by what elects a leader.
const OVERTAKEN: usize = 16 << 10;

/// What waits for the end of the turn.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    heartbeats: BTreeMap<NodeId, Vec<GroupHeartbeat>>,
    urgent: BTreeMap<NodeId, Vec<GroupHeartbeat>>,
    /// Groups whose messages to a process were refused by a full link.
    blocked: BTreeMap<NodeId, BTreeSet<GroupId>>,
    /// What is left of a chunk.
    chunk: BytesMut,
    /// Only in tests.
    pub(super) gremlin: Option<Box<Gremlin>>,
}

impl Outbox {
    /// The bytes of `message`.
    pub(super) fn encode<T: Encode>(&mut self, message: &T) -> Bytes {
        let len = message.encoded_len();
        if len >= CHUNK {
            let mut alone = Vec::with_capacity(len);
            message.encode(&mut alone);
            return Bytes::from(alone);
        }
        if self.chunk.capacity() < len {
            self.chunk.reserve(CHUNK);
        }
        message.encode(&mut self.chunk);
        self.chunk.split().freeze()
    }

    /// Sends one message of a group's broadcast to all of `to`. A hint goes only once; what elects a leader goes a second
    /// time ahead of entries that are on their way: on a slow line the next candidate would come before the last one's
    /// promises.
    pub(super) fn broadcast(
        &mut self,
        now: Instant,
        to: &[NodeId],
        message: &PeerMessage,
        endpoint: &mut Endpoint,
        stats: &mut Stats,
    ) {
        let bytes = self.encode(message);
        let said = match message {
            PeerMessage::Broadcast { message, .. } => Some(message),
            _ => None,
        };
        let is_hint = matches!(said, Some(BroadcastMessage::Decided { .. }));
        let elects = matches!(
            said,
            Some(
                BroadcastMessage::Prepare { .. }
                    | BroadcastMessage::Promise { .. }
                    | BroadcastMessage::Nack { .. }
            )
        );
        for node in to {
            let is_behind = |link| endpoint.unacknowledged(link, Class::Broadcast) >= OVERTAKEN;
            if is_hint || elects && endpoint.link_to(*node).is_some_and(is_behind) {
                send_once(now, endpoint, stats, *node, bytes.clone());
            }
            if is_hint {
                continue;
            }
            let copies = self.gremlin.as_mut().map_or(1, |gremlin| gremlin.copies(*node, &bytes));
            for _ in 0..copies {
                let sent = send(now, endpoint, stats, *node, Class::Broadcast, bytes.clone());
                if let (Err(SendError::WouldBlock), PeerMessage::Broadcast { group, .. }) = (sent, message) {
                    self.blocked.entry(*node).or_default().insert(*group);
                }
            }
        }
        if let Some((node, bytes)) = self.gremlin.as_mut().and_then(|gremlin| gremlin.release()) {
            let _ = send(now, endpoint, stats, node, Class::Broadcast, bytes);
        }
    }

    /// Takes out the groups whose messages to `node` were refused.
    pub(super) fn unblocked(&mut self, node: NodeId) -> BTreeSet<GroupId> {
        self.blocked.remove(&node).unwrap_or_default()
    }

    /// Sends a part of a snapshot transfer.
    pub(super) fn bulk(
        &mut self,
        now: Instant,
        to: NodeId,
        message: &PeerMessage,
        endpoint: &mut Endpoint,
        stats: &mut Stats,
    ) {
        let bytes = self.encode(message);
        let copies = self.gremlin.as_mut().map_or(1, |gremlin| gremlin.copies_of_piece());
        for _ in 0..copies {
            // A piece that does not fit is asked for again.
            let _ = send(now, endpoint, stats, to, Class::Bulk, bytes.clone());
        }
    }

    /// Keeps a heartbeat until the end of the turn.
    pub(super) fn heartbeat(&mut self, to: NodeId, heartbeat: GroupHeartbeat, urgent: bool) {
        let boxes = if urgent { &mut self.urgent } else { &mut self.heartbeats };
        boxes.entry(to).or_default().push(heartbeat);
    }

    /// Sends all heartbeats: rounds that a client waits for reliably, the others as they come.
    pub(super) fn flush(&mut self, now: Instant, endpoint: &mut Endpoint, stats: &mut Stats) {
        if self.urgent.is_empty() && self.heartbeats.is_empty() {
            return;
        }
        for urgent in [true, false] {
            let boxes = core::mem::take(if urgent { &mut self.urgent } else { &mut self.heartbeats });
            let room = if urgent { MESSAGE_ROOM } else { DATAGRAM_ROOM };
            for (to, heartbeats) in boxes {
                let mut rest = heartbeats.into_iter();
                while !rest.as_slice().is_empty() {
                    let count = fitting(rest.as_slice(), room);
                    let bytes = self.encode(&PeerMessage::Heartbeats(rest.by_ref().take(count).collect()));
                    if urgent {
                        let copies = self.gremlin.as_mut().map_or(1, |gremlin| gremlin.copies(to, &bytes));
                        for _ in 0..copies {
                            let _ = send(now, endpoint, stats, to, Class::Membership, bytes.clone());
                        }
                    } else {
                        send_once(now, endpoint, stats, to, bytes);
                    }
                }
            }
        }
    }
}

/// How many of these heartbeats take at most `room` bytes; at least one. Their size grows with logs and ballots.
fn fitting(heartbeats: &[GroupHeartbeat], room: usize) -> usize {
    let sizes = heartbeats.iter().scan(0, |total, heartbeat| {
        *total += heartbeat.encoded_len();
        Some(*total)
    });
    sizes.take_while(|total| *total <= room).count().max(1)
}

/// Sends `bytes` as they come: if they are lost, the next ones make it good.
fn send_once(now: Instant, endpoint: &mut Endpoint, stats: &mut Stats, to: NodeId, bytes: Bytes) {
    match endpoint.link_to(to) {
        Some(link) => drop(endpoint.send_datagram(now, link, bytes)),
        None => stats.drop_no_link += 1,
    }
}

/// Sends `bytes` if there is a link with room; every message between groups survives its loss.
pub(super) fn send(
    now: Instant,
    endpoint: &mut Endpoint,
    stats: &mut Stats,
    to: NodeId,
    class: Class,
    bytes: Bytes,
) -> Result<(), SendError> {
    let link = endpoint.link_to(to).ok_or(SendError::Gone);
    let sent = link.and_then(|link| endpoint.send(now, link, class, bytes));
    match &sent {
        Ok(()) => {}
        Err(SendError::WouldBlock) => stats.drop_backpressure += 1,
        Err(_) => stats.drop_no_link += 1,
    }
    sent
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use haystack_wire::codec::decode_whole;
    use haystack_wire::ids::{Ballot, Boot, LinkEnd, LogIndex, NetworkId, ViewId};
    use haystack_wire::keys::{KeyRing, Role};
    use haystack_wire::link::{EndpointConfig, Limits, LinkEvent};
    use haystack_wire::message::election::{HEARTBEAT_MOST, HeartbeatAck, HeartbeatBody};
    use haystack_wire::rng::Rng;

    use super::*;

    /// An answer whose numbers are as large as `magnitude` makes them.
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
            lends: true,
        };
        let (group, view) = (GroupId(1024), ViewId(u32::MAX));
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
                assert!(len + HEARTBEAT_MOST > room, "and none is left out");
            }
        }
        assert_eq!(fitting(&[answer(60)], 1), 1);
    }

    /// Two linked processes, and an outbox of the first.
    struct Pair {
        ends: [Endpoint; 2],
        outbox: Outbox,
    }

    impl Pair {
        fn new() -> Self {
            let ends = [1, 2].map(|side| {
                let config = EndpointConfig {
                    local: LinkEnd { node: NodeId([side; 16]), boot: Boot(0) },
                    role: Role::Peer,
                    network: NetworkId([9; 16]),
                    keys: KeyRing::empty(),
                    accepts: true,
                    limits: Limits::default(),
                };
                Endpoint::new(config, Instant::ZERO, Rng::from_u64(side.into()))
            });
            let mut pair = Self { ends, outbox: Outbox::default() };
            pair.ends[0].connect(Instant::ZERO, Self::addr(1));
            pair.heard();
            pair
        }

        fn addr(side: usize) -> SocketAddr {
            SocketAddr::from(([10, 0, 0, side as u8], 7400))
        }

        fn says(&mut self, message: BroadcastMessage) {
            let (group, view) = (GroupId(1), ViewId(1));
            let message = PeerMessage::Broadcast { group, view, message };
            let [end, _] = &mut self.ends;
            self.outbox.broadcast(Instant::ZERO, &[NodeId([2; 16])], &message, end, &mut Stats::default());
        }

        /// What the second has heard when all has arrived: reliable messages, and those that were sent once.
        fn heard(&mut self) -> (Vec<PeerMessage>, Vec<PeerMessage>) {
            let (mut reliable, mut once) = (Vec::new(), Vec::new());
            let (mut datagram, mut quiet) = (Vec::new(), false);
            while !core::mem::replace(&mut quiet, true) {
                for side in [0, 1] {
                    while self.ends[side].poll_transmit(Instant::ZERO, &mut datagram).is_some() {
                        self.ends[1 - side].handle_datagram(Instant::ZERO, Self::addr(side), &mut datagram);
                        quiet = false;
                    }
                }
                while self.ends[0].poll_event().is_some() {}
                while let Some(event) = self.ends[1].poll_event() {
                    match event {
                        LinkEvent::Deliver { message, .. } => {
                            reliable.push(decode_whole(&message, "message").unwrap())
                        }
                        LinkEvent::Datagram { message, .. } => {
                            once.push(decode_whole(&message, "message").unwrap())
                        }
                        _ => {}
                    }
                }
            }
            (reliable, once)
        }
    }

    #[test]
    fn hints_are_sent_once_and_elections_overtake_entries_on_their_way() {
        let ballot = Ballot { n: 1, priority: 0, node: NodeId([1; 16]) };
        let mut pair = Pair::new();
        pair.says(BroadcastMessage::Decided { ballot, decided: LogIndex(3) });
        let (reliable, once) = pair.heard();
        assert_eq!((reliable.len(), once.len()), (0, 1));
        pair.says(BroadcastMessage::Nack { promised: ballot });
        let (reliable, once) = pair.heard();
        assert_eq!((reliable.len(), once.len()), (1, 0), "nothing is in its way");
        let link = pair.ends[0].link_to(NodeId([2; 16])).unwrap();
        let entries = Bytes::from(vec![0; OVERTAKEN]);
        pair.ends[0].send(Instant::ZERO, link, Class::Broadcast, entries).unwrap();
        pair.says(BroadcastMessage::Nack { promised: ballot });
        let mut datagram = Vec::new();
        let to = pair.ends[0].poll_transmit(Instant::ZERO, &mut datagram);
        assert!(to.is_some());
        pair.ends[1].handle_datagram(Instant::ZERO, Pair::addr(0), &mut datagram);
        let first = pair.ends[1].poll_event();
        assert!(matches!(first, Some(LinkEvent::Datagram { .. })), "{first:?}");
    }
}
