//! Collections as the replicas see them: keys that own ordered rows (docs/internals/partitions.md#records-and-collections).
//!
//! Except in a [blind write](super::blind_write) and in [`Index::Deadlines`], the replicas do not interpret rows or metadata.
//! [`layout`](crate::layout) defines how each Redis type uses them.
//!
//! A leader refuses an edit as `Malformed` unless it is the only write to its key. It refuses a scan, or a `Query::List`
//! with values, as `Collection` if the page holds a collection.
//!
//! The byte 255 precedes the head of a stream with consumer groups in an `Excerpt`, and a backup's `RowPage` with the rows
//! of such groups. Clients that do not know consumer groups then fail instead of misreading the stream. The byte 254
//! does the same for a hash whose fields have deadlines.

use bytes::{BufMut, Bytes};

use super::MESSAGE_LIMIT;
use super::expiry::Expiry;
use super::format::{Amount, Blob, Format, Many, Maybe, Plain, record, tagged};
pub use super::limits::METADATA_BYTES_MAX;
use super::limits::{KEY_LIMIT, VALUE_LIMIT};
use super::metadata::Metadata;
use crate::codec::{Decode, DecodeError, Encode, Reader};

/// The most bytes in a subkey.
pub const SUBKEY_BYTES_MAX: usize = 2048;
/// The most bytes in a row's value: a hash's longest field and value, and their framing.
pub const ROW_BYTES_MAX: usize = 2 * VALUE_LIMIT + 64;
/// The most rows that one transaction may change.
pub const EDITED_ROWS_MAX: usize = 65_536;
/// The most selections in one read.
pub const SELECTIONS_MAX: usize = 16_384;
/// The most bytes in the value of a [`Select::Search`].
pub const SEARCHED_BYTES_MAX: usize = 64 << 10;

const SEARCHED: Blob = Blob(SEARCHED_BYTES_MAX);
const SUBKEY: Blob = Blob(SUBKEY_BYTES_MAX);
const VALUE: Blob = Blob(ROW_BYTES_MAX);
/// A list that is limited only by the message size.
const PAGE: Many<Plain> = Many::of(MESSAGE_LIMIT / 2, 2, Plain);

/// The type of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Type {
    /// Fields with values.
    Hash,
    /// A sequence of elements.
    List,
    /// Distinct members.
    Set,
    /// Distinct members, ordered by their scores.
    SortedSet,
    /// Entries with increasing IDs. Unlike the other types, a stream can be empty.
    Stream,
}

impl Type {
    /// All types.
    pub const ALL: [Self; 5] = [Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];

    /// The name that Redis's `TYPE` command gives.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }

    /// The index that holds each element completely, in one row.
    pub const fn main_index(self) -> Index {
        if matches!(self, Self::Hash | Self::Set) { Index::Names } else { Index::Order }
    }

    /// The indexes of such a collection, by [position](Index::position).
    pub const fn indexes(self) -> [Index; 2] {
        if matches!(self, Self::Hash) { [Index::Names, Index::Deadlines] } else { Index::ALL }
    }
}

/// One of a collection's two independent sets of rows. Each is sorted by subkey, and a row's *rank* is the number of
/// rows before it in its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Index {
    /// Finds an element by its field or member.
    Names,
    /// Finds an element by its position, score or ID.
    Order,
    /// In a hash, takes the place of [`Self::Order`]. It has a [row](crate::layout::hash::deadline_value) for each field
    /// that expires. An edit that removes a field must remove that row too. This needs feature level 9.
    Deadlines,
}

impl Index {
    /// Both indexes, in their sort order.
    pub const ALL: [Self; 2] = [Self::Names, Self::Order];

    /// Which of a collection's two indexes this is.
    #[inline]
    pub const fn position(self) -> usize {
        if matches!(self, Self::Names) { 0 } else { 1 }
    }
}

/// An end of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum End {
    /// The end with the lowest subkey.
    Front,
    /// The end with the highest subkey.
    Back,
}

/// The summary of a collection. The replicas maintain its counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// The collection's type.
    pub kind: Type,
    /// The metadata of the latest [`Edit`].
    pub metadata: Bytes,
    /// The number of rows in [`Index::Names`].
    pub names: u64,
    /// The number of rows in [`Index::Order`], or in [`Index::Deadlines`].
    pub order: u64,
    /// The bytes of all subkeys and values.
    pub bytes: u64,
}

