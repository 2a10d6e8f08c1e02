//! The other daemons, as cluster and Sentinel clients are told of them.
//!
//! The ports offer the daemons that the node does not suspect, and that are neither withdrawn nor shunned. A node that sees
//! no majority of any partition is probably the one that is cut off. Until it withdraws, it offers the daemons that were up
//! in its last partition map. Reporting its suspicions would do lasting harm: Redisson forgets Sentinels that are flagged as
//! down, and redis-py forgets the daemons that `CLUSTER SLOTS` omits.

use std::net::SocketAddr;

use haystack_core::node::{Event, Node};
use haystack_resp::{Daemons, Endpoint, Peer};
use haystack_wire::ids::{Epoch, NodeId};
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::directory::{NodeState, Partition, PartitionMap};
use haystack_wire::message::membership::{
    Member, MemberState, RESP_ANNOUNCE_TAG, RESP_CLUSTER_TAG, RESP_SENTINEL_TAG, RESP_TAG,
};
use haystack_wire::sorted::SortedSet;

/// What the gateways need to know.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Peers {
    pub(super) cluster: Vec<Peer>,
    pub(super) live: SortedSet<NodeId>,
    pub(super) primary: Option<Endpoint>,
    pub(super) daemons: Daemons,
}

/// Follows the node's membership.
#[derive(Default)]
pub(super) struct Observer {
    suspects: SortedSet<NodeId>,
    primary: Option<NodeId>,
    withdrawn: Vec<NodeId>,
    epoch: Option<Epoch>,
    /// Whether `peers` reflects all events so far.
    is_current: bool,
    peers: Peers,
    /// Where the other daemons send their clients to this one, if they can.
    pub(super) host: Option<String>,
}

fn address(member: &Member, tag: &str) -> Option<SocketAddr> {
    let addr = member.meta.address(tag)?;
    Some(if addr.ip().is_unspecified() { SocketAddr::new(member.addr.ip(), addr.port()) } else { addr })
}

/// Another host's loopback address would direct a client to the wrong host.
fn is_shared(member: &Member, tag: &str) -> bool {
    address(member, tag).is_some_and(|addr| !addr.ip().is_loopback() || member.addr.ip().is_loopback())
}

/// Whether clients on other hosts can be sent to a member's Redis port.
fn is_reachable(member: &Member) -> bool {
    is_shared(member, RESP_TAG) || member.meta.tag(RESP_ANNOUNCE_TAG).is_some()
}

/// Whether these nodes lack a majority of every partition.
fn is_cut_off(map: &PartitionMap, live: &SortedSet<NodeId>) -> bool {
    let up = |partition: &Partition| partition.replicas.iter().filter(|node| live.contains(node)).count();
    map.partitions.iter().all(|partition| 2 * up(partition) <= partition.replicas.len())
}

/// The members' ports of one kind, each with whether its daemon serves.
fn endpoints<'a>(
    members: impl Iterator<Item = &'a Member>,
    tag: &str,
    serving: &SortedSet<NodeId>,
) -> Vec<(Endpoint, bool)> {
    let mut ports: Vec<_> =
        members.filter_map(|it| Some((endpoint(it, tag)?, serving.contains(&it.node)))).collect();
    // A restarted daemon may have a new ID at its old address.
    ports.sort_by_key(|(it, serves)| (it.host.clone(), it.port, !serves));
    ports.dedup_by_key(|(it, _)| (it.host.clone(), it.port));
    ports
}

/// A member's Redis or Sentinel port. An announced host applies to both, and an announced port to the first.
fn endpoint(member: &Member, tag: &str) -> Option<Endpoint> {
    let addr = address(member, tag)?;
    let announced = member.meta.tag(RESP_ANNOUNCE_TAG).and_then(|text| text.rsplit_once(':'));
    let host =
        announced.map_or_else(|| addr.ip().to_string(), |(host, _)| host.trim_matches(['[', ']']).to_owned());
    let port = announced.filter(|_| tag == RESP_TAG).and_then(|(_, port)| port.parse().ok());
    Some(Endpoint { node: member.node, host, port: port.unwrap_or(addr.port()) })
}

impl Observer {
    pub(super) fn handle_event(&mut self, event: &Event) {
        self.is_current &= matches!(
            event,
            Event::Leader { .. } | Event::View(_) | Event::Cluster(ClusterEvent::View { .. })
        );
    }

