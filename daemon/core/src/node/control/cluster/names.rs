//! The names of current and recent processes, for log and error messages. They are kept here because gossip and the map
//! forget a process before its exit is logged.

use std::collections::VecDeque;
use std::net::SocketAddr;

use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::{NODES_LIMIT, NodeInfo};
use haystack_wire::sorted::SortedMap;

/// The maximum number of names kept; the oldest is evicted first. Every new map restores the names that are still in
/// use.
const NAMES_MAX: usize = 4 * NODES_LIMIT;

#[derive(Debug, Default)]
pub(super) struct Names {
    known: SortedMap<NodeId, (String, SocketAddr)>,
    order: VecDeque<NodeId>,
}

impl Names {
    pub(super) fn remember(&mut self, info: &NodeInfo) {
        if self.known.insert(info.node, (info.name.clone(), info.addr)).is_none() {
            self.order.push_back(info.node);
        }
        if self.order.len() > NAMES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
    }

    pub(super) fn name(&self, node: NodeId) -> String {
        self.known.get(&node).map_or_else(|| node.short(), |(name, _)| name.clone())
    }

    /// Name, id and address, to tell processes with the same name apart.
    pub(super) fn describe(&self, node: NodeId) -> String {
        match self.known.get(&node) {
            Some((name, addr)) => format!("{name} ({}) at {addr}", node.short()),
            None => format!("process {}", node.short()),
        }
    }
}
