//! Weighs what a change adds against what it removes, which decides whether a full store admits it.
//!
//! A full store admits any transaction that grows no key, or that moves elements within a partition without net growth.
//! The comparison is made twice, with unpacked sizes and with rows at their mean packed size, and the larger growth
//! counts. A large commit is judged piece by piece.
//!
//! A participant of a transaction does not see the edits. After a refusal, the gateway therefore compares them with the
//! rows that it has read, and announces no growth if they add nothing.
//!
//! A transaction that shrinks or deletes a collection, or changes a consumer group (`draining.rs`), may use up to half of
//! the overdraft. Any other growth is refused, and the client retries only while the partition is freeing garbage.

use std::collections::BTreeSet;
use std::ops::{Add, AddAssign};

use bytes::Bytes;
use haystack_wire::codec::VARINT_MAX;
use haystack_wire::layout::size::Size;
use haystack_wire::message::blind_write::BlindWrite;
use haystack_wire::message::rows::{Base, Edit, Index, Type};

use super::{Admitter, bytes_of, record_bytes};
use crate::field_rows::deadline_key;
use crate::layout::Collection;
use crate::tables::Table;

/// The most memory of a row apart from its subkey and value.
const ROW_OVERHEAD: u64 = Size::of_row(VARINT_MAX / 2, 0, 0).unpacked();
/// The most bytes in a stored head apart from its metadata.
const HEAD_BYTES: u64 = 35;
/// The most bytes in the rows of a field's deadline, apart from the field's subkey.
const DEADLINE_BYTES: u64 = 26;

/// Some records and rows. Rows are kept apart, because blocks save most of their memory.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Amount {
    /// The unpacked size of all but the rows.
    other_bytes: u64,
    /// The rows, and the bytes of their subkeys and values.
    rows: Size,
}

impl Amount {
    pub(super) fn of_bytes(other_bytes: u64) -> Self {
        Self { other_bytes, rows: Size::default() }
    }

    /// A collection without rows.
    fn of_head(key: &[u8], metadata: &[u8]) -> Self {
        Self::of_bytes(record_bytes(key, &[]) + record_bytes(key, metadata) + HEAD_BYTES)
    }

    fn of_row(index: Index, subkey: &[u8], value: Option<&[u8]>) -> Self {
        // A deadline takes two rows. All count alike, so that a full store can still renew them.
        let deadline = Size { records: 2, bytes: 2 * subkey.len() as u64 + DEADLINE_BYTES };
        let size = |value: &[u8]| Size::of_record(subkey.len(), value.len());
        let rows = value.map(|value| if index == Index::Deadlines { deadline } else { size(value) });
        Self { other_bytes: 0, rows: rows.unwrap_or_default() }
    }

    fn of_rows(collection: &Collection) -> Self {
        Self { other_bytes: 0, rows: Size { records: collection.rows(), bytes: collection.head.bytes } }
    }

    /// The row that schedules a hash, if it has deadlines.
    fn of_schedule(key: &[u8], has_deadlines: bool) -> Self {
        Self::of_bytes(if has_deadlines { record_bytes(key, &[0; size_of::<u64>()]) } else { 0 })
    }

    /// What a collection has apart from its head.
    fn of_contents(key: &[u8], collection: &Collection) -> Self {
        Self::of_rows(collection) + Self::of_schedule(key, collection.first_deadline.is_some())
    }

    /// The most that an edit can add.
    pub(super) fn of_edit(key: &[u8], edit: &Edit) -> Self {
        let rows = edit.rows.iter().map(|row| Self::of_row(row.index, &row.subkey, row.value.as_deref()));
        rows.fold(Self::of_head(key, &edit.metadata) + Self::of_schedule(key, sets_deadline(edit)), Add::add)
    }

    /// The most that a blind write can add.
    pub(super) fn of_blind_write(write: &BlindWrite) -> Self {
        /// The hash and the digest in a subkey, and a score, or an ordinal and a length, in a value.
        const FRAMING_BYTES_MAX: usize = 4 + 32 + 8 + 2;
        let row = |(name, value): (&Bytes, Option<&Bytes>)| {
            Size::of_record(FRAMING_BYTES_MAX + name.len(), value.map_or(0, Bytes::len))
        };
        let rows = write.iter().map(row).fold(Size::default(), Add::add);
        // A sorted set has two rows for each member, and a list has the longest metadata.
        let rows = if write.kind() == Type::SortedSet { rows + rows } else { rows };
        Self { rows, ..Self::of_head(&write.key, &[0; 2 * size_of::<u64>()]) }
    }

