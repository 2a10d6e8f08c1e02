//! Frees the rows of deleted collections in bounded steps. These constants affect the replicated state, so changing one
//! needs a new feature level.

use super::{CollectionId, RowKey};
use crate::store::Store;
use crate::store::tables::Table;

/// Freeing this many bytes costs as much as freeing one row.
const BYTES_PER_ROW: u64 = 512;
/// The highest [`cost`] of a collection that is freed by the entry that deletes it.
const AT_ONCE_MAX: u64 = 256;
/// The highest total [`cost`] of the collections that one entry frees in that way.
const AT_ONCE_PER_ENTRY_MAX: u64 = 4096;
/// The rows that a tick frees in place of one expired key.
const ROWS_PER_KEY: u64 = 8;

/// The work of freeing rows, in units of one short row.
pub(super) const fn cost(rows: u64, bytes: u64) -> u64 {
    rows + bytes / BYTES_PER_ROW
}

impl Store {
    /// How many deleted collections still have rows.
    pub fn garbage(&self) -> u64 {
        self.table(Table::Garbage).len()
    }

    /// Whether a leader should propose ticks that free garbage. While a frozen state needs the rows, freeing would only
    /// move them to its overlay.
    pub fn can_free_garbage(&self) -> bool {
        let next = || self.table(Table::Garbage).iter(None).next();
        self.garbage() > 0
            && !self
                .overlays
                .backups
                .iter()
                .any(|backup| next().is_some_and(|row| backup.needs_garbage(&row)))
            && self.overlay_bytes() <= self.limits.overlay / 4
    }

    pub(super) fn garbage_ids(&self) -> impl Iterator<Item = CollectionId> {
        self.table(Table::Garbage).iter(None).filter_map(|row| Some(CollectionId::split_row_key(row.key)?.0))
    }

    /// Removes the key's head, if it has one, in a time that does not depend on the number of rows.
    #[inline(never)]
    pub(in crate::store) fn retire(&mut self, key: &[u8]) {
        let Some(collection) = self.collection(key) else { return };
        self.set_row(Some(Table::Heads), key, None);
        let cost = cost(collection.rows(), collection.head.bytes);
        if cost <= AT_ONCE_MAX && self.freed_at_once + cost <= AT_ONCE_PER_ENTRY_MAX {
            self.freed_at_once += cost;
            self.free_rows(collection.id, u64::MAX);
        } else {
            self.set_row(Some(Table::Garbage), &collection.id.first_key(), Some(&[]));
        }
    }

    /// Frees garbage with the budget that a tick has for this many expired keys.
    pub(in crate::store) fn free_garbage_for_keys(&mut self, keys: usize) {
        self.free_garbage(keys as u64 * ROWS_PER_KEY);
    }

    /// Frees garbage up to a [`cost`] of about `budget`.
    pub(super) fn free_garbage(&mut self, mut budget: u64) {
        while budget > 0 && self.garbage() > 0 {
            let Some(id) = self.garbage_ids().next() else { return };
            if let Some(row) = self.tables[Table::Garbage as usize].get(&id.first_key()) {
                self.overlays.backups.iter_mut().for_each(|backup| backup.skip_old_garbage(id, &row));
            }
            self.overlays.set_freeing_garbage(true);
            budget = self.free_rows(id, budget);
            self.overlays.set_freeing_garbage(false);
            if self.rows_with_id(id).next().is_none() {
                self.set_row(Some(Table::Garbage), &id.first_key(), None);
            }
        }
    }

    /// Removes a collection's first rows, and returns what is left of the budget.
    fn free_rows(&mut self, id: CollectionId, mut budget: u64) -> u64 {
        let mut keys = Vec::new();
        for row in self.rows_with_id(id) {
            keys.push(RowKey::from_slice(row.key));
            budget = budget.saturating_sub(cost(1, row.size() as u64));
            if budget == 0 {
                break;
            }
        }
        self.stats.rows_changed += keys.len() as u64;
        for key in keys {
            self.set_row(Some(Table::Rows), &key, None);
        }
        budget
    }
}
