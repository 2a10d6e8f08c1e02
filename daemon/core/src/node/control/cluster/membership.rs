//! Connects gossip and the failure detector to the links, and combines information from all three to determine which
//! peers are alive.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::datagram::Versions;
use haystack_wire::frame::Class;
use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::directory::NodeInfo;
use haystack_wire::message::membership::{Beat, Gossip, Member, MemberState};
use haystack_wire::rng::Rng;
use haystack_wire::sorted::SortedSet;
use haystack_wire::time::earliest;

use crate::membership::detector::{self, Detector, DetectorTiming};
use crate::membership::swim::{self, Conflict, Swim};
use crate::node::control::Context;
use crate::node::transport::Transport;
use crate::stats::Counter;

/// After this much silence from a peer (1.25 heartbeats), the quiescent groups shared with it wake up. A false alarm
/// costs a few messages.
const WAKE_AFTER: Duration = Duration::from_millis(125);

#[derive(Debug)]
pub(in crate::node) struct Membership {
    me: NodeId,
    cluster: Option<ClusterId>,
    /// The gossip protocol. `None` unless the node belongs to a cluster.
    swim: Option<Swim>,
    detector: Detector,
    /// For each peer link, the time of the last packet that was reported to gossip and the failure detector.
    last_heard: BTreeMap<LinkId, Instant>,
}

impl Membership {
    pub(super) fn new(me: NodeId, now: Instant) -> Self {
        let detector = Detector::new(DetectorTiming::default(), now);
        Self { me, cluster: None, swim: None, detector, last_heard: BTreeMap::new() }
    }

    /// Restarts gossip for a new cluster, or stops it if `config` is `None`.
    pub(super) fn restart_gossip(&mut self, now: Instant, config: Option<swim::Config>, rng: Rng) {
        self.cluster = config.as_ref().map(|config| config.cluster);
        self.swim = config.map(|config| Swim::new(config, now, rng));
    }

    pub(super) const fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    pub(super) const fn swim(&mut self) -> Option<&mut Swim> {
        self.swim.as_mut()
    }

    pub(super) fn watch(&mut self, now: Instant, peers: SortedSet<NodeId>) {
        self.detector.set_peers(now, peers.into_iter());
    }

    pub(in crate::node) fn suspects(&self, node: NodeId) -> bool {
        self.detector.suspects(node)
    }

    pub(super) fn watches(&self, node: NodeId) -> bool {
        self.detector.watches(node)
    }

    pub(super) fn declare_gone(&mut self, now: Instant, node: NodeId) {
        if let Some(swim) = &mut self.swim {
            swim.gone(now, node);
        }
    }

    pub(super) fn handle_link_up(&mut self, now: Instant, node: NodeId) {
        self.detector.restarted(now, node);
    }

    pub(super) fn handle_link_down(&mut self, link: LinkId) {
        self.last_heard.remove(&link);
    }

