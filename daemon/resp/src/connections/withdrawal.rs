//! Closes the connections of an isolated gateway.
//!
//! Libraries answer a lost connection by resending. So either a pipeline gets all its replies, or none of it has written.
//!
//! | State of the connection | When it is closed |
//! |---|---|
//! | Idle, subscribed, reading, or blocked without a pop in flight | At once |
//! | A pop in flight | At once if a claim would return its element, and otherwise after `UNCERTAIN`. The gateway still resolves the pop when it is back in contact |
//! | A write that was never sent | Without a reply, unless an earlier command of its pipeline has written |
//! | A write of unknown outcome | After `UNCERTAIN`, and `NOTAPPLIED` for the rest of its pipeline |
//! | After `WATCH` or `MULTI` | After `EXEC` has failed, or after a pause of 2 s. Some libraries would continue the transaction on a new connection |
//!
//! The protocol does not mark the end of a pipeline, so the gateway infers it from the timing of the input
//! (`arrival.rs`).

use std::time::Duration;

use haystack_instrument::mutated;
use haystack_wire::Instant;

use super::awaited::{Awaited, Form};
use super::connection::Connection;
use super::shared::Shared;
use crate::execution::backend::Failure;

/// How long a client may pause within its transaction or pipeline, and how long it may take to end it.
const PAUSE_MAX: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(20);
/// A write that has not ended this long after the withdrawal is reported as uncertain.
const WRITE_PATIENCE: Duration = Duration::from_millis(200);

impl Connection {
    /// Whether the client's library can do no harm by resending, if the running command has no effect.
    pub(super) fn may_close_unanswered(&self, shared: &Shared) -> bool {
        // Some libraries would resend a transaction without its `WATCH`, or continue it without its `MULTI`.
        !self.session.is_watching()
            && !self.session.is_in_transaction()
            && self.session.exec.is_none_or(|exec| !exec.is_watched && !self.session.library.multiplexes)
            && (!self.arrival.may_have_written()
                || self.session.library.resends_only_unanswered
                || mutated!(shared.backend, WithdrawalHidesWrite))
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

    /// Answers a write that is still running, as one in the bulk lane may be.
    pub(super) fn abandon_write(&mut self, shared: &mut Shared) {
        if let Some(Awaited::Unit(form)) = &self.awaited
            && shared.contact.withdrawn_at.is_some_and(|since| since + WRITE_PATIENCE <= shared.now)
            && self.arrival.is_writing
            && self.life.is_serving()
            && self.input.is_empty()
        {
            let form = if let Form::Run(count) = form {
                Form::Run(count + self.flights.early_commands())
            } else {
                Form::Single
            };
            self.flights.discard(shared);
            self.fail(shared, &form, &Failure::Uncertain(None));
            self.detach();
        }
    }

    /// Ends the running command as early as is safe. Each [turn](Self::advance) then tries to close the connection.
    pub(super) fn withdraw(&mut self, shared: &mut Shared) {
        let is_harmless = match &self.awaited {
            None => return,
            Some(Awaited::Blocked(blocked)) => blocked.is_repeatable(),
            Some(_) => !self.arrival.is_writing,
        };
        if is_harmless && self.may_close_unanswered(shared) {
            // Without a reply, the library would resend the command past the uncertain write.
            if let Some(Awaited::Fence(_, work)) = self.awaited.take_if(|it| matches!(it, Awaited::Fence(..)))
            {
                self.fail(shared, &work.into_form(), &Failure::Unsettled);
            }
            self.detach();
        }
        self.flights.cancel(shared, self.id);
    }
}
