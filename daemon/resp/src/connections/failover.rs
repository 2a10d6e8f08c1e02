//! Decides when a gateway that stops, resigns or is isolated closes its connections.
//!
//! Libraries answer a lost connection by resending. So either a pipeline gets all its replies, or none of it has written.
//!
//! | State of the connection | When an isolated gateway closes it |
//! |---|---|
//! | Idle, subscribed, reading, or blocked without a pop in flight | At once |
//! | A pop in flight | At once if redelivery would return its element, and otherwise after `UNCERTAIN`. The gateway still resolves the pop when it is back in contact |
//! | A write that was never sent | Without a reply, unless an earlier command of its pipeline has written |
//! | A write of unknown outcome | After `UNCERTAIN`, and `NOTAPPLIED` for the rest of its pipeline |
//! | After `WATCH` or `MULTI` | After `EXEC` has failed, or after a pause of 2 s. Some libraries would continue the transaction on a new connection |
//!
//! The protocol does not mark the end of a pipeline, so the gateway infers it from the timing of the input
//! ([`Arrival`]).

mod sentinel;

use std::time::Duration;

use haystack_instrument::mutated;
use haystack_wire::Instant;

pub use self::sentinel::{Daemons, Endpoint, is_primary_name};
pub(super) use self::sentinel::{Event, Listener, Names, Sentinel, Wait, failover_reply};
use super::config::Port;
use super::pipeline::{Arrival, Input};
use super::session::Session;
use crate::execution::backend::{Backend, Failure};
use crate::execution::contact::Contact;

/// How long a client may pause within its transaction or pipeline, and how long it may take to end it.
const PAUSE_MAX: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(20);
/// A write that has not ended this long after the withdrawal is reported as uncertain.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);

/// Whether and why a gateway sends its clients elsewhere.
pub(super) struct Failover {
    /// The part of the execution layer that detects isolation.
    pub(super) contact: Contact,
    /// While the gateway is stopping or resigning, the time from which it refuses commands.
    stop_at: Option<Instant>,
    /// Whether the gateway will serve again, and so keeps its Sentinel port.
    is_resigning: bool,
}

impl Failover {
    pub(super) const fn new(contact: Contact) -> Self {
        Self { contact, stop_at: None, is_resigning: false }
    }

    pub(super) fn stop(&mut self, at: Instant) {
        self.is_resigning = false;
        self.stop_at.get_or_insert(at);
    }

    /// Begins or ends a resignation. Returns false if the gateway is stopping instead.
    pub(super) fn set_resigning(&mut self, is_resigning: bool, stop_at: Instant) -> bool {
        let is_stopping = self.stop_at.is_some() && !self.is_resigning;
        if !is_stopping {
            self.is_resigning = is_resigning;
            self.stop_at = is_resigning.then_some(stop_at);
        }
        !is_stopping
    }

    pub(super) const fn stop_at(&self) -> Option<Instant> {
        self.stop_at
    }

    pub(super) const fn is_resigning(&self) -> bool {
        self.is_resigning
    }

    pub(super) const fn is_withdrawn(&self) -> bool {
        self.contact.withdrawn_at.is_some()
    }

    pub(super) fn abandons_writes(&self, now: Instant) -> bool {
        self.contact.withdrawn_at.is_some_and(|since| since + WRITE_TIMEOUT <= now)
    }

    /// Whether the connections to a port are closed once they are answered.
    pub(super) fn drains(&self, port: Port) -> bool {
        self.stop_at.is_some() && !(self.is_resigning && port == Port::Sentinel)
    }

    /// The failure of a command that the draining has ended.
    pub(super) fn drain_failure(&self) -> Failure {
        Failure::timeout(if self.is_resigning {
            "the Sentinel primary is changing"
        } else {
            "the daemon is stopping"
        })
    }

    /// Whether a command that has failed here would fare better on another daemon.
    pub(super) fn is_leaving(&self) -> bool {
        self.stop_at.is_some() || self.contact.is_silent()
    }

    /// Whether the gateway refuses all further commands.
    pub(super) fn has_stopped(&self, now: Instant) -> bool {
        self.stop_at.is_some_and(|at| at <= now)
    }
}

/// Whether the client's library can do no harm by resending, if the running command has no effect.
pub(super) fn may_close_unanswered(session: &Session, arrival: &Arrival, backend: &Backend) -> bool {
    // Some libraries would resend a transaction without its `WATCH`, or continue it without its `MULTI`.
    !session.is_watching()
        && !session.is_in_transaction()
        && session.exec.is_none_or(|exec| !exec.is_watched && !session.library.multiplexes)
        && (!arrival.may_have_written()
            || session.library.resends_only_unanswered
            || mutated!(backend, WithdrawalHidesWrite))
}

/// Whether a client that runs no command has ended its pipeline, or has had the time to `since` the withdrawal.
#[cold]
pub(super) fn has_finished(
    session: &Session,
    arrival: &Arrival,
    input: &Input,
    since: Instant,
    now: Instant,
) -> bool {
    let is_answered = input.held.is_none() && input.is_starved;
    let until = (since.max(arrival.active_at) + PAUSE_MAX).min(since + TIMEOUT);
    let expects_more = !input.is_empty()
        || session.is_in_transaction()
        || session.is_watching()
        || arrival.may_continue_writes(now);
    is_answered && (!expects_more || until <= now)
}
