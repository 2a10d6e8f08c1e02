//! Applies an [`Addition`] as the edit that a gateway would have computed from the same state.

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::layout::hash::{self, Field};
use haystack_wire::layout::names;
use haystack_wire::message::addition::Addition;
use haystack_wire::message::data::{Change, Expiry, Failure, OpResult, Verdict};
use haystack_wire::message::rows::{Base, Edit, Index, RowState, Type};

use super::Keyspace;
use crate::layout::Collection;
use crate::tables::Table;

impl Keyspace {
    /// Adds elements to an unlocked key.
    pub(crate) fn add(&mut self, addition: &Addition) -> Verdict {
        let key = &addition.key;
        // The new elements must not join those of a key that has expired or been flushed.
        let deadline = self.free_if_expired(key);
        let old = self.collections().get(key);
        let is_suitable = match &old {
            Some(old) => old.head.kind == addition.kind() && old.hidden.is_none(),
            None => self.rows.records().get(key).is_none(),
        };
        if !is_suitable && !mutated!(self.rows.limits, AdditionIgnoresType) {
            return Verdict::Failed(Failure::Empty);
        }
        let (edit, added) = self.edit_for(addition, old.as_ref());
        if edit.rows.is_empty() {
            self.rows.note_read(key);
        } else {
            self.change_found(key, deadline, &Change::Edit(Box::new(edit)));
        }
        Verdict::Then(vec![OpResult::Number(added.into())])
    }

    /// Also returns the number of new elements.
    fn edit_for(&self, addition: &Addition, old: Option<&Collection>) -> (Edit, u32) {
        let first_ordinal = old.map_or(0, |old| hash::next_ordinal(&old.head.metadata));
        let mut added = 0;
        let mut rows: Vec<RowState> = Vec::new();
        for (name, value) in addition.iter() {
            let subkey = names::subkey(name);
            let stored = || Some(self.rows.row(Table::Rows, &old?.id.row_key(Index::Names, &subkey))?.value);
            let repeated = rows.iter().find(|row| row.subkey == subkey).and_then(|row| row.value.as_deref());
            let existing = repeated.or_else(stored);
            let row_value = match value {
                Some(value) => {
                    let ordinal = existing.map_or(first_ordinal.wrapping_add(added), hash::ordinal_of);
                    Field { ordinal, name: name.clone(), value: value.clone() }.row_value()
                }
                None if existing.is_some() => continue,
                None => names::tail(name),
            };
            added += u32::from(existing.is_none());
            rows.push(RowState { index: Index::Names, subkey, value: Some(row_value) });
        }
        let kind = addition.kind();
        let metadata =
            if kind == Type::Hash { hash::metadata(first_ordinal.wrapping_add(added)) } else { Bytes::new() };
        (Edit { kind, base: Base::Own, metadata, expiry: Expiry::Keep, rows }, added)
    }
}
