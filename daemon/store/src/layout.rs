//! The encodings of the rows that both live and frozen states read: collections, locks and deadlines.

use haystack_wire::codec::{Decode as _, Encode as _, Reader, put_varint, varint_len};
use haystack_wire::ids::Slot;
use haystack_wire::message::data::{Date, TransactionId};
use haystack_wire::message::large::{Cut, LARGE_SEQ};
use haystack_wire::message::rows::Head;
use haystack_wire::slot::slot_of;

pub(super) use crate::row_keys::{CollectionId, RowKey};
use crate::tables::leading_number;
use crate::tree::Stored;

/// Precedes the slot of a displaced collection's ID. No cut begins with this byte.
const DISPLACED_MARK: u8 = 0;
/// Precedes the earliest deadline of a hash's fields. No cut begins with this byte either.
const DEADLINE_MARK: u8 = u8::MAX;

/// A row of `Table::Heads`. Its value is the number of the ID as a varint, the encoded head, the slot of the ID if the
/// collection is displaced, the earliest deadline of a field if there is one, and any hidden cut.
#[derive(Clone, Debug)]
pub(super) struct Collection {
    pub(super) id: CollectionId,
    /// Whether the slot of the ID differs from that of the key.
    pub(super) is_displaced: bool,
    /// The summary of all stored rows, including the hidden ones.
    pub(super) head: Head,
    /// The earliest deadline of a hash's [fields](crate::fields).
    pub(super) first_deadline: Option<u64>,
    /// The cut that readers already see, and whose rows a large commit is still freeing.
    pub(super) hidden: Option<Box<Cut>>,
}

impl Collection {
    pub(super) fn decode(key: &[u8], row: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(row);
        let number = reader.varint("collection").ok()?;
        let head = Head::decode(&mut reader).ok()?;
        let is_displaced = reader.rest().first() == Some(&DISPLACED_MARK);
        reader.take(is_displaced.into(), "mark").ok()?;
        let slot = if is_displaced { Slot::decode(&mut reader).ok()? } else { slot_of(key) };
        let has_deadline = reader.rest().first() == Some(&DEADLINE_MARK);
        reader.take(has_deadline.into(), "mark").ok()?;
        let first_deadline = if has_deadline { Some(reader.u64("deadline").ok()?) } else { None };
        let hidden =
            if reader.remaining() > 0 { Some(Box::new(Cut::decode(&mut reader).ok()?)) } else { None };
        Some(Self { id: CollectionId { slot, number }, is_displaced, head, first_deadline, hidden })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(varint_len(self.id.number) + self.head.encoded_len());
        put_varint(&mut value, self.id.number);
        self.head.encode(&mut value);
        if self.is_displaced {
            value.push(DISPLACED_MARK);
            self.id.slot.encode(&mut value);
        }
        if let Some(deadline) = self.first_deadline {
            value.push(DEADLINE_MARK);
            value.extend(deadline.to_be_bytes());
        }
        self.hidden.iter().for_each(|cut| cut.encode(&mut value));
        value
    }

    /// The length of the second index for clients, who see one of the two rows of each field's deadline.
    pub(super) const fn visible_order(&self) -> u64 {
        if self.first_deadline.is_some() { self.head.order / 2 } else { self.head.order }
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

/// The date in the value of a row that begins with a deadline.
pub(super) fn date_in(row: &[u8]) -> Option<Date> {
    Date::new(leading_number(row.get(8..)?))
}

/// The time to live of a key that has not expired, rounded up.
pub(super) fn remaining_ms(deadline: u64, time: u64) -> u64 {
    deadline.saturating_sub(time).div_ceil(1000).max(1)
}
