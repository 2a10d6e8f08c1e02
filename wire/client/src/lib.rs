//! The sans-IO client: it consumes datagrams and the time, and produces datagrams and timer deadlines.
//!
//! The blocking driver and the simulator call the same methods of [`Client`], whose documentation is their
//! contract.

mod answers;
mod calls;
mod config;
mod conflict;
mod coordinator;
pub mod data;
mod dispatch;
mod download;
mod error;
mod finish;
mod forward;
mod groups;
mod inspection;
mod large;
mod operation;
mod ops;
mod oversized;
mod participants;
mod prepare;
mod probes;
mod selection;
mod servers;
mod stats;
mod wheel;
mod window;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::group_map::GroupMap;
use haystack_wire::ids::{Boot, GroupId, LinkEnd, NodeId, SessionId};
use haystack_wire::keys::KeyRing;
use haystack_wire::link::{Endpoint, EndpointConfig, LinkEvent, LinkId, LinkStats, Transmit};
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::client::{COMMAND_LIMIT, VALUE_LIMIT, Write};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::splitting::SplitSetting;
use haystack_wire::queue::Queue as _;
use haystack_wire::rng::Rng;
use haystack_wire::seal::SealError;
use haystack_wire::time::{earliest, nap};

use download::Downloads;
use finish::SavedFinishes;
use groups::Group;
use ops::{Key, Op, Ops, State};
use oversized::Oversized;
use selection::Selection;
use servers::Server;
use wheel::Wheel;

pub use config::{Config, Limits, OPERATIONS_LIMIT, Timeouts};
pub use conflict::ClusterConflict;
pub use error::{Error, FEATURE_LEVEL_TOO_LOW, Ticket, Usage, Wait};
pub use haystack_wire::message::download::DOWNLOAD_LIMIT;
pub use inspection::Inspected;
pub use operation::{AdminTarget, Answer, Completion, OpId, Operation};
#[doc(hidden)]
pub use oversized::check_large;
pub use stats::{AnswerTime, Stats};

use operation::{Control, Work, expected};

