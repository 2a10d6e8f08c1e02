//! What a key counts towards `memory_limit`. Replicas admit writes by these sizes, and `restore` predicts by them whether a
//! backup fits.

use core::ops::{Add, AddAssign};

use crate::codec::{Encode as _, varint_len};
use crate::message::rows::Head;

/// Memory charged per record beyond its key and value: header, padding, slot and inner nodes. A record of 116 bytes needs
/// about half of this.
pub const RECORD_OVERHEAD: u64 = 34;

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

    /// The bytes that count towards the limit.
    pub const fn memory(self) -> u64 {
        self.bytes + self.records * RECORD_OVERHEAD
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { records: self.records + other.records, bytes: self.bytes + other.bytes }
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}
