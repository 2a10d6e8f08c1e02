//! How the Redis types are stored as [rows](crate::message::rows). The formats are permanent
//! (daemon/store/src/collections.rs).
//!
//! A native client can write arbitrary rows, so decoding never fails or panics: missing bytes read as empty or zero.

pub mod hash;
pub mod list;
pub mod names;
pub mod part;
pub mod size;
pub mod sorted_set;
pub mod stream;

use bytes::Bytes;

use crate::message::rows::{Index, Row, Type};

/// The subkey of the row of [`Index::Names`] that a [cut](crate::message::large::Cut) removes along with this row.
pub fn companion(kind: Type, index: Index, row: &Row) -> Option<Bytes> {
    match (kind, index) {
        (Type::SortedSet, Index::Order) => {
            Some(names::subkey(&sorted_set::Scored::from_order_row(row).member))
        }
        (Type::Stream, Index::Names) => stream::groups::source_of(&row.subkey),
        _ => None,
    }
}
