//! The gateway's interface to its I/O driver.

mod failover;
mod fan_out;
mod handovers;
mod idle;
mod inspection;
mod invalidations;
mod lanes;
mod memory;
mod wakeups;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::{self as core, Client, Error, Limits, OPERATIONS_LIMIT};
use haystack_commands::protocol::{Limit, LimitError};
use haystack_commands::script::{Batch, BatchId, Demand, Outcomes, Supply};
use haystack_instrument::mutation::Mutations;
use haystack_wire::Instant;
use haystack_wire::address::canonical;
use haystack_wire::ids::{Epoch, NodeId};
use haystack_wire::message::forward::Forwarded;
use haystack_wire::rng::Rng;
use haystack_wire::sorted::SortedSet;
use haystack_wire::time::earliest;

pub use self::handovers::Handover;
use self::idle::IdleConnections;
pub use self::inspection::PendingFindings;
use self::lanes::BulkUnit;
use super::alarms::Alarm;
use super::blocking::BlockedClients;
use super::blocking::returns::Returns;
use super::clients::{Clients, Interrupt, Users};
use super::cluster::{Cluster, Peer};
use super::config::{Config, Port};
use super::connection::Connection;
use super::failover::{Failover, Sentinel};
use super::login::Logins;
use super::memory::Memory;
use super::pool::{Allowances, Pool};
use super::pubsub::receiver::PubSub;
use super::resends::{Guard, Progress};
use super::shared::{Process, Shared};
use super::statistics::{Refused, Statistics, Stats};
use crate::execution::backend::{Backend, ConnectionId, Owner, Reader};
use crate::execution::contact::Contact;
use crate::execution::executor::{Counts, Executor};
use crate::execution::obstacles::Obstacles;
use crate::execution::threads::{BLOCKING_THREAD, Thread};
use crate::id_map::IdMap;

/// Connections that one call of [`Gateway::run`] advances.
const CONNECTIONS_BUDGET: usize = 256;
/// How long a reply may be buffered while the rest of its pipeline runs.
const OUTPUT_DELAY_MAX: Duration = Duration::from_millis(3);

/// The Redis port of one daemon, or one thread of that port, without I/O.
///
/// In each iteration a driver:
/// 1. passes datagrams to the [`client`](Self::client), and what has happened to connections and scripts to the `handle_`
///    methods;
/// 2. calls [`run`](Self::run);
/// 3. sends the client's datagrams, starts the scripts of [`poll_scripts`](Self::poll_scripts), and serves the connections
///    of [`poll_ready`](Self::poll_ready), and passes on the messages of [`poll_handover`](Self::poll_handover);
/// 4. sleeps until [`poll_timeout`](Self::poll_timeout).
pub struct Gateway {
    shared: Shared,
    connections: IdMap<ConnectionId, Box<Connection>>,
    /// All connections without a user, and some that have logged in since. A refusal thus need not search all connections.
    logged_out: BTreeSet<ConnectionId>,
    runnable: VecDeque<ConnectionId>,
    ready: VecDeque<ConnectionId>,
    /// The connections whose output waits for more replies, in the order of their deadlines.
    delayed: VecDeque<(Instant, ConnectionId)>,
    /// In the bulk lane, the units of the other gateways, by their owners here.
    bulk_units: BTreeMap<ConnectionId, BulkUnit>,
    idle: IdleConnections,
}

