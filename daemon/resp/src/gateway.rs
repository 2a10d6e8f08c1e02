//! The gateway's interface to its I/O driver, and the state that all connections share.

mod connection;
mod dispatch;
mod local;
mod pipeline;
mod session;
mod work;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::Error;
use haystack_client::core::{self, Client, Limits, OPERATIONS_LIMIT};
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::link::Counter;
use haystack_wire::rng::Rng;
use haystack_wire::time::earliest;

use crate::backend::{Backend, Owner};
use crate::cache::Cache;
use crate::executor::Executor;
use crate::limits::{self, BUFFERED_BYTES_MAX, CONNECTIONS_MAX};
use crate::op::Context;
use crate::scan::Cursors;
use crate::script::{Call, CallId, Outcome};
use crate::topology::{Peer, Topology};
use crate::users::{User, Users};
use connection::Connection;
pub(crate) use local::{stateless, unknown_subcommand};

/// Connections that one call of [`Gateway::run`] advances.
const CONNECTIONS_BUDGET: usize = 256;

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct Config {
    /// The time within which a command is answered.
    pub timeout: Duration,
    /// The maximum number of open connections.
    pub connections: usize,
    /// Longest value, in bytes.
    pub value_limit: usize,
    /// The node's memory limit in bytes, reported by `CONFIG GET` and `INFO`.
    pub memory_limit: u64,
    /// Whether the node is durable, reported by `CONFIG GET` and `INFO`.
    pub is_durable: bool,
    /// Without users, every connection may do everything.
    pub users: Option<Users>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            timeout: limits::TIMEOUT,
            connections: CONNECTIONS_MAX,
            value_limit: 1 << 20,
            memory_limit: 0,
            is_durable: false,
            users: None,
        }
    }
}

/// A connection's ID, as `CLIENT ID` reports it. IDs start at 1 and are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// The port on which a connection was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Clients see a single Redis server that has all keys.
    Standalone,
    /// Clients see one primary of a Redis Cluster.
    Cluster,
}

/// A gateway's counters and gauges.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    connections: u64,
    buffered_bytes: u64,
    /// The memory of running commands, which closing a connection does not free.
    running_bytes: u64,
    accepted: u64,
    rejected: u64,
    evicted: u64,
    commands: u64,
    protocol_errors: u64,
    auth_failures: u64,
    tls_failures: u64,
    users: u64,
    unavailable: u64,
    uncertain: u64,
    conflicts: u64,
    scripts_aborted: u64,
}

impl Stats {
    /// The monotonic counters, for export as metrics.
    pub fn counters(&self) -> impl Iterator<Item = Counter> + use<> {
        [
            ("connections_accepted", "Redis connections accepted.", self.accepted),
            ("connections_rejected", "Redis connections refused at the connection limit.", self.rejected),
            (
                "connections_evicted",
                "Redis connections closed because their buffers were too large.",
                self.evicted,
            ),
            ("commands", "Redis commands received.", self.commands),
            ("protocol_errors", "Redis connections closed for malformed input.", self.protocol_errors),
            ("auth_failures", "Failed authentications on the Redis port.", self.auth_failures),
            ("tls_failures", "Redis connections closed for a TLS error.", self.tls_failures),
            ("unavailable", "Redis commands answered with TRYAGAIN.", self.unavailable),
            ("uncertain", "Redis commands answered with UNCERTAIN.", self.uncertain),
            ("conflicts", "Optimistic commits that were repeated because a key had changed.", self.conflicts),
            (
                "scripts_aborted",
                "Scripts that exceeded a limit or lost their interpreter.",
                self.scripts_aborted,
            ),
        ]
        .into_iter()
        .map(|(name, about, count)| Counter { name, about, count })
    }