impl Head {
    /// The number of rows in an index.
    pub const fn rows(&self, index: Index) -> u64 {
        match index {
            Index::Names => self.names,
            Index::Order | Index::Deadlines => self.order,
        }
    }
}

/// A row of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Row {
    /// The row's key within its index.
    pub subkey: Bytes,
    /// The row's value.
    pub value: Bytes,
}

/// The state of a subkey: what a write makes it, or what a read found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowState {
    /// The row's index.
    pub index: Index,
    /// The row's key within the index.
    pub subkey: Bytes,
    /// The row's value, or `None` for no row.
    pub value: Option<Bytes>,
}

/// The rows that an [`Edit`] starts from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Base {
    /// No rows. Whatever the key held is replaced.
    Empty,
    /// Like [`Self::Empty`], after the key has been deleted. Its [unacknowledged deliveries](crate::unacked) go. This needs
    /// feature level 10.
    Deleted,
    /// The key's own rows, or none if it holds no collection of the edit's type.
    Own,
    /// The rows that this other key of the same slot had before the transaction. The transaction must delete or replace
    /// that key, and only one edit may take its rows.
    Moved(Bytes),
    /// Like [`Self::Moved`], for a key of any slot. All keys of the transaction must lie in one partition, and it cannot be
    /// a large commit. This needs feature level 9.
    Adopted(Bytes),
}

impl Base {
    /// Whether there are no rows.
    pub const fn is_empty(&self) -> bool {
        matches!(self, Self::Empty | Self::Deleted)
    }

    /// The other key whose rows these are, if any.
    pub const fn source(&self) -> Option<&Bytes> {
        match self {
            Self::Empty | Self::Deleted | Self::Own => None,
            Self::Moved(source) | Self::Adopted(source) => Some(source),
        }
    }
}

/// Makes a key a collection, and changes its rows. The key gets a new version and an empty value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// The collection's type.
    pub kind: Type,
    /// The rows before the changes.
    pub base: Base,
    /// The new metadata.
    pub metadata: Bytes,
    /// When the key expires.
    pub expiry: Expiry,
    /// The changes, which are applied in order.
    pub rows: Vec<RowState>,
}

/// A part of a collection to read. Rows that are only read *ahead* have a much lower size limit than required ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Select {
    /// One row, or its absence. Yields [`Found::Row`]. A field of a hash with deadlines comes with its row of those.
    Row {
        /// The row's index.
        index: Index,
        /// The row's key.
        subkey: Bytes,
    },
    /// The number of rows below a subkey. Yields [`Found::Rank`], and reads ahead from that rank upward.
    Rank {
        /// The index to search.
        index: Index,
        /// The subkey, which need not exist.
        subkey: Bytes,
    },
    /// Consecutive rows. Yields [`Found::Rows`], and reads ahead away from `from`.
    Range {
        /// The index to read.
        index: Index,
        /// The end from which the rows are counted. An incomplete result has the rows nearest to this end.
        from: End,
        /// The number of rows between that end and the range.
        skip: u64,
        /// The number of required rows.
        count: u64,
    },
    /// All rows of a small collection. In a longer list, reads ahead from both ends. Yields [`Found::Rows`].
    Preview,
    /// Searches [`Index::Order`] for a value. Yields [`Found::Mismatches`] for the rows that it passes, and
    /// [`Found::Rows`] for the first match.
    Search {
        /// The end from which to search.
        from: End,
        /// The number of rows between that end and the first row to compare.
        skip: u64,
        /// The value to find.
        value: Bytes,
    },
    /// All rows of a hash, without the values of its fields. Yields [`Found::Fields`]. This needs feature level 9.
    Fields,
}

/// A [`Select`] for one of the keys of a read. It is ignored unless that key holds a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// The key's position in the request.
    pub key: u32,
    /// The rows to read.
    pub select: Select,
    /// The most rows to read ahead.
    pub ahead: u32,
}

