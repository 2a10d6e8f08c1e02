//! A connection's buffers and lifecycle. It runs one command at a time, which preserves their order.

mod awaited;

use std::net::SocketAddr;
use std::sync::Arc;

use haystack_commands::limits::CONNECTION_BYTES_MAX;
use haystack_commands::protocol::{Limit, LimitError, Parser, Reply};
use haystack_commands::pubsub::TopicKind;
use haystack_wire::Instant;

pub(super) use self::awaited::{Awaited, Lookup, Unconfirmed, Walking};
use super::blocking::Deliveries;
use super::clients::{Acknowledgement, Client};
use super::cluster::Knowledge;
use super::config::Port;
use super::failover::Listener;
use super::login::Login;
use super::memory::{Intake, Memory};
use super::monitor::Transcript;
use super::pipeline::{Arrival, Flights, Input, KEPT_BYTES, Life, Output, Request, Run, Stage};
use super::pubsub::Subscriber;
use super::resends::{Trace, UncertainWrites};
use super::session::Session;
use super::shared::Shared;
use super::statistics::{Running, Stats};
use super::tracking::ClientCache;
use super::work::Form;
use crate::execution::backend::ConnectionId;

/// Commands pause at this many unsent bytes, unless the input buffer is full.
const OUTPUT_PAUSE_BYTES: usize = 1 << 20;
/// Input that is read ahead while commands run. Beyond it, TCP slows the client down.
const READ_AHEAD_BYTES: usize = 256 << 10;
/// The same for a pipeline whose [end must be found](Trace::reads_on). Linux buffers up to 10 MiB per connection.
const READ_ON_BYTES: usize = 12 << 20;
/// This much output is sent at once, without waiting for the rest of its pipeline.
const FLUSH_BYTES: usize = 4096;
/// Connections with less than this are never evicted, since that would free nothing.
pub(super) const EVICTABLE_BYTES_MIN: usize = 4 * KEPT_BYTES;

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) id: ConnectionId,
    pub(super) session: Session,
    pub(super) login: Login,
    pub(super) subscriber: Subscriber,
    pub(super) cache: ClientCache,
    /// On the Sentinel port, the subscriptions to its events.
    pub(super) listener: Option<Box<Listener>>,
    pub(super) running: Running,
    /// What monitors will be shown of the running transaction.
    pub(super) transcript: Option<Transcript>,
    pub(super) arrival: Arrival,
    pub(super) trace: Trace,
    pub(super) knowledge: Knowledge,
    pub(super) life: Life,
    /// The `CLIENT KILL` that waits for the running command to end.
    pub(super) killed: Option<Acknowledgement>,
    pub(super) input: Input,
    pub(super) intake: Option<Box<Intake>>,
    pub(super) run: Run,
    pub(super) awaited: Option<Awaited>,
    pub(super) flights: Flights,
    /// How many units in a row have not needed the thread for blocked clients.
    pub(super) units_away: u32,
    pub(super) deliveries: Deliveries,
    /// When the current command started, and when it must be answered.
    pub(super) started: Instant,
    pub(super) deadline: Instant,
    /// Bytes of the running command.
    pub(super) running_bytes: usize,
    pub(super) uncertain_writes: UncertainWrites,
    pub(super) output: Output,
    /// The memory of the output that the kernel has taken, and still holds.
    pub(super) socket_bytes: usize,
    pub(super) is_runnable: bool,
    /// The bytes charged to [`Stats`] for the buffers and for the running command.
    charged: [u64; 2],
}

impl Connection {
    pub(super) fn new(
        id: ConnectionId,
        port: Port,
        addresses: (SocketAddr, SocketAddr),
        shared: &Shared,
    ) -> Self {
        let client = Arc::new(Client::new(id, shared.pool.id_base, shared.index, addresses, shared.now));
        let user = shared.logins.default_user(port);
        Self {
            id,
            session: Session::new(port, client, user, shared.pool.actions.clone()),
            login: Login::default(),
            subscriber: Subscriber::default(),
            cache: ClientCache::default(),
            listener: None,
            running: Running::new(Arc::clone(&shared.pool.commands[shared.index])),
            transcript: None,
            arrival: Arrival::default(),
            trace: Trace::default(),
            knowledge: Knowledge::new(shared.pool.primaries.read().generation),
            life: Life::default(),
            killed: None,
            input: Input::new(),
            intake: None,
            run: Run::default(),
            awaited: None,
            flights: Flights::default(),
            units_away: 0,
            deliveries: Deliveries::default(),
            started: shared.now,
            deadline: shared.now,
            running_bytes: 0,
            uncertain_writes: UncertainWrites::default(),
            output: Output::default(),
            socket_bytes: 0,
            is_runnable: false,
            charged: [0; 2],
        }
    }