    /// Notes that the node was replaced by one that has other members.
    pub(super) const fn handle_new_node(&mut self) {
        self.is_current = false;
    }

    pub(super) const fn is_reachable(&self) -> bool {
        self.host.is_some()
    }

    /// Whether the nodes that are up have a majority of some partition.
    pub(super) fn sees_majority(&self, node: &Node) -> bool {
        node.map().is_some_and(|map| !is_cut_off(map, &self.peers.live))
    }

    pub(super) const fn has_other_sentinels(&self) -> bool {
        !self.peers.daemons.sentinels.is_empty()
    }

    /// The peers, if they have changed.
    pub(super) fn poll(&mut self, node: &Node) -> Option<Peers> {
        let epoch = node.map().map(|map| map.epoch);
        if self.is_current
            && self.epoch == epoch
            && self.suspects.iter().all(|peer| node.suspects(*peer))
            && self.primary == node.sentinel_primary()
            && node.withdrawn_peers().eq(self.withdrawn.iter().copied())
        {
            return None;
        }
        self.is_current = true;
        self.epoch = epoch;
        self.suspects = node.members().map(|it| it.node).filter(|peer| node.suspects(*peer)).collect();
        self.primary = node.sentinel_primary();
        self.withdrawn = node.withdrawn_peers().collect();
        let own = node.members().next().filter(|it| is_reachable(it));
        self.host = own.and_then(|it| endpoint(it, RESP_TAG)).map(|it| it.host);
        let peers = self.observe(node);
        (std::mem::replace(&mut self.peers, peers.clone()) != peers).then_some(peers)
    }

    /// The daemons to which clients may be sent, and this one.
    fn serving(&self, node: &Node, live: &SortedSet<NodeId>) -> SortedSet<NodeId> {
        let mut serving: SortedSet<_> = match node.map().filter(|map| is_cut_off(map, live)) {
            // The fault is probably this node's own. It is about to withdraw, and a client that believed its suspicions
            // would forget all other daemons. So it repeats what the majority last knew.
            Some(map) => {
                let was_up = |id: &NodeId| {
                    map.record(*id).is_some_and(|it| matches!(it.state, NodeState::Up | NodeState::Draining))
                };
                let running = node.members().filter(|it| it.state != MemberState::Left).map(|it| it.node);
                running.filter(|id| live.contains(id) || was_up(id)).collect()
            }
            None => live.iter().copied().filter(|id| !self.withdrawn.contains(id)).collect(),
        };
        serving.insert(node.id());
        serving
    }

    fn observe(&self, node: &Node) -> Peers {
        let is_up = |it: &&Member| it.state <= MemberState::Suspect && !self.suspects.contains(&it.node);
        // A node that awaits the other site forms no majority with any peer.
        let is_apart = node.readiness() == Err(haystack_core::node::Unready::AwaitsSite);
        let live = node.members().filter(is_up).map(|it| it.node);
        let live = live.filter(|id| !is_apart || *id == node.id()).collect();
        let serving = self.serving(node, &live);
        let peer =
            |it: &Member| Some(Peer { node: it.node, boot: it.boot, addr: address(it, RESP_CLUSTER_TAG)? });
        // A daemon that serves only its own host keeps its clients.
        let primary = if self.is_reachable() { self.primary } else { Some(node.id()) };
        let servers = node.members().filter(|it| self.is_reachable() && is_reachable(it));
        // Like a Sentinel, the port lists those that are down too, since some clients require a number of them.
        let sentinels = node.members().filter(|it| is_shared(it, RESP_SENTINEL_TAG));
        let mut sentinels = endpoints(sentinels, RESP_SENTINEL_TAG, &serving);
        sentinels.retain(|(it, _)| it.node != node.id());
        Peers {
            cluster: node
                .members()
                .filter(|it| {
                    it.node == node.id() || serving.contains(&it.node) && is_shared(it, RESP_CLUSTER_TAG)
                })
                .filter_map(peer)
                .collect(),
            primary: node.members().find(|it| Some(it.node) == primary).and_then(|it| endpoint(it, RESP_TAG)),
            daemons: Daemons {
                servers: endpoints(servers, RESP_TAG, &serving),
                sentinels,
                boots: node.members().map(|it| (it.node, it.boot)).collect(),
            },
            live,
        }
    }
}