impl Gateway {
    /// The gateway with this index in a pool. It sets the limits of its native client. The driver must pass the same users,
    /// peers and epochs to all gateways of the pool, and give them no work below the oldest feature level.
    ///
    /// # Errors
    /// If the client has no address.
    pub fn in_pool(
        pool: Pool,
        index: usize,
        mut config: Config,
        mut client: core::Config,
        now: Instant,
        mut rng: Rng,
    ) -> Result<Self, Error> {
        // The gateway's memory already covers the client's operations and bytes.
        client.limits = Limits { operations: OPERATIONS_LIMIT, bytes: usize::MAX, ..client.limits };
        let is_bulk_lane = index == pool.bulk_lane();
        let thread = Thread { index, delegates_among: 0 };
        let progress = Progress::new(Arc::clone(&pool.marks), index);
        let mut shared = Shared {
            departures: VecDeque::new(),
            resends: Guard::new(now, &config, pool.overdue.clone(), progress),
            memory: Memory::new(&pool.memory, config.bulk.requests),
            failover: Failover::new(Contact::new(now, config.withdraws && !is_bulk_lane)),
            sentinel: Sentinel::new(config.sentinel_names.clone(), pool.sentinel_names.clone()),
            logins: Logins::new(config.users.take(), config.sentinel_auth, pool.verifier.clone()),
            pubsub: PubSub::new(now, config.timeout, index == 0),
            blocking: BlockedClients::new(&config, thread, pool.gateways, &mut rng),
            config,
            backend: Backend::new(
                Client::new(client, now, rng.fork())?,
                rng,
                pool.tickets.clone(),
                pool.cursors.clone(),
                pool.cache_rules.clone(),
            ),
            executor: Executor::default(),
            tracking: Default::default(),
            key_counter: Default::default(),
            surveys: Default::default(),
            watches: Default::default(),
            functions: Default::default(),
            stats: Statistics::new(pool.recent.clone(), Arc::clone(&pool.slow_log), pool.id_base),
            clients: Clients::new(pool.clients.clone(), pool.id_base),
            cluster: Cluster::new(now, pool.primaries.clone()),
            scripts: pool.scripts.clone(),
            process: Process { started: now, resident_bytes: 0 },
            alarms: BTreeSet::new(),
            pool,
            index,
            now,
            unix_ms: 0,
        };
        shared.pool.native_ids.write().push(shared.backend.client.id());
        shared.backend.thread = thread;
        let has_other_threads = index == BLOCKING_THREAD && shared.pool.gateways > 1;
        shared.executor.waiters.published = has_other_threads.then(|| shared.pool.awaited_keys.clone());
        shared.backend.redelivers = shared.config.redelivers;
        shared.backend.audience.shared = shared.pool.audience.clone();
        shared.backend.timeout = shared.config.timeout;
        let mut gateway = Self {
            shared,
            connections: IdMap::default(),
            logged_out: BTreeSet::new(),
            runnable: VecDeque::new(),
            ready: VecDeque::new(),
            delayed: VecDeque::new(),
            bulk_units: BTreeMap::new(),
            idle: IdleConnections::default(),
        };
        if is_bulk_lane {
            gateway.become_bulk_lane();
        } else {
            gateway.join_ordinary_lane();
        }
        Ok(gateway)
    }

    /// The native client, for its datagrams and keys. The gateway fires its timers and takes its completions.
    pub const fn client(&mut self) -> &mut Client {
        &mut self.shared.backend.client
    }

    /// Enables a deliberate bug (docs/internals/testing.md#mutations).
    pub const fn set_mutations(&mut self, mutations: Mutations) {
        self.shared.backend.mutations = mutations;
        self.shared.resends.mutations = mutations;
    }

    /// The gateway's counters and gauges.
    pub fn stats(&self) -> Stats {
        let users = self.shared.logins.users().map_or(0, |users| users.count() as u64);
        let Counts { conflicts, passes, forwarded, escalated, scripts_aborted, lookups } =
            self.shared.executor.counts;
        Stats {
            conflicts,
            passes,
            forwarded,
            scripts_aborted,
            txn_bytes: if self.is_bulk_lane() { 0 } else { self.shared.executor.txns.bytes },
            bulk_units: escalated,
            extensions: self.shared.executor.activity.extensions,
            users,
            lookups,
            auth_failures: self.shared.logins.failures(),
            blocked: self.shared.blocking.count(),
            requeued: self.shared.blocking.returns.requeued,
            messages_published: self.shared.backend.audience.published,
            tracking_clients: self.shared.tracking.clients() as u64,
            tracked_keys: self.shared.tracking.holds() as u64,
            caches_flushed: self.shared.tracking.flushes,
            ..self.shared.stats.own
        }
    }

    /// Updates this gateway's part of [`Pool::stats`]. Call this before sleeping.
    pub fn publish_stats(&self) {
        self.shared.pool.publish(self.shared.index, self.stats());
    }

    /// Publishes this gateway's statistics, and reads those of the other gateways, which count against the same limits.
    fn exchange_stats(&mut self) {
        if self.shared.pool.gateways > 1 {
            self.publish_stats();
            let others = self.shared.pool.stats_without(self.shared.index);
            self.shared.executor.txns.bytes_elsewhere = others.txn_bytes;
            self.shared.stats.set_others(others);
        }
    }

