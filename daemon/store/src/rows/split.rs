//! Divides the rows of a partition by slot.

use haystack_instrument::mutation::mutate;
use haystack_wire::ids::{GroupId, LogIndex, Slot};
use haystack_wire::layout::size::Size;
use haystack_wire::rng::Rng;

use super::{Rows, mutations};
use crate::caches::{Caches, Weight};
use crate::digest::Digest;
use crate::overlays::Overlays;
use crate::split_tree::SplitTree;
use crate::stats::StoreStats;
use crate::tables::Table;

/// The maximum number of places that a sample reads in one tree.
const STRATA_MAX: u64 = 1024;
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
            let views = self.trees.get(table).views();
            let sample: Vec<_> = views.flat_map(|view| view.sample(STRATA_MAX, rng)).collect();
            let step =
                1 + sample.iter().map(|(record, _)| record.key.len()).sum::<usize>() / HASHED_BYTES_MAX;
            for (record, count) in sample.into_iter().step_by(step) {
                let weight = match table {
                    _ if has_caches && self.is_evictable(&record.key) => continue,
                    Some(Table::Heads) if has_caches => Weight::of_collection(&self.trees, &record.key),
                    Some(Table::Rows) => {
                        Weight::of_rows(Size::of_record(record.key.len(), record.value.len()))
                    }
                    _ => Weight::of_record(&record.key, Some(record.value.len())),
                };
                // The garbage of a displaced collection may lie in a slot of another partition.
                let slot = self.trees.get(table).tree.slot(&record.key).clamp(self.first, self.last);
                slots.push((slot, self.memory_of(weight.times(step as i64 * count as i64))));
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
        self.trees.iter().map(SplitTree::split_cost).sum()
    }

    /// The units of work that this store has spent on splits so far.
    pub fn split_work(&self) -> u64 {
        self.trees.iter().map(SplitTree::split_work).sum()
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
        let mut moved = Digest::NOTHING;
        let mut trees = self.trees.map(|tree| {
            let (tree, digest) = tree.split(at, new);
            moved = moved.with(digest);
            tree
        });
        self.digest = self.digest.with_slots(self.group, old, (self.first, last)).without(moved);
        mutate!(self.limits, SplitDropsHistory => mutations::drop_history(self, new, &mut trees, &mut moved));
        let tombstones = self.tombstones.divide(&trees);
        mutate!(self.limits, SplitDropsTombstones => let tombstones = crate::tombstones::Tombstones::default());
        let named_locks = self.named_locks.divide(at);
        mutate!(self.limits, SplitForgetsLocks => let named_locks = crate::named_locks::NamedLocks::default());
        let mut half = Self {
            group: new,
            first: at,
            last: self.last,
            limits: self.limits,
            applied: index + 1,
            clock: self.clock,
            origin: self.origin,
            trees,
            tombstones,
            named_locks,
            reservations: self.reservations.clone(),
            tears: self.tears.clone(),
            digest: Digest::new(new, at, self.last).with(moved),
            overlays: Overlays::default(),
            stats: StoreStats::default(),
            work: 0,
            long_entry: None,
            journal: None,
            caches: self.caches.as_ref().map(|caches| Caches::new(&caches.rulebook)),
        };
        // Both halves must count their keys again. A hash does not tell a key's slot, so both keep all reads.
        if let (Some(caches), Some(of_half)) = (&mut self.caches, &mut half.caches) {
            of_half.recency = caches.recency.clone();
            // The parent may still be catching up.
            of_half.recency.repeat_catch_up();
            caches.tally = Caches::new(&caches.rulebook).tally;
        }
        self.last = last;
        self.reservations.shrink_to(self.slots());
        half.reservations.shrink_to(half.slots());
        Some(half)
    }
}
