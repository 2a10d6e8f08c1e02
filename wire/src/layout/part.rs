//! The unit in which tools copy a collection, which may be far larger than a message.

use bytes::Bytes;

use super::names;
use super::sorted_set::Scored;
use crate::message::rows::{Index, Row, RowState, Type};

/// [`Part::split`] keeps parts below this size, unless a single row is larger.
pub const PART_BYTES_MAX: usize = 256 * 1024;
/// The most rows in a part after [`Part::split`]. A replica applies that many in a few milliseconds.
pub const PART_ROWS_MAX: usize = 2048;

/// Consecutive elements of a collection. Only the last part of a collection may be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The collection's type.
    pub kind: Type,
    /// The collection's metadata. Only that of the last part counts.
    pub metadata: Bytes,
    /// The number of elements in earlier parts.
    pub offset: u64,
    /// One row of the [main index](Type::main_index) per element.
    pub rows: Vec<Row>,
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

    /// The bytes of the subkeys and values.
    pub fn bytes(&self) -> usize {
        self.rows.iter().map(size).sum()
    }

    /// Divides the rows into parts that each fit a transaction. Returns no part for an empty one that is not the last.
    pub fn split(mut self) -> Vec<Self> {
        let (rows, mut bytes, mut parts) = (std::mem::take(&mut self.rows), 0, Vec::new());
        for row in rows {
            if self.rows.len() == PART_ROWS_MAX || bytes > 0 && bytes + size(&row) > PART_BYTES_MAX {
                let full = Self { rows: std::mem::take(&mut self.rows), is_last: false, ..self.clone() };
                (self.offset, bytes) = (full.end(), 0);
                parts.push(full);
            }
            bytes += size(&row);
            self.rows.push(row);
        }
        parts.extend((self.is_last || !self.rows.is_empty()).then_some(self));
        parts
    }

    /// The rows of all indexes that store these elements.
    pub fn stored_rows(&self) -> impl Iterator<Item = RowState> {
        let put = |index, Row { subkey, value }| RowState { index, subkey, value: Some(value) };
        self.rows.iter().flat_map(move |row| {
            let by_name = (self.kind == Type::SortedSet).then(|| {
                let scored = Scored::from_order_row(row);
                put(Index::Names, Row { subkey: names::subkey(&scored.member), value: scored.name_value() })
            });
            by_name.into_iter().chain([put(self.kind.main_index(), row.clone())])
        })
    }
}

const fn size(row: &Row) -> usize {
    row.subkey.len() + row.value.len()
}