    /// Replaces the users. Open connections get their new rights, and are closed if their secret has changed.
    pub fn set_users(&mut self, users: Users) {
        self.shared.logins.set_users(users);
        self.for_each(Connection::renew_user);
    }

    /// Sets the `memory_limit` that `INFO` and `CONFIG GET` report.
    pub const fn set_memory_limit(&mut self, bytes: u64) {
        self.shared.config.memory_limit = bytes;
    }

    /// Sets the daemons that cluster clients are sent to, this one first, and all nodes that are up.
    pub fn set_peers(&mut self, peers: Vec<Peer>, live: SortedSet<NodeId>) {
        self.shared.cluster.set_peers(peers, live);
    }

    /// Sets the epoch of the node's partition map. All daemons must divide the slots by the same map, and an idle native
    /// client would not learn of a new one.
    pub const fn set_epoch(&mut self, epoch: Epoch) {
        self.shared.cluster.set_epoch(epoch);
    }

    /// Sets the node of this daemon.
    pub const fn set_node(&mut self, node: NodeId) {
        self.shared.backend.node = Some(node);
    }

    /// Sets what error replies name as the cause of a refusal.
    pub fn set_obstacles(&mut self, obstacles: Obstacles) {
        self.shared.backend.obstacles = obstacles;
    }

    /// Whether this daemon is in memory mode, and a partition has a single replica.
    pub fn has_sole_volatile_replica(&self) -> bool {
        let mut partitions = self.shared.backend.client.map().into_iter().flat_map(|map| &map.partitions);
        !self.shared.config.is_durable && partitions.any(|partition| partition.replicas.len() == 1)
    }

    /// Runs a unit that another gateway has forwarded to this daemon's node.
    pub fn handle_forwarded(&mut self, now: Instant, forwarded: Forwarded) {
        self.shared.backend.now = now;
        self.shared.executor.handle_forwarded(&mut self.shared.backend, forwarded);
    }

    /// The handle of a forwarded unit and its answer, which the driver passes to the node.
    pub fn poll_report(&mut self) -> Option<(u64, Option<Bytes>)> {
        self.shared.executor.remote_units.reports.pop_front()
    }

    /// Sets the resident memory of the process, which `INFO` reports.
    pub const fn set_resident_bytes(&mut self, bytes: u64) {
        self.shared.process.resident_bytes = bytes;
    }

    /// Sets the time at which the next connections are opened, since the gateway may have slept for long.
    pub const fn set_time(&mut self, now: Instant) {
        self.shared.now = now;
        self.shared.resends.now = now;
        self.shared.backend.now = now;
    }

    /// A request that the driver must pass to [`handle_interrupt`](Self::handle_interrupt) of the gateway that it names.
    pub fn poll_interrupt(&mut self) -> Option<Interrupt> {
        self.shared.clients.interrupts.pop_front()
    }

    /// Closes a connection once its running command is answered, ends its blocked command, or sends it a message.
    pub fn handle_interrupt(&mut self, interrupt: Interrupt) {
        let id = interrupt.id;
        let Some(connection) = self.connections.get(&id) else { return };
        let actions = connection.session.client.inbox.write().take(self.shared.index);
        // An inbox may hold megabytes of output, so the budget is checked after each action.
        for action in actions {
            self.update(id, |it, shared| it.handle_action(action, &mut shared.stats.own));
        }
    }

    /// Counts a connection that the driver closes for a TLS error.
    pub const fn handle_tls_failure(&mut self) {
        self.shared.stats.own.tls_failures += 1;
    }

    /// The latest client that has failed to authenticate since the last call.
    pub const fn poll_refused(&mut self) -> Option<SocketAddr> {
        self.shared.logins.poll_refused()
    }

    /// Whether the driver must wake the thread that serves [`Pool::poll_attempt`]. Ask after each [`run`](Self::run).
    pub fn poll_has_attempts(&mut self) -> bool {
        self.shared.logins.poll_has_attempts()
    }

