//! The other daemons, as cluster and Sentinel clients are told of them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use haystack_core::node::{Event, Node};
use haystack_resp::{Endpoint, Peer};
use haystack_wire::ids::NodeId;
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::membership::{
    Member, MemberState, RESP_ANNOUNCE_TAG, RESP_CLUSTER_TAG, RESP_SENTINEL_TAG, RESP_TAG,
};

/// What the gateways need to know.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Peers {
    pub(super) cluster: Vec<Peer>,
    pub(super) live: BTreeSet<NodeId>,
    pub(super) primary: Option<Endpoint>,
    pub(super) sentinels: Vec<(Endpoint, bool)>,
}

/// Follows the node's membership.
#[derive(Default)]
pub(super) struct Observer {
    suspects: BTreeSet<NodeId>,
    primary: Option<NodeId>,
    /// Whether `peers` reflects all events so far.
    is_current: bool,
    peers: Peers,
    /// Whether the other daemons can send their clients to this one.
    pub(super) is_reachable: bool,
}

fn address(member: &Member, tag: &str) -> Option<SocketAddr> {
    let addr = member.meta.address(tag)?;
    Some(if addr.ip().is_unspecified() { SocketAddr::new(member.addr.ip(), addr.port()) } else { addr })
}

/// Another host's loopback address would direct a client to the wrong host.
fn is_shared(member: &Member, tag: &str) -> bool {
    address(member, tag).is_some_and(|addr| !addr.ip().is_loopback() || member.addr.ip().is_loopback())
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
        match event {
            Event::Leader { .. } | Event::View(_) | Event::Cluster(ClusterEvent::View { .. }) => return,
            Event::Cluster(ClusterEvent::Suspect { node }) => self.suspects.extend([*node]),
            Event::Cluster(
                ClusterEvent::Restore { node } | ClusterEvent::Dead { node } | ClusterEvent::Left { node },
            ) => {
                self.suspects.remove(node);
            }
            _ => {}
        }
        self.is_current = false;
    }

    pub(super) const fn has_other_sentinels(&self) -> bool {
        !self.peers.sentinels.is_empty()
    }

    /// The peers, if they have changed.
    pub(super) fn poll(&mut self, node: &Node) -> Option<Peers> {
        if self.is_current && self.primary == node.sentinel_primary() {
            return None;
        }
        (self.is_current, self.primary) = (true, node.sentinel_primary());
        self.is_reachable = node
            .members()
            .next()
            .is_some_and(|me| is_shared(me, RESP_TAG) || me.meta.tag(RESP_ANNOUNCE_TAG).is_some());
        let peers = self.observe(node);
        (std::mem::replace(&mut self.peers, peers.clone()) != peers).then_some(peers)
    }

    fn observe(&self, node: &Node) -> Peers {
        let is_up = |it: &&Member| it.state <= MemberState::Suspect && !self.suspects.contains(&it.node);
        let live = || node.members().filter(is_up);
        let peer =
            |it: &Member| Some(Peer { node: it.node, boot: it.boot, addr: address(it, RESP_CLUSTER_TAG)? });
        // A daemon that serves only its own host keeps its clients.
        let primary = if self.is_reachable { self.primary } else { Some(node.id()) };
        // Like a Sentinel, the port lists those that are down too, since some clients require a number of them.
        let others = node.members().filter(|it| is_shared(it, RESP_SENTINEL_TAG));
        let mut sentinels: Vec<_> =
            others.filter_map(|it| Some((endpoint(it, RESP_SENTINEL_TAG)?, is_up(&it)))).collect();
        // A restarted daemon may have a new ID at its old address.
        sentinels.sort_by_key(|(it, is_up)| (it.host.clone(), it.port, !is_up));
        sentinels.dedup_by_key(|(it, _)| (it.host.clone(), it.port));
        sentinels.retain(|(it, _)| it.node != node.id());
        Peers {
            cluster: live()
                .filter(|it| it.node == node.id() || is_shared(it, RESP_CLUSTER_TAG))
                .filter_map(peer)
                .collect(),
            live: live().map(|member| member.node).collect(),
            primary: node.members().find(|it| Some(it.node) == primary).and_then(|it| endpoint(it, RESP_TAG)),
            sentinels,
        }
    }
}
