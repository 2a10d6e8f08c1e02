//! Applies edits. Every edit has a defined result, even one that a leader would refuse.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_instrument::mutation::mutate;
use haystack_wire::message::data::Change;
use haystack_wire::message::rows::{Base, Edit, Head, Index, RowState, Type};
use haystack_wire::slot::slot_of;

use super::garbage::cost;
use super::{Collections, Editor, PREFETCHED_ROWS};
use crate::fields::set_scheduled;
use crate::layout::{Collection, CollectionId};
use crate::rows::Rows;
use crate::rows::mutations::miscount;
use crate::tables::Table;

/// An edit frees this many times as much garbage as it adds rows, so that freeing always keeps up.
const FREED_PER_ADDED: u64 = 2;

/// How an edit gives the deadlines of fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// As clients see them.
    Visible,
    /// As they are stored. The caller moves all rows of a collection, and reschedules their target.
    Stored,
}

impl Editor {
    /// Applies an edit to the key's head and rows. [`Self::move_collections`] must have run for the transaction.
    pub(crate) fn edit(&mut self, rows: &mut Rows, key: &[u8], edit: &Edit) {
        self.edit_as(rows, key, edit, Form::Visible);
    }

    /// Like [`Self::edit`], for rows in either form.
    pub(crate) fn edit_as(&mut self, rows: &mut Rows, key: &[u8], edit: &Edit, form: Form) {
        let kept =
            Collections(rows).get(key).filter(|old| !edit.base.is_empty() && old.head.kind == edit.kind);
        let mut collection = kept.unwrap_or_else(|| {
            self.retire(rows, key);
            self.create(rows, key, edit.kind)
        });
        let before = cost(collection.rows(), collection.head.bytes);
        rows.stats.rows_changed += edit.rows.len() as u64;
        let mut has_deadlines = collection.first_deadline.is_some();
        let mut keys = Vec::new();
        for batch in edit.rows.chunks(PREFETCHED_ROWS) {
            keys.clear();
            keys.extend(batch.iter().map(|row| collection.id.row_key(row.index, &row.subkey)));
            // Lists and streams change at their ends, which are in the CPU cache already.
            if !matches!(edit.kind, Type::List | Type::Stream) && !rows.table(Table::Rows).is_sequential() {
                Collections(rows).prefetch_rows(&keys);
            }
            for (key, row) in keys.iter().zip(batch) {
                if form == Form::Stored || !has_deadlines && row.index != Index::Deadlines {
                    Self::edit_row(rows, &mut collection.head, key, row);
                } else if has_deadlines || edit.kind == Type::Hash && collection.head.order == 0 {
                    // An earlier release may have stored other rows in the second index, which would pass for deadlines.
                    self.edit_field(rows, &mut collection, key, row);
                    has_deadlines = true;
                }
            }
        }
        if has_deadlines {
            Self::reschedule(rows, key, &mut collection);
        }
        collection.head.metadata = edit.metadata.clone();
        rows.set_row(Table::Heads, key, Some(&collection.encode()));
        Self::free_garbage(
            rows,
            FREED_PER_ADDED * cost(collection.rows(), collection.head.bytes).saturating_sub(before),
        );
    }

    pub(crate) fn create(&mut self, rows: &Rows, key: &[u8], kind: Type) -> Collection {
        let number = self.next_number;
        mutate!(rows.limits, CollectionIdReused => let number = Collections(rows).count());
        self.next_number += 1;
        Collection {
            id: CollectionId { slot: slot_of(key), number },
            head: Head { kind, metadata: Bytes::new(), names: 0, order: 0, bytes: 0 },
            is_displaced: false,
            first_deadline: None,
            hidden: None,
        }
    }

    pub(crate) fn edit_row(
        rows: &mut Rows,
        head: &mut Head,
        key: &[u8],
        RowState { index, subkey, value }: &RowState,
    ) {
        let old = rows.set(Some(Table::Rows), key, value.as_ref()).map(|(_, len)| len);
        let count = if *index == Index::Names { &mut head.names } else { &mut head.order };
        let bytes = |len: Option<usize>| len.map_or(0, |len| (subkey.len() + len) as u64);
        *count = (*count + u64::from(value.is_some())).saturating_sub(old.is_some().into());
        head.bytes = (head.bytes + bytes(value.as_ref().map(Bytes::len))).saturating_sub(bytes(old));
        mutate!(rows.limits, StaleSubtreeCount if old.is_some() && value.is_none() => miscount(rows, key));
    }

    /// Gives a key without a head the collection that another key has lost.
    pub(crate) fn attach(rows: &mut Rows, key: &[u8], mut collection: Collection) {
        let slot = slot_of(key);
        collection.is_displaced = slot != collection.id.slot;
        rows.trees.tree_mut(Some(Table::Rows)).assign(collection.id, slot);
        rows.set_row(Table::Heads, key, Some(&collection.encode()));
        mutate!(rows.limits, RenameLosesSchedule => return);
        set_scheduled(rows, key, collection.first_deadline, true);
    }

    /// Takes its collection from a key, and leaves the rows as they are.
    pub(crate) fn detach(rows: &mut Rows, key: &[u8], collection: &Collection) {
        rows.set_row(Table::Heads, key, None);
        set_scheduled(rows, key, collection.first_deadline, false);
    }

    /// Gives each key whose edit has a [source](Base::source) the head of that source, if it is among the `replaced` keys.
    /// Otherwise the key gets no head.
    pub(crate) fn move_collections<'c>(
        &mut self,
        rows: &mut Rows,
        changes: impl Iterator<Item = (&'c Bytes, &'c Change)>,
        replaced: &BTreeSet<&Bytes>,
    ) {
        // All heads are detached first, since a target may be the source of another move.
        let mut moves = Vec::new();
        for (key, change) in changes {
            let Change::Edit(edit) = change else { continue };
            let Some(source) = edit.base.source() else { continue };
            let is_reachable = matches!(edit.base, Base::Adopted(_)) || slot_of(source) == slot_of(key);
            let moved = Collections(rows).get(source).filter(|_| is_reachable && replaced.contains(source));
            moved.iter().for_each(|moved| Self::detach(rows, source, moved));
            moves.push((key, moved));
        }
        for (key, moved) in moves {
            self.retire(rows, key);
            moved.into_iter().for_each(|moved| Self::attach(rows, key, moved));
        }
    }
}
