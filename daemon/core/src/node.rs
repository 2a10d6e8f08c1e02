//! A whole node: six components and the wiring between them.
//!
//! | component | owns | calls |
//! |---|---|---|
//! | `transport` | the links, and messages waiting for the end of the loop iteration | nothing |
//! | `worker` | the replicas, their timers, snapshot transfers, the memory limit, the journal | nothing |
//! | `control` | bootstrap, membership, the partition map, the coordinator, admin requests, shutdown | transport, worker |
//! | `router` | access checks, cached routes, forwarded requests | transport, worker; reads control |
//! | `downloads` | the long values that clients are fetching | nothing |
//! | `inspector` | the questions for diagnosis that wait for the Redis port | transport, worker; reads control |

mod accounts;
mod control;
mod downloads;
mod inspector;
mod metrics;
mod router;
#[cfg(test)]
mod tests;
mod transport;
mod types;
mod wiring;
mod worker;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::{Ballot, Boot, ClusterId, LinkEnd, NodeId};
use haystack_wire::keys::{KeyRing, Role};
use haystack_wire::level::Level;
use haystack_wire::link::{Endpoint, Transmit};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::actions::Action;
use haystack_wire::message::admin::Status;
use haystack_wire::message::details::Details;
use haystack_wire::message::directory::{PartitionMap, Standing};
use haystack_wire::message::forward::Forwarded;
use haystack_wire::message::gateways::Failover;
use haystack_wire::message::health::{Finding, Fitness, Term};
use haystack_wire::message::inspection::{Findings, KeyRate, RedisLoad};
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::membership::Member;
use haystack_wire::message::shared::{LocalConfig, SharedConfig};
use haystack_wire::rng::Rng;
use haystack_wire::seal::SealError;
use haystack_wire::time::nap;
use slog::{Logger, o};

use crate::config::Config;
use crate::directory::identity_file::{IdentityRecord, Intent};
#[cfg(feature = "fault-injection")]
use crate::faults::{FaultCounters, FaultRates};
use crate::group::Group;
use crate::membership::health::Processor;
use crate::stats::Stats;
use crate::storage::{Completion, Job, Journal, Opened, Stored};
use crate::store::Defrag;
pub use control::REPAIR_WAIT_MAX;
use control::{Context, Control};
use downloads::Downloads;
use inspector::Inspector;
pub use inspector::{Asker, Inspection};
pub use metrics::{Metrics, PartCounter, PeerMetrics, ReplicaMetrics};
pub use router::Latencies;
use router::Router;
use transport::{Incoming, Transport};
pub use types::{Command, Event, Identity, Lsn, Outlook, Record, Rejected, Unready, Wakeup};
pub use worker::CLOCK_SKEW_MAX_MS;
use worker::Worker;

/// Measuring the links visits each of them, so it is done at most this often.
const MEASUREMENT_PERIOD: Duration = Duration::from_millis(100);

/// A node as a deterministic state machine.
///
/// # The driver's contract
/// In every loop iteration, in this order:
///
/// 1. [`handle_datagram`](Self::handle_datagram) for each datagram that is ready, up to a bound.
/// 2. [`handle_timeout`](Self::handle_timeout), if it is due.
/// 3. [`poll_persist`](Self::poll_persist) until `None`. Report each awaited record to
///    [`handle_persisted`](Self::handle_persisted) once it is on disk. For a durable node, report finished jobs to
///    [`handle_disk`](Self::handle_disk), then [`poll_disk`](Self::poll_disk) until `None`.
/// 4. [`poll_transmit`](Self::poll_transmit) and [`poll_event`](Self::poll_event) until `None`.
/// 5. Sleep until [`poll_wakeup`](Self::poll_wakeup) or the next input.
///
/// Time never goes back. A datagram's `now` must be read after it arrived, because a time to live counts from it. The `now`
/// of steps 3 and 4 must be read after the last input arrived, because read leases are checked against it.
/// Batching follows from the order: the requests of one iteration leave in one Accept per group.
#[derive(Debug)]
pub struct Node {
    transport: Transport,
    router: Router,
    worker: Worker,
    control: Control,
    downloads: Downloads,
    inspector: Inspector,
    /// Reused for the messages of each delivery from a peer.
    batch: Vec<PeerMessage>,
    /// Bytes in the driver's buffers, for the metrics.
    driver_bytes: u64,
    /// When the memory of the links is next measured.
    next_measurement: Instant,
    /// Whether to emit [`Event::Sent`].
    reports_sends: bool,
}

