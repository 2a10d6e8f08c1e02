//! Frees the rows of deleted collections in bounded steps. These constants affect the replicated state, so changing one
//! needs a new feature level.
//!
//! The entry that deletes a small collection frees it at once. A larger one becomes *garbage* in constant time, and later
//! ticks and edits free it. Ticks pause while a backup may still read the rows, or while the leader holds many old values
//! for frozen states, unless writes need the memory (`keyspace/discarded.rs`).

use super::{Collections, Editor};
use crate::layout::CollectionId;
use crate::rows::Rows;
use crate::tables::Table;

/// Freeing this many bytes costs as much as freeing one row.
const BYTES_PER_ROW: u64 = 512;
/// The highest [`cost`] of a collection that is freed by the entry that deletes it.
const AT_ONCE_MAX: u64 = 256;
/// The highest total [`cost`] of the collections that one entry frees in that way.
const AT_ONCE_PER_ENTRY_MAX: u64 = 4096;
/// An entry that deletes no more collections than this never reaches that total.
pub(crate) const AT_ONCE_COLLECTIONS_MIN: usize = (AT_ONCE_PER_ENTRY_MAX / AT_ONCE_MAX) as usize;
/// The rows that a tick frees in place of one expired key.
const ROWS_PER_KEY: u64 = 8;

/// The work of freeing rows, in units of one short row.
pub(super) const fn cost(rows: u64, bytes: u64) -> u64 {
    rows + bytes / BYTES_PER_ROW
}

impl Collections<'_> {
    /// Whether deleting a key would only add to garbage that cannot be freed now.
    pub(crate) fn is_pinned_once_deleted(self, key: &[u8]) -> bool {
        self.garbage() > 0
            && !self.can_free_garbage()
            && self.get(key).is_some_and(|it| cost(it.rows(), it.head.bytes) > AT_ONCE_MAX)
    }
}

impl Editor {
    /// Removes the key's head, if it has one, in a time that does not depend on the number of rows.
    #[inline(never)]
    pub(crate) fn retire(&mut self, rows: &mut Rows, key: &[u8]) {
        let Some(collection) = Collections(rows).get(key) else { return };
        Self::detach(rows, key, &collection);
        if collection.is_displaced {
            // Garbage has no key, so the rows follow the slot of their ID again, as their row of `Table::Garbage` does.
            rows.trees.tree_mut(Some(Table::Rows)).assign(collection.id, collection.id.slot);
        }
        let cost = cost(collection.rows(), collection.head.bytes);
        if cost <= AT_ONCE_MAX && self.freed_at_once + cost <= AT_ONCE_PER_ENTRY_MAX {
            self.freed_at_once += cost;
            Self::free_rows(rows, collection.id, u64::MAX);
        } else {
            rows.set_row(Table::Garbage, &collection.id.first_key(), Some(&[]));
        }
    }

    /// Frees garbage with the budget that a tick has for this many expired keys.
    pub(crate) fn free_garbage_for_keys(rows: &mut Rows, keys: usize) {
        Self::free_garbage(rows, keys as u64 * ROWS_PER_KEY);
    }

    /// Frees garbage up to a [`cost`] of about `budget`.
    pub(super) fn free_garbage(rows: &mut Rows, mut budget: u64) {
        while budget > 0 && Collections(rows).garbage() > 0 {
            let Some(id) = Collections(rows).garbage_ids().next() else { return };
            if let Some(row) = rows.trees.table(Table::Garbage).get(&id.first_key()) {
                rows.overlays.backups.iter_mut().for_each(|backup| backup.skip_old_garbage(id, &row));
            }
            rows.overlays.set_freeing_garbage(true);
            budget = Self::free_rows(rows, id, budget);
            rows.overlays.set_freeing_garbage(false);
            if Collections(rows).rows_with_id(id).next().is_none() {
                rows.set_row(Table::Garbage, &id.first_key(), None);
            }
        }
    }

    /// Removes a collection's first rows, and returns what is left of the budget.
    fn free_rows(rows: &mut Rows, id: CollectionId, mut budget: u64) -> u64 {
        let mut count = 0;
        rows.remove_rows(&id.first_key(), |key, value| {
            let is_due = budget > 0 && id.owns(key);
            if is_due {
                budget = budget.saturating_sub(cost(1, (key.len() + value.len()) as u64));
                count += 1;
            }
            is_due
        });
        rows.stats.rows_changed += count;
        budget
    }
}
