//! Turns the frozen rows of one collection into the parts of a backup.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::layout::hash;
use haystack_wire::layout::part::{Part, copied_subkey};
use haystack_wire::message::backup::RowPage;
use haystack_wire::message::data::{Expiry, Listed};
use haystack_wire::message::rows::{Base, Edit, Index, Row, RowState, Type};

/// The progress of reading one key that may hold a collection.
#[derive(Debug)]
pub(super) struct Collection {
    pub(super) listed: Listed,
    /// The key that owns the rows in the frozen state, or `None` if no frozen row is needed.
    pub(super) owner: Option<Bytes>,
    /// The type and metadata that a committed, but not yet applied, edit gives the key.
    edited: Option<(Type, Bytes)>,
    /// The changes of that edit to the rows that have not been read yet.
    changes: BTreeMap<Bytes, Option<Bytes>>,
    /// The deadlines that the edit sets or removes.
    expiries: BTreeMap<Bytes, Expiry>,
    offset: u64,
}

impl Collection {
    pub(super) fn new(listed: Listed) -> Self {
        let (changes, expiries) = Default::default();
        Self { owner: Some(listed.key.clone()), listed, edited: None, changes, expiries, offset: 0 }
    }

    /// A collection as it will be once its partition has applied `edit`.
    pub(super) fn edited(listed: Listed, edit: &Edit) -> Self {
        let owner = match &edit.base {
            Base::Empty | Base::Deleted => None,
            Base::Own => Some(listed.key.clone()),
            Base::Moved(key) | Base::Adopted(key) => Some(key.clone()),
        };
        let change =
            |row: &RowState| Some((copied_subkey(edit.kind, row.index, &row.subkey)?, row.value.clone()));
        let changes = edit.rows.iter().filter_map(change).collect();
        let deadlines =
            edit.rows.iter().filter(|row| (edit.kind, row.index) == (Type::Hash, Index::Deadlines));
        let expiries =
            deadlines.map(|row| (row.subkey.clone(), hash::expiry_of(row.value.as_deref()))).collect();
        Self { listed, owner, edited: Some((edit.kind, edit.metadata.clone())), changes, expiries, offset: 0 }
    }

    /// Takes the owner's next page, which is `None` if the owner is no collection. Returns the resulting parts and the
    /// subkey to continue after, or `None` if the key holds a string.
    pub(super) fn add(&mut self, page: Option<RowPage>) -> Option<(Vec<Part>, Option<Bytes>)> {
        let RowPage { kind, metadata, rows, deadlines, next } = match self.edited.clone() {
            None => page?,
            Some((kind, metadata)) => {
                let page = page.filter(|page| page.kind == kind);
                let (rows, deadlines, next) =
                    page.map(|page| (page.rows, page.deadlines, page.next)).unwrap_or_default();
                RowPage { kind, metadata, rows: self.apply(rows, next.as_ref()), deadlines, next }
            }
        };
        let mut deadlines = BTreeMap::from_iter(deadlines);
        deadlines.extend(rows.iter().filter_map(|row| self.expiries.remove_entry(&row.subkey)));
        deadlines.retain(|_, expiry| *expiry != Expiry::Never);
        let part = Part { kind, metadata, offset: self.offset, rows, deadlines, is_last: next.is_none() };
        self.offset = part.end();
        Some((part.split(), next))
    }

    /// Applies the changes up to the subkey `last`, or all remaining changes if it is `None`.
    fn apply(&mut self, rows: Vec<Row>, last: Option<&Bytes>) -> Vec<Row> {
        let mut merged: BTreeMap<_, _> = rows.into_iter().map(|row| (row.subkey, Some(row.value))).collect();
        while let Some(change) =
            self.changes.first_entry().filter(|it| last.is_none_or(|last| it.key() <= last))
        {
            merged.extend([change.remove_entry()]);
        }
        merged.into_iter().filter_map(|(subkey, value)| Some(Row { subkey, value: value? })).collect()
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::data::{Item, UNCOMMITTED};

    use super::*;

    /// A list whose pending edit removes the row `a`, and adds `c` and `z`.
    fn edited(base: Base) -> Collection {
        let rows = [("a", false), ("z", true), ("c", true)].map(|(subkey, exists)| RowState {
            index: Index::Order,
            subkey: subkey.into(),
            value: exists.then(Bytes::new),
        });
        let edit =
            Edit { kind: Type::List, base, metadata: "new".into(), expiry: Expiry::Keep, rows: rows.into() };
        let item = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
        Collection::edited(Listed { key: "key".into(), item }, &edit)
    }

    /// Adds a page with a row for each letter of `subkeys`, and describes the resulting parts.
    fn add(
        collection: &mut Collection,
        kind: Type,
        subkeys: &str,
        next: Option<&'static str>,
    ) -> Vec<(u64, String, bool)> {
        let rows = subkeys.bytes().map(|letter| Row { subkey: vec![letter].into(), value: Bytes::new() });
        let page = RowPage {
            kind,
            metadata: "old".into(),
            rows: rows.collect(),
            deadlines: Vec::new(),
            next: next.map(Bytes::from),
        };
        let (parts, _) = collection.add(Some(page)).unwrap();
        assert!(parts.iter().all(|part| part.metadata == "new"));
        let letters = |part: &Part| part.rows.iter().map(|row| char::from(row.subkey[0])).collect();
        parts.iter().map(|part| (part.offset, letters(part), part.is_last)).collect()
    }

    #[test]
    fn a_pending_edit_is_merged_into_the_pages_of_the_key_that_it_moves() {
        let list = &mut edited(Base::Moved("source".into()));
        assert_eq!(list.owner, Some("source".into()));
        assert_eq!(add(list, Type::List, "a", Some("a")), []);
        assert_eq!(add(list, Type::List, "bd", Some("d")), [(0, "bcd".to_owned(), false)]);
        assert_eq!(add(list, Type::List, "e", None), [(3, "ez".to_owned(), true)]);
    }

    #[test]
    fn a_pending_edit_sets_and_removes_the_deadlines_of_fields() {
        let rows = [("a", Expiry::Never), ("b", Expiry::After(9))].map(|(subkey, expiry)| RowState {
            index: Index::Deadlines,
            subkey: subkey.into(),
            value: hash::deadline_value(expiry),
        });
        let kind = Type::Hash;
        let edit =
            Edit { kind, base: Base::Own, metadata: Bytes::new(), expiry: Expiry::Keep, rows: rows.into() };
        let rows = ["a", "b", "c"].map(|subkey| Row { subkey: subkey.into(), value: Bytes::new() }).into();
        let deadlines = ["a", "c"].map(|subkey| (subkey.into(), Expiry::After(5))).into();
        let page = RowPage { kind, metadata: Bytes::new(), rows, deadlines, next: None };
        let (parts, _) = Collection::edited(edited(Base::Own).listed, &edit).add(Some(page)).unwrap();
        assert_eq!(
            parts[0].deadlines,
            [("b".into(), Expiry::After(9)), ("c".into(), Expiry::After(5))].into()
        );
    }

    #[test]
    fn a_pending_edit_discards_the_rows_of_another_type() {
        assert_eq!(add(&mut edited(Base::Own), Type::Set, "bd", Some("d")), [(0, "cz".to_owned(), true)]);
    }
}
