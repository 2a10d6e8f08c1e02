//! Applies edits. Every edit has a defined result, even one that a leader would refuse.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::message::data::Change;
use haystack_wire::message::rows::{Base, Edit, Head, Index, RowState, Type};
use haystack_wire::slot::slot_of;

use super::garbage::cost;
use super::{Collection, CollectionId, PREFETCHED_ROWS};
use crate::mutation::mutated;
use crate::store::Store;
use crate::store::tables::Table;

/// An edit frees this many times as much garbage as it adds rows, so that freeing always keeps up.
const FREED_PER_ADDED: u64 = 2;

impl Store {
    /// Applies an edit to the key's head and rows. [`Self::move_collections`] must have run for the transaction.
    pub(in crate::store) fn edit(&mut self, key: &[u8], edit: &Edit) {
        let kept = self.collection(key).filter(|old| edit.base != Base::Empty && old.head.kind == edit.kind);
        let mut collection = kept.unwrap_or_else(|| {
            self.retire(key);
            self.create(key, edit.kind)
        });
        let before = cost(collection.rows(), collection.head.bytes);
        self.stats.rows_changed += edit.rows.len() as u64;
        let mut keys = Vec::new();
        for rows in edit.rows.chunks(PREFETCHED_ROWS) {
            keys.clear();
            keys.extend(rows.iter().map(|row| collection.id.row_key(row.index, &row.subkey)));
            // Lists and streams change at their ends, which are in the CPU cache already.
            if !matches!(edit.kind, Type::List | Type::Stream) {
                self.prefetch_rows(&keys);
            }
            keys.iter().zip(rows).for_each(|(key, row)| self.edit_row(&mut collection.head, key, row));
        }
        collection.head.metadata = edit.metadata.clone();
        self.set_row(Some(Table::Heads), key, Some(&collection.encode()));
        self.free_garbage(
            FREED_PER_ADDED * cost(collection.rows(), collection.head.bytes).saturating_sub(before),
        );
    }

    fn create(&mut self, key: &[u8], kind: Type) -> Collection {
        let number =
            if mutated!(self.limits, CollectionIdReused) { self.collections() } else { self.next_collection };
        self.next_collection += 1;
        Collection {
            id: CollectionId { slot: slot_of(key), number },
            head: Head { kind, metadata: Bytes::new(), names: 0, order: 0, bytes: 0 },
        }
    }

    fn edit_row(&mut self, head: &mut Head, key: &[u8], RowState { index, subkey, value }: &RowState) {
        let old = self.replace_row(Some(Table::Rows), key, value.as_deref()).map(|(_, len)| len);
        let count = if *index == Index::Names { &mut head.names } else { &mut head.order };
        let bytes = |len: Option<usize>| len.map_or(0, |len| (subkey.len() + len) as u64);
        *count = (*count + u64::from(value.is_some())).saturating_sub(old.is_some().into());
        head.bytes = (head.bytes + bytes(value.as_ref().map(Bytes::len))).saturating_sub(bytes(old));
        if mutated!(self.limits, StaleSubtreeCount) && old.is_some() && value.is_none() {
            self.tables[Table::Rows as usize].miscount(key);
        }
    }

    /// Gives each key whose edit has a [`Base::Moved`] the head of its source, before any of the changes is applied. The
    /// key gets no head if the move is invalid.
    pub(in crate::store) fn move_collections<'c>(
        &mut self,
        changes: impl Iterator<Item = (&'c Bytes, &'c Change)> + Clone,
    ) {
        // A source that is not replaced would lose its rows and keep its version.
        let replaced: BTreeSet<&Bytes> =
            changes.clone().filter(|(_, change)| change.replaces_rows()).map(|(key, _)| key).collect();
        // All heads are detached first, since a target may be the source of another move.
        let mut moves = Vec::new();
        for (key, source) in changes.filter_map(|(key, change)| Some((key, change.moved_from()?))) {
            let moved = self
                .collection(source)
                .filter(|moved| moved.id.slot == slot_of(key) && replaced.contains(source));
            if moved.is_some() {
                self.set_row(Some(Table::Heads), source, None);
            }
            moves.push((key, moved));
        }
        for (key, moved) in moves {
            self.retire(key);
            self.set_row(Some(Table::Heads), key, moved.map(|moved| moved.encode()).as_deref());
        }
    }
}
