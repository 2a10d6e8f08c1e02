//! Splits a partition's store in two.
//!
//! Every replica splits its own store at the same log position, so no data crosses the network. Replies stay correct
//! whichever half a client asks:
//!
//! - A cached reply moves with its key's slot. A retry at the old group gets `WrongGroup`, which says only that the
//!   retry had no effect. The new group has the original reply.
//! - Both halves get every session, since its operations may concern either half. Each copy's window advances with the
//!   requests that it receives. A client closes the original, and the other copy expires when idle.
//! - A session that the old group opens later is unknown to the new group. None of its operations can have applied to
//!   the moved slots, so `SessionExpired` is correct.
//!
//! The new group's log continues after the split position, so the versions and sessions that it inherits have lower
//! indexes than those that it creates. A split discards a frozen snapshot, whose records would otherwise be stored
//! twice.

use haystack_wire::ids::{GroupId, LogIndex, Slot};

use super::digest::{Digest, KeyHash};
use super::overlays::Overlays;
use super::records::Records;
use super::tables::Table;
use super::tree::Shape;
use super::{Store, StoreStats};
use crate::mutation::mutated;

impl Store {
    /// Prepares a split at `at` into group `new`, and returns whether the preparation is complete. Each scanned record
    /// and each moved KiB uses one unit of `budget`. An unprepared split is equally correct, but does all the work at once.
    ///
    /// Preparation is local and does not affect the replicated state.
    pub fn prepare_split(&mut self, at: Slot, new: GroupId, budget: usize) -> bool {
        !self.can_split(at, new) || self.all_records_mut().all(|rows| rows.gather(at, new, budget))
    }

    /// Undoes about `budget` units of [`Self::prepare_split`], and returns whether nothing is left to undo.
    pub fn abandon_split(&mut self, budget: usize) -> bool {
        self.all_records_mut().all(|rows| rows.scatter(budget))
    }

    /// Whether [`Self::divide`] would have no records left to move.
    pub fn is_split_prepared(&self, at: Slot, new: GroupId) -> bool {
        !self.can_split(at, new) || self.all_records().all(|rows| rows.is_gathered(at))
    }

    /// The most units of work that preparing a split can take.
    pub fn split_cost(&self) -> u64 {
        self.all_records().map(Records::split_cost).sum()
    }

    /// The units of work that this store has spent on splits so far.
    pub fn split_work(&self) -> u64 {
        self.all_records().map(Records::split_work).sum()
    }

    /// The number of records and table rows.
    pub(super) fn rows(&self) -> u64 {
        self.all_records().map(Records::len).sum()
    }

    fn all_records(&self) -> impl Iterator<Item = &Records> {
        [&self.records].into_iter().chain(&*self.tables)
    }

    fn all_records_mut(&mut self) -> impl Iterator<Item = &mut Records> {
        [&mut self.records].into_iter().chain(&mut *self.tables)
    }

    pub(super) fn can_split(&self, at: Slot, new: GroupId) -> bool {
        self.first < at && at <= self.last && new > self.group
    }

    /// Moves the slots from `at` on to group `new` and returns its store. `index` is the split's log position, after
    /// which the new group's log begins. Returns `None` unless `at` is inside this group's range and `new` is a higher
    /// group ID.
    pub fn divide(&mut self, index: LogIndex, at: Slot, new: GroupId) -> Option<Self> {
        if !self.can_split(at, new) {
            return None;
        }
        self.stats.splits += 1;
        self.overlays.discard_all();
        let (old, last) = ((self.first, self.last), Slot(at.0 - 1));
        let (records, mut moved) = self.records.split(at, new);
        let mut tables = Box::new(self.tables.each_mut().map(|rows| {
            let (rows, digest) = rows.split(at, new);
            moved = moved.with(digest);
            rows
        }));
        self.digest = self.digest.with_slots(self.group, old, (self.first, last)).without(moved);
        if mutated!(self.limits, SplitDropsHistory) {
            let mut history = Table::History.empty(new, Shape::DEFAULT, &self.limits);
            core::mem::swap(&mut history, &mut tables[Table::History as usize]);
            history
                .iter(None)
                .for_each(|row| moved.remove_record(KeyHash::new(row.key), row.value, row.version));
        }
        let mut store = Self {
            group: new,
            first: at,
            last: self.last,
            limits: self.limits,
            applied: index + 1,
            records,
            sessions: self.sessions.split(at, new),
            clock: self.clock,
            tables,
            next_collection: self.next_collection,
            freed_at_once: 0,
            reserved: 0,
            subscriptions: Box::new(self.subscriptions.split(at)),
            removals: self.removals.clone(),
            edits: None,
            last_change: (LogIndex::ZERO, 0),
            digest: Digest::new(new, at, self.last).with(moved),
            overlays: Overlays::default(),
            stats: StoreStats::default(),
        };
        self.last = last;
        self.removals.shrink_to(self.slots());
        store.removals.shrink_to(store.slots());
        self.count_reserved();
        store.count_reserved();
        self.settle_collections();
        store.settle_collections();
        Some(store)
    }
}