    /// What storing unacknowledged deliveries takes beyond what their elements took in their queue.
    pub(super) fn of_unacked_headers(key: &[u8], edit: &Edit) -> Self {
        const HEADER_BYTES_MAX: u64 = 17;
        let unacked = edit.rows.iter().filter(|row| row.value.is_some()).count() as u64;
        let rows = Size { records: 0, bytes: unacked * HEADER_BYTES_MAX };
        Self { rows, ..Self::of_head(key, &edit.metadata) }
    }

    pub(super) const fn unpacked(self) -> u64 {
        self.other_bytes + self.rows.bytes + self.rows.records * ROW_OVERHEAD
    }
}

fn sets_deadline(edit: &Edit) -> bool {
    edit.kind == Type::Hash
        && edit.rows.iter().any(|row| row.index == Index::Deadlines && row.value.is_some())
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { other_bytes: self.other_bytes + other.other_bytes, rows: self.rows + other.rows }
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Admitter<'_> {
    /// A low estimate of the memory in blocks. Rows lose their overhead there, and often the common start of their subkeys.
    fn packed(&self, amount: Amount) -> u64 {
        let rows = &self.keys.rows;
        let whole = rows.table(Table::Rows).size().bytes;
        let memory = rows.memory_of_tables([Table::Rows]);
        let mut bytes = amount.rows.bytes;
        if memory < whole {
            bytes = (u128::from(bytes) * u128::from(memory) / u128::from(whole)) as u64;
        }
        amount.other_bytes + bytes
    }

    /// By how much the store grows if it gains `added` and loses `removed`. Many short rows must not pay for a string or for
    /// a few long rows, nor the other way round, so the worse of the two scales counts.
    pub(super) fn growth(&self, added: Amount, removed: Amount) -> u64 {
        let unpacked = added.unpacked().saturating_sub(removed.unpacked());
        unpacked.max(self.packed(added).saturating_sub(self.packed(removed)))
    }

    /// What deleting a key removes.
    pub(super) fn held_by(&self, key: &[u8]) -> Amount {
        match self.keys.collections().get(key) {
            Some(old) => Amount::of_head(key, &old.head.metadata) + Amount::of_contents(key, &old),
            None => Amount::of_bytes(bytes_of(key, self.keys.rows.records().get(key))),
        }
    }

    /// The memory that replacing a key with a string frees.
    pub(super) fn freed_by(&self, key: &[u8]) -> u64 {
        self.packed(self.held_by(key))
    }

    /// The memory by which an edit may grow its key.
    pub(super) fn net_growth(&self, key: &[u8], edit: &Edit) -> u64 {
        let (added, removed) = self.balance_of(key, edit);
        self.growth(added, removed)
    }

    /// What an edit adds to its key and removes from it, in the applied state.
    pub(super) fn balance_of(&self, key: &[u8], edit: &Edit) -> (Amount, Amount) {
        let added = Amount::of_edit(key, edit);
        let kept = self.keys.collections().get(key);
        let Some(old) = kept.filter(|old| edit.base == Base::Own && old.head.kind == edit.kind) else {
            return (added, self.held_by(key));
        };
        let rows = self.keys.rows.table(Table::Rows);
        let distinct: BTreeSet<_> = edit.rows.iter().map(|row| (row.index, &row.subkey)).collect();
        let replaced = distinct.into_iter().map(|(index, subkey)| {
            let key = if index == Index::Deadlines {
                deadline_key(old.id, subkey)
            } else {
                old.id.row_key(index, subkey)
            };
            Amount::of_row(index, subkey, rows.get(&key).map(|row| row.value))
        });
        let schedule = Amount::of_schedule(key, old.first_deadline.is_some() && sets_deadline(edit));
        (added, replaced.fold(Amount::of_head(key, &old.head.metadata) + schedule, Add::add))
    }

    /// The rows that an edit takes from another key. Replacing that key does not free them.
    pub(super) fn moved_by(&self, edit: &Edit) -> Amount {
        let Some(source) = edit.base.source() else { return Amount::default() };
        self.keys
            .collections()
            .get(source)
            .map(|moved| Amount::of_contents(source, &moved))
            .unwrap_or_default()
    }
}
