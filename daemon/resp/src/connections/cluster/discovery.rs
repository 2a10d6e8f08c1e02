//! Tracks which primaries a cluster client may not know (daemon/resp/src/execution/cursors.rs).
//!
//! Cluster clients forget a daemon that is down, and most fetch the topology again only after an error. Every daemon
//! serves every key, so the gateway must provoke that fetch.
//!
//! The `MOVED` redirects that do so begin and end only between pipelines, since a client may resend a whole pipeline.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::protocol::{Reply, lowercase};
use haystack_commands::table::{Alone, Command, Kind, Local};
use haystack_wire::Instant;
use haystack_wire::ids::{Boot, Epoch, NodeId, Slot};
use haystack_wire::slot::slot_of;

use super::Cluster;
use super::topology::{Peer, Topology};
use crate::cache::Cache;
use crate::connections::clients::Refresh;
use crate::connections::session::Session;
use crate::execution::backend::Backend;

/// The redirects per connection and generation. redis-py fetches the topology after five.
const REDIRECTS_MAX: u32 = 5;
/// A slot stays redirected for this long, so that its later commands cannot overtake the one that the client resends.
const REDIRECT_TIME: Duration = Duration::from_secs(1);
/// The time within which the next command of a pipeline is dispatched.
const DISPATCH_TIME_MAX: Duration = Duration::from_millis(100);

/// When the primaries appeared. A new generation begins whenever one does.
#[derive(Debug, Default)]
pub(crate) struct Primaries {
    pub(crate) generation: u64,
    /// The map's epoch and the peers' version at the last update.
    versions: Option<(Epoch, u64)>,
    appeared: BTreeMap<(NodeId, Boot), u64>,
    /// The generation in which each host first fetched the topology. A client may outlive all its connections.
    hosts: Cache<IpAddr, u64>,
}

/// What the client of one connection has been told.
#[derive(Debug, Default)]
pub(crate) struct Knowledge {
    /// The generation in which the connection was opened, or last fetched the topology.
    pub(crate) generation: u64,
    /// The generation of the latest redirect, and the number of redirects in it.
    redirects: (u64, u32),
    /// The slot of the latest redirect, and when that redirect ends.
    redirected: Option<(Slot, Instant)>,
    /// The latest end of that redirect, so that a client that ignores it is served again.
    redirect_limit: Instant,
}

impl Primaries {
    /// Returns the generation of this topology, or `None` if another gateway already has a newer topology.
    pub(super) fn update(&mut self, topology: Topology<'_>, peers_version: u64) -> Option<u64> {
        // A gateway that lags behind another one must not bring back an older topology.
        if self.versions.is_some_and(|(epoch, peers)| topology.map.epoch < epoch || peers_version < peers) {
            return None;
        }
        self.versions = Some((topology.map.epoch, peers_version));
        let next = self.generation + u64::from(!self.appeared.is_empty());
        let owners = topology.map.partitions.iter().filter_map(|partition| topology.owner(partition));
        self.appeared = owners
            .map(|peer| (peer.node, peer.boot))
            .map(|id| (id, self.appeared.get(&id).copied().unwrap_or(next)))
            .collect();
        self.generation = self.appeared.values().copied().fold(self.generation, u64::max);
        Some(self.generation)
    }

    pub(super) fn has_appeared_since(&self, peer: &Peer, generation: u64) -> bool {
        self.appeared.get(&(peer.node, peer.boot)).is_some_and(|appeared| *appeared > generation)
    }

    pub(super) fn handle_fetch(&mut self, host: IpAddr, generation: u64) {
        self.hosts.insert(host, self.first_fetch(host).min(generation), 0);
    }

    /// The generation of the oldest topology that a client on this host may have from this daemon.
    pub(crate) fn first_fetch(&self, host: IpAddr) -> u64 {
        self.hosts.get(&host).copied().unwrap_or(self.generation)
    }
}

impl Knowledge {
    pub(crate) fn new(generation: u64) -> Self {
        Self { generation, ..Self::default() }
    }

