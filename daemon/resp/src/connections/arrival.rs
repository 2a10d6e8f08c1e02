//! What the timing of a connection's input reveals. The protocol marks neither the end of a pipeline nor a timeout.

use std::time::Duration;

use haystack_wire::Instant;

/// A client that closes its connection after waiting this long has timed out. One that closes it sooner may only have
/// finished sending, as `nc` does, and expects its commands to run.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_millis(400);

/// The arrival of a pipeline, which begins with the first input after all earlier commands were answered.
#[derive(Debug, Default)]
pub(super) struct Arrival {
    /// The earliest time at which the client may have finished sending.
    pub(super) sent_at: Instant,
    /// When the next command began to wait for the blocked clients that the previous command has woken.
    pub(super) held_since: Option<Instant>,
    /// Whether any command of the pipeline has been answered.
    pub(super) has_replies: bool,
    pub(super) has_timed_out: bool,
    /// Whether the gateway has paused reading. Later input may have waited in the kernel for any length of time.
    was_paused: bool,
    /// The events since the last [`Self::stamp`].
    has_input: bool,
    has_closed: bool,
}

impl Arrival {
    pub(super) const fn handle_input(&mut self, pauses: bool) {
        self.has_input |= !self.was_paused;
        self.was_paused |= pauses;
    }

    pub(super) const fn handle_close(&mut self) {
        self.has_closed = true;
    }

    /// Assigns a time to the latest events, and returns whether they show that the client has timed out.
    pub(super) fn stamp(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.has_input) {
            self.sent_at = now;
        }
        let is_timeout = std::mem::take(&mut self.has_closed) && self.is_silent_for(CLIENT_TIMEOUT_MIN, now);
        self.has_timed_out |= is_timeout;
        is_timeout
    }

    /// Until when a client that has closed its connection may still expect its commands to run.
    pub(super) fn patience_end(&self) -> Instant {
        self.sent_at + CLIENT_TIMEOUT_MIN
    }

    /// Whether the client is known to have sent nothing for this long.
    pub(super) fn is_silent_for(&self, time: Duration, now: Instant) -> bool {
        !self.was_paused && !self.has_input && self.sent_at + time <= now
    }
}
