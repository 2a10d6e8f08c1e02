//! How far a leader has replicated its log to one follower.

use haystack_wire::ids::LogIndex;
use haystack_wire::message::SnapshotId;

/// A follower's replication phase.
#[derive(Debug)]
pub(super) enum Flow {
    /// The follower has not promised this ballot, and gets Prepares.
    Unpromised,
    /// The follower needs a snapshot that is not frozen yet or has expired. It gets Prepares, and a new Sync when it
    /// responds.
    Waiting,
    /// The follower receives log entries.
    Open(Stream),
}

/// The replication progress of one follower.
#[derive(Debug)]
pub(super) struct Stream {
    /// The Sync in progress.
    pub(super) plan: Option<Plan>,
    /// The follower has accepted or staged all entries below this index.
    pub(super) confirmed: LogIndex,
    /// The index of the next entry to send.
    pub(super) next: LogIndex,
    /// Whether to send a probe even without new entries.
    pub(super) poke: bool,
    /// Whether the stream is paused until the probe is answered.
    pub(super) held: bool,
    /// The start of the last reported gap, to which `next` was rewound. Prevents a duplicate report from causing a
    /// second retransmission.
    pub(super) rewound: Option<LogIndex>,
}

/// The parameters of a Sync, which makes the follower's log equal to the leader's up to `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) base: LogIndex,
    pub(super) end: LogIndex,
    pub(super) snapshot: Option<SnapshotId>,
}

impl Stream {
    pub(super) const fn new(plan: Option<Plan>, from: LogIndex) -> Self {
        Self { plan, confirmed: from, next: from, poke: true, held: false, rewound: None }
    }

    pub(super) fn snapshot(&self) -> Option<SnapshotId> {
        self.plan.and_then(|plan| plan.snapshot)
    }

    pub(super) fn on_snapshot(&self) -> bool {
        self.snapshot().is_some()
    }

    /// Schedules one probe after a timeout, and pauses the stream if a Sync is under way. Retransmitting at once could
    /// duplicate a large entry that is still in flight.
    pub(super) const fn probe(&mut self) {
        self.poke = true;
        self.rewound = None;
        self.held = self.plan.is_some();
    }

    /// The log index at which the next message starts. A probe stays within the pending Sync, even if Accepts beyond
    /// its end were already sent.
    pub(super) fn position(&self) -> LogIndex {
        let end = self.plan.filter(|_| self.held).map(|plan| plan.end);
        end.map_or(self.next, |end| end.min(self.next))
    }

    /// Makes the next flush send a message even without new entries, so that the follower learns the decided index.
    pub(super) const fn announce(&mut self) {
        self.poke = true;
    }

    /// Whether a Sync is under way.
    pub(super) const fn syncs(&self) -> bool {
        self.plan.is_some()
    }
}
