//! Measures what the node holds, and keeps its shares of the daemon's budget at that size
//! (docs/internals/memory.md#replication).

use haystack_memory::{Budget, Share, Use};

use super::Worker;
use crate::group::Group;
use crate::storage::Journal;

/// The node measures itself whenever its replicas have changed by its guaranteed memory divided by this number.
const STEPS: u64 = 64;

#[derive(Debug)]
pub(super) struct Shares {
    records: Share,
    replication: Share,
    /// The bytes of links and downloads, which the worker does not own.
    external: u64,
    /// The bytes by which replicas have changed since the last measurement.
    drift: u64,
    step: u64,
}

impl Shares {
    pub(super) fn new(budget: &Budget) -> Self {
        Self {
            records: budget.share(Use::Records),
            replication: budget.share(Use::Replication),
            external: 0,
            drift: 0,
            step: budget.guaranteed(Use::Replication) / STEPS,
        }
    }

    /// Accounts for a change of `bytes`, and returns whether a measurement is due.
    #[inline]
    pub(super) const fn note_change(&mut self, bytes: u64) -> bool {
        self.drift += bytes;
        self.drift > self.step
    }
}

impl Worker {
    /// Records the bytes that the node's other components hold.
    pub(in crate::node) const fn note_external_memory(&mut self, bytes: u64) {
        self.shares.external = bytes;
    }

    /// Sets the shares to what the node holds, and returns the bytes that it holds beside its records.
    pub(super) fn update_shares(&mut self) -> u64 {
        let records = self.groups().map(|group| group.stored_bytes() + group.feed_bytes()).sum();
        let held = self.groups().map(Group::replication_bytes).sum::<u64>()
            + self.journal().map_or(0, Journal::memory)
            + (self.throttle.bytes() + self.long_writes.bytes() + self.forwards.bytes()) as u64
            + self.shares.external;
        self.shares.records.set(records);
        self.shares.replication.set(held);
        self.shares.drift = 0;
        held
    }
}