    pub(super) const fn is_anonymous(&self) -> bool {
        self.session.user.is_none() && matches!(self.awaited, None | Some(Awaited::Ping(_)))
    }

    /// The bytes that may be buffered in each direction. The limit is lower before authentication.
    pub(super) const fn buffer_limit(&self) -> usize {
        if self.session.user.is_some() { CONNECTION_BYTES_MAX } else { READ_AHEAD_BYTES }
    }

    pub(super) fn wants_input(&self) -> bool {
        self.would_read(self.trace.reads_on())
    }

    pub(super) fn would_read(&self, reads_on: bool) -> bool {
        // A client that does not read yet may be blocked in writing its pipeline.
        let limit = match (self.is_blocked(), reads_on) {
            (true, _) => self.buffer_limit(),
            (false, true) => READ_ON_BYTES,
            (false, false) => READ_AHEAD_BYTES,
        };
        matches!(self.life.stage, Stage::Open)
            && (!self.waits_for_memory() || self.is_blocked())
            && (self.input.parser.buffered() < limit
                || self.input.is_starved && !self.input.parser.needs_memory())
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.output.len() >= OUTPUT_PAUSE_BYTES.min(self.buffer_limit())
    }

    pub(super) fn handle_input(&mut self, shared: &Shared, bytes: &[u8]) {
        match (&self.life.stage, bytes) {
            (Stage::Open, []) => {
                self.life.stage = Stage::Ended;
                self.arrival.handle_close();
            }
            (Stage::Open, _) => {
                if self.is_answered() {
                    self.review_trace(&shared.resends);
                    self.trace.restart(&shared.resends, &self.session, &self.arrival, &self.life);
                    self.arrival.restart(shared.now);
                }
                if matches!(self.awaited, Some(Awaited::Unit(Form::Run(_) | Form::Exec(_))))
                    && self.input.is_empty()
                {
                    self.flights.is_shared = true;
                    self.output.is_urgent = true;
                }
                self.input.parser.push(bytes);
                let received = self.input.parser.received();
                let waits = matches!(self.awaited, Some(Awaited::Input(_)));
                let has_room = shared.has_spare_memory();
                self.trace.handle_input(&shared.resends, &self.session, bytes, received, waits, has_room);
                self.deliveries.confirm();
                self.arrival.handle_input(bytes.len(), self.input.parser.buffered() >= READ_AHEAD_BYTES);
            }
            _ => return,
        }
        self.input.is_starved = false;
        self.input.is_paused = !self.wants_input();
    }

    /// Whether the replies to all commands so far were sent. Until then, further input belongs to the same pipeline.
    pub(super) fn is_answered(&self) -> bool {
        self.awaited.is_none() && self.run.is_empty() && self.input.is_empty() && self.output.is_empty()
    }

    /// Whether the current command arrived by itself, and not in a pipeline.
    pub(super) fn is_lone_command(&self) -> bool {
        self.arrival.replies == 0 && !self.run.goes_beyond(1) && self.input.is_empty()
    }

    /// Sets the deadline of a command that starts now. The time for which it was held counts, as it does for the client.
    pub(super) fn start_timeout(&mut self, shared: &Shared) {
        self.started = self.arrival.held_since.unwrap_or(shared.now);
        self.deadline =
            self.session.library.deadline(shared.config.timeout, self.arrival.sent_at, self.started);
    }

    /// The bytes received and sent so far.
    pub(super) const fn traffic(&self) -> u64 {
        self.input.parser.received() + self.deliveries.sent()
    }

