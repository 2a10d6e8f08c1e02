//! Validates edits of collections, and patches of strings.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::message::client::{Refusal, VALUE_LIMIT};
use haystack_wire::message::data::{Action, Op, TRANSACTION_BYTES_MAX, Transaction};
use haystack_wire::message::patch::{PATCHED_BYTES_MAX, Patch};
use haystack_wire::message::rows::{Base, EDITED_ROWS_MAX, Edit, ROW_BYTES_MAX};
use haystack_wire::slot::slot_of;

use super::{Admitter, check_len};

fn edits(ops: &[Op]) -> impl Iterator<Item = (&Bytes, &Edit)> + Clone {
    ops.iter()
        .filter_map(|op| if let Action::Edit(edit) = &op.action { Some((&op.key, &**edit)) } else { None })
}

/// Whether the edit's type has the indexes of all its rows.
pub(super) fn has_valid_indexes(edit: &Edit) -> bool {
    edit.rows.iter().all(|row| edit.kind.indexes().contains(&row.index))
}

/// Whether each edit is the only write to its key, and each move has a source of its own that the operations replace.
fn is_well_formed(ops: &[Op]) -> bool {
    if let [op] = ops {
        return op.action.source().is_none();
    }
    let mut writes = BTreeMap::<&Bytes, u32>::new();
    let mut replaced = BTreeSet::new();
    for Op { key, action } in ops.iter().filter(|op| !op.action.is_read()) {
        *writes.entry(key).or_default() += 1;
        if matches!(action, Action::Put { .. } | Action::Delete | Action::Emptied(_))
            || matches!(action, Action::Edit(edit) if edit.base.is_empty())
            || action.source().is_some()
        {
            replaced.insert(key);
        }
    }
    let is_valid = |(key, edit): (&Bytes, &Edit)| {
        writes[key] == 1 && !matches!(&edit.base, Base::Moved(source) if slot_of(source) != slot_of(key))
    };
    edits(ops).all(is_valid)
        && ops
            .iter()
            .all(|op| op.action.source().is_none_or(|source| *source != op.key && replaced.remove(source)))
}

fn patches(ops: &[Op]) -> impl Iterator<Item = (&Bytes, &Patch)> {
    ops.iter()
        .filter_map(|op| if let Action::Patch(patch) = &op.action { Some((&op.key, &**patch)) } else { None })
}

/// Whether each patch is the only operation on its key. A read would have to copy the string.
fn are_patches_alone(ops: &[Op]) -> bool {
    let patched: BTreeSet<_> = patches(ops).map(|(key, _)| key).collect();
    patched.is_empty() || ops.iter().filter(|op| patched.contains(&op.key)).count() == patched.len()
}

/// The keys whose contents the transaction moves to other keys. Replacing such a key frees nothing.
pub(super) fn move_sources(transaction: &Transaction) -> BTreeSet<&Bytes> {
    transaction.ops().filter_map(|op| op.action.source()).collect()
}

impl Admitter<'_> {
    /// Refuses a transaction whose edits break the rules of [`Action::Edit`] or [`Base::Moved`], or are too large.
    pub(super) fn check_edits(&self, transaction: &Transaction) -> Result<(), Refusal> {
        // A row can hold a field and a value.
        let limit = ROW_BYTES_MAX - 2 * VALUE_LIMIT.saturating_sub(self.limits().value);
        for ops in [&transaction.then, &transaction.otherwise] {
            let rows: usize = ops.iter().map(|op| op.action.edited_rows()).sum();
            if rows > EDITED_ROWS_MAX || !is_well_formed(ops) || !are_patches_alone(ops) {
                return Err(Refusal::Malformed);
            }
            if !edits(ops).all(|(_, edit)| has_valid_indexes(edit)) {
                return Err(Refusal::Malformed);
            }
            let values = edits(ops).flat_map(|(_, edit)| &edit.rows).filter_map(|row| row.value.as_ref());
            let runs = patches(ops).flat_map(|(_, patch)| &patch.runs).map(|(_, bytes)| bytes);
            values.chain(runs).try_for_each(|value| check_len(value.len(), limit))?;
            self.check_patches(ops)?;
        }
        Ok(())
    }

    /// Refuses patches that would pad, copy or hash too many bytes. These take time and memory, but no room in the entry.
    fn check_patches(&self, ops: &[Op]) -> Result<(), Refusal> {
        let mut padded = 0;
        let mut patched = 0;
        for (earlier, (key, patch)) in patches(ops).enumerate() {
            padded += patch.growth;
            let stored = self.keys.rows.records().get(patch.source.as_ref().unwrap_or(key));
            patched += stored.map_or(patch.len, |stored| stored.value.len());
            if patch.growth > 0 {
                check_len(patch.len, self.limits().value)?;
            }
            check_len(padded, TRANSACTION_BYTES_MAX)?;
            if earlier > 0 {
                check_len(patched, PATCHED_BYTES_MAX)?;
            }
        }
        Ok(())
    }
}
