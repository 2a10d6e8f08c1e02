//! Applies a [`BlindWrite`] as the edit that a gateway would have computed from the same state.

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::layout::hash::{self, Field};
use haystack_wire::layout::list::Pushes;
use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::{Scored, score_of};
use haystack_wire::message::blind_write::{BlindWrite, Elements};
use haystack_wire::message::data::{Change, Expiry, Verdict};
use haystack_wire::message::rows::{Base, Edit, End, Index, Row, RowState};

use super::Keyspace;
use crate::layout::Collection;
use crate::rows::Rows;
use crate::tables::Table;

impl Keyspace {
    /// Adds elements to an unlocked key.
    pub(crate) fn add(&mut self, write: &BlindWrite) -> Verdict {
        let key = &write.key;
        // The new elements must not join those of a key that has expired or been flushed.
        let deadline = self.free_if_expired(key);
        let old = self.collections().get(key);
        // A field that is overwritten must lose its deadline, and counts as new if that has passed. A transaction does both.
        let has_deadlines =
            |old: &Collection| old.first_deadline.is_some() && !mutated!(self.rows.limits, HsetKeepsDeadline);
        let is_suitable = match &old {
            Some(old) => old.head.kind == write.kind() && old.hidden.is_none() && !has_deadlines(old),
            None => self.rows.records().get(key).is_none(),
        };
        if !is_suitable && !mutated!(self.rows.limits, BlindWriteIgnoresType) {
            return BlindWrite::verdict(None);
        }
        let mut draft = Draft { stored: &self.rows, old: old.as_ref(), rows: Vec::new(), count: 0 };
        let metadata = draft.add(&write.elements);
        let Draft { rows, count, .. } = draft;
        if rows.is_empty() {
            self.rows.note_read(key);
        } else {
            let edit = Edit { kind: write.kind(), base: Base::Own, metadata, expiry: Expiry::Keep, rows };
            self.change_found(key, deadline, &Change::Edit(Box::new(edit)));
        }
        BlindWrite::verdict(Some(count))
    }
}

/// The edit of a blind write, so far.
struct Draft<'a> {
    stored: &'a Rows,
    old: Option<&'a Collection>,
    rows: Vec<RowState>,
    /// The number in the verdict.
    count: u64,
}

impl Draft<'_> {
    /// Returns the collection's new metadata.
    fn add(&mut self, elements: &Elements) -> Bytes {
        match elements {
            Elements::Fields(fields) => return self.add_fields(fields),
            Elements::Front(elements) => return self.push(End::Front, elements),
            Elements::Back(elements) => return self.push(End::Back, elements),
            Elements::Members(members) => members.iter().for_each(|member| self.add_member(member)),
            Elements::Scores(scores) => {
                for (bits, member) in scores {
                    self.add_scored(Scored { member: member.clone(), score: f64::from_bits(*bits) });
                }
            }
        }
        Bytes::new()
    }

    fn old_metadata(&self) -> &[u8] {
        self.old.map_or(&[], |old| &old.head.metadata)
    }

    /// The value of a row in [`Index::Names`]. An earlier element of the blind write may have set it.
    fn named(&self, subkey: &[u8]) -> Option<&[u8]> {
        match self.rows.iter().rfind(|row| row.index == Index::Names && row.subkey == subkey) {
            Some(row) => row.value.as_deref(),
            None => Some(self.stored.row(Table::Rows, &self.old?.id.row_key(Index::Names, subkey))?.value),
        }
    }

    fn set(&mut self, index: Index, Row { subkey, value }: Row) {
        self.rows.push(RowState { index, subkey, value: Some(value) });
    }

    fn add_fields(&mut self, fields: &[(Bytes, Bytes)]) -> Bytes {
        let mut next_ordinal = hash::next_ordinal(self.old_metadata());
        for (name, value) in fields.iter().cloned() {
            let subkey = names::subkey(&name);
            let old_ordinal = self.named(&subkey).map(hash::ordinal_of);
            let field = Field { ordinal: old_ordinal.unwrap_or(next_ordinal), name, value };
            self.set(Index::Names, Row { subkey, value: field.row_value() });
            if old_ordinal.is_none() {
                next_ordinal = next_ordinal.wrapping_add(1);
                self.count += 1;
            }
        }
        hash::metadata(next_ordinal)
    }

    fn add_member(&mut self, member: &Bytes) {
        let row = names::set_row(member);
        if self.named(&row.subkey).is_none() {
            self.set(Index::Names, row);
            self.count += 1;
        }
    }

    fn add_scored(&mut self, new: Scored) {
        let subkey = names::subkey(&new.member);
        match self.named(&subkey).map(score_of) {
            Some(score) if score == new.score => return,
            Some(score) => {
                let old = Scored { score, member: new.member.clone() }.order_row();
                self.rows.push(RowState { index: Index::Order, subkey: old.subkey, value: None });
            }
            None => self.count += 1,
        }
        self.set(Index::Order, new.order_row());
        self.set(Index::Names, Row { subkey, value: new.name_value() });
    }

    fn push(&mut self, end: End, elements: &[Bytes]) -> Bytes {
        let mut pushes = Pushes::decode(self.old_metadata());
        for value in elements.iter().cloned() {
            self.set(Index::Order, Row { subkey: pushes.next(end), value });
        }
        self.count = self.old.map_or(0, |old| old.head.order) + elements.len() as u64;
        pushes.encode()
    }
}