    pub(super) fn handle_sent(&mut self, bytes: usize) {
        self.output.advance(bytes);
        self.deliveries.handle_sent(bytes);
        self.output.flush_at = None;
        self.output.is_urgent = self.flights.has_early();
        self.input.is_paused |= !self.wants_input();
    }

    pub(super) fn reply(&mut self, reply: &Reply) {
        if self.account_for(reply) {
            reply.encode(self.session.protocol, self.output.buffer());
        }
    }

    /// Answers a command that was queued in a transaction. It counts only when that runs.
    pub(super) fn reply_queued(&mut self) {
        if self.takes_reply() {
            Reply::Status("QUEUED".into()).encode(self.session.protocol, self.output.buffer());
        }
    }

    /// Counts a reply for its command, and returns whether the client gets it.
    #[inline]
    pub(super) fn account_for(&mut self, reply: &Reply) -> bool {
        if let Reply::Refused(error) = reply {
            self.running.note_refusal(error, self.session.client.addresses.1);
        }
        self.running.note_reply(reply);
        self.takes_reply()
    }

    #[inline]
    const fn takes_reply(&mut self) -> bool {
        self.arrival.replies += 1;
        if self.session.muted_replies > 0 {
            self.session.muted_replies -= 1;
            return false;
        }
        !self.life.is_abandoned() && !matches!(self.life.stage, Stage::Detached)
    }

    /// Starts no further command, and closes the connection once the running command is answered.
    pub(super) fn close(&mut self, error: Option<Reply>) {
        if self.life.is_serving() {
            self.life.stage = Stage::Closing(error);
        }
        self.input.parser = Parser::default();
        self.intake = None;
        self.input.held = None;
        self.login = Login::default();
        self.run.close();
        self.session.monitor = None;
        self.session.end_transaction();
    }

    /// Closes the connection without waiting for the running command.
    pub(super) fn detach(&mut self) {
        self.close(None);
        if !self.life.is_abandoned() {
            self.life.stage = Stage::Detached;
        }
    }

    fn drop_output(&mut self, stage: Stage) {
        self.close(None);
        self.life.stage = stage;
        self.output = Output::default();
        self.socket_bytes = 0;
    }

    /// Closes the connection for `CLIENT KILL`, without waiting for a client that does not read its replies.
    pub(super) fn kill(&mut self) {
        let is_reading = self.output.len() < FLUSH_BYTES && self.socket_bytes == 0;
        if is_reading { self.close(None) } else { self.drop_output(Stage::Dropped) }
    }

    pub(super) fn disconnect(&mut self) {
        self.arrival.handle_close();
        // These hold nothing, and their connection must make room at once.
        self.awaited.take_if(|awaited| matches!(awaited, Awaited::Ping(_) | Awaited::Input(_)));
        self.drop_output(Stage::Disconnected);
    }

