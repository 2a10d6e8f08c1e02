//! Models a collection as a plain map that its key owns, without IDs, counts or garbage.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_core::store::Store;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::Change;
use haystack_wire::message::rows::{Base, Edit, Index, Row, RowState, Type};
use haystack_wire::slot::slot_of;

use super::Model;
use crate::check::{Check, ensure};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Collection {
    kind: Type,
    metadata: Bytes,
    rows: BTreeMap<(Index, Bytes), Bytes>,
}

impl Collection {
    fn stored(store: &Store, key: &[u8]) -> Option<Self> {
        let head = store.head(key)?;
        let rows =
            |index| store.rows_of(key, index).map(move |Row { subkey, value }| ((index, subkey), value));
        Some(Self {
            kind: head.kind,
            metadata: head.metadata,
            rows: Index::ALL.into_iter().flat_map(rows).collect(),
        })
    }
}

impl Model {
    /// Applies a transaction's changes to this partition. Every edit starts from the state before the transaction.
    pub(super) fn change_all(&mut self, index: u64, changes: &[(&Bytes, Change)]) {
        let edited = changes.iter().filter_map(|(key, change)| {
            let Change::Edit(edit) = change else { return None };
            Some((Bytes::clone(key), self.edited(key, edit)))
        });
        let edited: Vec<_> = edited.collect();
        changes.iter().for_each(|(key, change)| self.change(index, key, change));
        self.collections.extend(edited);
    }

    fn edited(&self, key: &Bytes, edit: &Edit) -> Collection {
        let base = match &edit.base {
            Base::Empty => None,
            Base::Own => self.collections.get(key),
            Base::Moved(source) => self.collections.get(source),
        };
        let mut rows =
            base.filter(|base| base.kind == edit.kind).map(|base| base.rows.clone()).unwrap_or_default();
        for RowState { index, subkey, value } in edit.rows.iter().cloned() {
            match value {
                Some(value) => rows.insert((index, subkey), value),
                None => rows.remove(&(index, subkey)),
            };
        }
        Collection { kind: edit.kind, metadata: edit.metadata.clone(), rows }
    }

    /// Checks that each of a replica's rows has an owner or is garbage. If the replica has applied the whole log, also
    /// compares its collections with the model's.
    pub(crate) fn check_collections(&self, who: &str, store: &Store, applied: LogIndex) -> Check {
        if !store.has_collections() && self.collections.is_empty() {
            return Ok(());
        }
        let (group, soundness) = (self.group, store.check_collections());
        ensure!(
            soundness.is_ok(),
            Apply,
            "{who} has broken collections at {applied} of group {group}: {soundness:?}"
        );
        if applied.0 != self.len {
            return Ok(());
        }
        // The model and the replica perform a split at different moments.
        for key in self.keys.keys().filter(|key| slot_of(key) <= self.last.min(store.slots().last)) {
            let (stored, expected) = (Collection::stored(store, key), self.collections.get(key));
            ensure!(
                stored.as_ref() == expected,
                Apply,
                "{who} has {stored:?} under {key:?} at {applied}, not {expected:?}"
            );
        }
        Ok(())
    }
}
