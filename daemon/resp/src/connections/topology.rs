//! The cluster as Redis Cluster clients see it: every daemon with a cluster port is a primary without replicas.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use haystack_wire::ids::{Boot, NodeId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::{Partition, PartitionMap};
use haystack_wire::slot::{SLOTS, slot_of};

use super::library::Library;
use crate::protocol::reply::{Reply, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::{hex, lowercase};

/// A running daemon with a cluster port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The daemon's node ID.
    pub node: NodeId,
    /// The boot number, which reveals a restart that the failure detector has missed.
    pub boot: Boot,
    /// The address at which clients reach the daemon's cluster port.
    pub addr: SocketAddr,
}

/// The peers, this daemon first.
#[derive(Clone, Copy)]
pub(crate) struct Topology<'a> {
    pub(crate) map: &'a PartitionMap,
    pub(crate) peers: &'a [Peer],
    /// The nodes that are up. Empty if that is unknown.
    pub(crate) live: &'a BTreeSet<NodeId>,
}

impl Peer {
    /// The node ID as the 40 hexadecimal digits that Redis clients expect.
    fn id(&self) -> String {
        format!("{:0<40}", hex(&self.node.0))
    }
}

impl Topology<'_> {
    /// The peer advertised for a partition: its preferred leader, else a reachable replica, else any peer. Every peer
    /// forwards commands.
    pub(super) fn owner(&self, partition: &Partition) -> Option<&Peer> {
        let replica =
            partition.replicas.iter().find_map(|node| self.peers.iter().find(|peer| peer.node == *node));
        replica.or_else(|| self.peers.iter().min_by_key(|peer| peer.node))
    }

    pub(crate) fn owns(&self, partition: &Partition) -> bool {
        self.owner(partition) == self.peers.first()
    }

    fn slots_of(&self, peer: &Peer) -> impl Iterator<Item = SlotRange> {
        self.map
            .partitions
            .iter()
            .filter(move |partition| self.owner(partition) == Some(peer))
            .map(Partition::slots)
    }

    /// Answers a `CLUSTER` command.
    pub(super) fn answer(&self, words: &[Bytes], library: &Library) -> Reply {
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"keyslot", [key]) => Reply::Integer(slot_of(key).0.into()),
            (b"myid", []) => self.peers.first().map_or(Reply::Nil, |me| Reply::bulk(me.id())),
            (b"info", []) => self.info(library),
            (b"slots", []) => {
                Reply::Array(self.map.partitions.iter().filter_map(|it| self.slots_entry(it)).collect())
            }
            (b"shards", []) => Reply::Array(self.peers.iter().map(|peer| self.shard(peer)).collect()),
            (b"nodes", []) => Reply::Text(self.peers.iter().map(|peer| self.node_line(peer)).collect()),
            (name @ (b"keyslot" | b"myid" | b"info" | b"slots" | b"shards" | b"nodes"), _) => {
                wrong_arity(&format!("cluster|{}", echoed(name)))
            }
            _ => unknown_subcommand(words, "INFO, KEYSLOT, MYID, NODES, SHARDS or SLOTS"),
        }
    }

    fn info(&self, library: &Library) -> Reply {
        let lacks_majority = |partition: &&Partition| {
            let up = partition.replicas.iter().filter(|node| self.live.contains(node)).count();
            !self.live.is_empty() && 2 * up <= partition.replicas.len()
        };
        let failing = self.map.partitions.iter().filter(lacks_majority);
        let failed: u64 = failing.map(|partition| u64::from(partition.last.0 - partition.first.0) + 1).sum();
        let is_ok = failed == 0 || library.needs_cluster_ok && failed < SLOTS.into();
        Reply::Text(format!(
            "cluster_state:{0}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{1}\r\ncluster_slots_pfail:0\r\n\
             cluster_slots_fail:{failed}\r\ncluster_known_nodes:{2}\r\ncluster_size:{2}\r\ncluster_current_epoch:{3}\r\n\
             cluster_my_epoch:{3}\r\n",
            if is_ok { "ok" } else { "fail" },
            SLOTS as u64 - failed,
            self.peers.len(),
            self.map.epoch
        ))
    }

    fn slots_entry(&self, partition: &Partition) -> Option<Reply> {
        let owner = self.owner(partition)?;
        let (ip, port) = (Reply::bulk(owner.addr.ip().to_string()), Reply::Integer(owner.addr.port().into()));
        let node = Reply::Array(vec![ip, port, Reply::bulk(owner.id()), Reply::Map(Vec::new())]);
        Some(Reply::Array(vec![
            Reply::Integer(partition.first.0.into()),
            Reply::Integer(partition.last.0.into()),
            node,
        ]))
    }

    fn shard(&self, peer: &Peer) -> Reply {
        let slots = self.slots_of(peer).flat_map(|slots| [slots.first, slots.last]);
        let ip = Reply::bulk(peer.addr.ip().to_string());
        let node = Reply::fields([
            ("id", Reply::bulk(peer.id())),
            ("port", Reply::Integer(peer.addr.port().into())),
            ("ip", ip.clone()),
            ("endpoint", ip),
            ("role", Reply::bulk("master")),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::bulk("online")),
        ]);
        let slots = Reply::Array(slots.map(|slot| Reply::Integer(slot.0.into())).collect());
        Reply::fields([("slots", slots), ("nodes", Reply::Array(vec![node]))])
    }

    fn node_line(&self, peer: &Peer) -> String {
        let flags = if self.peers.first() == Some(peer) { "myself,master" } else { "master" };
        let slots: String =
            self.slots_of(peer).map(|slots| format!(" {}-{}", slots.first, slots.last)).collect();
        let (ip, port) = (peer.addr.ip(), peer.addr.port());
        format!("{} {ip}:{port}@0 {flags} - 0 0 {} connected{slots}\n", peer.id(), self.map.epoch)
    }
}
