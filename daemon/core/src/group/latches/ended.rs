//! Remembers recently ended latches and transactions, so that a delayed duplicate does not reserve their keys again.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use haystack_wire::Instant;

use super::writer::WriterId;

const RETENTION: Duration = Duration::from_secs(10);
/// Beyond this many IDs the oldest is forgotten. A duplicate of that request blocks its keys until it times out.
const IDS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Ended {
    ids: BTreeSet<WriterId>,
    /// The same IDs with their expiry times, oldest first.
    order: VecDeque<(Instant, WriterId)>,
}

impl Ended {
    pub(super) fn contains(&self, id: WriterId) -> bool {
        self.ids.contains(&id)
    }

    pub(super) fn insert(&mut self, now: Instant, id: WriterId) {
        if self.ids.insert(id) {
            self.order.push_back((now + RETENTION, id));
            self.expire(now);
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(&(expiry, id)) = self.order.front()
            && (expiry <= now || self.order.len() > IDS_MAX)
        {
            self.order.pop_front();
            self.ids.remove(&id);
        }
    }

    /// When the last ID expires.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.order.back().map(|(expiry, _)| *expiry)
    }
}