    /// Continues the connections whose passwords were verified, or displaced from the queue.
    pub fn resume_logins(&mut self) {
        let pending: BTreeSet<_> = self.shared.pool.verifier.read().pending().collect();
        let resumed =
            self.connections.iter_mut().filter_map(|(id, it)| it.login.resume(&pending).then_some(*id));
        resumed.collect::<Vec<_>>().into_iter().for_each(|id| self.update(id, |_, _| {}));
    }

    /// A request that a limit has refused. Only the latest one for each limit is kept.
    pub fn poll_limited(&mut self) -> Option<Refused> {
        self.shared.pool.commands[self.shared.index].refusals.write().poll()
    }

    /// Closes each connection once it has answered all that it has received. After one timeout, commands are refused.
    pub fn stop(&mut self, now: Instant) {
        self.shared.failover.stop(now + self.shared.config.timeout);
        self.for_each(|_, _| {});
    }

    /// Whether this gateway would admit a connection. If not, another gateway of the pool may be able to make room.
    pub fn has_room(&mut self) -> bool {
        self.shared.pool.open_connections() < self.connections_max() || self.oldest_anonymous().is_some()
    }

    fn oldest_anonymous(&mut self) -> Option<ConnectionId> {
        self.shared.logins.users()?;
        while let Some(id) = self.logged_out.first()
            && self.connections.get(id).is_none_or(|it| it.session.user.is_some())
        {
            self.logged_out.pop_first();
        }
        self.logged_out
            .iter()
            .copied()
            .find(|id| self.connections.get(id).is_some_and(|it| it.is_anonymous()))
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
        // An IPv6 socket reports IPv4 clients with mapped addresses, which neither they nor the operator would recognize.
        let [local, remote] = [local, remote].map(canonical);
        let id = loop {
            if let Some(id) = self.shared.pool.open_connection(self.connections_max()) {
                break id;
            }
            self.shared.stats.own.rejected += 1;
            let Some(oldest) = self.oldest_anonymous() else {
                let error = Limit::Connections.error("ERR max number of clients reached");
                let refused = Refused { error, client: remote, command: None };
                self.shared.pool.commands[self.shared.index].refusals.write().note(refused);
                return Err(b"-ERR max number of clients reached\r\n");
            };
            self.handle_disconnect(oldest);
            self.ready.push_back(oldest);
        };
        let connection = Box::new(Connection::new(id, port, (local, remote), &self.shared));
        connection.publish_profile();
        if port != Port::Sentinel {
            self.shared.pool.clients.write().insert(id, Arc::clone(&connection.session.client));
        }
        self.logged_out.extend(connection.session.user.is_none().then_some(id));
        self.connections.insert(id, connection);
        self.shared.stats.own.accepted += 1;
        self.shared.stats.own.connections = self.connections.len() as u64;
        Ok(id)
    }

    /// Whether a connection is open, and has not [moved](Handover::connection) to another gateway.
    pub fn has_connection(&self, id: ConnectionId) -> bool {
        self.connections.contains_key(&id)
    }