    /// The gauges, for export as metrics.
    pub const fn gauges(&self) -> [Counter; 3] {
        [
            Counter { name: "connections", about: "Open Redis connections.", count: self.connections },
            Counter {
                name: "buffered_bytes",
                about: "Memory of the Redis connections' buffers.",
                count: self.buffered_bytes + self.running_bytes,
            },
            Counter { name: "users", about: "Users that the Redis port has loaded.", count: self.users },
        ]
    }
}

/// State shared by all connections.
struct Shared {
    config: Config,
    backend: Backend,
    executor: Executor,
    /// Script sources by SHA-1 hash.
    scripts: Cache<Bytes, Bytes>,
    cursors: Cursors,
    /// The daemons with a cluster port, starting with this one.
    peers: Vec<Peer>,
    /// The nodes that are up, with or without a cluster port. Empty if that is unknown.
    live: BTreeSet<NodeId>,
    /// The resident memory of the process, reported by `INFO`.
    resident_bytes: u64,
    /// The latest client that has failed to authenticate.
    refused: Option<SocketAddr>,
    /// The unrestricted user, for a port without a users file.
    anyone: Arc<User>,
    stats: Stats,
    started: Instant,
    now: Instant,
    unix_ms: u64,
    /// Once the gateway is stopping, the time from which it refuses commands.
    stop_at: Option<Instant>,
}

impl Shared {
    const fn context(&self) -> Context {
        Context { unix_ms: self.unix_ms, value_limit: self.config.value_limit }
    }

    fn topology(&self) -> Option<Topology<'_>> {
        self.backend.client.map().map(|map| Topology { map, peers: &self.peers, live: &self.live })
    }

    /// The user of a connection that has not authenticated.
    fn default_user(&self) -> Option<Arc<User>> {
        self.config.users.is_none().then(|| Arc::clone(&self.anyone))
    }
}

/// The Redis port of one daemon, without I/O.
///
/// In each iteration a driver:
/// 1. passes datagrams to the [`client`](Self::client), and what has happened to connections and scripts to the `handle_`
///    methods;
/// 2. calls [`run`](Self::run);
/// 3. sends the client's datagrams, starts the scripts of [`poll_script`](Self::poll_script), and serves the connections
///    of [`poll_ready`](Self::poll_ready);
/// 4. sleeps until [`poll_timeout`](Self::poll_timeout).
pub struct Gateway {
    shared: Shared,
    connections: BTreeMap<ConnectionId, Box<Connection>>,
    last_id: u64,
    runnable: VecDeque<ConnectionId>,
    ready: VecDeque<ConnectionId>,
}

impl Gateway {
    /// A gateway whose native client has this configuration. The gateway sets its limits.
    ///
    /// # Errors
    /// If the client has no address.
    pub fn new(config: Config, mut client: core::Config, now: Instant, mut rng: Rng) -> Result<Self, Error> {
        // The per-connection limits already bound the client's operations and bytes.
        client.limits = Limits { operations: OPERATIONS_LIMIT, bytes: usize::MAX, ..client.limits };
        let shared = Shared {
            config,
            backend: Backend::new(Client::new(client, now, rng.fork())?, rng),
            executor: Executor::default(),
            scripts: Cache::default(),
            cursors: Cursors::default(),
            peers: Vec::new(),
            live: BTreeSet::new(),
            resident_bytes: 0,
            refused: None,
            anyone: Arc::new(User::unrestricted()),
            stats: Stats::default(),
            started: now,
            now,
            unix_ms: 0,
            stop_at: None,
        };
        Ok(Self {
            shared,
            connections: BTreeMap::new(),
            last_id: 0,
            runnable: VecDeque::new(),
            ready: VecDeque::new(),
        })
    }

    /// The native client, for its datagrams and keys. The gateway fires its timers and takes its completions.
    pub const fn client(&mut self) -> &mut Client {
        &mut self.shared.backend.client
    }

    /// The gateway's counters and gauges.
    pub fn stats(&self) -> Stats {
        let users = self.shared.config.users.as_ref().map_or(0, |users| users.count() as u64);
        Stats { conflicts: self.shared.executor.conflicts, users, ..self.shared.stats }
    }

