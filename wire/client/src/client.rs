//! The public interface of the client, and the wiring of its components.
//!
//! The components own the state and make the decisions. This module and its children only call them in order, and follow
//! the [steps](crate::step) that they return.

mod commits;
#[cfg(feature = "mutations")]
mod mutations;
mod receiving;
mod sending;

use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::{Boot, GroupId, LinkEnd, NodeId, SessionId};
use haystack_wire::keys::KeyRing;
use haystack_wire::level::Level;
use haystack_wire::link::{Endpoint, EndpointConfig, LinkStats, Transmit};
use haystack_wire::message::client::COMMAND_LIMIT;
use haystack_wire::message::data::{Expiry, Transaction};
use haystack_wire::message::details::Details;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::rng::Rng;
use haystack_wire::seal::SealError;
use haystack_wire::time::{earliest, nap};

use crate::calls;
use crate::completion::{Completion, OpId};
use crate::config::Config;
use crate::conflict::ClusterConflict;
use crate::data::{Invalid, Request};
use crate::download::Downloads;
use crate::error::{Error, Usage, Wait};
use crate::finish::Finishes;
use crate::groups::{CLOSE_TIMEOUT, Groups};
use crate::key::Key;
use crate::large::PartSize;
use crate::ledger::Ledger;
use crate::ops::{Bound, Op, Ops};
use crate::oversized::{Oversized, check_edits};
use crate::retry::Retries;
use crate::routing::Router;
use crate::selection::Selection;
use crate::servers::Servers;
use crate::stats::{AnswerTime, Stats};
use crate::transactions::Transactions;
use crate::work::Work;

/// A client of the store, without I/O.
///
/// # Driving it
///
/// There are four kinds of methods:
/// - *getters*, which change nothing;
/// - *commands*: [`submit`](Self::submit), [`close_sessions`](Self::close_sessions), [`close`](Self::close);
/// - *inputs*: [`handle_datagram`](Self::handle_datagram) for each datagram received, and
///   [`handle_timeout`](Self::handle_timeout) at the time that [`poll_timeout`](Self::poll_timeout) returns (extra
///   calls are harmless);
/// - *outputs*: call [`poll_transmit`](Self::poll_transmit) and [`poll_completion`](Self::poll_completion) until each
///   returns `None`, then sleep until the time that [`poll_wakeup`](Self::poll_wakeup) returns.
///
/// The driver may issue any number of commands and inputs before it drains the outputs. Operations submitted together
/// are then sent in [batches](haystack_wire::batch). The `now` arguments must never decrease.
///
/// # What it promises
///
/// Each submitted operation produces exactly one [`Completion`], no later than its deadline plus a few milliseconds of
/// timer granularity. Only progress with a long value or a large commit extends the deadline. A write keeps its session
/// and sequence number across retries and redirects, so that it is applied at most once. If an operation gets no reply,
/// its [`Error`] says whether it may have been applied.
///
/// Concurrent operations may be applied in any order, regardless of the order of submission.
pub struct Client {
    id: NodeId,
    /// The maximum message size that links and logs accept.
    message_bytes: usize,
    ledger: Ledger,
    ops: Ops,
    pub(crate) servers: Servers,
    selection: Selection,
    router: Router,
    groups: Groups,
    retries: Retries,
    pub(crate) transactions: Transactions,
    finishes: Finishes,
    downloads: Downloads,
    oversized: Oversized,
    stats: Stats,
}

impl Client {
    /// Creates a client that starts connecting to its addresses. `rng` must be seeded by the system or a simulator.
    ///
    /// # Errors
    /// If there is no address.
    pub fn new(config: Config, now: Instant, rng: Rng) -> Result<Self, Error> {
        Self::with_id(NodeId, config, now, rng)
    }

