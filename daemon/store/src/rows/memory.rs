//! What the rows count towards the memory limit.
//!
//! | Size | Definition | Used for |
//! |---|---|---|
//! | Counted | The bytes in the tree's blocks, and 56 more for each block. At most the unpacked size | `memory_limit`, status, placement and splits |
//! | Unpacked | Keys and values, and 34 more bytes for each record | The growth that admission expects, disk space, and the limits of the watch history and the feeds |
//! | Estimated | A model of the blocks (`wire/src/layout/size/estimate.rs`) | `restore`, `MEMORY USAGE` and the list of the largest keys |
//!
//! The counted size depends on the order of writes, so it differs between replicas, and no replicated state may depend on
//! it. The size of a database or a cache is its unpacked size, less the mean saving per record that packing achieves in
//! its trees.
//!
//! A leader estimates a peer's replicas from its own, and corrects that by the saving that the peer reports.

use super::Rows;
use crate::caches::{Load, Weight};
use crate::tables::Table;

impl Rows {
    /// The memory of the user's records, with their deadlines and the heads of their collections.
    #[inline]
    pub(crate) fn memory_of_keys(&self) -> u64 {
        self.records().tree.memory()
    }

    /// The memory of [separate](Table::SEPARATE) tables.
    #[inline]
    pub(crate) fn memory_of_tables<const N: usize>(&self, tables: [Table; N]) -> u64 {
        tables.iter().map(|table| self.table(*table).tree.memory()).sum()
    }

    /// The memory of the set of named locks, which the memory limit does not count.
    pub const fn named_lock_bytes(&self) -> u64 {
        self.named_locks.bytes()
    }

    /// The memory that packing saves, as far as it is counted.
    pub(crate) fn saved_memory(&self) -> u64 {
        let counted = self.trees.iter().filter(|tree| !core::ptr::eq(*tree, self.table(Table::Feeds).tree));
        counted.map(|tree| tree.size().unpacked() - tree.memory()).sum()
    }

    /// Estimates the memory of some keys. Keys share their blocks, so each record is credited with the mean saving of its tree.
    pub(crate) fn memory_of(&self, Weight { records, rows, schedule, .. }: Weight) -> u64 {
        let share = |(table, load): (Option<Table>, Load)| {
            let tree = self.trees.get(table).tree;
            let whole = Load::of(tree.size());
            let memory = i128::from(tree.memory());
            let unpacked = i128::from(load.unpacked);
            let saved = (i128::from(whole.unpacked) - memory) * i128::from(load.records)
                / i128::from(whole.records.max(1));
            // Short keys among long ones save less than the mean, and must not seem to take no memory.
            let least = unpacked * memory / i128::from(whole.unpacked.max(1)) / 4 + 1;
            (unpacked - saved).max(least).min(memory) as u64
        };
        let parts = [(None, records), (Some(Table::Rows), rows), (Some(Table::Schedule), schedule)];
        parts.into_iter().filter(|(_, load)| load.unpacked > 0).map(share).sum()
    }
}
