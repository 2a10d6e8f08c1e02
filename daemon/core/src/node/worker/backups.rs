//! Bounds the memory that the frozen states of backups take on this node.

use std::collections::BTreeMap;

use haystack_wire::message::backup::Loss;
use slog::warn;

use super::Worker;
use crate::group::Group;

impl Worker {
    /// Whether any replica keeps a frozen state for a backup.
    pub(in crate::node) fn has_backup(&self) -> bool {
        self.groups().filter_map(Group::store).any(|store| store.overlays().backups().next().is_some())
    }

    /// Accounts for `bytes` of backup growth, and aborts the largest backups until the rest fit the memory budget.
    /// Client writes are never refused to keep a backup alive.
    #[cold]
    pub(super) fn handle_backup_growth(&mut self, bytes: u64) {
        let budget = self.config.backup_budget().min(self.allowances.readers);
        self.backup_bytes += bytes;
        if self.backup_bytes <= budget {
            return;
        }
        let mut sizes: BTreeMap<u64, u64> = BTreeMap::new();
        for group in self.groups.values_mut() {
            // Reset the group's growth counter: this recount already includes growth that has not been flushed yet.
            group.take_backup_growth();
            for (backup, bytes) in group.store().into_iter().flat_map(|store| store.overlays().backups()) {
                *sizes.entry(backup).or_default() += bytes;
            }
        }
        self.backup_bytes = sizes.values().sum();
        while self.backup_bytes > budget
            && let Some((&backup, &bytes)) = sizes.iter().max_by_key(|(_, bytes)| **bytes)
        {
            warn!(self.log, "point-in-time backup dropped: keys are overwritten faster than it reads them";
                "bytes" => bytes, "budget_bytes" => budget, "remedy" => "back up at a quieter time, or raise memory_limit");
            sizes.remove(&backup);
            self.backup_bytes -= bytes;
            for (id, group) in self.groups.iter_mut() {
                group.end_backup(backup, Loss::Overrun);
                self.dirty.insert(*id);
            }
        }
    }
}
