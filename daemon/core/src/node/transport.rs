//! The node's links: who is at the other end of each, and how each kind of message is sent.
//!
//! A send can fail because the link is full or gone. Such failures are only counted, because every protocol that uses
//! the links retries.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use haystack_wire::Instant;
use haystack_wire::codec::{Encode, Encoded, decode_whole, encode_whole};
use haystack_wire::datagram::Versions;
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, LinkEnd, NodeId};
use haystack_wire::keys::{KeyRing, Role};
use haystack_wire::link::{
    DATAGRAM_MAX_BYTES, Endpoint, EndpointConfig, Limits, LinkEvent, LinkId, Remote, SendError, Transmit,
};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::copies::{Inquiry, Reference};
use haystack_wire::message::election::{GroupHeartbeat, LEADER_CHECKS_LIMIT, LeaderCheck};
use haystack_wire::message::membership::Gossip;
use haystack_wire::message::shared::UserEntry;
use haystack_wire::rng::Rng;
use haystack_wire::rope::SHARED_MIN;
use haystack_wire::seal::SealError;
use haystack_wire::sorted::{SortedMap, SortedSet};
use haystack_wire::unlisted_variant;

use super::accounts::{Access, Accounts, accounts_of};
use crate::config::Config;
use crate::faults::Injector;
use crate::stats::Stats;

/// Unreliable messages queued per link: one heartbeat round of 1,024 groups at the largest encoding.
const DATAGRAMS_MAX: usize = 320;
/// Heartbeat bytes per datagram, leaving room for the tag and count.
const DATAGRAM_ROOM: usize = DATAGRAM_MAX_BYTES - 16;
/// Heartbeat bytes per reliable message, well below the 16 KiB that class 0 accepts.
const MESSAGE_ROOM: usize = 8 << 10;
/// Small messages share allocations of this size. A message queued for a slow peer pins its chunk, so chunks are small.
const CHUNK_BYTES: usize = 1 << 10;
/// The usual length of an urgent message. The chunk grows for a longer one.
const URGENT_BYTES: usize = 64;
/// Election messages are also sent as unreliable datagrams, ahead of the reliable queue, once that queue has this many
/// unacknowledged bytes.
const BYPASS_BYTES: usize = 16 << 10;
/// A peer counts as heard for this long after its last packet: ten heartbeats, so several may be lost.
const HEARD_WITHIN: Duration = Duration::from_secs(1);

/// What the links deliver.
pub(super) enum Incoming {
    Client {
        link: LinkId,
        access: Access,
        bytes: Bytes,
    },
    Peer {
        link: LinkId,
        from: NodeId,
        bytes: Bytes,
    },
    /// A peer link that was full has room again.
    Unblocked {
        link: LinkId,
        peer: NodeId,
    },
    Membership(PeerEvent),
}

/// A change of a peer's link, or a message that a peer sent outside any link.
pub(super) enum PeerEvent {
    Up { link: LinkId, node: NodeId, addr: SocketAddr },
    Down { link: LinkId, node: NodeId, addr: SocketAddr },
    Gossip { from: SocketAddr, sender: LinkEnd, gossip: Box<Gossip> },
    Reference { node: NodeId, reference: Box<Reference> },
}

#[derive(Debug)]
pub(super) struct Transport {
    me: NodeId,
    endpoint: Endpoint,
    /// Each peer link's process, and its address when the link came up.
    peers: BTreeMap<LinkId, (NodeId, SocketAddr)>,
    clients: BTreeMap<LinkId, Access>,
    accounts: Accounts,
    dialed: BTreeSet<SocketAddr>,
    /// The dialed addresses that have passed vetting, and get handshakes. The others get only vetting inquiries.
    vetted: BTreeSet<SocketAddr>,
    /// Heartbeats wait for the end of the loop iteration, so that those of all groups share datagrams.
    heartbeats: SortedMap<NodeId, Vec<GroupHeartbeat>>,
    /// Heartbeats that a client waits for. They are sent reliably.
    urgent_heartbeats: SortedMap<NodeId, Vec<GroupHeartbeat>>,
    /// The `CheckLeader` messages to send at the end of the loop iteration, with their receivers.
    checks: Vec<(NodeId, Vec<LeaderCheck>)>,
    /// Groups whose messages a full link refused, by peer.
    blocked: SortedMap<NodeId, SortedSet<GroupId>>,
    chunk: BytesMut,
    /// Reused for each message that is copied into batches.
    encoded: Vec<u8>,
    stats: Stats,
    pub(super) faults: Injector,
}

