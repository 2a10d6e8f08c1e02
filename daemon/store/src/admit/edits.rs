//! Validates edits of collections, and estimates their memory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::codec::VARINT_MAX;
use haystack_wire::layout::size::Size;
use haystack_wire::message::client::{Refusal, VALUE_LIMIT};
use haystack_wire::message::data::{Action, Op, TRANSACTION_BYTES_MAX, Transaction};
use haystack_wire::message::patch::{PATCHED_BYTES_MAX, Patch};
use haystack_wire::message::rows::{Base, EDITED_ROWS_MAX, Edit, ROW_BYTES_MAX, RowState};
use haystack_wire::slot::slot_of;

use super::{Admitter, bytes_of, record_bytes};
use crate::tables::Table;

/// The most memory of a row apart from its subkey and value.
const ROW_OVERHEAD: u64 = Size::of_row(VARINT_MAX / 2, 0, 0).unpacked();
/// The most bytes in a stored head apart from its metadata.
const HEAD_BYTES: u64 = 35;

fn edits(ops: &[Op]) -> impl Iterator<Item = (&Bytes, &Edit)> + Clone {
    ops.iter()
        .filter_map(|op| if let Action::Edit(edit) = &op.action { Some((&op.key, &**edit)) } else { None })
}

/// Whether each edit is the only write to its key, and each move has a source of its own that the operations replace.
fn is_well_formed(ops: &[Op]) -> bool {
    if let [op] = ops {
        return !matches!(&op.action, Action::Edit(edit) if matches!(edit.base, Base::Moved(_)));
    }
    let mut writes = BTreeMap::<&Bytes, u32>::new();
    let mut replaced = BTreeSet::new();
    for Op { key, action } in ops.iter().filter(|op| !op.action.is_read()) {
        *writes.entry(key).or_default() += 1;
        if matches!(action, Action::Put { .. } | Action::Delete)
            || matches!(action, Action::Edit(edit) if edit.base != Base::Own)
        {
            replaced.insert(key);
        }
    }
    edits(ops).all(|(key, edit)| {
        writes[key] == 1
            && match &edit.base {
                Base::Moved(source) => {
                    source != key && slot_of(source) == slot_of(key) && replaced.remove(source)
                }
                Base::Empty | Base::Own => true,
            }
    })
}

/// Whether each patch has the form that [`Patch::into_edit`] gives it, and is the only operation on its key. A read would
/// have to copy the string.
fn are_patches_well_formed(ops: &[Op]) -> bool {
    let mut patched = BTreeSet::new();
    for (key, edit) in edits(ops).filter(|(_, edit)| Patch::is(edit)) {
        if Patch::of(edit).is_none_or(|patch| *patch.into_edit() != *edit) || !patched.insert(key) {
            return false;
        }
    }
    patched.is_empty() || ops.iter().filter(|op| patched.contains(&op.key)).count() == patched.len()
}

/// The keys whose rows the transaction moves to other keys. Replacing such a key frees nothing.
pub(super) fn move_sources(transaction: &Transaction) -> BTreeSet<&Bytes> {
    let all = edits(&transaction.then).chain(edits(&transaction.otherwise));
    all.filter_map(|(_, edit)| if let Base::Moved(source) = &edit.base { Some(source) } else { None })
        .collect()
}

/// The memory of a collection without rows.
fn empty_bytes(key: &[u8], metadata: &[u8]) -> u64 {
    record_bytes(key, &[]) + record_bytes(key, metadata) + HEAD_BYTES
}

fn row_bytes(subkey: &[u8], value: Option<&[u8]>, overhead: u64) -> u64 {
    value.map_or(0, |value| (subkey.len() + value.len()) as u64 + overhead)
}

/// The most memory that an edit can add.
pub(super) fn added_by(key: &[u8], edit: &Edit) -> u64 {
    added_with(key, edit, ROW_OVERHEAD)
}

fn added_with(key: &[u8], edit: &Edit, overhead: u64) -> u64 {
    empty_bytes(key, &edit.metadata)
        + edit.rows.iter().map(|row| row_bytes(&row.subkey, row.value.as_deref(), overhead)).sum::<u64>()
}

/// The memory that storing claims takes beyond what their elements took in their queue.
pub(super) fn claim_overhead(key: &[u8], edit: &Edit) -> u64 {
    const HEADER_BYTES_MAX: u64 = 17;
    let claims = edit.rows.iter().filter(|row| row.value.is_some()).count() as u64;
    empty_bytes(key, &edit.metadata) + claims * HEADER_BYTES_MAX
}