    pub(super) fn handle_beat(&mut self, now: Instant, from: NodeId, beat: Beat) {
        self.detector.handle(now, from, beat);
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        if self.poll_timeout().is_none_or(|at| at > now) {
            return;
        }
        // Any packet on a link is a sign of life.
        for (link, node) in cx.transport.peers() {
            let Some(path) = cx.transport.endpoint().remote(link) else { continue };
            if self.last_heard.insert(link, path.last_heard) == Some(path.last_heard) {
                continue;
            }
            self.detector.path(node, path.srtt, path.rttvar);
            self.detector.heard(now, node);
            if let Some(swim) = &mut self.swim {
                swim.link_state(node, path.srtt, path.rttvar);
                swim.heard(path.last_heard, node);
            }
        }
        for node in self.detector.peers() {
            if cx
                .transport
                .path_to(node)
                .is_none_or(|path| now.saturating_since(path.last_heard) >= WAKE_AFTER)
            {
                cx.worker.handle_silence(now, node);
            }
        }
        if let Some(swim) = &mut self.swim {
            swim.handle_timeout(now);
        }
        self.detector.handle_timeout(now);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.swim.as_ref().and_then(Swim::poll_timeout), self.detector.poll_timeout()])
    }

    pub(super) fn poll_detector(&mut self) -> Option<detector::Output> {
        self.detector.poll_output()
    }

    /// Sends an empty heartbeat to each linked peer that the failure detector does not watch.
    pub(super) fn send_keepalives(&self, cx: &mut Context<'_>) {
        let linked: SortedSet<NodeId> = cx.transport.peers().map(|(_, node)| node).collect();
        for node in linked.difference(&self.detector.peers().collect()) {
            cx.transport.send_keepalive(cx.now, *node, &PeerMessage::Heartbeats(Vec::new()));
        }
    }

    /// Sends over the peer's link if `reliable` and the link has room, and otherwise as a bare datagram.
    pub(super) fn send_gossip(
        &self,
        cx: &mut Context<'_>,
        to: SocketAddr,
        node: Option<NodeId>,
        gossip: Gossip,
        reliable: bool,
    ) {
        let message = PeerMessage::Gossip(Box::new(gossip));
        let link = node.filter(|_| reliable).and_then(|node| cx.transport.link_to(node));
        if !link.is_some_and(|link| cx.transport.try_send(cx.now, link, Class::Membership, &message)) {
            let versions = node.and_then(|node| self.member(node)).map(|member| member.versions);
            cx.transport.send_gossip(to, versions.map(|(min, max)| Versions { min, max }), &message);
        }
    }

    pub(super) fn probe_predecessors(
        &mut self,
        now: Instant,
        successor_of: impl Fn(NodeId) -> Option<NodeId>,
    ) {
        let Some(swim) = &mut self.swim else { return };
        let dead = swim.members().filter(|member| member.state == MemberState::Dead);
        let pairs: Vec<_> = dead.filter_map(|old| Some((old.node, successor_of(old.node)?))).collect();
        for (old, successor) in pairs {
            swim.succeeded(now, successor, &[old]);
        }
    }

    /// The conflicts between `node` and live processes that run in a copy of the same state directory.
    pub(super) fn cloned_directories(&self, node: NodeId) -> Vec<Conflict> {
        let lives = |node| {
            node == self.me || self.member(node).is_some_and(|member| member.state <= MemberState::Suspect)
        };
        let pairs =
            self.swim.iter().flat_map(Swim::refuted).filter(|(old, new)| *old == node || *new == node);
        pairs
            .filter(|(old, new)| lives(*old) && lives(*new))
            .map(|(old, new)| Conflict::StateDirectory { old, new })
            .collect()
    }

    pub(super) const fn liveness<'a>(&'a self, now: Instant, transport: &'a Transport) -> Liveness<'a> {
        Liveness { now, membership: self, transport }
    }

    /// The known members, this node first. Only this node can be in the state `Left`.
    pub(in crate::node) fn members(&self) -> impl Iterator<Item = &Member> {
        self.swim.iter().flat_map(|swim| std::iter::once(swim.me()).chain(swim.members()))
    }

    /// Whether a process has left or is proven to have ended, whatever the map says so far.
    pub(in crate::node) fn has_ended(&self, node: NodeId) -> bool {
        self.swim.as_ref().is_some_and(|swim| swim.has_ended(node))
    }

    pub(super) fn is_proven_gone(&self, node: NodeId) -> bool {
        self.swim.as_ref().is_some_and(|swim| swim.is_proven_gone(node))
    }

    pub(in crate::node) fn is_member_at(&self, addr: SocketAddr) -> bool {
        self.swim.as_ref().is_some_and(|swim| swim.is_member_at(addr))
    }

    pub(in crate::node) fn wants_seeds(&self) -> bool {
        self.swim.as_ref().is_none_or(Swim::wants_seeds)
    }

    /// How long a suspected peer has been silent; zero if it is not suspected.
    pub(in crate::node) fn silence(&self, node: NodeId) -> Duration {
        self.detector.silence(node)
    }

    pub(in crate::node) fn counters(&self) -> impl Iterator<Item = (&'static str, Counter)> {
        let swim = self.swim.iter().flat_map(|swim| swim.counters()).map(|counter| ("swim", counter));
        swim.chain(self.detector.counters().map(|counter| ("detector", counter)))
    }

    /// A member, which may be this node.
    pub(in crate::node) fn member_or_me(&self, node: NodeId) -> Option<&Member> {
        if node == self.me { self.members().next() } else { self.member(node) }
    }

    pub(in crate::node) fn member(&self, node: NodeId) -> Option<&Member> {
        self.swim.as_ref()?.get(node)
    }
}

/// Peer health at one instant. All predicates hold for the local node.
#[derive(Clone, Copy)]
pub(in crate::node) struct Liveness<'a> {
    now: Instant,
    membership: &'a Membership,
    transport: &'a Transport,
}

impl Liveness<'_> {
    /// Whether a process responds. The link and the failure detector decide this for a linked process, and gossip for
    /// any other.
    pub(in crate::node) fn responds(self, node: NodeId) -> bool {
        let is_alive =
            || self.membership.member(node).is_some_and(|member| member.state == MemberState::Alive);
        self.reaches(node) || self.transport.link_to(node).is_none() && is_alive()
    }

    /// Whether a process responds on a link, so that a message can be sent to it now.
    pub(in crate::node) fn reaches(self, node: NodeId) -> bool {
        node == self.membership.me
            || self.transport.hears(self.now, node) && !self.membership.detector.suspects(node)
    }

    /// Whether a process counts towards a majority. Gossip takes seconds to report a crash, so it is trusted only for nodes
    /// that this one does not dial.
    pub(in crate::node) fn is_live(self, node: NodeId) -> bool {
        let is_distant = |member: &Member| {
            let own = self.membership.members().next().map(|me| me.addr);
            Some(member.addr) != own && !self.transport.dialed().contains(&member.addr)
        };
        !self.membership.has_ended(node)
            && (self.reaches(node)
                || self.responds(node) && self.membership.member(node).is_some_and(is_distant))
    }

    pub(in crate::node) fn majority_responds(self, nodes: &[NodeId]) -> bool {
        2 * nodes.iter().filter(|node| self.responds(**node)).count() > nodes.len()
    }

    /// Picks a reachable peer at random. With a fixed choice, every retry could go to the same peer that cannot help.
    pub(in crate::node) fn pick(self, nodes: &[NodeId], rng: &mut Rng) -> Option<NodeId> {
        let mut peers =
            nodes.iter().copied().filter(|node| *node != self.membership.me && self.reaches(*node));
        peers.nth(rng.below(peers.clone().count().max(1) as u64) as usize)
    }
}

/// A member in the form that the directory records.
pub(in crate::node) fn node_info(member: &Member) -> NodeInfo {
    NodeInfo {
        node: member.node,
        name: member.name.clone(),
        addr: member.addr,
        zone: member.meta.zone.clone(),
        host: member.meta.host.clone(),
    }
}
