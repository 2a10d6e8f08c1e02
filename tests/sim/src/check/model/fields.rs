//! Models the deadlines of hash fields as rows of their collection, without a schedule.
//!
//! An edit's row holds a time to live. The model *fixes* it when it takes effect: the row then holds the deadline.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::layout::hash::expiry_of;
use haystack_wire::message::data::{Change, Date, DueFields, EXPIRED_FIELDS_MAX, Expiry};
use haystack_wire::message::rows::{Base, Edit, Index, RowState, Type};

use super::Model;
use super::collections::{Collection, FIXED, fixed_row};

/// The deadline and the date in a fixed row.
fn decode(row: &[u8]) -> Option<(u64, Option<Date>)> {
    let ([deadline, date], []) = row.strip_prefix(&[FIXED])?.as_chunks() else { return None };
    Some((u64::from_be_bytes(*deadline), Date::new(u64::from_be_bytes(*date))))
}

/// The deadline and the date that a row with a time to live sets at `clock`.
fn set_at(row: &[u8], clock: u64) -> Option<(u64, Option<Date>)> {
    let expiry = expiry_of(Some(row));
    Some((super::deadline(expiry, clock)?, expiry.date()))
}

impl Collection {
    pub(super) fn deadline_rows(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.rows.range((Index::Deadlines, Bytes::new())..).map(|((_, subkey), row)| (subkey, row))
    }

    pub(super) fn fix_deadlines(&mut self, clock: u64) {
        for (_, row) in self.rows.range_mut((Index::Deadlines, Bytes::new())..) {
            if let Some((deadline, date)) = set_at(row, clock) {
                *row = fixed_row(deadline, date);
            }
        }
    }

    /// Whether a backup has the same fields' deadlines, with their dates, and with no more time than they were given.
    pub(super) fn has_deadlines(&self, saved: &BTreeMap<Bytes, Expiry>) -> bool {
        let is_saved_as = |row: &[u8], saved: &Expiry| match (decode(row), expiry_of(Some(row))) {
            (Some((_, date)), _) => saved.date() == date,
            (None, given) => {
                saved.date() == given.date() && saved.new_ttl_ms() <= given.new_ttl_ms().max(Some(1))
            }
        };
        self.deadline_rows().map(|(subkey, _)| subkey).eq(saved.keys())
            && self.deadline_rows().all(|(subkey, row)| is_saved_as(row, &saved[subkey]))
    }
}

impl Model {
    /// Fixes the deadlines that the last slice of a large commit has set in a key that it has not unlocked yet.
    pub(crate) fn follow_locked_deadlines(&mut self, stored: &BTreeMap<(Bytes, Bytes), u64>) {
        for (key, change) in self.large.outcomes.iter_mut().filter(|_| !stored.is_empty()) {
            let Change::Edit(edit) = change else { continue };
            for RowState { subkey, value, .. } in
                edit.rows.iter_mut().filter(|row| row.index == Index::Deadlines)
            {
                if let Some((deadline, date)) = value.as_ref().and_then(|row| set_at(row, self.clock))
                    && stored.get(&(key.clone(), subkey.clone())) == Some(&deadline)
                {
                    *value = Some(fixed_row(deadline, date));
                }
            }
        }
    }

    /// No workload has fields so long that they count as several.
    pub(super) fn expire_fields(&mut self, index: u64, hashes: Vec<DueFields>) {
        let mut budget = EXPIRED_FIELDS_MAX;
        for DueFields { key, named, earliest } in hashes {
            let Some(hash) = self.collections.get(&key).filter(|_| !self.locks.contains_key(&key)) else {
                continue;
            };
            let deadlines = hash.deadline_rows().filter_map(|(subkey, row)| Some((subkey, decode(row)?.0)));
            let due = BTreeMap::from_iter(deadlines.filter(|(_, deadline)| *deadline <= self.clock));
            let fields = hash.rows.len() - hash.deadline_rows().count();
            let change = if due.is_empty() {
                continue;
            } else if due.len() == fields {
                self.rare.fields_expired += fields as u64;
                Change::Delete
            } else {
                let mut in_order = Vec::from_iter(due.keys().copied());
                in_order.sort_by_key(|subkey| due[subkey]);
                let named = named.iter().filter(|subkey| due.contains_key(subkey));
                let chosen =
                    Vec::from_iter(named.chain(in_order.into_iter().take(earliest as usize)).take(budget));
                if chosen.is_empty() {
                    continue;
                }
                budget -= chosen.len();
                self.rare.fields_expired += chosen.len() as u64;
                let removals = |subkey: &Bytes| {
                    [Index::Names, Index::Deadlines].map(|index| RowState {
                        index,
                        subkey: subkey.clone(),
                        value: None,
                    })
                };
                let rows = chosen.into_iter().flat_map(removals).collect();
                let metadata = hash.metadata.clone();
                Change::Edit(Box::new(Edit {
                    kind: Type::Hash,
                    base: Base::Own,
                    metadata,
                    expiry: Expiry::Keep,
                    rows,
                }))
            };
            self.committed.push((key.clone(), change.clone()));
            self.change_all(index, &[(&key, change)]);
            self.rare.largest_expiry = self.rare.largest_expiry.max((EXPIRED_FIELDS_MAX - budget) as u64);
        }
    }
}