    /// Like [`Self::new`], with `id` making the client's ID from random bytes.
    #[doc(hidden)]
    pub fn with_id(
        id: fn([u8; 16]) -> NodeId,
        config: Config,
        now: Instant,
        mut rng: Rng,
    ) -> Result<Self, Error> {
        if config.addresses.is_empty() {
            return Err(Usage::NoAddress.into());
        }
        let node = id(rng.bytes());
        let limits =
            haystack_wire::link::Limits { levels: Some(Level::LATEST.window()), ..Default::default() };
        let message_bytes = limits.classes[Class::Client.index()].message_bytes.min(COMMAND_LIMIT);
        let endpoint = EndpointConfig {
            local: LinkEnd { node, boot: Boot(0) },
            role: config.keys.client_role(),
            network: config.network,
            keys: config.keys,
            accepts: false,
            limits,
        };
        let endpoint = Endpoint::new(endpoint, now, rng.fork());
        Ok(Self {
            id: node,
            message_bytes,
            ledger: Ledger::new(config.limits),
            ops: Ops::new(now),
            servers: Servers::new(now, endpoint, config.addresses),
            selection: Selection::default(),
            router: Router::default(),
            groups: Groups::new(config.timeouts.session_idle),
            retries: Retries::new(config.timeouts, rng),
            transactions: Transactions::default(),
            finishes: Finishes::default(),
            downloads: Downloads::new(),
            oversized: Oversized::default(),
            stats: Stats::default(),
        })
    }

    /// Begins a request.
    ///
    /// # Errors
    /// [`Error::Usage`] or [`Error::Invalid`] if the request is invalid. [`Error::Busy`] if the limits are reached: collect
    /// completions first. The request is then not sent.
    #[inline]
    pub fn submit(
        &mut self,
        now: Instant,
        request: impl Into<Request>,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        self.submit_via(now, request.into(), 0, deadline)
    }

    /// Like [`submit`](Self::submit), but the first attempt goes to the node at position `via`: 0 is the leader,
    /// followed by the other replicas and then the other connected nodes. Positions past the last node wrap around.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    #[inline]
    pub fn submit_via(
        &mut self,
        now: Instant,
        request: Request,
        via: u16,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        let checked = calls::check(&request, &self.ledger.limits, self.message_bytes);
        if checked.is_err() || !matches!(request, Request::Get { .. } | Request::Write(_)) {
            return self.prepare_request(now, (request, checked), via, deadline);
        }
        let mut op = Op::new(Work::Request(request), deadline, GroupId::DIRECTORY);
        op.turns = via.into();
        self.admit(now, op)
    }

    /// Submits a request that may need state of its own. Inlining this would slow down every plain read and write.
    #[inline(never)]
    fn prepare_request(
        &mut self,
        now: Instant,
        (mut request, checked): (Request, Result<(), Invalid>),
        via: u16,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        let mut bound = None;
        match &mut request {
            Request::Write(write) if checked.is_err() && self.oversized.is_allowed => {
                let transaction = Transaction::of_write(write.clone(), Expiry::Never);
                return self.submit_oversized(now, transaction, true, deadline);
            }
            Request::Commit(commit)
                if self.oversized.is_allowed
                    && commit.is_bare()
                    && checked.and_then(|()| check_edits(&commit.transaction)).is_err() =>
            {
                return self.submit_oversized(now, core::mem::take(&mut commit.transaction), false, deadline);
            }
            query @ (Request::Query(_) | Request::Track(_)) => {
                self.retries.has_watched |= !query.wait().is_zero();
                // A query may contain a log position that is meaningless in any other cluster.
                bound = self.map().map(|map| Bound::any_history(map.cluster));
            }
            _ => {}
        }
        checked.map_err(Invalid::into_error)?;
        let work = Work::new(request, self.oversized.part_size, deadline.saturating_since(now))?;
        let mut op = Op::unrouted(work, deadline, bound);
        op.turns = via.into();
        if let Some(answer) = op.coordinator().and_then(|coordinator| coordinator.answer_without_keys()) {
            let key = self.ledger.register(op, &mut self.ops, &mut self.stats)?;
            self.complete(now, key, Ok(answer));
            return Ok(key.id());
        }
        self.admit(now, op)
    }

    /// The details of the latest status from `node`. There are none once its link has ended.
    #[doc(hidden)]
    pub fn details_of(&self, node: NodeId) -> Option<Details> {
        let (_, server) = self.servers.attached().rfind(|(_, server)| server.node == node)?;
        server.details.as_deref().cloned()
    }

    /// The session and the sequence number of a pending transaction's first try, once it has them.
    pub fn number(&self, id: OpId) -> Option<(SessionId, u64)> {
        self.ops.get(Key::of_id(id))?.session
    }

    /// Moves an operation's deadline to `now`. A transaction across partitions keeps its deadline.
    pub fn give_up(&mut self, now: Instant, id: OpId) {
        for request in self.oversized.give_up(now, id) {
            self.give_up(now, request);
        }
        self.transactions.give_up(now, id, &mut self.ops);
    }