    pub(crate) fn redirected_slot(&self, now: Instant) -> Option<Slot> {
        self.redirected.filter(|(_, until)| now < *until).map(|(slot, _)| slot)
    }

    /// Keeps the redirect for the next command. If it ended within a pipeline, the client would resend the commands that
    /// then run, along with the redirected ones.
    pub(crate) fn prolong_redirect(&mut self, now: Instant) {
        if let Some((_, until)) = &mut self.redirected {
            *until = (*until).max(now + DISPATCH_TIME_MAX).min(self.redirect_limit);
        }
    }

    /// Starts to redirect a slot, unless another redirect is in progress or the client has ignored too many.
    pub(super) fn try_redirect(&mut self, now: Instant, generation: u64, slot: Slot) {
        let count = if self.redirects.0 == generation { self.redirects.1 } else { 0 };
        if count < REDIRECTS_MAX && self.redirected_slot(now).is_none() {
            self.redirects = (generation, count + 1);
            self.redirected = Some((slot, now + REDIRECT_TIME));
            self.redirect_limit = now + 2 * REDIRECT_TIME;
        }
    }

    /// Returns an error in place of a command's reply, if that makes the client learn of a primary and resend the command.
    pub(crate) fn check(
        &mut self,
        cluster: &Cluster,
        backend: &Backend,
        session: &Session,
        may_redirect: bool,
        command: &Command,
        words: &[Bytes],
    ) -> Result<(), Reply> {
        let generation = || cluster.primaries.read().generation;
        match command.kind {
            Kind::Data(_) | Kind::Eval { .. } => command
                .keys(words)
                .next()
                .and_then(|key| self.redirect(cluster, backend, session, may_redirect, key))
                .map_or(Ok(()), Err),
            Kind::Local(Local::Cluster)
                if matches!(&*lowercase(&words[1]), b"slots" | b"shards" | b"nodes") =>
            {
                self.generation = cluster.generation;
                cluster.primaries.write().handle_fetch(session.client.addresses.1.ip(), cluster.generation);
                Ok(())
            }
            Kind::Alone(Alone::Scan) if words[1] != "0" => Ok(()),
            // After this error, the library fetches the topology and sends the command to the new primaries too.
            Kind::Alone(Alone::DbSize | Alone::Flush | Alone::Keys | Alone::Scan)
                if session.library.refresh == Refresh::AfterClusterDown
                    && self.generation < generation()
                    && may_redirect =>
            {
                self.generation = generation();
                Err(Reply::error(
                    "CLUSTERDOWN a primary has joined; fetch CLUSTER SLOTS and repeat the command",
                ))
            }
            _ => Ok(()),
        }
    }

    /// The `MOVED` error for a key whose primary the client does not seem to know.
    fn redirect(
        &mut self,
        cluster: &Cluster,
        backend: &Backend,
        session: &Session,
        may_redirect: bool,
        key: &[u8],
    ) -> Option<Reply> {
        let primaries = cluster.primaries.read();
        let mut known = self.generation;
        // An unnamed client on a new connection may be `redis-cli`, which follows no redirect by default.
        if !session.library.is_unnamed {
            known = known.min(primaries.first_fetch(session.client.addresses.1.ip()));
        }
        let topology = cluster.topology(backend).filter(|_| known < primaries.generation)?;
        let slot = slot_of(key);
        let owner = topology.owner(topology.map.partition_of(slot)?)?;
        if topology.peers.first() == Some(owner) || !primaries.has_appeared_since(owner, known) {
            return None;
        }
        if may_redirect {
            self.try_redirect(backend.now, primaries.generation, slot);
        }
        (self.redirected_slot(backend.now) == Some(slot))
            .then(|| Reply::error(format!("MOVED {slot} {}:{}", owner.addr.ip(), owner.addr.port())))
    }

    /// Whether the client may leave out a partition's primary when it sends a command to all primaries.
    pub(crate) fn may_overlook(&self, cluster: &Cluster, session: &Session, owner: Option<&Peer>) -> bool {
        session.library.refresh == Refresh::AfterRedirect
            && owner.is_some_and(|owner| cluster.primaries.read().has_appeared_since(owner, self.generation))
    }
}