    /// Frees the buffers. A client that reads still gets the reply to its running command, and the reason.
    pub(super) fn evict(&mut self, stats: &mut Stats) {
        stats.evicted += 1;
        let error: LimitError = Limit::Connections
            .error("ERR the buffers of this daemon's connections are full; send less at a time, and read replies promptly");
        // Only dropping the connection frees its output and its undelivered elements at once.
        let output_bytes = self.output.memory() + self.output.reserved_bytes() + self.socket_bytes;
        if output_bytes + self.deliveries.bytes() >= EVICTABLE_BYTES_MIN {
            self.running.note_refusal(&error, self.session.client.addresses.1);
            self.drop_output(Stage::Dropped);
        } else {
            self.close(Some(error.into()));
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        match self.life.stage {
            Stage::Open | Stage::Ended | Stage::Closing(Some(_)) => false,
            Stage::Closing(None) => self.awaited.is_none() && self.output.is_empty(),
            Stage::Detached => self.output.is_empty(),
            Stage::Dropped | Stage::Disconnected => true,
        }
    }

    pub(super) const fn is_gone(&self) -> bool {
        matches!(self.life.stage, Stage::Disconnected) && self.awaited.is_none()
    }

    const fn freeable_bytes(&self) -> usize {
        self.input.parser.memory()
            + self.output.memory()
            + self.socket_bytes
            + self.subscriber.memory()
            + self.session.bytes(self.intake.is_some())
            + self.run.bytes()
            + self.deliveries.bytes()
    }

    pub(super) const fn evictable_bytes(&self) -> usize {
        if self.freeable_bytes() < 2 * EVICTABLE_BYTES_MIN { 0 } else { self.freeable_bytes() }
    }

    /// Takes back what the connection has charged to the gateway that it leaves.
    pub(super) fn discharge(&mut self, stats: &mut Stats) {
        let [buffered, running] = std::mem::take(&mut self.charged);
        stats.buffered_bytes -= buffered;
        stats.running_bytes -= running;
    }

    pub(super) fn charge(&mut self, stats: &mut Stats) {
        let shown = self.transcript.as_ref().map_or(0, Transcript::bytes);
        let running = if self.awaited.is_some() { self.running_bytes + shown } else { 0 };
        let charges =
            [if self.is_gone() { 0 } else { self.freeable_bytes() }, running].map(|bytes| bytes as u64);
        let [buffered, running] = std::mem::replace(&mut self.charged, charges);
        stats.buffered_bytes = stats.buffered_bytes + charges[0] - buffered;
        stats.running_bytes = stats.running_bytes + charges[1] - running;
    }

    /// Whether [`Self::advance`] can make progress, or the driver needs a notification.
    pub(super) fn needs_turn(&self, shared: &Shared) -> bool {
        let has_work = !self.input.is_starved
            || self.input.held.is_some()
            || !self.run.is_empty()
            || shared.failover.stop_at().is_some()
            || shared.failover.is_withdrawn();
        let is_large = self.intake.is_some() || self.input.parser.needs_memory();
        has_work
            || !self.output.is_empty()
            || !matches!(self.life.stage, Stage::Open)
            || self.life.has_hung_up
            || is_large
            || self.has_unaccounted_commands()
    }

    /// Whether the output may wait briefly for more replies, so that they share a system call.
    pub(super) fn may_delay_output(&self) -> bool {
        let is_exec = matches!(self.awaited, Some(Awaited::Unit(Form::Exec(_))));
        (is_exec || self.awaited.is_some() && !self.run.is_empty())
            && !self.output.is_urgent
            && (1..FLUSH_BYTES).contains(&self.output.len())
    }

    pub(super) fn has_news(&mut self) -> bool {
        let wants_input = self.wants_input();
        std::mem::replace(&mut self.input.is_paused, !wants_input) && wants_input
            || !self.output.is_empty() && !self.may_delay_output()
            || self.is_finished()
    }

    /// Closes the connection if its client has been silent since the error, and so may be waiting for more replies. Any
    /// other client loses only an idle connection.
    pub(super) fn check_reaction(&mut self, now: Instant) {
        if let Some(failed) = self.session.failed_exec.take_if(|it| it.until <= now)
            && failed.received == self.input.parser.received()
            && self.is_answered()
        {
            self.close(None);
        }
    }

    /// Shows the session's state to the other connections.
    pub(super) fn publish_profile(&self) {
        let mut profile = self.session.client.profile.write();
        profile.name.clone_from(&self.session.name);
        self.session.user_name().clone_into(&mut profile.user);
        profile.login.clone_from(&self.session.user);
        profile.library.clone_from(&self.session.library_info);
        profile.database = self.session.database;
        profile.protocol = self.session.protocol_number();
        profile.subscriptions = [TopicKind::Channel, TopicKind::Pattern, TopicKind::Shard]
            .map(|kind| self.subscriber.count(kind));
        profile.queued = self.session.multi().map(|multi| multi.queued.len());
        profile.redirect = self.cache.redirect();
        profile.modes.clear();
        profile.modes.extend(self.session.monitor.is_some().then_some('O'));
        profile.modes.extend(self.cache.flags());
        profile.modes.extend(self.session.is_no_touch.then_some('T'));
    }

    pub(super) fn next_request(&mut self, memory: &Memory, stats: &mut Stats) -> Option<Request> {
        let is_new = self.input.held.is_none();
        let request = self.input.next(&memory.requests, self.session.user.is_none())?;
        stats.commands += u64::from(is_new);
        Some(request)
    }
}
