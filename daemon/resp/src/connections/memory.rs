//! A gateway's share of the memory for connections, and the limits that follow from the daemon's budget
//! (daemon/resp/src/connections/gateway/memory.rs).

mod holders;

use haystack_commands::limits::{
    BLOCKED_BYTES_MAX, RETURNED_BYTES_MAX, RequestLimits, SUBSCRIPTION_BYTES_MAX, TRACKING_BYTES_MAX,
};
use haystack_memory::{Budget, Share, Use};
use haystack_wire::Instant;

use self::holders::Holders;
pub(super) use self::holders::Intake;

/// The share exceeds the memory in use by this much, so that small commands rarely lock the budget.
const STEP_BYTES: usize = 128 << 10;
/// An estimate of the memory of a connection without its buffers.
pub(super) const CONNECTION_BYTES: usize = 2 << 10;

/// The memory for what clients may keep for any time, once the records have grown by `growth` bytes.
pub(super) fn lasting_bytes(budget: &Budget, growth: u64) -> usize {
    (budget.guaranteed(Use::Connections) + budget.attainable().saturating_sub(growth) / 2) as usize
}

/// All figures but the share describe the whole daemon at the latest [`Self::cover`].
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) requests: RequestLimits,
    pub(super) holders: Holders,
    budget: Budget,
    share: Share,
    /// The memory of buffers, running commands and optimistic transactions up to which the share suffices.
    pub(super) covered: usize,
    /// The memory of this gateway's caches at the latest review.
    pub(super) cache_bytes: usize,
    /// The driver's memory for each connection.
    pub(super) stream_bytes: usize,
    pub(super) review_at: Instant,
    /// The memory that connections hold, that they can get, and that they can always get.
    pub(super) held: usize,
    pub(super) capacity: usize,
    pub(super) guaranteed: usize,
    /// The memory for what clients may keep for any time. It does not depend on the running commands.
    lasting: usize,
}

impl Memory {
    pub(super) fn new(budget: &Budget, requests: RequestLimits) -> Self {
        let mut memory = Self {
            requests,
            holders: Holders::default(),
            budget: budget.clone(),
            share: budget.share(Use::Connections),
            covered: 0,
            cache_bytes: 0,
            stream_bytes: 0,
            review_at: Instant::ZERO,
            held: 0,
            capacity: 0,
            guaranteed: budget.guaranteed(Use::Connections) as usize,
            lasting: 0,
        };
        memory.cover(0, 0);
        memory
    }

    /// Adjusts the share to the memory that changes with each command, and to the rest.
    pub(super) fn cover(&mut self, busy: usize, standing: usize) {
        self.covered = busy + STEP_BYTES;
        self.share.set((self.covered + standing) as u64);
        self.held = self.budget.held(Use::Connections) as usize;
        let reach = self.held + self.budget.available(Use::Connections) as usize;
        self.capacity = reach.saturating_sub(self.budget.deficit() as usize).max(self.guaranteed);
        self.lasting = lasting_bytes(&self.budget, 0);
    }

    /// This gateway's share.
    pub(super) const fn bytes(&self) -> usize {
        self.share.bytes() as usize
    }

    /// Whether connections hold memory that large commands count on.
    pub(super) const fn is_borrowing(&self) -> bool {
        self.held > self.guaranteed
    }

    /// Whether connections should slow down, so that none has to be closed.
    pub(super) const fn is_tight(&self) -> bool {
        self.held > self.capacity / 2
    }

    /// Whether a reply of this size leaves half of the margin, which is for those that cannot wait.
    pub(super) const fn has_room_for(&self, bytes: usize) -> bool {
        self.held + bytes <= self.capacity + self.guaranteed
    }

    /// Whether connections have overdrawn their capacity by the budget's margin.
    pub(super) const fn is_beyond_margin(&self) -> bool {
        self.held > self.capacity + 2 * self.guaranteed
    }

    pub(super) const fn connection_bytes(&self) -> usize {
        CONNECTION_BYTES + self.stream_bytes
    }

    pub(super) fn subscription_bytes_max(&self) -> usize {
        SUBSCRIPTION_BYTES_MAX.min(self.lasting / 3)
    }

    pub(super) fn tracking_bytes_max(&self) -> usize {
        TRACKING_BYTES_MAX.min(self.lasting / 3)
    }

    pub(super) fn blocked_bytes_max(&self) -> usize {
        BLOCKED_BYTES_MAX.min(self.lasting / 3)
    }

    pub(super) fn returned_bytes_max(&self) -> usize {
        RETURNED_BYTES_MAX.min(self.lasting / 6)
    }
}
