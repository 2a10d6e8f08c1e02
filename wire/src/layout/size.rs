//! What records count towards `memory_limit` (daemon/store/src/rows/memory.rs).
//!
//! A replica counts its packed blocks, which depend on the order of its writes. Whatever must be known in advance, or must be
//! equal on all replicas, goes by the [unpacked](Size::unpacked) size, which is never less.

pub mod estimate;

use core::ops::{Add, AddAssign, Sub};

use crate::codec::{Encode as _, varint_len};
use crate::message::rows::Head;

/// What an unpacked record counts beyond its key and value. The limits of the watch history and the feeds include it, so
/// changing it needs a new feature level.
pub const RECORD_OVERHEAD: u64 = 34;
/// What a block counts beyond its records: its padding, its slot in a leaf, and its share of the inner nodes, the holes and
/// the unused ends of chunks.
pub const BLOCK_OVERHEAD: u64 = 56;
/// The most bytes in a block with several keys.
pub const BLOCK_BYTES_MAX: usize = 511;
/// The most records in a block.
pub const BLOCK_RECORDS_MAX: usize = 32;
/// The most bytes in a block with one key. A longer record is not packed.
pub const PACKED_BYTES_MAX: usize = 2047;

/// Some records of a replica's trees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Their number.
    pub records: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
}

impl Size {
    /// A string, or any other record, with a key and a value of these lengths.
    pub const fn of_record(key: usize, value: usize) -> Self {
        Self { records: 1, bytes: (key + value) as u64 }
    }

    /// What a time to live adds to a key of this length: its deadline, and its row in the expiry schedule.
    pub const fn of_expiry(key: usize) -> Self {
        Self { records: 2, bytes: 2 * (key + size_of::<u64>()) as u64 }
    }

    /// A collection without its rows: an empty record, and the head. A partition gives each new collection the next `number`.
    pub fn of_collection(key: usize, number: u64, head: &Head) -> Self {
        Self::of_record(key, 0) + Self::of_record(key, varint_len(number) + head.encoded_len())
    }

    /// A row of the collection with this number. Its subkey follows the slot, and the number with the index.
    pub const fn of_row(number: u64, subkey: usize, value: usize) -> Self {
        Self::of_record(size_of::<u16>() + varint_len(2 * number + 1) + subkey, value)
    }

    /// The memory of these records if none shared a block with another, as in the releases before feature level 7.
    pub const fn unpacked(self) -> u64 {
        self.bytes + self.records * RECORD_OVERHEAD
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { records: self.records + other.records, bytes: self.bytes + other.bytes }
    }
}

impl Sub for Size {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { records: self.records - other.records, bytes: self.bytes - other.bytes }
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}