/// A fact about a collection's rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// The state of one subkey.
    Row(RowState),
    /// The number of rows below a subkey.
    Rank {
        /// The index that was searched.
        index: Index,
        /// The subkey.
        subkey: Bytes,
        /// The number of rows with a lower subkey.
        rank: u64,
    },
    /// Consecutive rows, in ascending order.
    Rows {
        /// The rows' index.
        index: Index,
        /// The rank of the first row.
        first: u64,
        /// The rows.
        rows: Vec<Row>,
    },
    /// Consecutive rows of [`Index::Order`] that differ from the value of a search.
    Mismatches {
        /// The value that was searched for.
        value: Bytes,
        /// The lowest rank.
        first: u64,
        /// The number of rows.
        count: u64,
    },
    /// The rows of a hash as if all its values were empty, or no rows if they do not all fit the answer.
    Fields(Vec<Row>),
}

/// The part of a collection that a read returns.
///
/// A leader bounds the work and the size of a read, so it may omit or shorten results. It always returns at least one
/// required row or rank, if the read asks for any and its string values leave room. The client asks again for the rest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt {
    /// The key's position in the request.
    pub key: u32,
    /// The collection's summary.
    pub head: Head,
    /// The results of the key's selections.
    pub found: Vec<Found>,
}

/// The format of a value that starts with a [`Type`]. If one of these tests holds, its mark precedes the value. No type has
/// such a byte, so clients that would omit or misread some of the rows cannot read the value.
pub(super) struct Marked<T: 'static>(pub(super) &'static [(u8, Test<T>)]);

type Test<T> = fn(&T) -> bool;

pub(super) const GROUPS_MARK: u8 = 255;
pub(super) const DEADLINES_MARK: u8 = 254;

impl<T> Marked<T> {
    fn mark(&self, value: &T) -> Option<u8> {
        self.0.iter().find_map(|(mark, applies)| applies(value).then_some(*mark))
    }
}

impl<T: Encode + Decode> Format<T> for Marked<T> {
    fn len(&self, value: &T) -> usize {
        usize::from(self.mark(value).is_some()) + value.encoded_len()
    }
    fn put<B: BufMut>(&self, value: &T, out: &mut B) {
        if let Some(mark) = self.mark(value) {
            out.put_u8(mark);
        }
        value.encode(out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<T, DecodeError> {
        let is_marked = self.0.iter().any(|(mark, _)| reader.rest().first() == Some(mark));
        reader.take(is_marked.into(), field)?;
        T::decode(reader)
    }
}

const HEAD: Marked<Head> = Marked(&[
    (GROUPS_MARK, |head| head.kind == Type::Stream && head.names > 0),
    (DEADLINES_MARK, |head| head.kind == Type::Hash && head.order > 0),
]);

tagged!(Type { 1 => Hash, 2 => List, 3 => Set, 4 => SortedSet, 5 => Stream });
tagged!(Index { 1 => Names, 2 => Order, 3 => Deadlines });
tagged!(End { 1 => Front, 2 => Back });
tagged!(Base { 1 => Empty, 2 => Own, 3 => Moved(key: Blob(KEY_LIMIT)), 4 => Adopted(key: Blob(KEY_LIMIT)), 5 => Deleted });

tagged!(Select {
    1 => Row { index: Plain, subkey: SUBKEY },
    2 => Rank { index: Plain, subkey: SUBKEY },
    3 => Range { index: Plain, from: Plain, skip: Amount, count: Amount },
    4 => Preview,
    5 => Search { from: Plain, skip: Amount, value: SEARCHED },
    7 => Fields,
});

tagged!(Found {
    1 => Row(state: Plain),
    2 => Rank { index: Plain, subkey: SUBKEY, rank: Amount },
    3 => Rows { index: Plain, first: Amount, rows: PAGE },
    4 => Mismatches { value: SEARCHED, first: Amount, count: Amount },
    5 => Fields(rows: PAGE),
});

record!(Head { kind: Plain, metadata: Metadata, names: Amount, order: Amount, bytes: Amount });
record!(Row { subkey: SUBKEY, value: VALUE });
record!(RowState { index: Plain, subkey: SUBKEY, value: Maybe(VALUE) });
record!(Edit {
    kind: Plain,
    base: Plain,
    metadata: Blob(METADATA_BYTES_MAX),
    expiry: Plain,
    rows: Many::of(EDITED_ROWS_MAX, 3, Plain)
});
record!(Selection { key: Amount, select: Plain, ahead: Amount });
record!(Excerpt { key: Amount, head: HEAD, found: PAGE });
