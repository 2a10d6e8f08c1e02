//! The Redis side of a migration: its primaries and their databases.

use std::collections::BTreeMap;
use std::iter;
use std::ops::RangeInclusive;
use std::rc::Rc;

use haystack_wire::database::Database;
use haystack_wire::slot::{SLOTS, slot_of};
use redis::{FromRedisValue as _, Value, cmd};

use super::access::Access;
use super::databases::{self, Size};
use super::direction::Direction;
use super::server::{Endpoint, Server};
use super::url::{Address, DEFAULT_HOST};
use crate::context::say;
use crate::failure::Failure;

#[derive(Clone)]
pub(super) struct Remote {
    /// The address that the user gave.
    pub(super) name: String,
    /// The ID of the remote cluster, if this is a Redis port of stormy-haystack.
    pub(super) cluster_id: Option<String>,
    /// The number of loaded scripts.
    pub(super) scripts: u64,
    pub(super) is_cluster: bool,
    /// The only server, or the primaries of a cluster.
    nodes: Vec<Node>,
}

#[derive(Clone)]
struct Node {
    endpoint: Rc<Endpoint>,
    /// The node's ID in its Redis Cluster.
    id: Option<String>,
    slots: Vec<RangeInclusive<u16>>,
    /// Whether `INFO` may still count deleted keys, as that of stormy-haystack does.
    caches_info: bool,
}

/// One database of one server.
pub(super) struct Shard<'a> {
    pub(super) remote: &'a Remote,
    /// The server's position in [`Remote::endpoints`].
    pub(super) node: usize,
    pub(super) number: u32,
    /// The number of keys that the server reported, which may be wrong.
    pub(super) keys: u64,
    /// False for a database that only the cluster has.
    pub(super) exists: bool,
}

impl Remote {
    pub(super) fn open(access: Access) -> Result<Self, Failure> {
        Self::open_at(access.address.clone(), access.into())
    }

    /// Finds the present primaries, through any server that is known.
    pub(super) fn reopen(&self) -> Result<Self, Failure> {
        if !self.is_cluster {
            self.take_restart();
            return Ok(self.clone());
        }
        let access = &self.nodes[0].endpoint.access;
        let open = |address: &Address| Self::open_at(address.clone(), Rc::clone(access));
        let found =
            self.endpoints().fold(open(&access.address), |found, it| found.or_else(|_| open(&it.address)));
        Ok(Self { name: self.name.clone(), ..found? })
    }

    fn open_at(address: Address, access: Rc<Access>) -> Result<Self, Failure> {
        let direction = access.direction;
        let only = access.database;
        let endpoint = Endpoint::new(address, access);
        // A database that does not exist must not pass for an empty one.
        let mut server = Server::connect(&endpoint, only.unwrap_or(0))?;
        if server.is("redis_mode", "sentinel") || server.is("server_mode", "sentinel") {
            return Err(
                endpoint.refusal("it is a Sentinel. Name the primary, which `SENTINEL MASTERS` shows")
            );
        }
        let cluster_id = server.fact("haystack_cluster_id");
        let is_cluster = server.is("cluster_enabled", "1");
        let node = Node {
            endpoint,
            id: None,
            slots: iter::once(0..=SLOTS - 1).collect(),
            caches_info: cluster_id.is_some(),
        };
        if node.caches_info && is_cluster && only.is_none() {
            say("warning: this port shows only database 0; name the `resp` port to copy the others too");
        }
        let name = node.endpoint.address.to_string();
        let is_cluster = is_cluster || server.redirects()?;
        let nodes = if is_cluster {
            node.primaries(&mut server)?
        } else if direction == Direction::Export && server.is("role", "slave") {
            return Err(node.endpoint.refusal("it is a replica. Name the primary"));
        } else if direction == Direction::Export && only > Some(0) && databases::ignores_select(&mut server)?
        {
            return Err(node.endpoint.refusal("it ignores SELECT, so it has only database 0"));
        } else {
            vec![node]
        };
        let scripts = server.fact("number_of_cached_scripts").unwrap_or(0);
        Ok(Self { name, cluster_id, scripts, is_cluster, nodes })
    }

