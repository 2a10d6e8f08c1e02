//! A small cache of the blocks that recent lookups have found. It spares a read or an overwrite the second descent
//! after a prefetch.
//!
//! Hints are never invalidated. The blocks of a heap cover disjoint ranges, so a hint is right if it leads to a block that has
//! the name, or has records on both sides of it.

use core::cell::Cell;

use xxhash_rust::xxh3::xxh3_64;

use super::Name;
use super::block::{Address, Block, Spot};
use super::heap::Heap;

/// Enough hints that few of a batch's keys collide.
const HINTS_MAX: u64 = 1024;
const RECORDS_PER_HINT: u64 = 32;

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    /// More bits of the key's hash, so that another key's hint rarely costs a cache miss.
    tag: u16,
    slab: u8,
    index: u32,
}

/// A direct-mapped table, whose length is zero or a power of two.
#[derive(Debug, Default)]
pub(super) struct Hints(Box<[Cell<Entry>]>);

impl Hints {
    /// Enlarges the table to suit a tree with this many records.
    pub(super) fn grow_for(&mut self, records: u64) {
        let len = (records / RECORDS_PER_HINT).min(HINTS_MAX).next_power_of_two() as usize;
        if len > self.0.len() {
            self.0 = vec![Cell::default(); len].into();
        }
    }

    /// The place for the hint of `key`.
    #[inline]
    pub(super) fn of(&self, key: &[u8]) -> Hint<'_> {
        Hint(self.0.len().checked_sub(1).map(|mask| {
            let hash = xxh3_64(key);
            (&self.0[hash as usize & mask], (hash >> 48) as u16)
        }))
    }
}

/// A key's entry in the table, and its tag.
#[derive(Clone, Copy)]
pub(super) struct Hint<'a>(Option<(&'a Cell<Entry>, u16)>);

impl Hint<'_> {
    /// Notes that the key is probably in the block at this address.
    #[inline]
    pub(super) fn note(self, Address { slab, index }: Address) {
        if let Some((entry, tag)) = self.0 {
            entry.set(Entry { tag, slab, index });
        }
    }

    /// The spot of a name with this key, if the hint leads there.
    #[inline]
    pub(super) fn seek<'h>(self, name: Name<'_>, heap: &'h Heap) -> Option<(Spot, Block<'h>)> {
        let (entry, tag) = self.0?;
        let Entry { slab, index, .. } = Some(entry.get()).filter(|entry| entry.tag == tag)?;
        let address = Address { slab, index };
        let block = heap.get(address)?;
        let spot = Spot::at_start(address, None).resumed(block, 0, name);
        spot.is_within(block).then_some((spot, block))
    }
}