    /// Adds `delay` to the deadline of each operation that still had time at `since`. This is for a driver whose own work
    /// has kept it from sending and receiving since then.
    pub fn postpone_deadlines(&mut self, since: Instant, delay: Duration) {
        self.oversized.postpone_deadlines(since, delay);
        self.ops.for_each(|entry| entry.op.postpone_deadline(since, delay));
    }

    /// Returns the next completed operation.
    #[inline]
    pub fn poll_completion(&mut self) -> Option<Completion> {
        self.ledger.poll()
    }

    /// Returns the next [optimistic](crate::data::Commit::is_optimistic) commit across partitions that has committed with the verdict `Then`. Its
    /// completion follows when its keys are unlocked. An operation is not returned after its completion was collected.
    pub fn poll_decided(&mut self) -> Option<OpId> {
        self.ledger.decided.pop_front()
    }

    /// Processes a received datagram, decrypting it in place.
    pub fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]) {
        self.servers.endpoint.handle_datagram(now, from, datagram);
        self.handle_events(now);
        self.advance_oversized(now);
        self.start_deferred(now);
    }

    /// Handles all timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.servers.endpoint.handle_timeout(now);
        self.handle_events(now);
        self.servers.ask_what_is_due(now);
        if self.is_selecting() {
            self.update_selection(now);
        }
        if self.ops.take_sweep(now) {
            let has_saved = self.finishes.sweep(now);
            let idle = self.groups.take_idle_spares(now);
            self.end_sessions(now, &idle, now + CLOSE_TIMEOUT);
            if has_saved || self.groups.has_spares() {
                self.ops.schedule_sweep(now);
            }
        }
        while let Some(key) = self.ops.pop_due(now) {
            self.wake(now, key);
        }
        self.advance_oversized(now);
        let (downloads, mut io) = self.downloads();
        downloads.request_pieces(&mut io);
        self.start_deferred(now);
    }

    /// Writes the next outgoing datagram into `buf`, replacing its contents.
    pub fn poll_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        self.servers.endpoint.poll_transmit(now, buf)
    }

    /// Like [`poll_transmit`](Self::poll_transmit), but appends to `buf`.
    pub fn append_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        self.servers.endpoint.append_transmit(now, buf)
    }

    /// The next time at which to call [`handle_timeout`](Self::handle_timeout). Any command or input may change it.
    pub fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.servers.endpoint.poll_timeout(), self.own_timeout()])
    }

    /// The time until which a driver may sleep if no datagram arrives. Link timers may be deferred by a few
    /// milliseconds, because short sleeps are expensive: see [`nap`].
    pub fn poll_wakeup(&self, now: Instant) -> Option<Instant> {
        let links = self.servers.endpoint.poll_timeout();
        let links = if self.servers.endpoint.is_pacing(now) { links } else { links.map(|due| nap(now, due)) };
        earliest([links, self.own_timeout()])
    }

    /// Counters of the links: traffic, losses, drops by reason.
    pub fn link_stats(&self) -> &LinkStats {
        self.servers.endpoint.stats()
    }

    /// The client's earliest timer, not counting those of the links.
    fn own_timeout(&self) -> Option<Instant> {
        earliest([
            self.servers.next_map_request(),
            self.ops.poll_timeout(),
            self.selection.deadline(&self.servers),
        ])
    }

    /// The number of pending requests that close a session or unlock a transaction's keys. A process should wait for
    /// this to reach zero before it exits. The client stops trying to unlock keys 2 s after their transaction has
    /// ended. If the outcome is unknown, it first tries to find that out, for 2 s or until the locks time out.
    pub const fn closing(&self) -> usize {
        self.groups.closing + self.finishes.in_flight
    }

    /// Closes unused sessions, trying until `deadline`, so that their groups can free the cached replies before the
    /// sessions expire. Later writes open new ones. A session stays open if it has a write in flight, or one whose
    /// unknown outcome may still be resolved.
    pub fn close_sessions(&mut self, now: Instant, deadline: Instant) {
        let unused = self.groups.take_unused();
        self.end_sessions(now, &unused, deadline);
    }

    /// Closes all links gracefully; the driver must still send the final datagrams. Pending operations get no answer.
    pub fn close(&mut self, now: Instant) {
        self.router.invalidate_routes();
        self.servers.close(now);
    }

    /// Replaces the keys, as in a key rotation.
    ///
    /// # Errors
    /// If the new keys would switch encryption on or off. The old keys then stay in use.
    pub fn set_keys(&mut self, now: Instant, keys: KeyRing) -> Result<(), SealError> {
        self.servers.endpoint.set_keys(now, keys)?;
        self.handle_events(now);
        self.advance_oversized(now);
        Ok(())
    }

    /// Asks the connected daemons for a newer partition map.
    pub fn refresh_map(&mut self, now: Instant) {
        self.servers.refresh_map(now);
    }

    /// Replaces the addresses `before` with `after`, as when a host name resolves differently.
    pub fn move_addresses(&mut self, now: Instant, before: &[SocketAddr], after: &[SocketAddr]) {
        self.servers.move_addresses(now, before, after);
        self.update_selection(now);
    }

    /// Makes writes and transactions that exceed one log entry run as large commits, instead of
    /// failing. The drivers of `haystack-client` do this.
    pub const fn allow_large_writes(&mut self) {
        self.oversized.is_allowed = true;
    }

    /// Sets the most bytes of long values that one read of keys may download, up to the default of [`DOWNLOAD_LIMIT`](crate::DOWNLOAD_LIMIT).
    /// A larger read is answered as too large. Watches, listings and
    /// backups always download.
    pub const fn set_download_limit(&mut self, bytes: usize) {
        self.downloads.limit = bytes;
    }

    /// Sets the most bytes that downloads may hold together. An operation that would exceed them is sent again later,
    /// unless it is the only one.
    #[doc(hidden)]
    pub const fn set_concurrent_download_limit(&mut self, bytes: usize) {
        self.downloads.concurrent_limit = bytes;
    }

    /// Sets the most pieces and rows, and the most bytes, in a part of a large commit. Tests use tiny parts.
    #[doc(hidden)]
    pub fn set_part_size(&mut self, work: usize, bytes: usize) {
        self.oversized.part_size = PartSize { work, bytes: bytes.max(1) };
    }

    /// The ID by which the daemons know this client.
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// The partition map, once a daemon has sent it.
    pub const fn map(&self) -> Option<&PartitionMap> {
        self.servers.map.as_ref()
    }

    /// Encodes requests for this feature level, instead of the one that their daemon has last reported.
    pub const fn assume_level(&mut self, level: Level) {
        self.servers.assumed_level = Some(level);
    }

    /// A group's presumed leader, from the latest reply or hint.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.groups.leader(group)
    }

    /// Whether the limits allow a request of this size now, in addition to those under way.
    pub const fn has_room_for(&self, bytes: usize) -> bool {
        self.ledger.has_room_for(bytes)
    }

    /// The number of submitted operations whose completion has not been collected.
    pub const fn outstanding(&self) -> usize {
        self.ledger.outstanding()
    }

    /// Whether any operation is still in flight.
    pub fn is_awaiting(&self) -> bool {
        self.ledger.is_awaiting()
    }

    /// The IDs and addresses of the daemons that completed a handshake.
    pub fn connected(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.servers.attached().map(|(_, server)| (server.node, server.addr))
    }

    /// The addresses that the client connects to, besides the nodes in the map.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.servers.addresses
    }

    /// Whether no daemon answers, as far as is known.
    pub fn is_lost(&self) -> bool {
        self.servers.is_lost()
    }

    /// The clusters that this client sees running under one name, if there are several.
    pub fn cluster_conflict(&self) -> Option<ClusterConflict> {
        self.servers.cluster_conflict()
    }

    /// What a client without a connection waits for: a daemon, or an upgrade if the daemons that answer are incompatible.
    #[doc(hidden)]
    pub fn connection_wait(&self, now: Instant) -> Wait {
        self.servers.connection_wait(now)
    }

    /// Whether every configured address leads to a daemon whose release does not work with this client.
    #[doc(hidden)]
    pub fn is_incompatible(&self, now: Instant) -> bool {
        self.servers.is_incompatible(now)
    }

    /// Whether the client still waits for its addresses to answer.
    #[doc(hidden)]
    pub fn is_selecting(&self) -> bool {
        self.selection.is_selecting()
    }

    /// The conflict that makes new operations fail.
    #[doc(hidden)]
    pub const fn blocking_conflict(&self) -> Option<&ClusterConflict> {
        self.selection.conflict.as_ref()
    }

    /// The client's counters.
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// The estimate of response time.
    pub const fn answer_time(&self) -> &AnswerTime {
        &self.retries.answer_time
    }
}
