//! A small cache of the addresses that recent lookups have found. It spares a read or an overwrite the second descent
//! after a prefetch.
//!
//! Hints are never invalidated. A heap has at most one record for a key, so a hint is right if it leads to a record with
//! that key.

use core::cell::Cell;

use xxhash_rust::xxh3::xxh3_64;

use super::Record;
use super::heap::{Address, Heap};

/// Enough hints that few of a batch's keys collide.
const HINTS_MAX: u64 = 1024;
const RECORDS_PER_HINT: u64 = 128;

#[derive(Clone, Copy, Debug, Default)]
struct Hint {
    /// More bits of the key's hash, so that another key's hint rarely costs a cache miss.
    tag: u16,
    slab: u8,
    index: u32,
}

/// A direct-mapped table, whose length is zero or a power of two.
#[derive(Debug, Default)]
pub(super) struct Hints(Box<[Cell<Hint>]>);

impl Hints {
    /// Enlarges the table to suit a tree with this many records.
    pub(super) fn grow_for(&mut self, records: u64) {
        let len = (records / RECORDS_PER_HINT).min(HINTS_MAX).next_power_of_two() as usize;
        if len > self.0.len() {
            self.0 = vec![Cell::default(); len].into();
        }
    }

    #[inline]
    fn entry(&self, key: &[u8]) -> Option<(&Cell<Hint>, u16)> {
        let mask = self.0.len().checked_sub(1)?;
        let hash = xxh3_64(key);
        Some((&self.0[hash as usize & mask], (hash >> 48) as u16))
    }

    /// Notes that the record of `key` is probably at this address.
    pub(super) fn note(&self, key: &[u8], Address { slab, index }: Address) {
        if let Some((entry, tag)) = self.entry(key) {
            entry.set(Hint { tag, slab, index });
        }
    }

    /// The record of `key`, if a hint leads to it.
    #[inline]
    pub(super) fn find<'h>(&self, key: &[u8], heap: &'h Heap) -> Option<(Address, Record<'h>)> {
        let (entry, tag) = self.entry(key)?;
        let Hint { slab, index, .. } = Some(entry.get()).filter(|hint| hint.tag == tag)?;
        heap.find_at(Address { slab, index }, key)
    }
}
