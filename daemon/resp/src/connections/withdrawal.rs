//! Closes the connections of an isolated gateway (docs/internals/failover.md#closing-connections).
//!
//! Libraries answer a lost connection by resending. So either a pipeline gets all its replies, or none of it has written.

use std::time::Duration;

use haystack_wire::Instant;

use super::awaited::Awaited;
use super::connection::Connection;
use super::shared::Shared;

/// How long a client may pause within its transaction or pipeline, and how long it may take to end it.
const PAUSE_MAX: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(20);

impl Connection {
    /// Whether the client's library can do no harm by resending, if the running command has no effect.
    pub(super) fn may_close_unanswered(&self, shared: &Shared) -> bool {
        // Some libraries would resend a transaction without its `WATCH`, or continue it without its `MULTI`.
        !self.session.is_watching()
            && !self.session.is_in_transaction()
            && self.session.exec.is_none_or(|exec| !exec.is_watched && !self.session.library.multiplexes)
            && (!self.arrival.may_have_written()
                || self.session.library.resends_only_unanswered
                || shared.backend.mutation.is("WithdrawalHidesWrite"))
    }

    /// Whether to close a connection that runs no command.
    #[cold]
    pub(super) fn may_withdraw(&self, shared: &Shared, since: Instant) -> bool {
        let is_answered = self.run.is_empty() && self.input.held.is_none() && self.input.is_starved;
        let until = (since.max(self.arrival.active_at) + PAUSE_MAX).min(since + PATIENCE);
        let expects_more = !self.input.is_empty()
            || self.session.is_in_transaction()
            || self.session.is_watching()
            || self.arrival.may_continue_writes(shared.now);
        self.may_close_unanswered(shared) || is_answered && (!expects_more || until <= shared.now)
    }

    /// Ends the running command as early as is safe. Each [turn](Self::advance) then tries to close the connection.
    pub(super) fn withdraw(&mut self, shared: &mut Shared) {
        let is_harmless = match &self.awaited {
            None => return,
            Some(Awaited::Blocked(blocked)) => blocked.is_repeatable(),
            Some(_) => !self.arrival.is_writing,
        };
        if is_harmless && self.may_close_unanswered(shared) {
            self.detach();
        }
        shared.executor.cancel(shared.now, &mut shared.backend, self.id);
    }
}