    /// Replaces the users. Open connections get their new rights, and are closed if their token is revoked.
    pub fn set_users(&mut self, users: Users) {
        self.shared.config.users = Some(users);
        self.for_each(Connection::renew_user);
    }

    /// Sets the daemons that cluster clients are sent to, this one first, and all nodes that are up.
    pub fn set_peers(&mut self, peers: Vec<Peer>, live: BTreeSet<NodeId>) {
        (self.shared.peers, self.shared.live) = (peers, live);
    }

    /// Sets the memory of the process, which `INFO` reports.
    pub const fn set_resident_bytes(&mut self, bytes: u64) {
        self.shared.resident_bytes = bytes;
    }

    /// Counts a connection that the driver closes for a TLS error.
    pub const fn handle_tls_failure(&mut self) {
        self.shared.stats.tls_failures += 1;
    }

    /// The latest client that has failed to authenticate since the last call.
    pub const fn poll_refused(&mut self) -> Option<SocketAddr> {
        self.shared.refused.take()
    }

    /// Closes each connection once it has answered all that it has received. After one timeout, commands are refused.
    pub fn stop(&mut self, now: Instant) {
        self.shared.stop_at.get_or_insert(now + self.shared.config.timeout);
        self.for_each(|_, _| {});
    }

    /// Admits a new connection. At the connection limit, an unauthenticated connection is closed to make room.
    ///
    /// # Errors
    /// If the connection is refused: the reply that the driver sends before closing it.
    pub fn handle_connect(
        &mut self,
        port: Port,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> Result<ConnectionId, &'static [u8]> {
        if self.connections.len() >= self.shared.config.connections {
            self.shared.stats.rejected += 1;
            let anonymous = self
                .shared
                .config
                .users
                .as_ref()
                .and_then(|_| self.connections.iter().find(|(_, it)| it.is_anonymous()));
            let Some((&oldest, _)) = anonymous else { return Err(b"-ERR max number of clients reached\r\n") };
            self.handle_disconnect(oldest);
            self.ready.push_back(oldest);
        }
        self.last_id += 1;
        let id = ConnectionId(self.last_id);
        self.connections.insert(id, Box::new(Connection::new(id, port, (local, remote), &self.shared)));
        self.shared.stats.accepted += 1;
        self.shared.stats.connections = self.connections.len() as u64;
        Ok(id)
    }

