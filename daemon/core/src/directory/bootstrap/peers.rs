//! The known peers, and the phases that they reported in their introductions.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::message::directory::{DirectoryMessage, NodeInfo, Standing};

use super::Bootstrap;

/// Maximum known peers, which bounds memory under a flood of introductions.
pub(super) const SEEN_LIMIT: usize = 1024;

/// A peer that introduced itself.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub(super) info: NodeInfo,
    pub(super) at: SocketAddr,
    pub(super) standing: Standing,
    pub(super) cluster: Option<ClusterId>,
    pub(super) founders_hash: u64,
    /// The peer's configured partition count and replication factor.
    pub(super) terms: (u32, u32),
    /// The peer's predecessors, whose messages may still be in flight.
    pub(super) succeeds: Vec<NodeId>,
    /// Whether the peer is connected and responding.
    pub(super) up: bool,
}

impl Seen {
    /// Whether the peer is at one of these addresses.
    pub(super) fn is_among<'a>(&self, addrs: impl IntoIterator<Item = &'a SocketAddr>) -> bool {
        addrs.into_iter().any(|addr| [self.at, self.info.addr].contains(addr))
    }
}

impl Bootstrap {
    /// Whether a peer said that it is a member of this process's cluster.
    pub fn is_member(&self, node: NodeId) -> bool {
        self.seen
            .get(&node)
            .is_some_and(|seen| seen.standing == Standing::Member && seen.cluster == self.announced.1)
    }

    /// The phase that a peer last reported.
    pub fn standing_of(&self, node: NodeId) -> Option<Standing> {
        self.seen.get(&node).map(|seen| seen.standing)
    }

    /// The earlier processes in the state directory of this node, or of a peer that has introduced itself. Newest first.
    pub fn predecessors_of(&self, node: NodeId) -> Option<Vec<NodeId>> {
        if node == self.me.node {
            return Some(self.predecessors());
        }
        self.seen.get(&node).map(|seen| seen.succeeds.clone())
    }

    /// The peer in this cluster that claims to have taken over `node`'s state directory.
    pub fn successor_of(&self, node: NodeId) -> Option<NodeId> {
        let mut ours = self.seen.iter().filter(|(_, seen)| seen.up && seen.cluster == self.announced.1);
        ours.find(|(_, seen)| seen.succeeds.contains(&node)).map(|(successor, _)| *successor)
    }

    /// An error message if two initial members have the same name.
    pub(super) fn namesake(&self) -> Option<String> {
        let addrs = self.config.founders.iter().filter(|addr| **addr != self.me.addr);
        let others = addrs.filter_map(|addr| self.seen_at(*addr)).map(|seen| &seen.info);
        let mut names = BTreeMap::from([(&self.me.name, self.me.addr)]);
        others.filter(|info| info.node != self.me.node).find_map(|info| {
            let taken = names.insert(&info.name, info.addr)?;
            Some(format!(
                "{taken} and {} are both called `{}`: give each daemon a name of its own",
                info.addr, info.name
            ))
        })
    }

    /// The peers that answer.
    pub fn known_peers(&self) -> impl Iterator<Item = &NodeInfo> {
        self.seen.values().filter(|seen| seen.up).map(|seen| &seen.info)
    }

    /// The process last seen at an initial member's address, and whether its link is up.
    pub fn process_at(&self, addr: SocketAddr) -> Option<(&NodeInfo, bool)> {
        self.seen_at(addr).map(|seen| (&seen.info, seen.up))
    }

    /// The number of reachable peers that are members of `cluster`.
    pub fn reachable_members(&self, cluster: ClusterId) -> usize {
        self.seen
            .values()
            .filter(|seen| seen.up && seen.standing == Standing::Member && seen.cluster == Some(cluster))
            .count()
    }

    pub(super) fn seen_at(&self, addr: SocketAddr) -> Option<&Seen> {
        self.seen.values().find(|seen| seen.is_among([&addr]))
    }

    /// Handles the introduction of the peer `from`, received from the address `at`.
    pub fn on_introduce(&mut self, now: Instant, from: NodeId, at: SocketAddr, message: &DirectoryMessage) {
        let DirectoryMessage::Introduce {
            info,
            standing,
            cluster,
            founders_hash,
            partitions,
            degree,
            succeeds,
        } = message
        else {
            return;
        };
        if info.node != from || from == self.me.node {
            return;
        }
        // Ignore a delayed introduction from a process that a successor has replaced. A claimed successor at another
        // address replaces nothing, since it runs in a copy of the state directory.
        let succeeded = |seen: &Seen| seen.succeeds.contains(&from) && seen.info.addr == info.addr;
        if self.seen.values().any(succeeded) {
            return;
        }
        // Keep only the latest process at each address.
        self.seen.retain(|node, seen| *node == from || (seen.at != at && seen.info.addr != info.addr));
        if self.seen.len() >= SEEN_LIMIT && !self.seen.contains_key(&from) {
            // Evict an unreachable peer.
            let Some(silent) = self.seen.iter().find(|(_, seen)| !seen.up).map(|(node, _)| *node) else {
                return;
            };
            self.seen.remove(&silent);
        }
        let seen = Seen {
            info: info.clone(),
            at,
            standing: *standing,
            cluster: *cluster,
            founders_hash: *founders_hash,
            terms: (*partitions, *degree),
            succeeds: succeeds.clone(),
            up: true,
        };
        self.seen.insert(from, seen);
        self.reconsider(now);
    }

    /// Marks a peer as unreachable after its link or process has ended.
    pub fn on_down(&mut self, node: NodeId) {
        if let Some(seen) = self.seen.get_mut(&node) {
            seen.up = false;
        }
    }

    /// Records whether a linked peer has sent anything recently.
    pub fn on_heard(&mut self, now: Instant, node: NodeId, heard: bool) {
        if let Some(seen) = self.seen.get_mut(&node)
            && seen.up != heard
        {
            seen.up = heard;
            self.reconsider(now);
        }
    }
}