impl Node {
    /// Starts a node in memory mode.
    ///
    /// # Panics
    /// If `identity.persisted` does not record `identity.node` as the current process.
    pub fn new(config: Config, identity: Identity, now: Instant, rng: Rng, log: Logger) -> Self {
        Self::start(config, identity, Intent::Any, None, now, rng, log)
    }

    /// Starts a node that only finds out whether a state directory of cluster `origin` is to be forked. It has a temporary
    /// ID, joins nothing and stores nothing, and ends with [`Exit::Decided`](crate::storage::Exit::Decided).
    pub fn undecided(
        config: Config,
        origin: crate::storage::Original,
        now: Instant,
        mut rng: Rng,
        log: Logger,
    ) -> Self {
        let node = NodeId::new(rng.bytes(), false);
        let mut persisted = IdentityRecord::fresh(&config.name);
        persisted.begin(node);
        persisted.members.clone_from(&origin.members);
        let identity = Identity { node, boot: Boot::default(), persisted };
        Self::start(config, identity, Intent::Undecided(origin), None, now, rng, log)
    }

    /// Whether this process has learned of its removal. It then refuses clients, unless they only save its data.
    pub const fn is_removed(&self) -> bool {
        self.control.cluster().is_removed()
    }

    /// Whether the node was started by [`Self::undecided`].
    pub const fn is_undecided(&self) -> bool {
        self.control.cluster().bootstrap().is_undecided()
    }

    /// Starts a durable node from its [opened](crate::storage::open()) state directory.
    pub fn durable(config: Config, opened: Opened, now: Instant, rng: Rng, log: Logger) -> Self {
        let Opened { node, boot, persisted, stored, .. } = opened;
        let identity = Identity { node, boot, persisted };
        Self::start(config, identity, stored.intent.clone(), Some(stored), now, rng, log)
    }

    fn start(
        config: Config,
        identity: Identity,
        intent: Intent,
        stored: Option<Stored>,
        now: Instant,
        mut rng: Rng,
        log: Logger,
    ) -> Self {
        assert_eq!(identity.node.is_durable(), stored.is_some(), "a node's id states its storage mode");
        let local = LinkEnd { node: identity.node, boot: identity.boot };
        let log = log.new(o!("node" => local.node.short()));
        let mut node = Self {
            reports_sends: config.observe && stored.is_some(),
            transport: Transport::new(&config, local, now, rng.fork()),
            control: Control::new(config.clone(), identity, intent, now, &mut rng, log.clone()),
            router: Router::new(rng.fork()),
            downloads: Downloads::new(local.node, config.memory_limit),
            worker: Worker::new(config.without_secrets(), local.node, rng, log),
            inspector: Inspector::default(),
            batch: Vec::new(),
            driver_bytes: 0,
            next_measurement: now,
        };
        if let Some(stored) = stored {
            node.worker.resume(now, stored, local.boot);
        }
        node.with_control(now, Control::start);
        node
    }