impl Admitter<'_> {
    /// Refuses a transaction whose edits break the rules of [`Action::Edit`] or [`Base::Moved`], or are too large.
    pub(super) fn check_edits(&self, transaction: &Transaction) -> Result<(), Refusal> {
        // A row can hold a field and a value.
        let limit = ROW_BYTES_MAX - 2 * VALUE_LIMIT.saturating_sub(self.limits().value);
        for ops in [&transaction.then, &transaction.otherwise] {
            let mut rows = edits(ops).flat_map(|(_, edit)| &edit.rows);
            if rows.clone().count() > EDITED_ROWS_MAX || !is_well_formed(ops) || !are_patches_well_formed(ops)
            {
                return Err(Refusal::Malformed);
            }
            if rows.any(|row| row.value.as_ref().is_some_and(|value| value.len() > limit)) {
                return Err(Refusal::TooLarge { limit: limit as u64 });
            }
            self.check_patches(edits(ops))?;
        }
        Ok(())
    }

    /// Refuses patches that would pad, copy or hash too many bytes. These take time and memory, but no room in the entry.
    fn check_patches<'a>(&self, edits: impl Iterator<Item = (&'a Bytes, &'a Edit)>) -> Result<(), Refusal> {
        let mut padded = 0;
        let mut patched = 0;
        for (earlier, (key, patch)) in
            edits.filter_map(|(key, edit)| Some((key, Patch::of(edit)?))).enumerate()
        {
            padded += patch.growth;
            patched += self.keys.rows.records().get(key).map_or(patch.len, |stored| stored.value.len());
            let limit = if patch.growth > 0 && patch.len > self.limits().value {
                self.limits().value
            } else if padded > TRANSACTION_BYTES_MAX {
                TRANSACTION_BYTES_MAX
            } else if earlier > 0 && patched > PATCHED_BYTES_MAX {
                PATCHED_BYTES_MAX
            } else {
                continue;
            };
            return Err(Refusal::TooLarge { limit: limit as u64 });
        }
        Ok(())
    }

    /// The memory that deleting a key frees, on the scale of [`added_by`].
    pub(super) fn held_by(&self, key: &[u8]) -> u64 {
        match self.keys.collections().get(key) {
            Some(old) => empty_bytes(key, &old.head.metadata) + old.head.bytes + old.rows() * ROW_OVERHEAD,
            None => bytes_of(key, self.keys.rows.records().get(key)),
        }
    }

    /// The least memory that replacing a key frees. Packed rows take little more than their subkeys and values, so their unpacked
    /// size must not pay for a string.
    pub(super) fn freed_by(&self, key: &[u8]) -> u64 {
        let rows = self.keys.collections().get(key).map_or(0, |old| old.rows());
        self.held_by(key) - rows * ROW_OVERHEAD
    }

    /// The memory by which an edit may grow its key. Many short rows must not pay for a few long ones either.
    pub(super) fn net_growth(&self, key: &[u8], edit: &Edit) -> u64 {
        let growth = |overhead| {
            let (added, removed) = self.balance_with(key, edit, overhead);
            added.saturating_sub(removed)
        };
        growth(ROW_OVERHEAD).max(growth(0))
    }

    /// The memory that an edit adds to its key and removes from it, in the applied state.
    pub(super) fn balance_of(&self, key: &[u8], edit: &Edit) -> (u64, u64) {
        self.balance_with(key, edit, ROW_OVERHEAD)
    }

    /// Like [`Self::balance_of`], if each row takes `overhead` bytes beyond its subkey and value.
    fn balance_with(&self, key: &[u8], edit: &Edit, overhead: u64) -> (u64, u64) {
        if let Some(patch) = Patch::of(edit) {
            return (patch.growth as u64, 0);
        }
        let added = added_with(key, edit, overhead);
        match (&edit.base, self.keys.collections().get(key).filter(|old| old.head.kind == edit.kind)) {
            (Base::Own, Some(old)) => {
                let distinct: BTreeSet<_> =
                    edit.rows.iter().map(|RowState { index, subkey, .. }| (*index, subkey)).collect();
                let replaced = distinct.into_iter().map(|(index, subkey)| {
                    row_bytes(
                        subkey,
                        self.keys
                            .rows
                            .table(Table::Rows)
                            .get(&old.id.row_key(index, subkey))
                            .map(|row| row.value),
                        overhead,
                    )
                });
                (added, empty_bytes(key, &old.head.metadata) + replaced.sum::<u64>())
            }
            _ if overhead == 0 => (added, self.freed_by(key)),
            _ => (added, self.held_by(key)),
        }
    }

    /// The memory of the rows that an edit takes from another key. Replacing that key does not free them.
    pub(super) fn moved_by(&self, edit: &Edit) -> u64 {
        let Base::Moved(source) = &edit.base else { return 0 };
        self.keys.collections().get(source).map_or(0, |moved| moved.head.bytes + moved.rows() * ROW_OVERHEAD)
    }
}