impl Transport {
    pub(super) fn new(config: &Config, local: LinkEnd, now: Instant, mut rng: Rng) -> Self {
        let endpoint = EndpointConfig {
            local,
            role: Role::Peer,
            network: config.network,
            keys: config.keys.clone(),
            accepts: true,
            limits: Limits { datagrams: DATAGRAMS_MAX, ..config.link_limits() },
        };
        Self {
            me: local.node,
            faults: Injector::new(rng.fork()),
            endpoint: Endpoint::new(endpoint, now, rng),
            peers: BTreeMap::new(),
            clients: BTreeMap::new(),
            accounts: Accounts::new(),
            dialed: BTreeSet::new(),
            vetted: BTreeSet::new(),
            heartbeats: SortedMap::new(),
            urgent_heartbeats: SortedMap::new(),
            checks: Vec::new(),
            blocked: SortedMap::new(),
            chunk: BytesMut::new(),
            encoded: Vec::new(),
            stats: Stats::default(),
        }
    }

    pub(super) fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]) {
        self.endpoint.handle_datagram(now, from, datagram);
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.endpoint.handle_timeout(now);
    }

    pub(super) fn poll_incoming(&mut self) -> Option<Incoming> {
        loop {
            let event = self.endpoint.poll_event()?;
            if let Some(incoming) = self.on_link_event(event) {
                return Some(incoming);
            }
        }
    }

    /// Handles a link event. Links are classified as peer or client by their role and never by node ID, because a
    /// client may claim the ID of a peer.
    fn on_link_event(&mut self, event: LinkEvent) -> Option<Incoming> {
        match event {
            LinkEvent::Deliver { link, message: bytes, .. }
            | LinkEvent::Datagram { link, message: bytes } => {
                if let Some(&(from, _)) = self.peers.get(&link) {
                    return Some(Incoming::Peer { link, from, bytes });
                }
                let access = self.clients.get(&link).cloned();
                self.stats.drop_no_link += u64::from(access.is_none());
                Some(Incoming::Client { link, access: access?, bytes })
            }
            LinkEvent::Up { link, role: Role::Client(rights), .. } => {
                self.clients.insert(link, Access::Shared(rights));
                None
            }
            LinkEvent::Up { link, role: Role::User(key), .. } => {
                // Without an account, the key was revoked after the handshake, which has ended the link.
                self.clients.insert(link, Access::User(self.accounts.get(&key)?.clone()));
                None
            }
            LinkEvent::Up { link, remote, role: Role::Peer, addr } => {
                // Accept messages only from the latest boot of a durable node.
                if remote.node.is_durable() {
                    if self.endpoint.link_to(remote.node) != Some(link) {
                        self.endpoint.gone(link);
                        return None;
                    }
                    for (earlier, _) in self.peers.iter().filter(|(_, (node, _))| *node == remote.node) {
                        self.endpoint.gone(*earlier);
                    }
                }
                self.peers.insert(link, (remote.node, addr));
                Some(Incoming::Membership(PeerEvent::Up { link, node: remote.node, addr }))
            }
            LinkEvent::Down { link, .. } => {
                self.clients.remove(&link);
                let (node, addr) = self.peers.remove(&link)?;
                // Forget the groups that were blocked on this link. If the peer is still alive, they time out and
                // resend.
                self.blocked.remove(&node);
                Some(Incoming::Membership(PeerEvent::Down { link, node, addr }))
            }
            LinkEvent::Writable { link, .. } => {
                Some(Incoming::Unblocked { link, peer: self.peers.get(&link)?.0 })
            }
            LinkEvent::Gossip { from, sender, message } => match decode_whole(&message, "gossip") {
                Ok(PeerMessage::Gossip(gossip)) if gossip.from == sender.node => {
                    Some(Incoming::Membership(PeerEvent::Gossip { from, sender, gossip }))
                }
                Ok(PeerMessage::Reference(reference)) => {
                    Some(Incoming::Membership(PeerEvent::Reference { node: sender.node, reference }))
                }
                _ => {
                    self.count_malformed();
                    None
                }
            },
            _ => unlisted_variant(),
        }
    }

    #[inline]
    pub(super) fn append_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        if !self.checks.is_empty() {
            self.flush_checks(now);
        }
        if !self.urgent_heartbeats.is_empty() || !self.heartbeats.is_empty() {
            self.flush_heartbeats(now);
        }
        self.endpoint.append_transmit(now, buf)
    }

    pub(super) fn set_keys(&mut self, now: Instant, keys: &KeyRing) -> Result<(), SealError> {
        self.endpoint.set_keys(now, keys.with_users(self.accounts.keys().copied()))
    }

    /// Accepts the keys of exactly these users, under the cluster keys in effect. A user whose grant has changed loses its
    /// links too, so that it gets no reply to a waiting request that the old grant has allowed.
    pub(super) fn set_users(&mut self, now: Instant, keys: &KeyRing, users: &[UserEntry]) {
        let accounts = accounts_of(users);
        for (link, _) in self.clients.extract_if(.., |_, access| !access.is_current(&accounts)) {
            self.endpoint.close(now, link);
        }
        let has_other_keys = accounts.keys().ne(self.accounts.keys());
        self.accounts = accounts;
        if has_other_keys {
            self.set_keys(now, keys).expect("the cluster keys stay the same");
        }
    }

    /// What the client on a link may do.
    pub(super) fn access_of(&self, link: LinkId) -> Option<&Access> {
        self.clients.get(&link)
    }

    /// Sets the addresses to dial. Connects to those in `vetted`, and disconnects from those that are no longer in it.
    pub(super) fn dial(&mut self, now: Instant, addrs: BTreeSet<SocketAddr>, vetted: BTreeSet<SocketAddr>) {
        for addr in vetted.difference(&self.vetted) {
            self.endpoint.connect(now, *addr);
        }
        for addr in self.vetted.difference(&vetted) {
            self.endpoint.disconnect(*addr);
        }
        self.dialed = addrs;
        self.vetted = vetted;
    }

    pub(super) const fn set_accepts_peers(&mut self, accepts: bool) {
        self.endpoint.set_accepts_peers(accepts);
    }

    /// Drops a link that has just come up, without delivering anything from it.
    pub(super) fn reject(&mut self, link: LinkId) {
        self.peers.remove(&link);
        self.endpoint.gone(link);
    }

    /// Drops the link to a process that has ended.
    pub(super) fn drop_peer(&mut self, node: NodeId) {
        if let Some(link) = self.endpoint.link_to(node) {
            self.endpoint.gone(link);
        }
    }

    pub(super) fn close_clients(&mut self, now: Instant) {
        for link in self.clients.keys() {
            self.endpoint.close(now, *link);
        }
    }

    /// Takes the groups whose messages to `peer` were refused.
    pub(super) fn take_blocked(&mut self, peer: NodeId) -> SortedSet<GroupId> {
        self.blocked.remove(&peer).unwrap_or_default()
    }

    pub(super) const fn count_malformed(&mut self) {
        self.stats.drop_malformed += 1;
    }

    /// Sends a consensus message, which is encoded once for all receivers.
    ///
    /// `Decided` is only a hint, and is sent unreliably. On a congested link, an unreliable copy of each election
    /// message overtakes the queued entries. Otherwise a new candidate could start before the previous one had received
    /// its promises.
    pub(super) fn send_consensus(&mut self, now: Instant, to: &[NodeId], message: &PeerMessage) {
        use BroadcastMessage::{Accept, Accepted};
        match message {
            PeerMessage::Broadcast { group, message: Accept { entries, .. }, .. }
                if entries.bytes().len() >= CHUNK_BYTES =>
            {
                if entries.bytes().len() >= SHARED_MIN {
                    self.send_long(now, to, *group, message);
                } else {
                    self.send_unbatched(now, to, message);
                }
            }
            PeerMessage::Broadcast { group, message: Accept { .. } | Accepted { .. }, .. } => {
                self.send_batched(now, to, *group, message)
            }
            _ => self.send_unbatched(now, to, message),
        }
    }

    #[inline(never)]
    fn send_unbatched(&mut self, now: Instant, to: &[NodeId], message: &PeerMessage) {
        use BroadcastMessage::{Decided, Nack, Prepare, Promise};
        let bytes = self.encode(message);
        let is_hint = matches!(message, PeerMessage::Broadcast { message: Decided { .. }, .. });
        let elects = matches!(
            message,
            PeerMessage::Broadcast { message: Prepare { .. } | Promise { .. } | Nack { .. }, .. }
        );
        for node in to {
            let is_backed_up = |link| self.endpoint.unacknowledged(link, Class::Broadcast) >= BYPASS_BYTES;
            if is_hint || elects && self.endpoint.link_to(*node).is_some_and(is_backed_up) {
                self.unreliable(now, *node, bytes.clone());
            }
            if is_hint {
                continue;
            }
            for _ in 0..self.faults.copies(*node, || bytes.clone()) {
                let sent = self.reliable(now, *node, Class::Broadcast, bytes.clone());
                if let (Err(SendError::WouldBlock), PeerMessage::Broadcast { group, .. }) = (sent, message) {
                    self.blocked.entry(*node).or_default().insert(*group);
                }
            }
        }
        self.release_held(now);
    }

    /// Sends long entries, which the links share with the log.
    #[inline(never)]
    fn send_long(&mut self, now: Instant, to: &[NodeId], group: GroupId, message: &PeerMessage) {
        self.send_each(now, to, group, message, |endpoint, link, _| {
            endpoint.send_long(link, Class::Broadcast, message)
        });
    }

    /// Adds a short message to each receiver's outgoing batch, which all groups share.
    fn send_batched(&mut self, now: Instant, to: &[NodeId], group: GroupId, message: &PeerMessage) {
        self.encoded.clear();
        message.encode(&mut self.encoded);
        self.send_each(now, to, group, message, |endpoint, link, encoded| {
            endpoint.send_batched_to_peer(link, Class::Broadcast, &Encoded(encoded))
        });
    }

    /// Calls `send` with each receiver's link, and with the buffer of [`Self::send_batched`].
    #[inline(always)]
    fn send_each(
        &mut self,
        now: Instant,
        to: &[NodeId],
        group: GroupId,
        message: &PeerMessage,
        send: impl Fn(&mut Endpoint, LinkId, &[u8]) -> Result<(), SendError>,
    ) {
        for node in to {
            for _ in 0..self.faults.copies(*node, || encode_whole(message)) {
                let link = self.endpoint.link_to(*node).ok_or(SendError::Gone);
                let sent = link.and_then(|link| send(&mut self.endpoint, link, &self.encoded));
                if self.counted(sent) == Err(SendError::WouldBlock) {
                    self.blocked.entry(*node).or_default().insert(group);
                }
            }
        }
        self.release_held(now);
    }

    /// Sends a message that fault injection has delayed.
    fn release_held(&mut self, now: Instant) {
        if let Some((node, bytes)) = self.faults.release() {
            let _ = self.reliable(now, node, Class::Broadcast, bytes);
        }
    }

    /// Sends a view or directory message, in order with consensus messages, to all of `to` but this node.
    pub(super) fn send_control(&mut self, now: Instant, to: &[NodeId], message: &PeerMessage) {
        let bytes = self.encode(message);
        for node in to {
            if *node != self.me && !self.faults.loses() {
                let _ = self.reliable(now, *node, Class::Broadcast, bytes.clone());
            }
        }
    }

    /// Sends a snapshot message at the lowest priority.
    pub(super) fn send_bulk(&mut self, now: Instant, to: NodeId, message: &PeerMessage) {
        let bytes = self.encode(message);
        for _ in 0..self.faults.copies_of_piece() {
            let _ = self.reliable(now, to, Class::Bulk, bytes.clone());
        }
    }

    pub(super) fn queue_heartbeat(&mut self, to: NodeId, heartbeat: &GroupHeartbeat, urgent: bool) {
        if urgent && let Some(check) = LeaderCheck::replacing(heartbeat, self.me) {
            return self.queue_check(to, check);
        }
        let queues = if urgent { &mut self.urgent_heartbeats } else { &mut self.heartbeats };
        queues.entry(to).or_default().push(*heartbeat);
    }

    fn queue_check(&mut self, to: NodeId, check: LeaderCheck) {
        /// The initial capacity of a message, which avoids growing it in most loop iterations.
        const USUAL_CHECKS: usize = 32;
        let open =
            self.checks.iter_mut().find(|(peer, checks)| *peer == to && checks.len() < LEADER_CHECKS_LIMIT);
        if let Some((_, checks)) = open {
            checks.push(check);
        } else {
            let mut checks = Vec::with_capacity(USUAL_CHECKS);
            checks.push(check);
            self.checks.push((to, checks));
        }
    }

    /// Sends a message that reads wait for, reliably and at the highest priority.
    pub(super) fn send_urgent(&mut self, now: Instant, to: NodeId, message: &PeerMessage) {
        // Such messages are short, and computing the length would cost as much as encoding them.
        let bytes = self.encode_sized(message, URGENT_BYTES);
        let copies = self.faults.copies(to, || bytes.clone());
        for bytes in std::iter::repeat_n(bytes, copies) {
            let _ = self.reliable(now, to, Class::Membership, bytes);
        }
    }

    /// Sends a message reliably. Returns false if the link did not accept it.
    pub(super) fn try_send(
        &mut self,
        now: Instant,
        link: LinkId,
        class: Class,
        message: &PeerMessage,
    ) -> bool {
        let len = message.encoded_len();
        if len >= SHARED_MIN {
            return self.endpoint.send_long(link, class, message).is_ok();
        }
        let bytes = self.encode_sized(message, len);
        self.endpoint.send(now, link, class, bytes).is_ok()
    }

    /// Like [`Self::try_send`], for a client's request or reply. Those of one loop iteration share a batch.
    pub(super) fn try_relay(&mut self, link: LinkId, message: &PeerMessage) -> bool {
        if message.encoded_len() >= SHARED_MIN {
            return self.endpoint.send_long(link, Class::Client, message).is_ok();
        }
        self.endpoint.send_batched_to_peer(link, Class::Client, message).is_ok()
    }

    /// Like [`Self::try_send`], for periodic messages that must not pile up for a silent peer.
    pub(super) fn send_if_heard(&mut self, now: Instant, link: LinkId, message: &PeerMessage) -> bool {
        self.peers.get(&link).is_some_and(|(node, _)| self.hears(now, *node))
            && self.try_send(now, link, Class::Broadcast, message)
    }

    /// Sends unreliably, if there is a link.
    pub(super) fn send_keepalive(&mut self, now: Instant, to: NodeId, message: &PeerMessage) {
        if let Some(link) = self.endpoint.link_to(to) {
            let bytes = self.encode(message);
            let _ = self.endpoint.send_datagram(now, link, bytes);
        }
    }

    /// Sends unreliably, in a datagram of the size that every path must carry.
    pub(super) fn send_padded(&mut self, link: LinkId, message: &PeerMessage) {
        let bytes = self.encode(message);
        let _ = self.endpoint.send_padded(link, bytes);
    }

    /// Sends a gossip message as a bare datagram, outside any link.
    pub(super) fn send_gossip(&mut self, to: SocketAddr, versions: Option<Versions>, message: &PeerMessage) {
        let bytes = self.encode(message);
        self.stats.drop_backpressure += u64::from(self.endpoint.send_gossip(to, versions, &bytes).is_err());
    }

    pub(super) fn send_inquiry(&mut self, to: SocketAddr, inquiry: Inquiry) {
        let bytes = self.encode(&PeerMessage::Gossip(Box::new(inquiry.to_gossip())));
        self.stats.drop_backpressure += u64::from(self.endpoint.send_anonymous_gossip(to, &bytes).is_err());
    }

    pub(super) fn reply_to_peer(&mut self, now: Instant, link: LinkId, message: &PeerMessage) {
        if !self.try_send(now, link, Class::Client, message) {
            self.stats.drop_reply += 1;
        }
    }

    pub(super) fn reply_to_client(&mut self, link: LinkId, message: &impl Encode) {
        if self.endpoint.send_batched(link, message).is_err() {
            self.stats.drop_reply += 1;
        }
    }

    pub(super) const fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    #[cfg(test)]
    pub(super) const fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    pub(super) const fn stats(&self) -> Stats {
        self.stats
    }

    pub(super) const fn dialed(&self) -> &BTreeSet<SocketAddr> {
        &self.dialed
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = (LinkId, NodeId)> {
        self.peers.iter().map(|(link, (node, _))| (*link, *node))
    }

    /// The bytes that the current links to peers have sent and received.
    pub(super) fn peer_bytes(&self) -> u64 {
        self.peers
            .keys()
            .filter_map(|link| self.endpoint.remote(*link))
            .map(|it| it.bytes_in + it.bytes_out)
            .sum()
    }

    pub(super) fn link_to(&self, node: NodeId) -> Option<LinkId> {
        self.endpoint.link_to(node)
    }

    /// The id that the process at the other end of a link claims.
    pub(super) fn id_of(&self, link: LinkId) -> Option<NodeId> {
        self.endpoint.remote(link).map(|remote| remote.end.node)
    }

    /// Measurements of the link to a peer.
    pub(super) fn path_to(&self, node: NodeId) -> Option<Remote> {
        self.endpoint.remote(self.endpoint.link_to(node)?)
    }

    /// Whether a packet arrived from the peer recently. An open link is not enough, since it stays open for a while
    /// after the peer crashes.
    pub(super) fn hears(&self, now: Instant, node: NodeId) -> bool {
        self.path_to(node).is_some_and(|path| now.saturating_since(path.last_heard) < HEARD_WITHIN)
    }

    /// How long nothing at all has arrived from a peer. `None` if it is neither linked nor dialed.
    pub(super) fn silence(&self, now: Instant, node: NodeId, addr: SocketAddr) -> Option<Duration> {
        let last = self.path_to(node).map(|path| path.last_heard).max(self.endpoint.last_arrival(addr));
        last.map(|last| now.saturating_since(last)).or(self.dialed.contains(&addr).then_some(Duration::MAX))
    }

    /// Snapshot bytes that the link to a peer accepts now.
    pub(super) fn bulk_capacity(&self, node: NodeId) -> Option<usize> {
        self.link_to(node).map(|link| self.endpoint.capacity(link, Class::Bulk))
    }

    /// The smoothed round trip, the shortest round trip, the queueing delay and the stall of entries to the slowest
    /// voter of the fastest majority that includes this node.
    pub(super) fn majority_delays(&self, voters: &[NodeId]) -> [Duration; 4] {
        let links = voters.iter().filter(|node| **node != self.me).filter_map(|node| self.link_to(*node));
        let mut delays: Vec<[Duration; 4]> = links
            .filter_map(|link| {
                let remote = self.endpoint.remote(link)?;
                let backlog = self.endpoint.backlog(link, Class::Broadcast);
                Some([remote.srtt, remote.min_rtt, backlog, self.endpoint.broadcast_stall(link)])
            })
            .collect();
        // A majority of n is this node and n / 2 others.
        let rank = (voters.len() / 2).saturating_sub(1);
        std::array::from_fn(|kind| {
            delays.sort_unstable_by_key(|link| link[kind]);
            delays.get(rank).or(delays.last()).map_or(Duration::ZERO, |link| link[kind])
        })
    }

    #[inline(never)]
    fn flush_checks(&mut self, now: Instant) {
        while let Some((to, checks)) = self.checks.pop() {
            self.send_urgent(now, to, &PeerMessage::CheckLeader(checks));
        }
    }

    #[inline(never)]
    fn flush_heartbeats(&mut self, now: Instant) {
        for urgent in [true, false] {
            let queues =
                std::mem::take(if urgent { &mut self.urgent_heartbeats } else { &mut self.heartbeats });
            let room = if urgent { MESSAGE_ROOM } else { DATAGRAM_ROOM };
            for (to, heartbeats) in queues {
                let mut rest = heartbeats.into_iter();
                while !rest.as_slice().is_empty() {
                    let count = fitting(rest.as_slice(), room);
                    let message = PeerMessage::Heartbeats(rest.by_ref().take(count).collect());
                    if urgent {
                        self.send_urgent(now, to, &message);
                    } else {
                        let bytes = self.encode(&message);
                        self.unreliable(now, to, bytes);
                    }
                }
            }
        }
    }

    fn encode(&mut self, message: &PeerMessage) -> Bytes {
        self.encode_sized(message, message.encoded_len())
    }

    fn encode_sized(&mut self, message: &PeerMessage, len: usize) -> Bytes {
        if len >= CHUNK_BYTES {
            let mut own = Vec::with_capacity(len);
            message.encode(&mut own);
            return Bytes::from(own);
        }
        if self.chunk.capacity() < len {
            self.chunk.reserve(CHUNK_BYTES);
        }
        message.encode(&mut self.chunk);
        self.chunk.split().freeze()
    }

    fn unreliable(&mut self, now: Instant, to: NodeId, bytes: Bytes) {
        match self.endpoint.link_to(to) {
            Some(link) => drop(self.endpoint.send_datagram(now, link, bytes)),
            None => self.stats.drop_no_link += 1,
        }
    }

    fn reliable(&mut self, now: Instant, to: NodeId, class: Class, bytes: Bytes) -> Result<(), SendError> {
        let link = self.endpoint.link_to(to).ok_or(SendError::Gone);
        let sent = link.and_then(|link| self.endpoint.send(now, link, class, bytes));
        self.counted(sent)
    }

    const fn counted(&mut self, sent: Result<(), SendError>) -> Result<(), SendError> {
        match &sent {
            Ok(()) => {}
            Err(SendError::WouldBlock) => self.stats.drop_backpressure += 1,
            Err(_) => self.stats.drop_no_link += 1,
        }
        sent
    }
}

/// How many of these heartbeats fit into `room` bytes, but never fewer than one. Their encoded size varies with log
/// positions and ballots.
fn fitting(heartbeats: &[GroupHeartbeat], room: usize) -> usize {
    let sizes = heartbeats.iter().scan(0, |total, heartbeat| {
        *total += heartbeat.encoded_len();
        Some(*total)
    });
    sizes.take_while(|total| *total <= room).count().max(1)
}
