//! The encodings of the rows that both live and frozen states read: collections, locks and deadlines.

use haystack_wire::codec::{Decode as _, Encode as _, Reader, put_varint, varint_len};
use haystack_wire::ids::Slot;
use haystack_wire::message::data::TransactionId;
use haystack_wire::message::large::{Cut, LARGE_SEQ};
use haystack_wire::message::rows::{Head, Index};
use haystack_wire::slot::slot_of;

use crate::tables::leading_number;
use crate::tree::{Key, Stored};

/// The most bytes that precede the subkey in a row's key: a slot and a varint.
const ROW_PREFIX_MAX: usize = 10;

/// A key of `Table::Rows`.
pub(super) type RowKey = Key;

/// Identifies a collection's rows, whichever key owns them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CollectionId {
    pub(super) slot: Slot,
    pub(super) number: u64,
}

impl CollectionId {
    /// The key of a row: the slot, twice the number plus the index as a varint, and the subkey. Varints sort like their
    /// values, so a collection's rows are adjacent, with [`Index::Names`] first.
    pub(super) fn row_key(self, index: Index, subkey: &[u8]) -> RowKey {
        let mut prefix = [0; ROW_PREFIX_MAX];
        let number = 2 * self.number + index as u64;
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

/// A row of `Table::Heads`. Its value is the number of the ID as a varint, the encoded head, and any hidden cut.
#[derive(Clone, Debug)]
pub(super) struct Collection {
    pub(super) id: CollectionId,
    /// The summary of all stored rows, including the hidden ones.
    pub(super) head: Head,
    /// The cut that readers already see, and whose rows a large commit is still freeing.
    pub(super) hidden: Option<Box<Cut>>,
}

impl Collection {
    pub(super) fn decode(key: &[u8], row: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(row);
        let id = CollectionId { slot: slot_of(key), number: reader.varint("collection").ok()? };
        let head = Head::decode(&mut reader).ok()?;
        let hidden =
            if reader.remaining() > 0 { Some(Box::new(Cut::decode(&mut reader).ok()?)) } else { None };
        Some(Self { id, head, hidden })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(varint_len(self.id.number) + self.head.encoded_len());
        put_varint(&mut value, self.id.number);
        self.head.encode(&mut value);
        self.hidden.iter().for_each(|cut| cut.encode(&mut value));
        value
    }

    /// The number of rows in both indexes.
    pub(super) const fn rows(&self) -> u64 {
        self.head.names + self.head.order
    }
}

/// The value of a row of `Table::Locks`.
#[derive(Debug)]
pub(super) struct LockRow(pub(super) Vec<u8>);

impl LockRow {
    /// A lock that is overdue from the time `overdue` on, and reserves this many bytes for its key's update.
    pub(super) fn new(id: TransactionId, overdue: u64, reserved: u64) -> Self {
        let mut row = [overdue.to_be_bytes(), reserved.to_be_bytes()].concat();
        id.encode(&mut row);
        Self(row)
    }
}

pub(super) fn holder(row: &Stored<'_>) -> Option<TransactionId> {
    decode_holder(row.value)
}

fn decode_holder(lock: &[u8]) -> Option<TransactionId> {
    TransactionId::decode(&mut Reader::new(lock.get(16..)?)).ok()
}

/// Whether a large commit holds the lock.
pub(super) fn is_large(lock: &[u8]) -> bool {
    decode_holder(lock).is_some_and(|id| id.seq == LARGE_SEQ)
}

/// Bytes that a locked key's update may add.
pub(super) fn reserved(lock: &[u8]) -> u64 {
    leading_number(lock.get(8..).unwrap_or_default()).min(u32::MAX.into())
}

/// The time to live of a key that has not expired, rounded up.
pub(super) fn remaining_ms(deadline: u64, time: u64) -> u64 {
    deadline.saturating_sub(time).div_ceil(1000).max(1)
}