    /// Takes in one datagram, which is decrypted in place.
    pub fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]) {
        self.router.handle_arrival(datagram.len());
        self.transport.handle_datagram(now, from, datagram);
        self.drain_transport(now);
    }

    /// Fires the timers that are due. A spurious call does nothing.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.transport.handle_timeout(now);
        self.downloads.expire(now);
        if now >= self.next_measurement {
            self.next_measurement = now + MEASUREMENT_PERIOD;
            self.downloads.set_memory_limit(self.worker.memory_limit());
            self.worker.shares.note_external(self.endpoint().memory() as u64 + self.downloads.memory());
        }
        loop {
            if self.control.poll_timeout() <= now {
                self.with_control(now, Control::handle_timeout);
            } else if self.worker.handle_group_timeout(now, |voters| self.transport.majority_delays(voters))
                || self.worker.handle_snapshot_timeout(now, |peer| self.transport.bulk_capacity(peer))
                || self.worker.handle_recency_timeout(now, |peer| self.transport.hears(now, peer))
            {
                self.drain_worker(now);
            } else {
                break;
            }
        }
        self.drain_transport(now);
    }

    /// Starts a command from the operator of the process.
    ///
    /// # Errors
    /// If the node is already stopping.
    pub fn handle_command(&mut self, now: Instant, command: Command) -> Result<(), Rejected> {
        self.with_control(now, |control, cx| control.handle_command(cx, command))
    }

    /// Notifies the node that all records up to and including `upto` are on disk.
    pub fn handle_persisted(&mut self, now: Instant, upto: Lsn) {
        self.with_control(now, |control, cx| control.handle_persisted(cx, upto));
    }

    /// Sets the addresses that the names of founders and seeds resolve to. An empty list is a failed lookup, and is ignored.
    pub fn set_seeds(&mut self, now: Instant, founders: Vec<SocketAddr>, seeds: Vec<SocketAddr>) {
        self.with_control(now, |control, cx| control.set_seeds(cx, founders, seeds));
    }

    /// Changes the advertised address.
    pub fn set_addr(&mut self, now: Instant, addr: SocketAddr) {
        self.with_control(now, |control, cx| control.set_addr(cx, addr));
    }

    /// Sets the keys of the key file. Unless the shared configuration overrides them, the first becomes primary and all
    /// are accepted: see [`Endpoint::set_keys`].
    ///
    /// # Errors
    /// If `keys` contains no cluster key, or the node was started without keys. The previous keys then stay in use.
    pub fn set_keys(&mut self, now: Instant, keys: KeyRing) -> Result<(), SealError> {
        self.with_control(now, |control, cx| control.cluster_mut().set_file_keys(cx, keys))
    }

    /// Sets what the host's own files say, and the memory limit that applies unless the cluster has one.
    pub fn set_local(&mut self, now: Instant, local: LocalConfig, memory_limit: u64) {
        self.with_control(now, |control, cx| control.cluster_mut().set_local(cx, local, memory_limit));
    }

    /// The newest known version of the shared configuration. After [`Event::Configured`], the driver must put its users into
    /// effect, store it unless it is the same allocation as before, and call [`Self::handle_shared_stored`]. The version can
    /// fall, when the node enters another cluster.
    pub const fn shared(&self) -> &Arc<SharedConfig> {
        self.control.cluster().shared().config()
    }

    /// Notifies the node that this version of the shared configuration is on disk. The driver also reports the version that
    /// the node was started with.
    pub fn handle_shared_stored(&mut self, now: Instant, version: u64) {
        self.with_control(now, |control, cx| control.cluster_mut().handle_shared_stored(cx, version));
    }

    /// Whether the node has fetched the newest shared configuration that it could reach. Until then, it may not know that a
    /// password was revoked, so the driver must not check any.
    pub const fn is_informed(&self) -> bool {
        self.control.cluster().shared().is_informed()
    }

    /// The keys in effect.
    pub const fn keys(&self) -> &KeyRing {
        self.control.cluster().shared().keys()
    }

    /// The memory limit in effect.
    pub const fn memory_limit(&self) -> u64 {
        self.worker.memory_limit()
    }

    /// The usage that caches must stay below: the memory limit, or less if the ceiling or the disk has no room for it.
    pub fn cache_limit(&self) -> u64 {
        self.worker.limiter.cache_limit()
    }

    /// A peer's [`Self::cache_limit`] as of its latest report, unless the peer is down.
    pub fn reported_cache_limit(&self, peer: NodeId) -> Option<u64> {
        self.worker.limiter.reported_cache_limit(peer)
    }

    /// How much of the memory limit is taken, as each database sees it. The caches of other databases give way to its
    /// writes, so they do not count.
    pub fn used_bytes_by_database(&self) -> [u64; Database::COUNT as usize] {
        let mut used = [self.groups().map(Group::protected_bytes).sum(); Database::COUNT as usize];
        let rules = self.shared().caches();
        for store in self.groups().filter_map(Group::store) {
            for (rule, (_, bytes)) in rules.iter().zip(store.rows().rule_sizes()) {
                used[usize::from(rule.scope.database.number())] += bytes;
            }
        }
        used
    }

    /// Sets whether this daemon has an executor for forwarded commands; at first it has none. Commands that were already
    /// taken can be answered either way.
    pub const fn set_executor(&mut self, has_executor: bool) {
        self.worker.forwards.set_executor(has_executor);
    }

    /// Sets whether Redis clients may be sent to this daemon, and how long it may take to answer their writes if it fails.
    pub fn set_serving(&mut self, now: Instant, is_serving: bool, grace_ms: u32) {
        self.with_control(now, |control, cx| control.cluster_mut().set_serving(cx, is_serving, grace_ms));
    }

    /// The daemon to which Sentinel clients should be sent. `None` while one is being chosen.
    pub const fn sentinel_primary(&self) -> Option<NodeId> {
        self.control.cluster().primary().named
    }

    /// Starts to move the Sentinel clients to another daemon, if this one is their primary.
    pub fn resign_as_primary(&mut self, now: Instant) -> Failover {
        self.with_control(now, |control, cx| control.cluster_mut().resign_as_primary(cx))
    }

    /// Whether the driver must drain the Redis port and refuse its clients, until another daemon is the primary.
    pub const fn is_resigning(&self) -> bool {
        self.control.cluster().primary().is_resigning()
    }

    /// How well this node is suited for roles.
    pub const fn fitness(&self) -> Fitness {
        self.control.cluster().checkups().health.fitness()
    }

    /// Whether the failure detector suspects a peer. That also ends without an event, if it stops monitoring the peer.
    pub fn suspects(&self, node: NodeId) -> bool {
        self.control.cluster().membership().suspects(node)
    }

    /// The linked peers that have stopped serving Redis clients, or whose certificates those reject, in the order of their IDs.
    pub fn withdrawn_peers(&self) -> impl Iterator<Item = NodeId> {
        self.control.cluster().primary().withdrawn()
    }

    /// Which of this node and its linked peers have a disk that is low on space, or full.
    pub fn nodes_short_of_space(&self) -> impl Iterator<Item = NodeId> {
        self.worker.nodes_short_of_space()
    }

    /// The next forwarded command for the executor. Commands arrive in [`Self::handle_datagram`].
    #[inline]
    pub fn poll_forwarded(&mut self) -> Option<Forwarded> {
        self.worker.forwards.take()
    }

    /// Sends the executor's answer to a command's origin. The command's receipt must be committed, or else the command
    /// must never have an effect. With `None`, or an oversized answer, the number is fenced and the log decides.
    /// A handle that has timed out is ignored.
    pub fn answer_forwarded(&mut self, now: Instant, handle: u64, answer: Option<Bytes>) {
        self.worker.answer_forwarded(handle, answer);
        self.drain_worker(now);
    }

    /// Records the load on this daemon's Redis port and its transactions across partitions, for the status. From now on,
    /// the driver must call [`Self::poll_inspection`] in every loop iteration.
    pub fn note_redis_load(&mut self, load: RedisLoad, cross_partition: Vec<KeyRate>) {
        self.inspector.has_redis_port = true;
        self.control.note_redis_load(load, cross_partition);
    }

    /// Records how many keys this daemon's Redis clients have found and missed, for the status.
    pub const fn note_lookups(&mut self, hits: u64, misses: u64) {
        self.worker.caches.note_lookups(hits, misses);
    }

    /// The next question for the Redis port. Questions arrive in [`Self::handle_datagram`].
    #[inline]
    pub fn poll_inspection(&mut self) -> Option<Inspection> {
        self.inspector.for_redis_port.pop()
    }

    /// Sends the answer to a question.
    pub fn answer_inspection(&mut self, now: Instant, asker: Asker, findings: Findings) {
        asker
            .answer(&mut Context { now, transport: &mut self.transport, worker: &mut self.worker }, findings);
    }

    /// Records what a client of this daemon's Redis port has done. [`Event::Action`] follows.
    pub fn record_action(&mut self, now: Instant, action: Action) {
        self.with_control(now, |control, cx| control.cluster_mut().record_action(cx, action));
    }

    /// Records the size of the driver's buffers, for the metrics.
    pub const fn note_driver_memory(&mut self, bytes: u64) {
        self.driver_bytes = bytes;
    }

    /// Continues a pass over the records of all replicas. Returns whether it has finished.
    pub fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        self.worker.defragment(defrag)
    }

    /// Records how much processor time the driver has wanted and used.
    pub const fn note_processor(&mut self, processor: Processor) {
        self.control.note_processor(processor);
    }

    /// Records the driver's settings that must agree with those of the peers, and its own need for attention.
    pub fn note_driver(&mut self, terms: Vec<Term>, findings: Vec<Finding>) {
        self.control.note_driver(terms, findings);
    }

    /// Records the wall clock, in milliseconds since 1970. It is used to number new [histories](haystack_wire::history),
    /// to date a new cluster and to measure outages, and is reported in the status.
    pub const fn note_wall_clock(&mut self, now: Instant, unix_ms: u64) {
        self.worker.wall_clock.set(now, unix_ms);
    }

    /// Milliseconds since 1970 by most of the wall clocks that this node hears, or by the earliest if they disagree. `None`
    /// while it hears none of its peers.
    pub fn confirmed_unix_ms(&self, now: Instant) -> Option<u64> {
        self.worker.confirmed_unix_ms(now)
    }

    /// The next record to write. Groups are flushed first, so the records cover everything that this iteration will send.
    pub fn poll_persist(&mut self, now: Instant) -> Option<Record> {
        self.flush_groups(now);
        self.control.cluster_mut().poll_persist()
    }

    /// The next disk job of a durable node. All changes since the previous log write are batched into the next one.
    pub fn poll_disk(&mut self, now: Instant) -> Option<Job> {
        self.flush_groups(now);
        self.worker.poll_disk(now)
    }

    /// Handles the completion of a disk job.
    pub fn handle_disk(&mut self, now: Instant, completion: Completion) {
        self.worker.handle_disk(now, completion);
        self.drain_worker(now);
    }

    /// Whether [`Self::poll_disk`] would start a new write to the log. A driver may delay the write to batch more
    /// entries into it.
    pub fn has_log_write(&self) -> bool {
        self.worker.journal().is_some_and(Journal::can_seal)
    }

    /// Whether a client's request has left work that must not wait for the next timer: a log write, a forwarded command or a
    /// question for the Redis port. A driver may skip steps 2 and 3 and the events for a client's datagrams otherwise.
    pub fn needs_driver(&self) -> bool {
        self.has_log_write()
            || self.worker.forwards.has_untaken()
            || !self.inspector.for_redis_port.is_empty()
    }

    /// Whether all log records have been written. It is safe to stop the process even if they have not.
    pub fn is_flushed(&self) -> bool {
        self.worker.journal().is_none_or(Journal::is_flushed)
    }

    /// The cluster's feature level, once this node has learned it.
    pub fn level(&self) -> Option<Level> {
        self.control.cluster().profiles().level()
    }

    /// The feature level, and any restore in progress, as far as this node knows.
    pub const fn mode(&self) -> &ClusterMode {
        self.worker.mode()
    }

    /// Replaces the contents of `buf` with the next datagram to send.
    #[inline]
    pub fn poll_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        buf.clear();
        self.append_transmit(now, buf)
    }

    /// Appends the next datagram to `buf`.
    #[inline]
    pub fn append_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        self.router.end_iteration();
        self.flush_groups(now);
        if self.worker.limiter.is_review_due() {
            self.review_memory(now);
        }
        self.transport.append_transmit(now, buf)
    }

    #[cold]
    fn review_memory(&mut self, now: Instant) {
        let peers = self.transport.peers().map(|(link, node)| (node, link)).collect();
        self.worker.review_memory(&peers, |link, report| self.transport.send_if_heard(now, link, report));
    }

    /// The next event for the driver.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.control.poll_event().or_else(|| self.worker.journal_mut()?.poll_exit().map(Event::Exit))
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due, and why.
    pub fn poll_timeout(&self) -> Option<(Instant, Wakeup)> {
        let mut next = (self.control.poll_timeout(), Wakeup::Control);
        let mut consider = |at: Option<Instant>, why| {
            if let Some(at) = at.filter(|at| *at <= next.0) {
                next = (at, why);
            }
        };
        consider(self.worker.poll_snapshot_timeout(), Wakeup::Snapshots);
        consider(self.worker.journal().and_then(Journal::poll_timeout), Wakeup::Snapshots);
        consider(self.worker.poll_group_timeout(), Wakeup::Groups);
        consider(self.endpoint().poll_timeout(), Wakeup::Links);
        Some(next)
    }

    /// Until when the driver may sleep. Short sleeps are expensive and most deadlines can slip a little: see [`nap`].
    pub fn poll_wakeup(&self, now: Instant) -> Option<(Instant, Wakeup)> {
        let (due, why) = self.poll_timeout()?;
        let is_exact = why == Wakeup::Snapshots
            || self.endpoint().is_pacing(now)
            || self.worker.poll_snapshot_timeout().is_some();
        Some((if is_exact { due } else { nap(now, due) }, why))
    }

    /// The id of this process.
    pub const fn id(&self) -> NodeId {
        self.control.cluster().me()
    }

    /// The cluster that the identity file assigns this node to.
    pub const fn cluster(&self) -> Option<ClusterId> {
        self.control.cluster().id()
    }

    /// The node's phase.
    pub const fn standing(&self) -> Standing {
        self.control.cluster().phase()
    }

    /// Whether the node is ready.
    ///
    /// # Errors
    /// The reason why it is not.
    pub const fn readiness(&self) -> Result<(), Unready> {
        self.control.readiness()
    }

    /// The partition map, once it is known.
    pub fn map(&self) -> Option<&PartitionMap> {
        self.control.cluster().map()
    }

    /// The ballot of the latest known coordinator.
    pub fn coordinator(&self) -> Option<Ballot> {
        self.control.cluster().coordinator()
    }

    /// The known members, this node first.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.control.cluster().membership().members()
    }

    /// The name of a current or recent node, or else its short id.
    pub fn name_of(&self, node: NodeId) -> String {
        self.control.cluster().name_of(node)
    }

    /// Whether the seeds' host names should be resolved again soon, because no member responds at one of them.
    pub fn wants_seeds(&self, now: Instant) -> bool {
        self.control.cluster().wants_seeds(now, &self.transport)
    }

    /// The role of the process last seen at an address.
    pub fn role_at(&self, addr: SocketAddr) -> Option<Role> {
        // In a large cluster, members gossip without a link.
        let member = || self.control.cluster().membership().is_member_at(addr).then_some(Role::Peer);
        self.endpoint().role_at(addr).or_else(member)
    }

    /// The local replicas.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.worker.groups()
    }

    /// The daemon's memory, of which the node holds shares.
    pub fn memory(&self) -> &haystack_memory::Budget {
        &self.control.cluster().config().memory
    }

    /// The links.
    pub const fn endpoint(&self) -> &Endpoint {
        self.transport.endpoint()
    }

    /// The counters of the four components, summed.
    pub fn stats(&self) -> Stats {
        self.metrics_source().stats()
    }

    /// The node's metrics.
    pub fn metrics(&self, now: Instant) -> Metrics {
        self.metrics_source().metrics(now)
    }

    /// The cluster's status without reports from other nodes.
    pub fn status(&self, now: Instant) -> Status {
        let mut status = self.control.local_status(now, &self.transport, &self.worker);
        self.metrics_source().add_counters(now, &mut status);
        status
    }

    /// The placement and the health of the nodes, as far as they are known without asking. `None` without zones.
    pub fn zoned_status(&self, now: Instant) -> Option<(Status, Details)> {
        self.control.zoned_status(now, &self.transport, &self.worker)
    }

    /// Injects faults at these rates from now on.
    #[cfg(feature = "fault-injection")]
    pub fn set_fault_rates(&mut self, rates: FaultRates) {
        self.transport.faults.set_rates(rates);
        self.worker.faults.set_rates(rates);
    }

    /// The faults injected so far.
    #[cfg(feature = "fault-injection")]
    pub fn fault_counters(&self) -> FaultCounters {
        self.transport.faults.counters() + self.worker.faults.counters()
    }

    const fn metrics_source(&self) -> metrics::Source<'_> {
        let Self { transport, router, worker, control, driver_bytes, .. } = self;
        metrics::Source { transport, router, worker, control, driver_bytes: *driver_bytes }
    }

    /// Passes an input to control, and routes the resulting outputs.
    #[inline(never)]
    fn with_control<T>(
        &mut self,
        now: Instant,
        input: impl FnOnce(&mut Control, &mut Context<'_>) -> T,
    ) -> T {
        let cx = &mut Context { now, transport: &mut self.transport, worker: &mut self.worker };
        let result = input(&mut self.control, cx);
        self.drain_worker(now);
        while let Some(mut reply) = self.control.poll_status() {
            self.metrics_source().add_counters(now, &mut reply.status);
            reply.send(&mut self.transport);
        }
        result
    }

    fn drain_transport(&mut self, now: Instant) {
        while self.endpoint().has_event()
            && let Some(incoming) = self.transport.poll_incoming()
        {
            match incoming {
                Incoming::Client { link, access, bytes } => self.on_client_bytes(now, link, &access, &bytes),
                Incoming::Peer { link, from, bytes } => self.on_peer_bytes(now, link, from, &bytes),
                Incoming::Unblocked { link, peer } => {
                    self.worker.handle_writable(now, peer, self.transport.take_blocked(peer));
                    self.with_control(now, |control, cx| control.cluster_mut().handle_writable(cx, link));
                }
                Incoming::Membership(event) => {
                    self.with_control(now, |control, cx| control.handle_peer_event(cx, event))
                }
            }
        }
    }
}
