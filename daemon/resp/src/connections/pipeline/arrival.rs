//! What the timing of a connection's input reveals. The protocol marks neither the end of a pipeline nor a timeout.

use std::time::Duration;

use haystack_wire::Instant;

/// A client that closes its connection after waiting this long has timed out. One that closes it sooner may only have
/// finished sending, as `nc` does, and expects its commands to run.
pub(super) const CLIENT_TIMEOUT_MIN: Duration = Duration::from_millis(400);
/// Libraries send a long pipeline in pieces of at least this size, which may end with a command. The next piece follows
/// within this time.
pub(crate) const PIECE_BYTES_MIN: usize = 4096;
pub(crate) const PIECE_GAP_MAX: Duration = Duration::from_millis(500);

/// The arrival of a pipeline, which begins with the first input after all earlier commands were answered.
#[derive(Debug, Default)]
pub(crate) struct Arrival {
    /// The earliest time at which the client may have finished sending.
    pub(crate) sent_at: Instant,
    /// The [timestamp](crate::Gateway::handle_timestamp) of the latest input.
    pub(crate) timestamp: Option<u64>,
    /// When the next command began to wait for the blocked clients that the previous command has woken.
    pub(crate) held_since: Option<Instant>,
    /// How many commands of the pipeline have been answered.
    pub(crate) replies: u64,
    pub(crate) has_timed_out: bool,
    /// Whether the pipeline's latest work may have written, and whether any work before that may have.
    pub(crate) is_writing: bool,
    has_written: bool,
    /// How many commands have used up their time, and have not failed the rest of the pipeline.
    pub(crate) stalls: u8,
    /// When a command last ended.
    pub(crate) active_at: Instant,
    bytes: usize,
    /// Whether the gateway has paused reading. Later input may have waited in the kernel for any length of time.
    was_paused: bool,
    /// The events since the last [`Self::stamp`].
    has_input: bool,
    has_closed: bool,
    count: Count,
}

/// How far the latest `PUBSUB` has got, if neither input nor another command has followed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Count {
    #[default]
    None,
    Waiting,
    Done,
}

impl Arrival {
    /// Starts over, because input has arrived after all commands were answered.
    pub(crate) fn restart(&mut self, now: Instant) {
        *self = Self { has_written: self.may_continue_writes(now), active_at: now, ..Self::default() };
    }

    pub(crate) const fn begin_work(&mut self, writes: bool) {
        self.has_written = self.may_have_written();
        self.is_writing = writes;
    }

    pub(crate) const fn may_have_written(&self) -> bool {
        self.has_written || self.is_writing
    }

    /// Whether further input could belong to a pipeline that has written.
    pub(crate) fn may_continue_writes(&self, now: Instant) -> bool {
        // One large command does not count, or every client with large values would seem to send pipelines.
        self.replies > 1
            && self.bytes >= PIECE_BYTES_MIN
            && self.may_have_written()
            && now < self.active_at + PIECE_GAP_MAX
    }

    pub(crate) const fn handle_input(&mut self, bytes: usize, pauses: bool) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.count = Count::None;
        self.has_input |= !self.was_paused;
        self.was_paused |= pauses;
    }

    /// Notes a command, and returns whether it is a `PUBSUB` that need not wait for the other daemons' subscriptions. The
    /// previous command has then fetched those after this one had arrived.
    #[inline]
    pub(crate) fn shares_count(&mut self, is_count: bool, is_resumed: bool) -> bool {
        let shares = is_count && self.count == Count::Done;
        self.count = match self.count {
            _ if !is_count => Count::None,
            Count::None if is_resumed => Count::None,
            Count::Waiting if is_resumed => Count::Done,
            Count::None | Count::Waiting => Count::Waiting,
            Count::Done => Count::Done,
        };
        shares
    }

    pub(crate) const fn handle_close(&mut self) {
        self.has_closed = true;
    }

    /// Assigns a time to the latest events, and returns whether they show that the client has timed out.
    pub(crate) fn stamp(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.has_input) {
            self.sent_at = now;
        }
        let is_timeout = std::mem::take(&mut self.has_closed) && self.is_silent_for(CLIENT_TIMEOUT_MIN, now);
        self.has_timed_out |= is_timeout;
        is_timeout
    }

    /// Until when a client that has closed its connection may still expect its commands to run.
    pub(crate) fn timeout_at(&self) -> Instant {
        self.sent_at + CLIENT_TIMEOUT_MIN
    }

    /// Whether the client is known to have sent nothing for this long.
    pub(crate) fn is_silent_for(&self, time: Duration, now: Instant) -> bool {
        !self.was_paused && !self.has_input && self.sent_at + time <= now
    }
}
