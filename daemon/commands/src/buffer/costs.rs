//! The memory of the things that commands create, in addition to the bytes of keys and values.
//!
//! The figures include the allocator's rounding, and the unused capacity of trees and vectors.

use bytes::Bytes;
use haystack_wire::message::rows::{Index, Row, Type};
use haystack_wire::unlisted_variant;

/// A key that a write buffer has guessed to be absent, and its miss.
pub(super) const GUESSED_KEY: usize = 384;
/// A missed row or rank, and its copy in the round that reads it.
pub const SELECTION: usize = 224;
/// A row that was read, beyond what it adds to [`Stored::read_bytes`](super::Stored::read_bytes).
pub const STORED_ROW: usize = 112;
/// A changed row in the write buffer, and then in the commit.
pub const WRITTEN_ROW: usize = 200;
/// What such a row adds in [`Index::Order`]. Ascending insertions leave the nodes of a tree half empty.
pub(super) const ORDERED_ROW: usize = 24;
/// A changed row whose rank a command needs.
pub(super) const PLACED_ROW: usize = 128;
/// A copy of a row that was read, in a cut collection or under its name.
pub(super) const COPIED_ROW: usize = 160;
/// An element that a command sorts, or combines with those of other collections.
pub(crate) const COMPARED_ELEMENT: usize = 96;
/// An element of a reply while its array grows.
pub(crate) const REPLY_ELEMENT: usize = 64;
/// A subkey above this length holds only a part of its name.
const WHOLE_SUBKEY_BYTES_MAX: usize = 68;

/// A row that a command takes from its write buffer, decodes and returns.
pub(super) const fn used_row(kind: Type, index: Index) -> usize {
    match (kind, index) {
        (Type::List, _) => 104,
        (Type::Set | Type::SortedSet, _) => 144,
        (Type::Stream, Index::Order) => 168,
        (Type::Hash, _) => 216,
        (Type::Stream, Index::Names) => 512,
        _ => unlisted_variant(),
    }
}

/// Decoding a long field or member joins its two parts in a new buffer.
pub(super) fn joined_names(kind: Type, rows: &[Row]) -> usize {
    if matches!(kind, Type::List | Type::Stream) {
        return 0;
    }
    let long = rows.iter().filter(|row| row.subkey.len() > WHOLE_SUBKEY_BYTES_MAX);
    long.map(|row| row.subkey.len() + row.value.len()).sum()
}

/// The bytes of a buffer, unless it is shared with something that is counted already, such as the request.
pub(super) fn own_bytes(bytes: &Bytes) -> usize {
    if bytes.is_unique() { bytes.len() } else { 0 }
}
