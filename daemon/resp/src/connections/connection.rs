//! A connection's buffers and lifecycle. It runs one command at a time, which preserves their order.

use std::net::SocketAddr;
use std::sync::Arc;

use haystack_wire::Instant;

use super::arrival::Arrival;
use super::awaited::{Awaited, Form, Request};
use super::blocked::Deliveries;
use super::clients::Client;
use super::command_stats::{CommandStats, Running};
use super::confirmation::Pledge;
use super::discovery::Knowledge;
use super::flights::Flights;
use super::holders::Intake;
use super::input::Input;
use super::life::{Life, Stage};
use super::output::{KEPT_BYTES, Output};
use super::pipeline::Run;
use super::progress::OpenWrite;
use super::session::Session;
use super::shared::{Port, Shared};
use super::stats::Stats;
use super::trace::Trace;
use super::tracked::TrackedUnit;
use super::uncertain_writes::UncertainWrites;
use crate::execution::backend::ConnectionId;
use crate::limits::CONNECTION_BYTES_MAX;
use crate::protocol::limit::{Limit, LimitError};
use crate::protocol::parser::{Parsed, Parser, ProtocolError};
use crate::protocol::reply::Reply;
use crate::protocol::words::size_of_words;

/// Commands that one connection may begin before the others get their turn.
const COMMANDS_BUDGET: usize = 64;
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
    pub(super) command_stats: Arc<CommandStats>,
    pub(super) running: Running,
    pub(super) arrival: Arrival,
    pub(super) trace: Trace,
    /// What the other threads know of the pipeline.
    pub(super) open_write: Option<OpenWrite>,
    pub(super) knowledge: Knowledge,
    pub(super) life: Life,
    /// The `CLIENT KILL` that waits for the running command to end.
    pub(super) killed: Option<Pledge>,
    pub(super) input: Input,
    pub(super) intake: Option<Box<Intake>>,
    pub(super) run: Run,
    pub(super) awaited: Option<Awaited>,
    pub(super) flights: Flights,
    /// How many units in a row have not needed the thread for blocked clients.
    pub(super) units_away: u32,
    pub(super) tracked_unit: Option<Box<TrackedUnit>>,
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
        Self {
            id,
            session: Session::new(
                port,
                Arc::new(Client::new(id, shared.pool.id_base, shared.index, addresses, shared.now)),
                shared,
            ),
            command_stats: Arc::clone(&shared.pool.commands[shared.index]),
            running: Running::default(),
            arrival: Arrival::default(),
            trace: Trace::default(),
            open_write: None,
            knowledge: Knowledge::new(shared.pool.primaries.read().generation),
            life: Life::default(),
            killed: None,
            input: Input::new(),
            intake: None,
            run: Run::default(),
            awaited: None,
            flights: Flights::default(),
            units_away: 0,
            tracked_unit: None,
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
    const fn buffer_limit(&self) -> usize {
        if self.session.user.is_some() { CONNECTION_BYTES_MAX } else { READ_AHEAD_BYTES }
    }

    pub(super) fn wants_input(&self) -> bool {
        // A client that does not read yet may be blocked in writing its pipeline.
        let limit = match (self.is_blocked(), self.trace.reads_on) {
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
                    self.restart_trace(shared);
                    self.arrival.restart(shared.now);
                }
                if matches!(self.awaited, Some(Awaited::Unit(Form::Run(_)))) && self.input.is_empty() {
                    self.flights.is_shared = true;
                    self.output.is_urgent = true;
                }
                self.input.parser.push(bytes);
                self.trace_input(shared, bytes);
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
        self.arrival.replies == 0 && self.run.len() <= 1 && self.input.is_empty()
    }

    /// Sets the deadline of a command that starts now. The time for which it was held counts, as it does for the client.
    pub(super) fn start_timeout(&mut self, shared: &Shared) {
        self.started = self.arrival.held_since.unwrap_or(shared.now);
        self.deadline =
            self.session.library.deadline(shared.config.timeout, self.arrival.sent_at, self.started);
    }

    /// The bytes received and sent so far.
    pub(super) const fn traffic(&self) -> u64 {
        self.input.parser.received() + self.deliveries.sent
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

    /// Counts a reply, and returns whether the client gets it.
    #[inline]
    pub(super) fn account_for(&mut self, reply: &Reply) -> bool {
        self.arrival.replies += 1;
        if let Reply::Refused(error) = reply {
            self.note_refusal(error);
        }
        self.running.note_reply(&self.command_stats, reply);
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
        self.session.login = None;
        self.run.clear();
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
    pub(super) fn evict(&mut self, shared: &mut Shared) {
        shared.stats.evicted += 1;
        let error: LimitError = Limit::Connections
            .error("ERR the buffers of this daemon's connections are full; send less at a time, and read replies promptly");
        // Only dropping the connection frees its output and its undelivered elements at once.
        let output_bytes = self.output.memory() + self.output.reserved_bytes() + self.socket_bytes;
        if output_bytes + self.deliveries.bytes >= EVICTABLE_BYTES_MIN {
            self.note_refusal(&error);
            self.drop_output(Stage::Dropped);
        } else {
            self.close(Some(error.into()));
        }
    }

    pub(super) fn renew_user(&mut self, shared: &mut Shared) {
        let Some(old) = self.session.user.take() else { return };
        self.session.user = shared.config.users.as_ref().and_then(|users| users.renew(&old));
        match &self.session.user {
            None => self.close(Some(Reply::error("NOAUTH the token of this connection has been revoked"))),
            Some(new) if *new != old => {
                self.session.abort_transaction();
                self.check_subscriptions();
            }
            Some(_) => {}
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
            + self.session.subscriber.deferred.capacity()
            + self.session.bytes(self.intake.is_some())
            + self.run.bytes()
            + self.deliveries.bytes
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
        let running = if self.awaited.is_some() { self.running_bytes } else { 0 };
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
            || shared.stop_at.is_some()
            || shared.contact.withdrawn_at.is_some();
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

    /// Begins commands until one must wait. Returns whether it stopped only to let other connections run.
    pub(super) fn advance(&mut self, shared: &mut Shared) -> bool {
        // A client that has timed out may resend its commands on another connection.
        if self.arrival.stamp(shared.now) {
            self.review_trace(shared);
            if matches!(self.awaited, Some(Awaited::Unit(_))) {
                self.flights.cancel(shared, self.id);
            }
        }
        if self.awaited.is_none() && shared.executor.waiters.holds(self.id) {
            self.finish_commands(shared);
            if !self.input.is_empty() || !self.run.is_empty() {
                self.arrival.held_since.get_or_insert(shared.now);
            }
            return false;
        }
        self.resume_comparison(shared);
        let has_more = self.begin_commands(shared);
        self.publish_write(shared, shared.index);
        self.arrival.held_since = None;
        if !matches!(self.life.stage, Stage::Open) || self.life.has_hung_up || shared.stop_at.is_some() {
            self.note_disconnect(shared);
        }
        has_more
    }

    fn begin_commands(&mut self, shared: &mut Shared) -> bool {
        for _ in 0..COMMANDS_BUDGET {
            self.finish_commands(shared);
            if self.intake.is_some() && !self.review_intake(shared) || self.awaited.is_some() {
                self.start_early(shared);
                return false;
            }
            if std::mem::take(&mut self.session.is_killed) {
                self.kill();
            }
            if let Some(since) = shared.contact.withdrawn_at
                && self.may_withdraw(shared, since)
            {
                self.close(None);
            }
            if let Some(login) = &self.session.login {
                if login.is_pending {
                    if !shared.drains(self.session.port) || !self.may_close_unanswered(shared) {
                        return false;
                    }
                    self.close(None);
                }
            } else if self.input.held.is_some()
                && self.session.port == Port::Sentinel
                && shared.sentinel.is_choosing()
            {
                if !self.life.has_closed() && !shared.drains(Port::Sentinel) {
                    return false;
                }
                self.close(None);
            }
            if let Stage::Closing(error) = &mut self.life.stage {
                error.take().inspect(|error| self.reply(error));
            }
            if !self.life.is_serving()
                || self.is_blocked() && self.input.parser.buffered() < self.buffer_limit()
            {
                return false;
            }
            if self.output.len() - self.output.shared_bytes() >= self.buffer_limit() {
                self.evict(shared);
            } else if !self.run.is_empty() {
                self.start_run(shared);
            } else if let Some(request) = self.input.next(shared, self.session.user.is_none()) {
                self.handle_request(shared, request);
            } else if self.input.parser.needs_memory() {
                if !self.admit_large(shared) {
                    return false;
                }
            } else {
                let is_idle = self.input.parser.is_empty() && !self.session.is_in_transaction();
                if matches!(self.life.stage, Stage::Ended) || is_idle && shared.drains(self.session.port) {
                    self.close(None);
                }
                return false;
            }
        }
        true
    }

    fn handle_request(&mut self, shared: &mut Shared, Request { parsed, position, is_resumed }: Request) {
        match parsed {
            Ok(Parsed::Request(words)) if self.session.port == Port::Sentinel => {
                self.handle_sentinel_request(shared, words, position);
            }
            Ok(Parsed::Request(mut words)) => {
                if !is_resumed {
                    if self.intake.is_some() {
                        // The wait for memory has kept the client from sending.
                        self.arrival.sent_at = shared.now;
                    }
                    self.start_timeout(shared);
                }
                self.running_bytes = size_of_words(&words);
                let is_large = self.intake.is_some();
                if let Err(error) = self.dispatch(shared, &mut words, (position, is_resumed)) {
                    self.reply(&error);
                }
                if !is_large {
                    self.running.keep(0, [words]);
                }
                // The commands of a run never change the session.
                if self.run.is_empty() {
                    self.session.publish_profile();
                }
            }
            Ok(Parsed::TooManyWords) => {
                self.session.abort_transaction();
                self.reply(&Limit::RequestSize.error(format!(
                    "ERR the request is too large: the maximum is {} arguments; split it{}",
                    shared.requests.words,
                    shared.upgrade_advice()
                )));
            }
            Ok(Parsed::TooLarge) => {
                self.session.abort_transaction();
                self.reply(&Limit::RequestSize.error(format!(
                    "ERR the request is too large: the maximum is {} bytes, \
                     and {} bytes for a value; split the request or the value{}",
                    shared.requests.bytes,
                    shared.config.value_limit,
                    shared.upgrade_advice()
                )));
            }
            Err(ProtocolError(problem)) => {
                shared.stats.protocol_errors += 1;
                self.close(Some(Reply::error(format!("ERR Protocol error: {problem}"))));
            }
        }
    }
}
