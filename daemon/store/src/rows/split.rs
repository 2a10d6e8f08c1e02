//! Divides the rows of a partition by slot.

use haystack_instrument::mutation::mutated;
use haystack_wire::ids::{GroupId, LogIndex, Slot};
use haystack_wire::rng::Rng;

use super::Rows;
use crate::caches::{Caches, Weight};
use crate::digest::{Digest, KeyHash};
use crate::limits::RECORD_OVERHEAD;
use crate::overlays::Overlays;
use crate::records::{Records, SlotRule};
use crate::stats::StoreStats;
use crate::tables::{Table, Trees};
use crate::tree::Shape;

/// The maximum number of leaves that a sample reads in one tree.
const LEAVES_MAX: usize = 1024;
/// A sample hashes about this many bytes of keys at most.
const HASHED_BYTES_MAX: usize = 1 << 20;

impl Rows {
    /// The slots of a random sample of the protected records and rows, each with the bytes that it stands for.
    pub fn sample_slots(&self, rng: &mut Rng) -> Vec<(Slot, u64)> {
        let has_caches = self.evictable_record_bytes() > 0;
        let mut slots = Vec::new();
        // A row does not name its key, so with caches each head stands for its rows.
        for table in [None, Some(Table::Heads)].into_iter().chain((!has_caches).then_some(Some(Table::Rows)))
        {
            let records = table.map_or(self.records(), |table| self.table(table));
            let rule = table.map_or(SlotRule::UserKeyAt(0), Table::slot_rule);
            let sample: Vec<_> = records.trees().flat_map(|tree| tree.sample(LEAVES_MAX, rng)).collect();
            let step =
                1 + sample.iter().map(|(record, _)| record.key.len()).sum::<usize>() / HASHED_BYTES_MAX;
            for (record, count) in sample.into_iter().step_by(step) {
                let bytes = match table {
                    _ if has_caches && self.is_evictable(record.key) => continue,
                    Some(Table::Heads) if has_caches => {
                        Weight::of_collection(&self.trees, record.key).bytes()
                    }
                    _ => record.size() as u64 + RECORD_OVERHEAD,
                };
                slots.push((rule.slot(record.key), step as u64 * count * bytes));
            }
        }
        slots
    }

    /// Prepares a split at `at` into group `new`, and returns whether the preparation is complete. Each scanned record
    /// and each moved KiB uses one unit of `budget`. An unprepared split is equally correct, but does all the work at once.
    ///
    /// Preparation is local and does not affect the replicated state.
    pub fn prepare_split(&mut self, at: Slot, new: GroupId, budget: usize) -> bool {
        !self.can_split(at, new) || self.trees.iter_mut().all(|rows| rows.gather(at, new, budget))
    }

    /// Undoes about `budget` units of [`Self::prepare_split`], and returns whether nothing is left to undo.
    pub fn abandon_split(&mut self, budget: usize) -> bool {
        self.trees.iter_mut().all(|rows| rows.scatter(budget))
    }

    /// Whether a split would have no records left to move.
    pub fn is_split_prepared(&self, at: Slot, new: GroupId) -> bool {
        !self.can_split(at, new) || self.trees.iter().all(|rows| rows.is_gathered(at))
    }

    /// The most units of work that preparing a split can take.
    pub fn split_cost(&self) -> u64 {
        self.trees.iter().map(Records::split_cost).sum()
    }

    /// The units of work that this store has spent on splits so far.
    pub fn split_work(&self) -> u64 {
        self.trees.iter().map(Records::split_work).sum()
    }

    pub(crate) fn can_split(&self, at: Slot, new: GroupId) -> bool {
        self.first < at && at <= self.last && new > self.group
    }

    /// Takes the rows of the slots from `at` on, for group `new`, by the entry at `index`. `None` if the split is invalid.
    pub(crate) fn divide(&mut self, index: LogIndex, at: Slot, new: GroupId) -> Option<Self> {
        if !self.can_split(at, new) {
            return None;
        }
        self.stats.splits += 1;
        self.overlays.discard_all();
        let old = (self.first, self.last);
        let last = Slot(at.0 - 1);
        let (records, mut moved) = self.trees.records.split(at, new);
        let mut tables = Box::new(self.trees.tables.each_mut().map(|rows| {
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
                .for_each(|row| moved.remove_record(KeyHash::new(row.key), row.fingerprint(), row.version));
        }
        let mut half = Self {
            group: new,
            first: at,
            last: self.last,
            limits: self.limits,
            applied: index + 1,
            clock: self.clock,
            trees: Trees { records, tables },
            removals: self.removals.clone(),
            digest: Digest::new(new, at, self.last).with(moved),
            overlays: Overlays::default(),
            stats: StoreStats::default(),
            long_entry: None,
            journal: None,
            caches: self.caches.as_ref().map(|caches| Caches::new(&caches.rulebook)),
        };
        // Both halves must count their keys again.
        if let Some(caches) = &mut self.caches {
            caches.tally = Caches::new(&caches.rulebook).tally;
        }
        self.last = last;
        self.removals.shrink_to(self.slots());
        half.removals.shrink_to(half.slots());
        Some(half)
    }
}
