//! The cluster as Redis Cluster clients see it. Daemons without slots appear as replicas, because some clients
//! forget every daemon that `CLUSTER SLOTS` does not name.
//!
//! Daemons gossip their cluster ports. A partition belongs to the first of its replicas that has a cluster port and is
//! offered to clients (`daemon/haystackd/src/resp/peers.rs`).

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use haystack_commands::protocol::{Reply, echoed, hex, lowercase, unknown_subcommand, wrong_arity};
use haystack_wire::ids::{Boot, NodeId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::{Partition, PartitionMap};
use haystack_wire::slot::{SLOTS, slot_of};
use haystack_wire::sorted::SortedSet;

use crate::connections::clients::Library;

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
    pub(crate) live: &'a SortedSet<NodeId>,
}

/// A node ID as the 40 hexadecimal digits that Redis clients expect.
pub(crate) fn run_id(node: NodeId) -> String {
    format!("{:0<40}", hex(&node.0))
}

/// A daemon that owns slots, and the spare daemons that appear as its replicas.
struct Shard<'a> {
    primary: &'a Peer,
    slots: Vec<SlotRange>,
    replicas: Vec<&'a Peer>,
}

impl Shard<'_> {
    fn members(&self) -> impl Iterator<Item = &Peer> {
        [self.primary].into_iter().chain(self.replicas.iter().copied())
    }

    /// The entry of `CLUSTER SLOTS` for one of the shard's ranges.
    fn slots_entry(&self, slots: SlotRange) -> Reply {
        let node = |peer: &Peer| {
            let ip = Reply::bulk(peer.addr.ip().to_string());
            let port = Reply::count(peer.addr.port());
            Reply::Array(vec![ip, port, Reply::bulk(run_id(peer.node)), Reply::Map(Vec::new())])
        };
        Reply::Array(
            [slots.first.0, slots.last.0]
                .map(Reply::count)
                .into_iter()
                .chain(self.members().map(node))
                .collect(),
        )
    }

    /// The entry of `CLUSTER SHARDS`.
    fn entry(&self, offset: u64) -> Reply {
        let node = |peer: &Peer| {
            let ip = Reply::bulk(peer.addr.ip().to_string());
            Reply::fields([
                ("id", Reply::bulk(run_id(peer.node))),
                ("port", Reply::count(peer.addr.port())),
                ("ip", ip.clone()),
                ("endpoint", ip),
                ("role", Reply::bulk(if peer == self.primary { "master" } else { "replica" })),
                ("replication-offset", Reply::count(offset)),
                ("health", Reply::bulk("online")),
            ])
        };
        let slots = self.slots.iter().flat_map(|slots| [slots.first.0, slots.last.0]).map(Reply::count);
        Reply::fields([
            ("slots", Reply::Array(slots.collect())),
            ("nodes", Reply::Array(self.members().map(node).collect())),
        ])
    }
}

