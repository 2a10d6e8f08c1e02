//! Bounds the memory that the frozen states of backups take on this node.
//!
//! Once their old values fill half of the budget, the leaders slow writes so that the readers can finish. If the values
//! exceed the budget anyway, the largest backup is dropped.

use std::collections::BTreeMap;

use haystack_wire::Instant;
use haystack_wire::message::backup::Loss;
use slog::warn;

use super::Worker;
use crate::group::Group;

/// The old values are reviewed whenever they have grown by their budget divided by this number. Fast writes could
/// otherwise fill the budget between two ticks.
const REVIEWS_PER_BUDGET: u64 = 32;

/// The bytes of the old values of all backups.
#[derive(Debug, Default)]
pub(super) struct OldValues {
    /// The size at the last review.
    counted: u64,
    /// The growth since then, without what was freed.
    grown: u64,
}

impl Worker {
    /// Whether any replica keeps a frozen state for a backup.
    pub(in crate::node) fn has_backup(&self) -> bool {
        self.groups().any(has_backup)
    }

    /// Accounts for `bytes` of backup growth.
    #[cold]
    pub(super) fn handle_backup_growth(&mut self, now: Instant, bytes: u64) {
        let budget = self.backup_budget();
        let OldValues { counted, grown } = &mut self.old_values;
        *grown += bytes;
        if *grown > budget / REVIEWS_PER_BUDGET || *counted + *grown > budget {
            self.drop_oversized_backups(budget);
            self.pace_backups(now);
        }
    }

    /// Updates the write rates that backups impose.
    pub(super) fn pace_backups(&mut self, now: Instant) {
        if self.old_values.counted + self.old_values.grown == 0 {
            return;
        }
        let budget = self.backup_budget();
        let used: u64 = self.groups().map(backup_bytes).sum();
        self.old_values = OldValues { counted: used, grown: 0 };
        // The last eighth of the budget absorbs errors of the estimate, and the writes in flight.
        let room = (used > budget / 2).then(|| (budget / 8 * 7).saturating_sub(used));
        let sources = self.groups().filter(|group| has_backup(group)).count().max(1) as u64;
        for group in self.groups.values_mut() {
            // Half of the room is shared by use, which reflects the partitions' write rates. The other half is shared
            // equally, so that a partition whose writes begin late gets some too.
            let own = u128::from(backup_bytes(group));
            let share = |room: u64| ((u128::from(room) * own / u128::from(used)) as u64 + room / sources) / 2;
            group.pace_backups(now, room.map(share));
            self.throttle.watch(group);
        }
    }

    fn backup_budget(&self) -> u64 {
        self.config.backup_budget().min(self.allowances.readers)
    }

    /// Aborts the largest backups until the rest fit the budget.
    fn drop_oversized_backups(&mut self, budget: u64) {
        let mut sizes: BTreeMap<u64, u64> = BTreeMap::new();
        for (backup, bytes) in self.groups().filter_map(Group::store).flat_map(|it| it.overlays().backups()) {
            *sizes.entry(backup).or_default() += bytes;
        }
        while sizes.values().sum::<u64>() > budget
            && let Some((&backup, &bytes)) = sizes.iter().max_by_key(|(_, bytes)| **bytes)
        {
            warn!(self.log, "point-in-time backup dropped: keys are overwritten faster than it reads them";
                "bytes" => bytes, "budget_bytes" => budget, "remedy" => "back up at a quieter time, or raise memory_limit");
            sizes.remove(&backup);
            for (id, group) in self.groups.iter_mut() {
                group.end_backup(backup, Loss::Overrun);
                self.dirty.insert(*id);
            }
        }
    }
}

fn has_backup(group: &Group) -> bool {
    group.store().is_some_and(|store| store.overlays().backups().next().is_some())
}

fn backup_bytes(group: &Group) -> u64 {
    group.store().map_or(0, |store| store.overlays().backup_bytes())
}
