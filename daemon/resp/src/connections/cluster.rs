//! What a gateway knows about the other daemons, and tells cluster clients (docs/reference/redis.md#cluster-clients).

mod discovery;
mod topology;

use std::time::Duration;

use haystack_commands::locked::Locked;
use haystack_commands::protocol::Reply;
use haystack_wire::Instant;
use haystack_wire::ids::{Epoch, NodeId};
use haystack_wire::message::directory::NodeState;
use haystack_wire::sorted::SortedSet;

pub(super) use self::discovery::{Knowledge, Primaries};
pub use self::topology::Peer;
pub(super) use self::topology::{Topology, run_id};
use crate::execution::backend::Backend;

/// The shortest time between two requests for a newer partition map.
const MAP_REQUEST_PAUSE: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Cluster {
    primaries: Locked<Primaries>,
    /// The daemons with a cluster port, starting with this one.
    peers: Vec<Peer>,
    /// The generation of the topology that this gateway reports. Another gateway of the pool may be ahead.
    generation: u64,
    /// The nodes that are up, with or without a cluster port. Empty if that is unknown.
    live: SortedSet<NodeId>,
    /// The epoch of the node's partition map, and when the native client may next ask for that map.
    node_epoch: Epoch,
    map_request_at: Instant,
    /// The epoch for which the primaries were last computed, unless the peers have changed since.
    primaries_epoch: Option<Epoch>,
    /// How often the peers have been set. All gateways of a pool get the same sequence of peers.
    peers_version: u64,
}

impl Cluster {
    pub(super) fn new(now: Instant, primaries: Locked<Primaries>) -> Self {
        Self { primaries, map_request_at: now, ..Self::default() }
    }

    pub(super) fn set_peers(&mut self, peers: Vec<Peer>, live: SortedSet<NodeId>) {
        self.peers = peers;
        self.live = live;
        self.primaries_epoch = None;
        self.peers_version += 1;
    }

    pub(super) const fn set_epoch(&mut self, epoch: Epoch) {
        self.node_epoch = epoch;
    }

    pub(super) fn topology<'a>(&'a self, backend: &'a Backend) -> Option<Topology<'a>> {
        backend.client.map().map(|map| Topology { map, peers: &self.peers, live: &self.live })
    }

    pub(super) fn next_map_request(&self, backend: &Backend) -> Option<Instant> {
        backend.client.map().filter(|map| map.epoch < self.node_epoch).map(|_| self.map_request_at)
    }

    /// Follows the partition map and the peers, and returns the topology if it has changed.
    pub(super) fn update<'a>(&'a mut self, now: Instant, backend: &'a mut Backend) -> Option<Topology<'a>> {
        if self.next_map_request(backend).is_some_and(|at| at <= now) {
            self.map_request_at = now + MAP_REQUEST_PAUSE;
            backend.client.refresh_map(now);
        }
        let map =
            backend.client.map().filter(|it| self.primaries_epoch.replace(it.epoch) != Some(it.epoch))?;
        let topology = Topology { map, peers: &self.peers, live: &self.live };
        let updated = self.primaries.write().update(topology, self.peers_version);
        self.generation = updated.unwrap_or(self.generation);
        Some(topology)
    }

    /// The error for `CLUSTER` on the standalone port.
    pub(super) fn wrong_port(&self) -> Reply {
        Reply::error(match self.peers.first() {
            Some(me) => {
                format!("ERR This instance has cluster support disabled on this port; use {}", me.addr)
            }
            None => "ERR This instance has cluster support disabled; set `resp_cluster` in its config".into(),
        })
    }

    /// The other nodes that are up.
    pub(super) fn surveyed_nodes(&self, backend: &Backend) -> Vec<NodeId> {
        let map = backend.client.map();
        let is_admitted =
            |node| map.and_then(|map| map.record(node)).is_some_and(|it| it.state != NodeState::Gone);
        let is_other = |node| backend.node.is_some_and(|me| me != node);
        self.live.iter().copied().filter(|node| is_other(*node) && is_admitted(*node)).collect()
    }
}
