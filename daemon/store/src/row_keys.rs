//! The keys of collections' rows.

use haystack_wire::codec::{Reader, put_varint, varint_len};
use haystack_wire::ids::Slot;
use haystack_wire::message::rows::Index;

use crate::tree::Key;

/// The most bytes that precede the subkey in a row's key: a slot and a varint.
const ROW_PREFIX_MAX: usize = 10;

/// A key of `Table::Rows`.
pub(super) type RowKey = Key;

/// Identifies a collection's rows, whichever key owns them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CollectionId {
    /// The slot in which the collection was created. After a rename, it may even belong to another partition.
    pub(super) slot: Slot,
    pub(super) number: u64,
}

impl CollectionId {
    /// The key of a row: the slot, twice the number plus the index as a varint, and the subkey. Varints sort like their
    /// values, so a collection's rows are adjacent, with [`Index::Names`] first.
    pub(super) fn row_key(self, index: Index, subkey: &[u8]) -> RowKey {
        let mut prefix = [0; ROW_PREFIX_MAX];
        let number = 2 * self.number + index.position() as u64;
        prefix[..2].copy_from_slice(&self.slot.0.to_be_bytes());
        put_varint(&mut &mut prefix[2..], number);
        let mut key = RowKey::from(&prefix[..2 + varint_len(number)]);
        key.extend_from_slice_copy(subkey);
        key
    }

    /// The lowest possible key of the collection's rows. It is also the collection's key in `Table::Garbage`.
    pub(super) fn first_key(self) -> RowKey {
        self.row_key(Index::Names, &[])
    }

    /// Reverses [`Self::row_key`].
    pub(super) fn split_row_key(key: &[u8]) -> Option<(Self, Index, &[u8])> {
        let mut reader = Reader::new(key);
        let slot = Slot(reader.u16("slot").ok()?);
        let number = reader.varint("collection").ok()?;
        Some((Self { slot, number: number / 2 }, Index::ALL[(number % 2) as usize], reader.rest()))
    }

    /// Whether this key of `Table::Rows` belongs to the collection.
    pub(super) fn owns(self, key: &[u8]) -> bool {
        Self::split_row_key(key).is_some_and(|(id, ..)| id == self)
    }
}