/// Bytes of a message that are reserved for everything but keys and values.
const MESSAGE_ROOM: usize = 256;
/// How often the client checks its spare sessions and saved `Finish` calls for expiry, while it has any.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// A client of the store, without I/O.
///
/// # Driving it
///
/// There are four kinds of methods:
/// - *getters*, which change nothing;
/// - *commands*: [`submit`](Self::submit), [`submit_data`](Self::submit_data), [`submit_admin`](Self::submit_admin),
///   [`submit_maintenance`](Self::submit_maintenance), [`close_sessions`](Self::close_sessions), [`close`](Self::close);
/// - *inputs*: [`handle_datagram`](Self::handle_datagram) for each datagram received, and
///   [`handle_timeout`](Self::handle_timeout) at the time that [`poll_timeout`](Self::poll_timeout) returns (extra
///   calls are harmless);
/// - *outputs*: call [`poll_transmit`](Self::poll_transmit), [`poll_completion`](Self::poll_completion) and
///   [`poll_data_completion`](Self::poll_data_completion) until each returns `None`, then sleep until the time that
///   [`poll_wakeup`](Self::poll_wakeup) returns.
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
    config: Config,
    id: NodeId,
    endpoint: Endpoint,
    /// The maximum message size that links and logs accept.
    message_bytes: usize,
    rng: Rng,
    ops: Ops,
    wheel: Wheel,
    map: Option<PartitionMap>,
    selection: Selection,
    groups: GroupMap<Group>,
    servers: BTreeMap<LinkId, Server>,
    /// False if no map request is pending or planned. Polling for the next timeout then skips `servers`.
    may_ask: bool,
    /// Addresses dialled because the map names them.
    dialled: BTreeSet<SocketAddr>,
    /// Operations that wait for a daemon or a map.
    parked: VecDeque<Key>,
    completions: VecDeque<Completion>,
    data_completions: VecDeque<data::Completion>,
    inspected: VecDeque<Inspected>,
    /// See [`Self::poll_decided`].
    decided: VecDeque<OpId>,
    /// The number of submitted operations whose completion has not been collected.
    held: usize,
    /// The number of sessions being closed.
    closing: usize,
    /// The number of `Finish` calls, background fences and background releases in flight.
    finishing: usize,
    /// The number of participants of all running transaction tries.
    participating: usize,
    /// The tries in [`State::Deferred`], oldest first.
    deferred: VecDeque<Key>,
    /// The current try of each transaction that has restarted, by the ID that its caller knows.
    restarted: BTreeMap<OpId, Key>,
    saved_finishes: SavedFinishes,
    downloads: Downloads,
    oversized: Oversized,
    /// The operations that fence transactions in the background, by session and sequence number.
    fences: BTreeMap<(SessionId, u64), Key>,
    /// Until this time, transactions send no parallel `Prepare` calls, because some leader does not support them.
    old_leaders_until: Instant,
    next_sweep: Option<Instant>,
    /// Whether a watch was ever submitted. If not, the client skips searching for long polls to redirect when a leader
    /// changes.
    has_watched: bool,
    /// Bytes of keys and values in the caller's pending operations.
    held_bytes: usize,
    /// A reusable buffer of candidate links for routing.
    scratch: Vec<LinkId>,
    answer_time: AnswerTime,
    /// Whether the client is inside a call that submits an operation.
    is_submitting: bool,
    /// Incremented whenever routes or retry timeouts may change, which invalidates each cached [`Route`](dispatch::Route).
    generation: u64,
    stats: Stats,
    /// The mutation `PayloadResent`, which only the simulator can enable.
    resends_payloads: bool,
    /// The size of the parts of large commits.
    part_size: large::PartSize,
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
        mut config: Config,
        now: Instant,
        mut rng: Rng,
    ) -> Result<Self, Error> {
        if config.addresses.is_empty() {
            return Err(Usage::NoAddress.into());
        }
        config.limits.operations = config.limits.operations.clamp(1, OPERATIONS_LIMIT);
        let node = id(rng.bytes());
        let limits = haystack_wire::link::Limits::default();
        let message_bytes = limits.classes[Class::Client.index()].message_bytes.min(COMMAND_LIMIT);
        let endpoint = EndpointConfig {
            local: LinkEnd { node, boot: Boot(0) },
            role: config.keys.client_role(),
            network: config.network,
            keys: config.keys.clone(),
            accepts: false,
            limits,
        };
        let mut endpoint = Endpoint::new(endpoint, now, rng.fork());
        for addr in &config.addresses {
            endpoint.connect(now, *addr);
        }
        Ok(Self {
            config,
            id: node,
            endpoint,
            message_bytes,
            rng,
            ops: Ops::default(),
            wheel: Wheel::new(now),
            map: None,
            selection: Selection::default(),
            groups: GroupMap::default(),
            servers: BTreeMap::new(),
            may_ask: false,
            dialled: BTreeSet::new(),
            parked: VecDeque::new(),
            completions: VecDeque::new(),
            data_completions: VecDeque::new(),
            inspected: VecDeque::new(),
            decided: VecDeque::new(),
            held: 0,
            closing: 0,
            finishing: 0,
            participating: 0,
            deferred: VecDeque::new(),
            restarted: BTreeMap::new(),
            saved_finishes: SavedFinishes::default(),
            downloads: Downloads::new(),
            oversized: Oversized::default(),
            fences: BTreeMap::new(),
            old_leaders_until: now,
            next_sweep: None,
            has_watched: false,
            held_bytes: 0,
            scratch: Vec::new(),
            answer_time: AnswerTime::default(),
            is_submitting: false,
            generation: 0,
            stats: Stats::default(),
            resends_payloads: false,
            part_size: large::PartSize::DEFAULT,
        })
    }

    /// Begins an operation.
    ///
    /// # Errors
    /// [`Error::Usage`] if the operation is invalid. [`Error::Busy`] if the limits are reached: collect completions
    /// first.
    pub fn submit(&mut self, now: Instant, operation: Operation, deadline: Instant) -> Result<OpId, Error> {
        self.submit_via(now, operation, 0, deadline)
    }

    /// Like [`submit`](Self::submit), but the first attempt goes to the node at position `via`: 0 is the leader,
    /// followed by the other replicas and then the other connected nodes. Positions past the last node wrap around.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub fn submit_via(
        &mut self,
        now: Instant,
        operation: Operation,
        via: u16,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        if let Err(usage) = self.check(&operation) {
            return self.submit_long_write(now, operation, usage, deadline);
        }
        let mut op = Op::new(Work::User(operation), deadline, GroupId::DIRECTORY);
        op.turns = via.into();
        self.admit(now, op)
    }

    /// Begins an admin request. If the daemon does not answer, a read-only request is retried on another one that
    /// `target` allows.
    ///
    /// # Errors
    /// [`Error::Busy`] as in [`submit`](Self::submit).
    pub fn submit_admin(
        &mut self,
        now: Instant,
        target: AdminTarget,
        request: AdminRequest,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        let request = Control::Admin(request);
        self.admit(now, Op::new(Work::Admin { target, request }, deadline, GroupId::DIRECTORY))
    }

    /// Begins a maintenance request. It is sent once, and answered with [`Answer::Admin`]. A daemon whose release
    /// predates feature levels ignores the request, which then fails with [`Error::Timeout`].
    ///
    /// # Errors
    /// [`Error::Busy`] as in [`submit`](Self::submit).
    pub fn submit_maintenance(
        &mut self,
        now: Instant,
        target: AdminTarget,
        request: Maintenance,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        let request = Control::Maintain(request);
        self.admit(now, Op::new(Work::Admin { target, request }, deadline, GroupId::DIRECTORY))
    }

    /// Begins a change of the setting for automatic splits, which is answered with [`Answer::Admin`].
    ///
    /// # Errors
    /// [`Error::Busy`] as in [`submit`](Self::submit).
    pub fn submit_set_splitting(
        &mut self,
        now: Instant,
        target: AdminTarget,
        setting: SplitSetting,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        let request = Control::SetSplitting(setting);
        self.admit(now, Op::new(Work::Admin { target, request }, deadline, GroupId::DIRECTORY))
    }

    /// Begins a request for a daemon's quarantine, which is answered with [`Answer::Admin`].
    ///
    /// # Errors
    /// [`Error::Busy`] as in [`submit`](Self::submit).
    pub fn submit_read_quarantine(
        &mut self,
        now: Instant,
        target: AdminTarget,
        deadline: Instant,
    ) -> Result<OpId, Error> {
        let request = Control::ReadQuarantine;
        self.admit(now, Op::new(Work::Admin { target, request }, deadline, GroupId::DIRECTORY))
    }

    /// Moves an operation's deadline to `now`. A transaction across partitions keeps its deadline.
    pub fn give_up(&mut self, now: Instant, id: OpId) {
        for request in self.oversized.give_up(now, id) {
            self.give_up(now, request);
        }
        let key = self.restarted.get(&id).copied().unwrap_or(Key::of_id(id));
        if let Some(op) = self.ops.get_mut(key)
            && op.coordinator().is_none_or(|coordinator| coordinator.participants.is_none())
        {
            op.deadline = now;
            self.wheel.arm(key.place, now);
        }
    }

    /// Returns the next completed operation.
    pub fn poll_completion(&mut self) -> Option<Completion> {
        let completion = self.completions.pop_oldest()?;
        self.held -= 1;
        Some(completion)
    }

    /// Processes a received datagram, decrypting it in place.
    pub fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &mut [u8]) {
        self.endpoint.handle_datagram(now, from, datagram);
        self.handle_events(now);
        self.advance_jobs(now);
        self.start_deferred(now);
    }

    /// Handles all timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.endpoint.handle_timeout(now);
        self.handle_events(now);
        self.ask_what_is_due(now);
        if self.is_selecting() {
            self.update_selection(now);
        }
        if self.next_sweep.take_if(|due| *due <= now).is_some() {
            self.sweep(now);
        }
        while let Some(place) = self.wheel.pop(now) {
            if let Some(key) = self.ops.key_at(place) {
                self.wake(now, key);
            }
        }
        self.advance_jobs(now);
        self.request_pieces();
        self.start_deferred(now);
    }

    /// Writes the next outgoing datagram into `buf`, replacing its contents.
    pub fn poll_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        self.endpoint.poll_transmit(now, buf)
    }

    /// Like [`poll_transmit`](Self::poll_transmit), but appends to `buf`.
    pub fn append_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        self.endpoint.append_transmit(now, buf)
    }

    /// The next time at which to call [`handle_timeout`](Self::handle_timeout). Any command or input may change it.
    pub fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.endpoint.poll_timeout(), self.own_timeout()])
    }

    /// The time until which a driver may sleep if no datagram arrives. Link timers may be deferred by a few
    /// milliseconds, because short sleeps are expensive: see [`nap`].
    pub fn poll_wakeup(&self, now: Instant) -> Option<Instant> {
        let links = self.endpoint.poll_timeout();
        let links = if self.endpoint.is_pacing(now) { links } else { links.map(|due| nap(now, due)) };
        earliest([links, self.own_timeout()])
    }

    /// The client's earliest timer, not counting those of the links.
    fn own_timeout(&self) -> Option<Instant> {
        let asking = if self.may_ask { self.next_map_request() } else { None };
        earliest([asking, self.wheel.next(), self.selection_deadline(), self.next_sweep])
    }

    fn schedule_sweep(&mut self, now: Instant) {
        self.next_sweep.get_or_insert(now + SWEEP_INTERVAL);
    }

    #[cold]
    fn sweep(&mut self, now: Instant) {
        self.saved_finishes.trim(now);
        if self.end_idle_spares(now) || !self.saved_finishes.is_empty() {
            self.schedule_sweep(now);
        }
    }

    /// The number of pending requests that close a session or unlock a transaction's keys. A process should wait for
    /// this to reach zero before it exits. The client stops trying to unlock keys 2 s after their transaction has
    /// ended. If the outcome is unknown, it first tries to find that out, for 2 s or until the locks time out.
    pub const fn closing(&self) -> usize {
        self.closing + self.finishing
    }

    /// Closes all links gracefully; the driver must still send the final datagrams. Pending operations get no answer.
    pub fn close(&mut self, now: Instant) {
        self.generation += 1;
        for link in self.servers.keys() {
            self.endpoint.close(now, *link);
        }
        let mut addresses: Vec<SocketAddr> = self.config.addresses.clone();
        addresses.extend(&self.dialled);
        for addr in addresses {
            self.endpoint.disconnect(addr);
        }
    }

    /// Replaces the keys, as in a key rotation.
    ///
    /// # Errors
    /// If the new keys would switch encryption on or off. The old keys then stay in use.
    pub fn set_keys(&mut self, now: Instant, keys: KeyRing) -> Result<(), SealError> {
        self.endpoint.set_keys(now, keys.clone())?;
        self.config.keys = keys;
        self.handle_events(now);
        self.advance_jobs(now);
        Ok(())
    }

    /// Asks the connected daemons for a newer partition map.
    pub fn refresh_map(&mut self, now: Instant) {
        let links: Vec<_> =
            self.servers.iter().filter(|(_, server)| server.member).map(|(link, _)| *link).collect();
        links.into_iter().for_each(|link| self.ask(now, link));
    }

    /// The ID by which the daemons know this client.
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// The partition map, once a daemon has sent it.
    pub const fn map(&self) -> Option<&PartitionMap> {
        self.map.as_ref()
    }

    /// A group's presumed leader, from the latest reply or hint.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.groups.get(&group)?.leader
    }

    /// Whether the limits allow an operation now, in addition to those under way.
    pub fn has_room(&self, operation: &Operation) -> bool {
        self.has_room_for(operation.bytes())
    }

    /// The number of submitted operations whose completion has not been collected.
    pub const fn outstanding(&self) -> usize {
        self.held
    }

    /// Whether any operation is still in flight.
    pub fn is_awaiting(&self) -> bool {
        self.held > self.completions.len() + self.data_completions.len()
    }

    /// The IDs and addresses of the daemons that completed a handshake.
    pub fn connected(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.servers.values().filter(|server| !server.detached).map(|server| (server.node, server.addr))
    }

    /// The addresses that the client connects to, besides the nodes in the map.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.config.addresses
    }

    /// The client's counters.
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Counters of the links: traffic, losses, drops by reason.
    pub fn link_stats(&self) -> &LinkStats {
        self.endpoint.stats()
    }

    /// The estimate of response time.
    pub const fn answer_time(&self) -> &AnswerTime {
        &self.answer_time
    }

    fn check(&self, operation: &Operation) -> Result<(), Usage> {
        let limits = &Limits { value: self.config.limits.value.min(VALUE_LIMIT), ..self.config.limits };
        let key = match operation {
            Operation::Scan { after, .. } => after.as_ref(),
            other => other.key(),
        };
        let key_bytes = key.map_or(0, Bytes::len);
        if key_bytes > limits.key {
            return Err(Usage::KeyTooLong { bytes: key_bytes, limit: limits.key });
        }
        // An operation must fit into one message.
        let room = self.message_bytes.saturating_sub(MESSAGE_ROOM + key_bytes);
        let value = |bytes: usize, limit: usize| match bytes {
            bytes if bytes > limit => Err(Usage::ValueTooLong { bytes, limit }),
            _ => Ok(()),
        };
        let Operation::Write(write) = operation else { return Ok(()) };
        match write {
            Write::Put { value: new, .. } => value(new.len(), limits.value.min(room)),
            Write::Delete { .. } => Ok(()),
            Write::Cas { expect, value: new, .. } => {
                let old = expected(expect).map_or(0, Bytes::len);
                value(new.len().max(old), limits.value)?;
                value(new.len() + old, room)
            }
        }
    }

    /// Like [`has_room`](Self::has_room), for an operation of this size.
    #[doc(hidden)]
    pub const fn has_room_for(&self, bytes: usize) -> bool {
        let limits = &self.config.limits;
        let is_alone = self.held_bytes == 0;
        self.held < limits.operations && (is_alone || self.held_bytes.saturating_add(bytes) <= limits.bytes)
    }

    /// Counts a submitted operation against the limits, and adds it to the table.
    #[inline]
    fn register(&mut self, op: Op) -> Result<Key, Error> {
        if !self.has_room_for(op.bytes) {
            self.stats.busy += 1;
            return Err(Error::Busy);
        }
        self.held += 1;
        self.held_bytes += op.bytes;
        self.stats.submitted += 1;
        Ok(self.ops.insert(op))
    }

    fn admit(&mut self, now: Instant, op: Op) -> Result<OpId, Error> {
        let is_late = op.deadline <= now;
        let key = self.register(op)?;
        self.is_submitting = true;
        if is_late {
            self.expire(now, key)
        } else {
            self.route(now, key)
        }
        self.is_submitting = false;
        Ok(key.id())
    }

    fn handle_events(&mut self, now: Instant) {
        self.generation += 1;
        while let Some(event) = self.endpoint.poll_event() {
            match event {
                LinkEvent::Up { link, remote, role, addr } => self.on_up(now, link, remote.node, role, addr),
                LinkEvent::Down { link, .. } => self.on_down(now, link),
                LinkEvent::Deliver { link, message, .. } => self.on_message(now, link, &message),
                LinkEvent::Writable { link, .. } => self.on_writable(now, link),
                LinkEvent::Datagram { .. } | LinkEvent::Gossip { .. } => self.stats.malformed += 1,
            }
        }
    }

    /// Handles an operation's timer: its deadline, its next attempt, or an early firing at the timer wheel's horizon.
    fn wake(&mut self, now: Instant, key: Key) {
        let Some(op) = self.ops.get(key) else { return };
        if now >= op.deadline {
            return self.expire(now, key);
        }
        if now < op.wake {
            return self.wheel.arm(key.place, op.wake.min(op.deadline));
        }
        match op.state {
            State::Sent(since) => self.on_silence(now, key, since),
            State::Blocked(_) => self.on_blocked_too_long(now, key),
            State::Downloading => self.on_download_stalled(now, key),
            State::Waiting | State::Deferred => {}
            State::BackingOff | State::Idle | State::Parked(_) | State::Queued => self.route_again(now, key),
        }
    }
}
