//! Models a collection as a plain map that its key owns, without IDs, counts or garbage.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_core::store::Store;
use haystack_wire::ids::LogIndex;
use haystack_wire::layout::companion;
use haystack_wire::layout::part::{Part, copied_subkey};
use haystack_wire::message::data::{Change, Date, Expiry};
use haystack_wire::message::large::Cut;
use haystack_wire::message::rows::{Base, Edit, Index, Row, RowState, Type};
use haystack_wire::slot::slot_of;

use super::Model;
use crate::check::{Check, ensure};

/// The first byte of a row that holds a [fixed](super::fields) deadline. No expiry has this tag.
pub(super) const FIXED: u8 = 0;

pub(super) fn fixed_row(deadline: u64, date: Option<Date>) -> Bytes {
    [&[FIXED][..], &deadline.to_be_bytes(), &date.map_or(0, Date::get).to_be_bytes()].concat().into()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Collection {
    pub(crate) kind: Type,
    pub(crate) metadata: Bytes,
    pub(crate) rows: BTreeMap<(Index, Bytes), Bytes>,
}

impl Collection {
    fn stored(store: &Store, key: &[u8]) -> Option<Self> {
        let head = store.collections().head(key)?;
        let rows = |index| {
            store.collections().rows_of(key, index).map(move |Row { subkey, value }| ((index, subkey), value))
        };
        let deadline = |(deadline, subkey): (u64, Bytes)| {
            let date = store.fields().expiry(key, &subkey).and_then(Expiry::date);
            ((Index::Deadlines, subkey), fixed_row(deadline, date))
        };
        let mut all = BTreeMap::from_iter(store.fields().deadlines(key).map(deadline));
        let indexes = if all.is_empty() { &Index::ALL[..] } else { &[Index::Names] };
        all.extend(indexes.iter().copied().flat_map(rows));
        Some(Self { kind: head.kind, metadata: head.metadata, rows: all })
    }

    /// The result of an edit that starts from `base`.
    pub(crate) fn edited(base: Option<Self>, edit: &Edit) -> Self {
        let mut rows = base.filter(|base| base.kind == edit.kind).map(|base| base.rows).unwrap_or_default();
        for RowState { index, subkey, value } in edit.rows.iter().cloned() {
            match value {
                Some(value) => rows.insert((index, subkey), value),
                None => rows.remove(&(index, subkey)),
            };
        }
        Self { kind: edit.kind, metadata: edit.metadata.clone(), rows }
    }

    pub(crate) fn cut(&mut self, Cut { index, first, last }: &Cut) {
        let is_cut =
            |(of, subkey): &(Index, Bytes), _: &mut Bytes| of == index && (first..=last).contains(&subkey);
        for ((_, subkey), value) in self.rows.extract_if(.., is_cut).collect::<Vec<_>>() {
            if let Some(subkey) = companion(self.kind, *index, &Row { subkey, value }) {
                self.rows.remove(&(Index::Names, subkey));
            }
        }
    }

    /// Whether a backup has exactly this collection.
    pub(crate) fn is_saved_as(&self, saved: &Part) -> bool {
        let rows = self.rows.iter().filter_map(|((index, subkey), value)| {
            Some(Row { subkey: copied_subkey(self.kind, *index, subkey)?, value: value.clone() })
        });
        (self.kind, &self.metadata) == (saved.kind, &saved.metadata)
            && rows.eq(saved.rows.iter().cloned())
            && self.has_deadlines(&saved.deadlines)
    }
}

/// Removes the collections from which a transaction's edits start, and returns the edited collections.
pub(crate) fn take_edited(
    collections: &mut BTreeMap<Bytes, Collection>,
    changes: &[(impl Borrow<Bytes>, Change)],
) -> Vec<(Bytes, Collection)> {
    let mut edited = Vec::new();
    for (key, change) in changes {
        let (key, Change::Edit(edit)): (&Bytes, _) = (key.borrow(), change) else { continue };
        let base = match &edit.base {
            Base::Empty | Base::Deleted => None,
            Base::Own => collections.remove(key),
            Base::Moved(source) | Base::Adopted(source) => collections.remove(source),
        };
        edited.push((key.clone(), Collection::edited(base, edit)));
    }
    edited
}

impl Model {
    /// Applies a transaction's changes to this partition. Every edit starts from the state before the transaction.
    pub(super) fn change_all(&mut self, index: u64, changes: &[(&Bytes, Change)]) {
        self.pass_on(index, changes);
        let mut edited = take_edited(&mut self.collections, changes);
        edited.iter_mut().for_each(|(_, collection)| collection.fix_deadlines(self.clock));
        changes.iter().for_each(|(key, change)| self.change(index, key, change));
        self.collections.extend(edited);
    }

    /// Checks that each of a replica's rows has an owner or is garbage. If the replica has applied the whole log, also
    /// compares its collections with the model's.
    pub(crate) fn check_collections(&self, who: &str, store: &Store, applied: LogIndex) -> Check {
        if !store.keys().has_collections() && self.collections.is_empty() {
            return Ok(());
        }
        let group = self.group;
        let soundness = store.collections().check();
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
            // A lock hides the rows of a partly applied commit.
            if self.large.outcomes.contains_key(key) {
                continue;
            }
            let stored = Collection::stored(store, key);
            let expected = self.collections.get(key);
            ensure!(
                stored.as_ref() == expected,
                Apply,
                "{who} has {stored:?} under {key:?} at {applied}, not {expected:?}"
            );
        }
        Ok(())
    }
}