impl Topology<'_> {
    /// The peer advertised for a partition: its preferred leader, else a reachable replica, else any peer. Every peer
    /// forwards commands.
    pub(crate) fn owner(&self, partition: &Partition) -> Option<&Peer> {
        let replica =
            partition.replicas.iter().find_map(|node| self.peers.iter().find(|peer| peer.node == *node));
        replica.or_else(|| self.peers.iter().min_by_key(|peer| peer.node))
    }

    /// The primary whose replica this daemon appears to be, if it owns no slots.
    pub(crate) fn upstream(&self) -> Option<&Peer> {
        let me = self.peers.first()?;
        if self.map.partitions.iter().any(|partition| self.owner(partition) == Some(me)) {
            return None;
        }
        self.shards().into_iter().find(|shard| shard.replicas.contains(&me)).map(|shard| shard.primary)
    }

    /// The owner of the slots whose keys this daemon lists. As in Redis, a replica has the keys of its primary.
    pub(crate) fn shard_primary(&self) -> Option<&Peer> {
        self.upstream().or(self.peers.first())
    }

    /// The replication offset of all daemons, since none lags. Lettuce takes 0 for a replica without data.
    pub(crate) const fn offset(&self) -> u64 {
        self.map.epoch.0 + 1
    }

    pub(crate) fn without_majority(&self) -> impl Iterator<Item = &Partition> {
        self.map.partitions.iter().filter(|partition| {
            let up = partition.replicas.iter().filter(|node| self.live.contains(node)).count();
            !self.live.is_empty() && 2 * up <= partition.replicas.len()
        })
    }

    /// Deals out the spare daemons in the order of node IDs, so that all daemons report the same shards.
    fn shards(&self) -> Vec<Shard<'_>> {
        let empty = |primary| Shard { primary, slots: Vec::new(), replicas: Vec::new() };
        let mut all: BTreeMap<_, _> = self.peers.iter().map(|peer| (peer.node, empty(peer))).collect();
        for partition in &self.map.partitions {
            if let Some(shard) = self.owner(partition).and_then(|owner| all.get_mut(&owner.node)) {
                shard.slots.push(partition.slots());
            }
        }
        let (spares, mut shards): (Vec<_>, Vec<_>) =
            all.into_values().partition(|shard| shard.slots.is_empty());
        for (spare, at) in spares.into_iter().zip((0..shards.len()).cycle()) {
            shards[at].replicas.push(spare.primary);
        }
        shards
    }

    /// Answers a `CLUSTER` command.
    pub(crate) fn answer(&self, words: &[Bytes], library: &Library) -> Reply {
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"keyslot", [key]) => Reply::Integer(slot_of(key).0.into()),
            (b"myid", []) => self.peers.first().map_or(Reply::Nil, |me| Reply::bulk(run_id(me.node))),
            (b"info", []) => self.info(library),
            (b"slots", []) => self.slots(),
            (b"shards", []) => {
                Reply::Array(self.shards().iter().map(|shard| shard.entry(self.offset())).collect())
            }
            (b"nodes", []) => Reply::Text(
                self.shards()
                    .iter()
                    .flat_map(|shard| shard.members().map(|peer| self.node_line(shard, peer) + "\n"))
                    .collect(),
            ),
            (b"replicas" | b"slaves", [id]) => self.replicas(id),
            (
                name @ (b"keyslot" | b"myid" | b"info" | b"slots" | b"shards" | b"nodes" | b"replicas"
                | b"slaves"),
                _,
            ) => wrong_arity(&format!("cluster|{}", echoed(name))),
            _ => unknown_subcommand(words, "INFO, KEYSLOT, MYID, NODES, REPLICAS, SHARDS or SLOTS"),
        }
    }

    fn info(&self, library: &Library) -> Reply {
        let failing = self.without_majority();
        let failed: u64 = failing.map(|partition| u64::from(partition.last.0 - partition.first.0) + 1).sum();
        let is_ok = failed == 0 || library.needs_cluster_ok && failed < SLOTS.into();
        Reply::Text(format!(
            "cluster_state:{0}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{1}\r\ncluster_slots_pfail:0\r\n\
             cluster_slots_fail:{failed}\r\ncluster_known_nodes:{2}\r\ncluster_size:{4}\r\ncluster_current_epoch:{3}\r\n\
             cluster_my_epoch:{3}\r\n",
            if is_ok { "ok" } else { "fail" },
            SLOTS as u64 - failed,
            self.peers.len(),
            self.map.epoch,
            self.shards().len()
        ))
    }

    fn slots(&self) -> Reply {
        let shards = self.shards();
        let entries =
            shards.iter().flat_map(|shard| shard.slots.iter().map(|it| (it.first, shard.slots_entry(*it))));
        Reply::Array(entries.collect::<BTreeMap<_, _>>().into_values().collect())
    }

    fn replicas(&self, id: &[u8]) -> Reply {
        let has_id = |peer: &Peer| run_id(peer.node).as_bytes() == id;
        match self.shards().iter().find(|shard| shard.members().any(has_id)) {
            None => Reply::error(format!("ERR Unknown node {}", echoed(id))),
            Some(shard) if !has_id(shard.primary) => Reply::error("ERR The specified node is not a master"),
            Some(shard) => Reply::strings(shard.replicas.iter().map(|it| self.node_line(shard, it).into())),
        }
    }

    fn node_line(&self, shard: &Shard<'_>, peer: &Peer) -> String {
        let myself = if self.peers.first() == Some(peer) { "myself," } else { "" };
        let (role, slots) = if peer == shard.primary {
            (
                "master -".to_owned(),
                shard.slots.iter().map(|slots| format!(" {}-{}", slots.first, slots.last)).collect(),
            )
        } else {
            (format!("slave {}", run_id(shard.primary.node)), String::new())
        };
        let ip = peer.addr.ip();
        let port = peer.addr.port();
        format!("{} {ip}:{port}@0 {myself}{role} 0 0 {} connected{slots}", run_id(peer.node), self.map.epoch)
    }
}
