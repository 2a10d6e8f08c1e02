//! A connection's share of a loop iteration, in which it begins commands until one must wait.

use haystack_commands::protocol::{Limit, Parsed, ProtocolError, Reply, size_of_words};

use crate::connections::config::Port;
use crate::connections::connection::{Awaited, Connection};
use crate::connections::failover::has_finished;
use crate::connections::pipeline::{Request, Stage};
use crate::connections::shared::Shared;
use crate::execution::backend::Owner;

/// Commands that one connection may begin before the others get their turn.
const COMMANDS_BUDGET: usize = 64;

impl Connection {
    /// Begins commands until one must wait. Returns whether it stopped only to let other connections run.
    pub(crate) fn advance(&mut self, shared: &mut Shared) -> bool {
        // A client that has timed out may resend its commands on another connection.
        if self.arrival.stamp(shared.now) {
            self.review_trace(&shared.resends);
            if matches!(self.awaited, Some(Awaited::Unit(_))) {
                self.flights.cancel(&mut shared.executor, &mut shared.backend, self.id);
            } else if let Some(Awaited::Walk(walking)) = &self.awaited
                && walking.status.read().is_flushing
            {
                walking.status.write().is_cancelled = true;
                shared.backend.give_up(Owner::Connection(self.id));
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
        if !matches!(self.life.stage, Stage::Open)
            || self.life.has_hung_up
            || shared.failover.stop_at().is_some()
        {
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
            if let Some(since) = shared.failover.contact.withdrawn_at
                && (self.may_close_unanswered(shared)
                    || self.run.is_empty()
                        && has_finished(&self.session, &self.arrival, &self.input, since, shared.now))
            {
                self.close(None);
            }
            if let Some(is_pending) = self.login.is_pending() {
                if is_pending {
                    if !shared.failover.drains(self.session.port) || !self.may_close_unanswered(shared) {
                        return false;
                    }
                    self.close(None);
                }
            } else if self.input.held.is_some()
                && self.session.port == Port::Sentinel
                && shared.sentinel.is_choosing()
            {
                if !self.life.has_closed() && !shared.failover.drains(Port::Sentinel) {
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
                self.evict(&mut shared.stats.own);
            } else if !self.run.is_empty() {
                self.start_run(shared);
            } else if let Some(request) = self.next_request(&shared.memory, &mut shared.stats.own) {
                self.handle_request(shared, request);
            } else if self.input.parser.needs_memory() {
                if !self.admit_large(shared) {
                    return false;
                }
            } else {
                let is_idle = self.input.parser.is_empty() && !self.session.is_in_transaction();
                if matches!(self.life.stage, Stage::Ended)
                    || is_idle && shared.failover.drains(self.session.port)
                {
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
                // A command that is not yet parsed still needs its view.
                if self.session.functions.is_some()
                    && !matches!(self.awaited, Some(Awaited::Gate(_) | Awaited::Census(_)))
                {
                    self.session.functions = None;
                }
                if !is_large {
                    self.running.keep(0, [words]);
                }
                // The commands of a run change nothing that the profile shows, once their transaction has ended.
                if self.run.is_empty() {
                    self.publish_profile();
                }
            }
            Ok(Parsed::TooManyWords) => {
                self.session.abort_transaction();
                self.reply(&Limit::RequestSize.error(format!(
                    "ERR the request is too large: the maximum is {} arguments; split it",
                    shared.memory.requests.words
                )));
            }
            Ok(Parsed::TooLarge) => {
                self.session.abort_transaction();
                self.reply(&Limit::RequestSize.error(format!(
                    "ERR the request is too large: the maximum is {} bytes, \
                     and {} bytes for a value; split the request or the value",
                    shared.memory.requests.bytes, shared.config.value_limit
                )));
            }
            Err(ProtocolError(problem)) => {
                shared.stats.own.protocol_errors += 1;
                self.close(Some(Reply::error(format!("ERR Protocol error: {problem}"))));
            }
        }
    }

    /// Whether commands await [`Self::finish_commands`]. Their time runs until then, so that call must not depend on
    /// anything that the client does next.
    #[inline]
    pub(crate) fn has_unaccounted_commands(&self) -> bool {
        self.awaited.is_none() && !self.running.answered().is_empty()
    }

    /// Accounts for the commands that were answered since the last call. They have run together.
    #[inline]
    pub(crate) fn finish_commands(&mut self, shared: &mut Shared) {
        if self.has_unaccounted_commands() {
            self.show_transaction(shared);
            let Shared { stats, now, unix_ms, backend, .. } = shared;
            stats.account(*now, *unix_ms, &mut self.running, &self.session, backend, self.run.is_empty());
        }
    }
}