    /// Whether the driver should read from a connection.
    pub fn wants_input(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.wants_input())
    }

    /// Handles received bytes. An empty slice means that the client has half-closed the connection.
    pub fn handle_input(&mut self, id: ConnectionId, bytes: &[u8]) {
        self.update(id, |connection, _| connection.handle_input(bytes));
        self.enforce_memory_limit();
    }

    /// The bytes that wait to be sent on a connection.
    pub fn output(&self, id: ConnectionId) -> &[u8] {
        self.connections.get(&id).map_or(&[], |connection| connection.output())
    }

    /// Records that the driver has sent the first `bytes` of the [output](Self::output).
    pub fn handle_sent(&mut self, id: ConnectionId, bytes: usize) {
        self.update(id, |connection, _| connection.handle_sent(bytes));
    }

    /// Whether a connection is to be closed, now that all its output is sent.
    pub fn is_finished(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_none_or(|connection| connection.is_finished())
    }

    /// Whether the driver must close the connection at once, discarding buffered output.
    pub fn is_abandoned(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_none_or(|connection| connection.is_abandoned())
    }

    /// Handles a closed connection. Its running command counts against the limits until it ends.
    pub fn handle_disconnect(&mut self, id: ConnectionId) {
        self.update(id, |connection, _| connection.disconnect());
    }

    /// A connection that may have output, want input again, or be finished.
    pub fn poll_ready(&mut self) -> Option<ConnectionId> {
        self.ready.pop_front()
    }

    /// The next script to run. Take it only when an interpreter is free.
    pub fn poll_script(&mut self) -> Option<(CallId, Call)> {
        self.shared.executor.poll_call()
    }

    /// Takes a script's outcome, or the reason why it was aborted.
    pub fn handle_script(&mut self, now: Instant, id: CallId, outcome: Result<Outcome, String>) {
        self.shared.stats.scripts_aborted += u64::from(outcome.is_err());
        self.shared.executor.handle_script(now, &mut self.shared.backend, id, outcome);
    }

    /// The gateway's next deadline, until which the driver may sleep.
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let Shared { backend, executor, .. } = &self.shared;
        let has_work = !self.runnable.is_empty() || executor.has_done();
        earliest([has_work.then_some(now), backend.client.poll_wakeup(now), executor.poll_timeout()])
    }

    /// Processes pending input and timers, up to a work budget. `unix_ms` is the wall clock.
    pub fn run(&mut self, now: Instant, unix_ms: u64) {
        let shared = &mut self.shared;
        (shared.now, shared.unix_ms) = (now, unix_ms);
        if shared.backend.client.poll_timeout().is_some_and(|at| at <= now) {
            shared.backend.client.handle_timeout(now);
        }
        shared.executor.handle_timeout(now, &mut shared.backend);
        self.deliver(now);
        for _ in 0..self.runnable.len().min(CONNECTIONS_BUDGET) {
            let Some(id) = self.runnable.pop_front() else { break };
            if let Some(connection) = self.connections.get_mut(&id) {
                let has_more = connection.advance(&mut self.shared);
                connection.is_runnable = has_more;
                self.runnable.extend(has_more.then_some(id));
                if connection.has_news() {
                    self.ready.push_back(id);
                }
                connection.charge(&mut self.shared.stats);
                self.enforce_memory_limit();
            }
        }
        self.deliver(now);
    }

    /// Delivers the results of requests and units to their owners.
    fn deliver(&mut self, now: Instant) {
        loop {
            let Shared { backend, executor, .. } = &mut self.shared;
            if let Some((id, done)) = executor.poll_done() {
                self.update(id, |connection, shared| connection.handle_done(shared, done));
            } else {
                match backend.poll(now) {
                    Some((Owner::Direct(id), outcome)) => executor.handle_direct(now, backend, id, outcome),
                    Some((Owner::Job(id, part), outcome)) => {
                        executor.handle_job(now, backend, (id, part), outcome)
                    }
                    Some((Owner::Connection(id), outcome)) => {
                        self.update(id, |connection, shared| connection.handle_answer(shared, outcome));
                    }
                    None => return,
                }
            }
            self.enforce_memory_limit();
        }
    }

    /// Changes a connection, and schedules it.
    fn update(&mut self, id: ConnectionId, change: impl FnOnce(&mut Connection, &mut Shared)) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        change(connection, &mut self.shared);
        connection.charge(&mut self.shared.stats);
        if connection.is_gone() {
            self.connections.remove(&id);
            self.shared.stats.connections = self.connections.len() as u64;
        } else if connection.needs_turn(&self.shared) && !std::mem::replace(&mut connection.is_runnable, true)
        {
            self.runnable.push_back(id);
        }
    }

    fn for_each(&mut self, change: impl Fn(&mut Connection, &mut Shared)) {
        self.connections
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|id| self.update(id, &change));
    }

    /// Closes the connections with the largest buffers.
    fn enforce_memory_limit(&mut self) {
        while self.shared.stats.buffered_bytes > BUFFERED_BYTES_MAX as u64 {
            let largest = self.connections.iter().max_by_key(|(_, connection)| connection.evictable_bytes());
            let Some((&id, _)) = largest.filter(|(_, connection)| connection.evictable_bytes() > 0) else {
                return;
            };
            self.update(id, Connection::evict);
        }
    }
}
