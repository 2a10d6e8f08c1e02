//! SWIM's timer queue.

use std::collections::BTreeSet;

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;

/// The kinds of SWIM timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Probe,
    Gossip,
    Digest,
    Resync,
    Ask,
    Announce,
    Join,
    Names,
    Leave,
    Flight(u64),
    Suspicion(NodeId),
}

impl Timer {
    /// Whether this timer treats a peer's silence as failure.
    fn judges(self) -> bool {
        matches!(self, Self::Flight(_) | Self::Suspicion(_))
    }
}

#[derive(Default)]
pub(super) struct Timers(BTreeSet<(Instant, Timer)>);

impl Timers {
    pub(super) fn first(&self) -> Option<Instant> {
        self.0.first().map(|(due, _)| *due)
    }

    pub(super) fn set(&mut self, due: Instant, timer: Timer) {
        self.0.insert((due, timer));
    }

    pub(super) fn cancel(&mut self, due: Instant, timer: Timer) {
        self.0.remove(&(due, timer));
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn due(&mut self, now: Instant) -> Option<Timer> {
        if self.first()? > now {
            return None;
        }
        self.0.pop_first().map(|(_, timer)| timer)
    }

    /// Postpones the probe and suspicion timers after a local stall, since replies may still be unread. Returns the new
    /// due time of each suspicion timer.
    pub(super) fn postpone(&mut self, by: core::time::Duration) -> Vec<(NodeId, Instant)> {
        let (judging, rest): (BTreeSet<_>, _) = self.0.iter().copied().partition(|(_, timer)| timer.judges());
        self.0 = rest;
        let mut suspicions = Vec::new();
        for (due, timer) in judging {
            self.set(due + by, timer);
            if let Timer::Suspicion(node) = timer {
                suspicions.push((node, due + by));
            }
        }
        suspicions
    }
}
