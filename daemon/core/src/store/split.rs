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

/// Maximum records scanned per call of [`Store::prepare_split`]; fewer if they are large.
const PREPARE_LIMIT: usize = 4 * 1024;

impl Store {
    /// Does 1 to 2 ms of preparation for a split at `at` into group `new`, and returns whether it is complete. A
    /// million records need a few hundred calls. An unprepared split is equally correct, but does all the work at once.
    ///
    /// Preparation is local and does not affect the replicated state, so it is harmless if the split never happens.
    pub fn prepare_split(&mut self, at: Slot, new: GroupId) -> bool {
        !self.can_split(at, new)
            || self.records.gather(at, new, PREPARE_LIMIT)
                && self.tables.iter_mut().all(|rows| rows.len() == 0 || rows.gather(at, new, PREPARE_LIMIT))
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
        self.overlays = Overlays::default();
        let (old, last) = ((self.first, self.last), Slot(at.0 - 1));
        let (records, mut moved) = self.records.split(at, new);
        let mut tables = Box::new(self.tables.each_mut().map(|rows| {
            let (rows, digest) = rows.split(at, new);
            moved = moved.with(digest);
            rows
        }));
        self.digest = self.digest.with_slots(self.group, old, (self.first, last)).without(moved);
        if mutated!(self.limits, SplitDropsHistory) {
            let mut history = Records::new(new, Shape::DEFAULT).with_prefix(Table::History.prefix());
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
            reserved: 0,
            subscriptions: Box::new(self.subscriptions.split(at)),
            removals: self.removals.clone(),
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
        Some(store)
    }
}
