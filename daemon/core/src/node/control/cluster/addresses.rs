//! Finds the nodes whose advertised address does not lead to them.
//!
//! Such a node looks healthy, since it dials its peers itself, but clients and other such nodes cannot reach it. Only
//! peers can detect the problem: behind NAT, even a correct advertised address is not a local address, and may differ
//! from the source address of the node's datagrams.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::PeerMessage;
use slog::{info, warn};

use super::Cluster;
use crate::node::control::Context;

/// How long a peer may fail to answer at its advertised address before it is reported. Handshakes are repeated about
/// once a second.
const GRACE: Duration = Duration::from_millis(1500);
/// How long a peer's report that this node's address is unreachable stays valid. The peer repeats it on every tick.
const REPORT_TTL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Addresses {
    /// Linked peers that do not answer at their advertised addresses, and since when.
    unanswered: BTreeMap<(NodeId, SocketAddr), Instant>,
    /// When a peer last reported that this node's advertised address is unreachable.
    reported_at: Option<Instant>,
}

impl Addresses {
    fn overdue(&self, now: Instant) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.unanswered.iter().filter(move |(_, since)| now >= **since + GRACE).map(|(peer, _)| *peer)
    }
}

impl Cluster {
    /// The running nodes, this one included, that are known not to answer at their advertised addresses.
    pub(in crate::node) fn misaddressed(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        let own = self.addresses.reported_at.map(|_| self.me());
        own.into_iter().chain(self.addresses.overdue(now).map(|(node, _)| node))
    }

    pub(super) fn check_addresses(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        let transport = &*cx.transport;
        let unanswered = transport.peers().filter_map(|(link, node)| {
            let gossiped = self.membership.member(node).map(|member| member.addr);
            let addr = gossiped.or_else(|| Some(self.map()?.record(node)?.info.addr))?;
            let is_unanswered = !transport.endpoint().answers_at(link, addr)
                && transport.hears(now, node)
                && (transport.dialed().contains(&addr) || addr == self.config.advertise);
            is_unanswered
                .then(|| ((node, addr), self.addresses.unanswered.get(&(node, addr)).copied().unwrap_or(now)))
        });
        self.addresses.unanswered = unanswered.collect();
        for (node, addr) in self.addresses.overdue(now) {
            cx.transport.send_keepalive(now, node, &PeerMessage::Misaddressed { addr });
        }
        if self.addresses.reported_at.take_if(|at| now >= *at + REPORT_TTL).is_some() {
            info!(self.log, "peers no longer report the advertised address as unreachable"; "advertise" => %self.config.advertise);
        }
    }

    pub(super) fn on_misaddressed(&mut self, now: Instant, from: NodeId, addr: SocketAddr) {
        if addr == self.config.advertise && self.addresses.reported_at.replace(now).is_none() {
            warn!(self.log, "a peer cannot reach this node at its advertised address; check `advertise`, DNS, /etc/hosts and port forwarding";
                "advertise" => %addr, "peer" => self.name_of(from));
        }
    }
}
