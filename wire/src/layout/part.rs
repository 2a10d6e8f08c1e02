//! The unit in which tools copy a collection, which may be far larger than a message.
//!
//! A stream's parts hold the rows of its [consumer groups](groups) before its entries, and count them as elements. Their
//! subkeys follow the ID 0-0, which no entry has, so that all rows of a collection ascend.
//!
//! A hash's part holds the deadlines of its own fields, which do not count as elements.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::sorted_set::Scored;
use super::stream::ID_BYTES;
use super::stream::groups::{self, Record};
use super::{hash, names};
use crate::message::data::Expiry;
use crate::message::rows::{Index, Row, RowState, Type};

/// [`Part::split`] keeps parts below this size, unless a single row is larger.
pub const PART_BYTES_MAX: usize = 256 * 1024;
/// The most rows in a part after [`Part::split`]. A replica applies that many in a few milliseconds.
pub const PART_ROWS_MAX: usize = 2048;

const GROUP_MARK: [u8; ID_BYTES] = [0; ID_BYTES];

/// The most bytes of a deadline, apart from its subkey.
const DEADLINE_BYTES_MAX: usize = 17;

/// The indexes from which the [rows](Part::rows) of parts come, in order.
pub const fn copied_indexes(kind: Type) -> &'static [Index] {
    match (kind, kind.main_index()) {
        (Type::Stream, _) => &Index::ALL,
        (_, Index::Names) => &[Index::Names],
        (_, Index::Order | Index::Deadlines) => &[Index::Order],
    }
}

/// What precedes a stored row's subkey in a part, or `None` if parts omit the row because it follows from others.
pub fn copied_prefix(kind: Type, index: Index, subkey: &[u8]) -> Option<&'static [u8]> {
    if index == kind.main_index() {
        return Some(&[]);
    }
    (kind == Type::Stream && !subkey.is_empty() && !groups::is_derived(subkey)).then_some(&GROUP_MARK)
}

/// A stored row's subkey in a part, unless parts omit the row.
pub fn copied_subkey(kind: Type, index: Index, subkey: &Bytes) -> Option<Bytes> {
    let prefix = copied_prefix(kind, index, subkey)?;
    Some(if prefix.is_empty() { subkey.clone() } else { [prefix, subkey].concat().into() })
}

/// Reverses [`copied_subkey`].
pub fn stored_subkey(kind: Type, subkey: &[u8]) -> (Index, &[u8]) {
    match subkey.strip_prefix(&GROUP_MARK) {
        Some(rest @ [_, ..]) if kind == Type::Stream => (Index::Names, rest),
        _ => (kind.main_index(), subkey),
    }
}

/// The row of a stream's part that holds this record.
pub fn group_row(record: &Record) -> Row {
    let Row { subkey, value } = record.row();
    Row { subkey: [&GROUP_MARK[..], &subkey].concat().into(), value }
}

/// Reverses [`group_row`]. Returns `None` for an entry.
pub fn group_record(Row { subkey, value }: &Row) -> Option<Record> {
    let (Index::Names, stored) = stored_subkey(Type::Stream, subkey) else { return None };
    Record::from_row(&Row { subkey: subkey.slice_ref(stored), value: value.clone() })
}

/// Consecutive elements of a collection. Only the last part of a collection may be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The collection's type.
    pub kind: Type,
    /// The collection's metadata. Only that of the last part counts.
    pub metadata: Bytes,
    /// The number of elements in earlier parts.
    pub offset: u64,
    /// One row of the [main index](Type::main_index) per element, after any [rows of groups](group_row).
    pub rows: Vec<Row>,
    /// The expiry of those rows that are fields with deadlines, by their subkeys. Writing any needs feature level 9.
    pub deadlines: BTreeMap<Bytes, Expiry>,
    /// Whether this part completes the collection.
    pub is_last: bool,
}

impl Part {
    /// Whether this is the collection's only part.
    pub const fn is_whole(&self) -> bool {
        self.offset == 0 && self.is_last
    }

    /// The offset of the next part.
    pub const fn end(&self) -> u64 {
        self.offset + self.rows.len() as u64
    }

    /// The bytes of the subkeys, values and deadlines.
    pub fn bytes(&self) -> usize {
        let deadlines = self.deadlines.keys().map(|subkey| subkey.len() + DEADLINE_BYTES_MAX);
        self.rows.iter().map(size).chain(deadlines).sum()
    }

    /// Divides the rows into parts that each fit a transaction. Returns no part for an empty one that is not the last.
    pub fn split(mut self) -> Vec<Self> {
        let rows = std::mem::take(&mut self.rows);
        let mut deadlines = std::mem::take(&mut self.deadlines);
        let mut bytes = 0;
        let mut parts = Vec::new();
        for row in rows {
            if self.rows.len() == PART_ROWS_MAX || bytes > 0 && bytes + size(&row) > PART_BYTES_MAX {
                let full = Self {
                    rows: std::mem::take(&mut self.rows),
                    deadlines: std::mem::take(&mut self.deadlines),
                    is_last: false,
                    ..self.clone()
                };
                self.offset = full.end();
                bytes = 0;
                parts.push(full);
            }
            bytes += size(&row);
            self.deadlines.extend(deadlines.remove_entry(&row.subkey));
            self.rows.push(row);
        }
        parts.extend((self.is_last || !self.rows.is_empty()).then_some(self));
        parts
    }

    /// The rows of all indexes that store these elements.
    pub fn stored_rows(&self) -> impl Iterator<Item = RowState> {
        let put = |index, Row { subkey, value }| RowState { index, subkey, value: Some(value) };
        self.rows.iter().flat_map(move |row| {
            let derived = match self.kind {
                Type::SortedSet => {
                    let scored = Scored::from_order_row(row);
                    Some(Row { subkey: names::subkey(&scored.member), value: scored.name_value() })
                }
                Type::Stream if let Some(Record::Pending(pending)) = group_record(row) => {
                    Some(pending.owned_row())
                }
                _ => None,
            };
            let (index, subkey) = stored_subkey(self.kind, &row.subkey);
            let own = Row { subkey: row.subkey.slice_ref(subkey), value: row.value.clone() };
            let deadline = self.deadlines.get(&row.subkey).and_then(|expiry| hash::deadline_value(*expiry));
            let deadline =
                deadline.map(|value| put(Index::Deadlines, Row { subkey: row.subkey.clone(), value }));
            derived.map(|row| put(Index::Names, row)).into_iter().chain([put(index, own)]).chain(deadline)
        })
    }
}

const fn size(row: &Row) -> usize {
    row.subkey.len() + row.value.len()
}
