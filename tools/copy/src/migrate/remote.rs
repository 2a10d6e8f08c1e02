//! The Redis side of a migration: its primaries and their databases.

use std::collections::BTreeMap;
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

pub(super) struct Remote {
    /// The address that the user gave.
    pub(super) name: String,
    /// The ID of the remote cluster, if this is a Redis port of stormy-haystack.
    pub(super) cluster_id: Option<String>,
    /// The numbers of function libraries and of loaded scripts.
    pub(super) libraries: u64,
    pub(super) scripts: u64,
    /// The only server, or the primaries of a cluster.
    nodes: Vec<Node>,
}

struct Node {
    endpoint: Rc<Endpoint>,
    slots: Vec<RangeInclusive<u16>>,
    /// Whether `INFO` may still count deleted keys, as that of stormy-haystack does.
    caches_info: bool,
}

/// One database of one server.
pub(super) struct Shard<'a> {
    node: &'a Node,
    pub(super) number: u32,
    /// The number of keys that the server reported, which may be wrong.
    pub(super) keys: u64,
    /// False for a database that only the cluster has.
    pub(super) exists: bool,
}

impl Remote {
    pub(super) fn open(access: Access) -> Result<Self, Failure> {
        let direction = access.direction;
        let only = access.database;
        let endpoint = Endpoint::new(access.address.clone(), access.into());
        // A database that does not exist must not pass for an empty one.
        let mut server = Server::connect(&endpoint, only.unwrap_or(0))?;
        if server.is("redis_mode", "sentinel") || server.is("server_mode", "sentinel") {
            return Err(
                endpoint.refusal("it is a Sentinel. Name the primary, which `SENTINEL MASTERS` shows")
            );
        }
        let cluster_id = server.fact("haystack_cluster_id");
        let is_cluster = server.is("cluster_enabled", "1");
        let node = Node { endpoint, slots: vec![0..=SLOTS - 1], caches_info: cluster_id.is_some() };
        if node.caches_info && is_cluster && only.is_none() {
            say("warning: this port shows only database 0; name the `resp` port to copy the others too");
        }
        let name = node.endpoint.address.to_string();
        let nodes = if is_cluster || server.redirects()? {
            node.primaries(&mut server)?
        } else if direction == Direction::Export && server.is("role", "slave") {
            return Err(node.endpoint.refusal("it is a replica. Name the primary"));
        } else if direction == Direction::Export && only > Some(0) && databases::ignores_select(&mut server)?
        {
            return Err(node.endpoint.refusal("it ignores SELECT, so it has only database 0"));
        } else {
            vec![node]
        };
        let [libraries, scripts] =
            ["number_of_libraries", "number_of_cached_scripts"].map(|name| server.fact(name).unwrap_or(0));
        Ok(Self { name, cluster_id, libraries, scripts, nodes })
    }

    /// The selected databases, including empty ones. `is_strict` is that of [`databases::find`].
    pub(super) fn shards(&self, is_strict: bool) -> Result<Vec<Shard<'_>>, Failure> {
        let mut shards = Vec::new();
        for node in &self.nodes {
            if let Some(number) = node.endpoint.access.database {
                let keys = node.size(&mut Server::connect(&node.endpoint, number)?, number)?.keys;
                shards.push(Shard { node, number, keys, exists: true });
                continue;
            }
            let found = databases::find(Server::connect(&node.endpoint, 0)?, is_strict)?;
            let absent = (0..u32::from(Database::COUNT)).filter(|number| !found.contains_key(number));
            shards.extend(absent.map(|number| Shard { node, number, keys: 0, exists: false }));
            shards.extend(found.into_iter().map(|(number, keys)| Shard { node, number, keys, exists: true }));
        }
        Ok(shards)
    }

    /// Whether a session has failed since the last call because its server was replaced.
    pub(super) fn take_restart(&self) -> bool {
        self.nodes.iter().any(|node| node.endpoint.has_restarted.take())
    }
}

impl Node {
    /// The size of the selected database `number`: the larger of what `INFO` and `DBSIZE` report.
    fn size(&self, server: &mut Server, number: u32) -> Result<Size, Failure> {
        let size =
            databases::reported(server)?.remove(&number).filter(|_| !self.caches_info).unwrap_or_default();
        Ok(Size { keys: size.keys.max(databases::dbsize(server)?), ..size })
    }

    /// The primaries of the cluster to which this node belongs.
    fn primaries(&self, server: &mut Server) -> Result<Vec<Self>, Failure> {
        let mut primaries = BTreeMap::<_, Vec<_>>::new();
        for range in server.query::<Vec<Value>>(cmd("CLUSTER").arg("SLOTS"))? {
            if let Some([Value::Int(first), Value::Int(last), Value::Array(primary), ..]) =
                range.as_sequence()
                && let [host, Value::Int(port), ..] = &primary[..]
            {
                // A node gives no host if it is the one that the client used.
                let host = String::from_redis_value_ref(host).ok().filter(|host| !host.is_empty());
                primaries.entry((host, *port as u16)).or_default().push(*first as u16..=*last as u16);
            }
        }
        let served: usize = primaries.values().flatten().map(ExactSizeIterator::len).sum();
        if served != usize::from(SLOTS) {
            return Err(self.endpoint.refusal(format!(
                "its cluster serves {served} of {SLOTS} slots. Repair it with `redis-cli --cluster fix`"
            )));
        }
        let own_host = if let Address::Tcp(host, _) = &self.endpoint.address { host } else { DEFAULT_HOST };
        let node = |((host, port), slots): ((Option<String>, u16), _)| {
            let address = Address::Tcp(host.unwrap_or_else(|| own_host.to_owned()), port);
            Self { endpoint: Endpoint::new(address, Rc::clone(&self.endpoint.access)), slots, ..*self }
        };
        Ok(primaries.into_iter().map(node).collect())
    }
}

impl Shard<'_> {
    pub(super) fn connect(&self) -> Result<Server, Failure> {
        Server::connect(&self.node.endpoint, self.number)
    }

    /// Asks `server`, a connection to this database, for the current size.
    pub(super) fn size(&self, server: &mut Server) -> Result<Size, Failure> {
        self.node.size(server, self.number)
    }

    /// Whether this server would hold a key with this name.
    pub(super) fn owns(&self, name: &[u8]) -> bool {
        let slot = slot_of(name).0;
        self.node.slots.iter().any(|slots| slots.contains(&slot))
    }
}