    /// The only server, or the primaries.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = &Rc<Endpoint>> {
        self.nodes.iter().map(|node| &node.endpoint)
    }

    /// Whether all databases are selected, rather than one.
    pub(super) fn has_all_databases(&self) -> bool {
        self.access().database.is_none()
    }

    /// A database that exists, without its size.
    pub(super) const fn shard(&self, node: usize, number: u32) -> Shard<'_> {
        Shard { remote: self, node, number, keys: 0, exists: true }
    }

    pub(super) fn access(&self) -> &Access {
        &self.nodes[0].endpoint.access
    }

    /// Whether both have the same primaries at the same addresses, with the same slots.
    pub(super) fn has_layout_of(&self, other: &Self) -> bool {
        self.nodes.iter().map(Node::place).eq(other.nodes.iter().map(Node::place))
    }

    /// Whether a primary names the same owner for every slot. `server` is a session with it.
    pub(super) fn is_confirmed_by(&self, node: usize, server: &mut Server) -> Result<bool, Failure> {
        if !self.is_cluster {
            return Ok(true);
        }
        let theirs = self.nodes[node].primaries(server)?;
        // Nodes may know each other under different addresses.
        let is_same = |(a, b): (&Node, &Node)| {
            a.slots == b.slots
                && if a.id.is_some() { a.id == b.id } else { a.endpoint.address == b.endpoint.address }
        };
        Ok(theirs.len() == self.nodes.len() && theirs.iter().zip(&self.nodes).all(is_same))
    }

    /// The slots of a primary.
    pub(super) fn slots(&self, node: usize) -> impl Iterator<Item = u16> {
        self.nodes[node].slots.iter().cloned().flatten()
    }

    /// The server that has exactly the slots of a server of `earlier`.
    pub(super) fn successor(&self, earlier: &Self, node: usize) -> Option<usize> {
        self.nodes.iter().position(|it| it.slots == earlier.nodes[node].slots)
    }

    /// The database that the URL names, if any.
    pub(super) fn database(&self) -> Option<u32> {
        self.nodes.first()?.endpoint.access.database
    }

    /// The selected databases, including empty ones. `is_strict` is that of [`databases::find`].
    pub(super) fn shards(&self, is_strict: bool) -> Result<Vec<Shard<'_>>, Failure> {
        let mut shards = Vec::new();
        for (position, node) in self.nodes.iter().enumerate() {
            let shard = |number| self.shard(position, number);
            if let Some(number) = node.endpoint.access.database {
                let keys = node.size(&mut Server::connect(&node.endpoint, number)?, number)?.keys;
                shards.push(Shard { keys, ..shard(number) });
                continue;
            }
            let found = databases::find(Server::connect(&node.endpoint, 0)?, is_strict)?;
            let absent = (0..u32::from(Database::COUNT)).filter(|number| !found.contains_key(number));
            shards.extend(absent.map(|number| Shard { exists: false, ..shard(number) }));
            shards.extend(found.into_iter().map(|(number, keys)| Shard { keys, ..shard(number) }));
        }
        Ok(shards)
    }

    /// Whether a session has failed since the last call because its server was replaced.
    pub(super) fn take_restart(&self) -> bool {
        self.endpoints().filter(|endpoint| endpoint.has_restarted.take()).count() > 0
    }
}

impl Node {
    fn place(&self) -> (&Address, &[RangeInclusive<u16>]) {
        (&self.endpoint.address, &self.slots)
    }

    /// The size of the selected database `number`: the larger of what `INFO` and `DBSIZE` report.
    fn size(&self, server: &mut Server, number: u32) -> Result<Size, Failure> {
        let size =
            databases::reported(server)?.remove(&number).filter(|_| !self.caches_info).unwrap_or_default();
        Ok(Size { keys: size.keys.max(databases::dbsize(server)?), ..size })
    }

    /// The primaries of the cluster to which this node belongs, in the order of their slots.
    fn primaries(&self, server: &mut Server) -> Result<Vec<Self>, Failure> {
        let mut primaries = BTreeMap::<_, Vec<_>>::new();
        for range in server.query::<Vec<Value>>(cmd("CLUSTER").arg("SLOTS"))? {
            if let Some([Value::Int(first), Value::Int(last), Value::Array(primary), ..]) =
                range.as_sequence()
                && let [host, Value::Int(port), rest @ ..] = &primary[..]
            {
                // A node gives no host if it is the one that the client used.
                let host = String::from_redis_value_ref(host).ok().filter(|host| !host.is_empty());
                let id = rest.first().and_then(|id| String::from_redis_value_ref(id).ok());
                primaries.entry((host, *port as u16, id)).or_default().push(*first as u16..=*last as u16);
            }
        }
        let served: usize = primaries.values().flatten().map(ExactSizeIterator::len).sum();
        if served != usize::from(SLOTS) {
            return Err(self.endpoint.refusal(format!(
                "its cluster serves {served} of {SLOTS} slots. Repair it with `redis-cli --cluster fix`"
            )));
        }
        let own_host = if let Address::Tcp(host, _) = &self.endpoint.address { host } else { DEFAULT_HOST };
        let node = |((host, port, id), mut slots): ((Option<String>, u16, _), Vec<RangeInclusive<u16>>)| {
            slots.sort_by_key(|range| *range.start());
            let address = Address::Tcp(host.unwrap_or_else(|| own_host.to_owned()), port);
            Self { endpoint: Endpoint::new(address, Rc::clone(&self.endpoint.access)), id, slots, ..*self }
        };
        let mut primaries = Vec::from_iter(primaries.into_iter().map(node));
        primaries.sort_by_key(|node| *node.slots[0].start());
        Ok(primaries)
    }
}

impl Shard<'_> {
    fn server(&self) -> &Node {
        &self.remote.nodes[self.node]
    }

    pub(super) fn connect(&self) -> Result<Server, Failure> {
        Server::connect(&self.server().endpoint, self.number)
    }

    /// Asks `server`, a connection to this database, for the current size.
    pub(super) fn size(&self, server: &mut Server) -> Result<Size, Failure> {
        self.server().size(server, self.number)
    }

    /// Whether this server would hold a key with this name.
    pub(super) fn owns(&self, name: &[u8]) -> bool {
        let slot = slot_of(name).0;
        self.server().slots.iter().any(|slots| slots.contains(&slot))
    }
}