    /// Whether the driver should read from a connection.
    pub fn wants_input(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.wants_input())
    }

    /// Handles received bytes. An empty slice means that the client has half-closed the connection.
    pub fn handle_input(&mut self, id: ConnectionId, bytes: &[u8]) {
        self.shared.stats.own.input_bytes += bytes.len() as u64;
        self.update(id, |connection, shared| connection.handle_input(shared, bytes));
        // The input may have overtaken the interrupt from another thread.
        if self.shared.pool.gateways > 1 {
            self.handle_interrupt(Interrupt { gateway: self.shared.index, id });
        }
    }

    /// Whether the driver should follow each input with its [timestamp](Self::handle_timestamp).
    pub const fn wants_timestamps(&self) -> bool {
        self.shared.pool.gateways > 1
    }

    /// Notes when a connection's latest input reached the host, in nanoseconds of any clock that all threads share. This
    /// only orders blocked clients.
    pub fn handle_timestamp(&mut self, id: ConnectionId, nanos: u64) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.arrival.timestamp = Some(nanos);
        }
    }

    /// Notes that a client has closed its connection, before the driver reads the remaining input. After a stall of this
    /// daemon, that input may hold commands that the client has since sent elsewhere.
    pub fn handle_hangup(&mut self, id: ConnectionId) {
        self.update(id, |connection, _| connection.life.has_hung_up = true);
    }

    /// The next bytes to send on a connection. More may follow once these are [sent](Self::handle_sent).
    pub fn output(&self, id: ConnectionId) -> &[u8] {
        self.connections.get(&id).map_or(&[], |connection| connection.output.front())
    }

    /// Records that the driver has sent the first `bytes` of the [output](Self::output).
    pub fn handle_sent(&mut self, id: ConnectionId, bytes: usize) {
        self.shared.stats.own.output_bytes += bytes as u64;
        self.update(id, |connection, _| connection.handle_sent(bytes));
    }

    /// Whether a connection is to be closed, now that all its output is sent.
    pub fn is_finished(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_none_or(|connection| connection.is_finished())
    }

    /// Whether the driver must close the connection at once, discarding buffered output.
    pub fn is_abandoned(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_none_or(|connection| connection.life.is_abandoned())
    }

    /// Handles a closed connection. Its running command counts against the limits until it ends.
    pub fn handle_disconnect(&mut self, id: ConnectionId) {
        self.update(id, |connection, _| connection.disconnect());
    }

    /// Whether this is one of several threads, and has several busy connections. Their next commands are then worth a look
    /// before a batch is sent, because the node pays for each thread's batch separately.
    pub fn expects_larger_batch(&self) -> bool {
        self.shared.pool.gateways > 1 && self.ready.len() > 1
    }

    /// A connection that may have output, want input again, or be finished.
    pub fn poll_ready(&mut self) -> Option<ConnectionId> {
        self.ready.pop_front()
    }

    /// The next scripts to run. Take them only when an interpreter is free.
    pub fn poll_scripts(&mut self) -> Option<(BatchId, Batch)> {
        let Shared { executor, backend, pool, unix_ms, .. } = &mut self.shared;
        let (id, mut batch) = executor.poll_scripts(backend, &pool.memory, *unix_ms)?;
        batch.copies = self.shared.copies();
        Some((id, batch))
    }

    /// Whether an optimistic transaction still waits for this batch. If not, nothing covers the batch's
    /// [allowance](Batch::allowance).
    pub fn awaits_scripts(&self, id: BatchId) -> bool {
        self.shared.executor.awaits_scripts(id)
    }

    /// The memory for the batches that have no allowance of their own.
    pub fn allowances(&self) -> Allowances {
        Allowances::new(self.shared.pool.clone())
    }

    /// Takes the demand for which a batch is suspended. [`poll_supply`](Self::poll_supply) has the answer.
    pub fn handle_demand(&mut self, now: Instant, id: BatchId, demand: Demand) {
        self.shared.backend.now = now;
        self.shared.executor.handle_demand(&mut self.shared.backend, id, demand);
    }

    /// The answer to a suspended batch, once it is ready. Ask after each [`run`](Self::run).
    pub fn poll_supply(&mut self, now: Instant, id: BatchId) -> Option<Supply> {
        self.shared.backend.now = now;
        self.shared.executor.poll_supply(&mut self.shared.backend, id)
    }

    /// Takes the outcomes of a batch, or the reason why its interpreter ended.
    pub fn handle_scripts(&mut self, now: Instant, id: BatchId, outcomes: Result<Outcomes, LimitError>) {
        self.shared.backend.now = now;
        self.shared.executor.handle_scripts(&mut self.shared.backend, id, outcomes);
    }

    /// The gateway's next deadline, until which the driver may sleep.
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let Shared { backend, executor, .. } = &self.shared;
        let has_work = !self.runnable.is_empty()
            || executor.has_work()
            || backend.has_results()
            || !self.shared.departures.is_empty()
            || !self.shared.clients.kept_acks.is_empty();
        earliest([
            has_work.then_some(now),
            backend.client.poll_wakeup(now),
            backend.next_large_edit(),
            executor.poll_timeout(),
            self.shared.pubsub.poll_timeout(backend),
            self.shared.tracking.poll_timeout(now),
            self.shared.blocking.next_wakeup(now, &executor.waiters),
            self.shared.watches.poll_timeout(),
            self.delayed.front().map(|(at, _)| *at),
            self.shared.alarms.first().map(|(at, ..)| *at),
            self.shared.cluster.next_map_request(backend),
            self.shared.failover.contact.poll_timeout(),
            self.shared.memory.holders.poll_timeout(),
            self.next_memory_review(),
            self.next_idle_check(),
        ])
    }

    /// Processes pending input and timers, up to a work budget. `unix_ms` is the wall clock.
    pub fn run(&mut self, now: Instant, unix_ms: u64) {
        self.set_time(now);
        self.shared.backend.set_level(*self.shared.pool.level.read());
        if let Some(topology) = self.shared.cluster.update(now, &mut self.shared.backend) {
            self.shared.failover.contact.suspects = topology.without_majority().map(|it| it.group).collect();
        }
        self.exchange_stats();
        if self.shared.memory.review_at <= now {
            self.review_memory(now);
        }
        let shared = &mut self.shared;
        shared.unix_ms = unix_ms;
        // A gateway that is stopping may outlive the others.
        let delegates = shared.failover.stop_at().is_none();
        shared.backend.thread.delegates_among = if delegates { shared.pool.gateways } else { 0 };
        shared.backend.audience.renew_budget();
        if shared.backend.client.poll_timeout().is_some_and(|at| at <= now) {
            shared.backend.client.handle_timeout(now);
        }
        shared.backend.start_large_edits();
        shared.executor.handle_timeout(&mut shared.backend);
        self.deliver(now);
        if self.shared.failover.contact.poll_timeout().is_some_and(|at| at <= now) {
            self.check_contact();
        }
        if self.shared.blocking.next_wakeup(now, &self.shared.executor.waiters).is_some_and(|at| at <= now) {
            self.run_wakeups(now);
        }
        while let Some(id) = self.shared.watches.pop_due(now) {
            self.resume_watch(id, None);
        }
        if self.shared.memory.holders.poll_timeout().is_some_and(|at| at <= now) {
            self.check_holders(now);
        }
        if self.next_idle_check().is_some_and(|at| at <= now) {
            self.close_idle_connections(now);
        }
        while let Some(&(_, id, alarm)) = self.shared.alarms.first().filter(|(at, ..)| *at <= now) {
            self.shared.alarms.pop_first();
            match alarm {
                Alarm::Reaction => self.update(id, |connection, _| connection.check_reaction(now)),
                Alarm::Resume => self.update(id, Connection::resume),
                Alarm::Changes => self.update(id, Connection::wake_changes),
            }
        }
        for _ in 0..self.runnable.len().min(CONNECTIONS_BUDGET) {
            let Some(id) = self.runnable.pop_front() else { break };
            if let Some(connection) = self.connections.get_mut(&id) {
                let has_more = connection.advance(&mut self.shared);
                connection.tend_subscriber(&mut self.shared);
                self.logged_out.extend(connection.session.user.is_none().then_some(id));
                connection.is_runnable = has_more;
                self.runnable.extend(has_more.then_some(id));
                if connection.has_news() {
                    let is_held = connection.subscriber.hold_output(now, &mut self.shared.pubsub, id);
                    self.ready.extend((!is_held).then_some(id));
                } else if connection.may_delay_output() && connection.output.flush_at.is_none() {
                    connection.output.flush_at = Some(now + OUTPUT_DELAY_MAX);
                    self.delayed.push_back((now + OUTPUT_DELAY_MAX, id));
                }
                connection.charge(&mut self.shared.stats.own);
                self.enforce_memory_limit();
            }
        }
        self.shared.executor.flush(&mut self.shared.backend);
        self.deliver(now);
        self.run_pubsub(now);
        if !self.shared.tracking.is_idle() {
            self.run_tracking(now);
        }
        if !self.shared.surveys.is_idle() {
            self.run_surveys(now);
        }
        while let Some((at, id)) = self.delayed.pop_front_if(|(at, _)| *at <= now) {
            let is_due =
                self.connections.get_mut(&id).and_then(|it| it.output.flush_at.take_if(|due| *due == at));
            self.ready.extend(is_due.map(|_| id));
        }
        self.shared.resends.progress.end_iteration(now);
        // Once a client has its reply, `INFO` on any gateway must count the command.
        self.exchange_stats();
        self.shared.clients.kept_acks.clear();
    }

    /// Delivers the results of requests and units to their owners.
    fn deliver(&mut self, now: Instant) {
        loop {
            let Shared { backend, executor, key_counter, blocking, pubsub, tracking, .. } = &mut self.shared;
            if let Some(ended) = executor.done.pop_front() {
                if Returns::owns(ended.client) {
                    blocking.returns.handle_done(now, ended.client, ended.result);
                } else {
                    self.update(ended.client, |connection, shared| connection.handle_ended(shared, ended));
                }
            } else {
                let Some((owner, outcome)) = backend.poll() else { return };
                match owner {
                    Owner::Part(Reader::Census, tag) => {
                        for id in key_counter.resume(backend, Some((tag, outcome))) {
                            self.update(id, |connection, shared| connection.handle_census(shared));
                        }
                    }
                    Owner::Forward(id) => executor.handle_report(backend, id, outcome),
                    Owner::Decided(id) => executor.handle_decided(backend, id, outcome),
                    Owner::Marker(id, round) => executor.handle_marker(backend, id, round),
                    Owner::Unlocked(id) => executor.handle_unlocked(backend, id),
                    Owner::Parking(id) => executor.handle_parking(backend, id),
                    Owner::Direct(id) => executor.handle_direct(backend, id, outcome),
                    Owner::Grouped(id) => executor.handle_grouped(backend, id, outcome),
                    Owner::Part(Reader::Batch(id), part) => {
                        executor.handle_reads(backend, (id, part), outcome)
                    }
                    Owner::Part(Reader::Txn(id), part) => executor.handle_txn(backend, (id, part), outcome),
                    Owner::Part(Reader::Probe(owner, id), part) => {
                        executor.handle_probe(backend, (owner, id, part), outcome)
                    }
                    Owner::PubSub(request) => pubsub.handle_answer(backend, request, outcome),
                    Owner::SharedWatch(id, tag) => self.resume_watch(id, Some((tag, outcome))),
                    Owner::CatchUp(id, number, tag) => {
                        self.update(id, |it, shared| it.handle_changes(shared, number, (tag, outcome)));
                    }
                    Owner::Tracker(request) => tracking.handle_answer(now, request, outcome),
                    Owner::Inquiry(group) => executor.activity.handle_answer(now, group, &outcome),
                    Owner::Survey(id) => self.shared.surveys.answers.push((id, outcome)),
                    Owner::Probe(group) => self.handle_probe(group),
                    Owner::Wait(id) => executor.waiters.handle_answer(now, id, &outcome),
                    Owner::Part(Reader::Orphans, tag) => blocking.find_orphans(backend, Some((tag, outcome))),
                    Owner::Connection(id) if Returns::owns(id) => {
                        blocking.returns.handle_resolved(now, id, outcome)
                    }
                    Owner::Connection(id) => {
                        self.update(id, |connection, shared| connection.handle_answer(shared, outcome));
                    }
                }
            }
            self.enforce_memory_limit();
        }
    }

    /// Changes a connection, and schedules it. Whatever it has gained must fit into the budget.
    fn update(&mut self, id: ConnectionId, change: impl FnOnce(&mut Connection, &mut Shared)) {
        self.update_and_charge(id, change);
        self.enforce_memory_limit();
    }

    fn update_and_charge(&mut self, id: ConnectionId, change: impl FnOnce(&mut Connection, &mut Shared)) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        change(connection, &mut self.shared);
        self.logged_out.extend(connection.session.user.is_none().then_some(id));
        connection.tend_subscriber(&mut self.shared);
        connection.review_blocking(&mut self.shared);
        connection.review_changes(&mut self.shared);
        connection.review_kill(self.shared.now, &mut self.shared.backend, &mut self.shared.clients);
        connection.review_trace(&self.shared.resends);
        connection.publish_write(&self.shared, self.shared.index);
        connection.charge(&mut self.shared.stats.own);
        if connection.is_gone() {
            // A client that has given up on a slow command must not keep it out of the slow log.
            connection.finish_commands(&mut self.shared);
            connection.cache.stop(self.shared.now, &mut self.shared.tracking, id);
            self.shared.pool.close_connection(id);
            connection.session.client.inbox.write().close();
            self.connections.swap_remove(&id);
            self.logged_out.remove(&id);
            self.shared.executor.escalations.disconnects.remove(&id);
            self.shared.stats.own.connections = self.connections.len() as u64;
        } else if connection.needs_turn(&self.shared) && !std::mem::replace(&mut connection.is_runnable, true)
        {
            self.runnable.push_back(id);
        }
    }

    fn evict(&mut self, id: ConnectionId) {
        self.update_and_charge(id, |connection, shared| connection.evict(&mut shared.stats.own));
    }

    fn for_each(&mut self, change: impl Fn(&mut Connection, &mut Shared)) {
        self.select(|_| true).into_iter().for_each(|id| self.update(id, &change));
    }

    fn select(&self, is_wanted: impl Fn(&Connection) -> bool) -> Vec<ConnectionId> {
        self.connections.values().filter(|it| is_wanted(it)).map(|it| it.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use haystack_client_core::Ticket;
    use haystack_commands::table::Command;
    use haystack_wire::ids::{ClusterId, GroupId, LogIndex, SessionId};

    use super::*;
    use crate::connections::blocking::returns::Popped;
    use crate::connections::work::Form;
    use crate::execution::backend::{Failure, UncertainWrite};

    /// Otherwise `enforce_memory_limit` would evict the same connection forever.
    #[test]
    fn eviction_frees_a_connection_that_holds_only_unacked_deliveries() {
        let now = Instant::ZERO;
        let address = SocketAddr::from(([127, 0, 0, 1], 7400));
        let client = core::Config::new(vec![address]);
        let mut gateway =
            Gateway::in_pool(Pool::new(1), 0, Config::default(), client, now, Rng::from_u64(1)).unwrap();
        let id = gateway.handle_connect(Port::Standalone, address, address).unwrap();
        gateway.update(id, |connection, shared| {
            let key = vec![0; 60_000].into();
            shared.blocking.returns.hold(now, &key);
            connection.deliveries.push(1, Popped::Unacked(key, 0..1));
        });
        assert!(gateway.connections[&id].evictable_bytes() > 0);
        gateway.evict(id);
        assert_eq!(gateway.connections[&id].evictable_bytes(), 0);
    }

    #[test]
    fn client_that_fetches_the_topology_from_a_lagging_gateway_still_counts_as_outdated() {
        let now = Instant::ZERO;
        let address = SocketAddr::from(([127, 0, 0, 1], 7400));
        let pool = Pool::new(2);
        let client = core::Config::new(vec![address]);
        let mut gateway =
            Gateway::in_pool(pool.clone(), 0, Config::default(), client, now, Rng::from_u64(1)).unwrap();
        // The other gateway has learned of a new primary.
        pool.primaries.write().generation = 1;
        let id = gateway.handle_connect(Port::Cluster, address, address).unwrap();
        let command = Command::named(b"cluster").unwrap();
        let words = ["CLUSTER".into(), "SLOTS".into()];
        gateway.update(id, |it, shared| {
            it.knowledge.check(&shared.cluster, &shared.backend, &it.session, true, command, &words).unwrap()
        });
        assert_eq!(gateway.connections[&id].knowledge.generation, 0);
        assert_eq!(pool.primaries.read().first_fetch(address.ip()), 0);
    }

    #[test]
    fn a_shared_ticket_goes_only_to_commands_whose_outcome_it_decides() {
        let now = Instant::ZERO;
        let address = SocketAddr::from(([127, 0, 0, 1], 7400));
        let client = core::Config::new(vec![address]);
        let mut gateway =
            Gateway::in_pool(Pool::new(1), 0, Config::default(), client, now, Rng::from_u64(1)).unwrap();
        let id = gateway.handle_connect(Port::Standalone, address, address).unwrap();
        gateway.handle_input(id, b"SET a 1 NX\nSET b 1\nEVAL return 0\nSET c 1\n");
        gateway.run(now, 0);

        let session = SessionId { group: GroupId(1), index: LogIndex(1) };
        let ticket = Ticket { cluster: ClusterId([1; 16]), session, seq: 1, key: "a".into() };
        let failure = Failure::Uncertain(Some(UncertainWrite { id: 7, ticket, reach: None }));
        gateway.update(id, |connection, shared| connection.fail(shared, &Form::Run(4), &failure));
        let replies = str::from_utf8(gateway.output(id)).unwrap().lines();
        let has_ticket: Vec<bool> = replies.map(|reply| reply.ends_with("HAYSTACK.RESOLVE 7")).collect();
        assert_eq!(has_ticket, [false, true, false, false]);
    }
}
