//! Measures what the node holds, and keeps its shares of the daemon's budget at that size
//! (daemon/core/src/node/worker/allowances.rs).

use std::time::Duration;

use haystack_memory::{Budget, Share, Use};
use haystack_wire::Instant;

use super::Worker;
use crate::group::Group;
use crate::storage::Journal;
use crate::store::Store;

/// The node measures itself whenever its replicas have changed by its guaranteed memory divided by this number.
const STEPS: u64 = 64;
/// The node keeps to its guarantee for this long after the budget has refused another holder.
const YIELD_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(in crate::node) struct Shares {
    budget: Budget,
    records: Share,
    passing: Share,
    replication: Share,
    /// The bytes of links and downloads, which the worker does not own.
    external: u64,
    /// The bytes by which replicas have changed since the last measurement.
    drift: u64,
    step: u64,
    /// The budget's count of refusals at the last tick.
    refusals: u64,
    yields_until: Option<Instant>,
}

impl Shares {
    pub(super) fn new(budget: &Budget) -> Self {
        Self {
            budget: budget.clone(),
            records: budget.share(Use::Records),
            passing: budget.passing_share(),
            replication: budget.share(Use::Replication),
            external: 0,
            drift: 0,
            step: budget.guaranteed(Use::Replication) / STEPS,
            refusals: 0,
            yields_until: None,
        }
    }

    /// The bytes that the node may hold beside its records: its guarantee, and half of what no other holder uses. The
    /// other half lets most large commands start without waiting for the node to shrink.
    pub(super) fn allowance(&self) -> u64 {
        let guaranteed = self.budget.guaranteed(Use::Replication);
        let reachable = self.replication.bytes() + self.budget.available(Use::Replication);
        let unused = reachable.saturating_sub(self.budget.deficit() + guaranteed);
        guaranteed + if self.yields_until.is_some() { 0 } else { unused / 2 }
    }

    pub(super) fn handle_tick(&mut self, now: Instant) {
        let refusals = self.budget.refusals();
        if std::mem::replace(&mut self.refusals, refusals) != refusals {
            self.yields_until = Some(now + YIELD_TIME);
        }
        self.yields_until.take_if(|until| now >= *until);
    }

    /// Accounts for a change of `bytes`, and returns whether a measurement is due.
    #[inline]
    pub(super) const fn note_change(&mut self, bytes: u64) -> bool {
        self.drift += bytes;
        self.drift > self.step
    }

    /// Records the bytes that the node's other components hold.
    pub(in crate::node) const fn note_external(&mut self, bytes: u64) {
        self.external = bytes;
    }
}

impl Worker {
    /// The bytes of the writes that are not in a log yet.
    pub(super) fn waiting_bytes(&self) -> u64 {
        (self.throttle.bytes() + self.long_writes.bytes() + self.forwards.bytes()) as u64
    }

    /// Sets the shares to what the node holds, and returns the bytes that it holds beside its records.
    pub(super) fn update_shares(&mut self) -> u64 {
        let stored: u64 = self.groups().map(Group::stored_bytes).sum();
        let passing: u64 = self.groups().filter_map(Group::store).map(Store::passing_bytes).sum();
        let feeds: u64 = self.groups().map(Group::feed_bytes).sum();
        let held = self.groups().map(Group::replication_bytes).sum::<u64>()
            + self.journal().map_or(0, Journal::memory)
            + self.waiting_bytes()
            + self.shares.external;
        let rows = self.groups().filter_map(Group::store).map(Store::rows);
        let indexes: u64 = rows.map(|it| it.recency_bytes() + it.named_lock_bytes()).sum();
        self.shares.records.set(stored.saturating_sub(passing) + indexes);
        self.shares.passing.set(stored.min(passing) + feeds);
        self.shares.replication.set(held);
        self.shares.drift = 0;
        held
    }
}
