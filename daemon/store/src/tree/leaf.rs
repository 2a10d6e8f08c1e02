//! Leaves: the addresses of records, in key order.
//!
//! Each record has a *slot*, which consists of a *head* (the four key bytes after the leaf's common prefix) and an address.
//! The buffer holds all heads and then all addresses, so a search reads few cache lines and usually at most one record.

use core::cmp::Ordering;
use core::ops::Range;

use haystack_wire::cache::prefetch;

use super::heap::{Address, Heap};
use super::{Fences, Record, Shape, common, equal_range, size_class};
use crate::defrag::Defrag;

const HEAD: usize = 4;
const ADDRESS: usize = 5;
/// Bytes of a slot.
pub(super) const SLOT: usize = HEAD + ADDRESS;

/// A leaf.
#[derive(Debug, Default)]
pub(super) struct Leaf {
    buffer: Box<[u8]>,
    /// The number of slots in use.
    count: u16,
    /// The number of slots that fit in the buffer.
    room: u16,
    /// Length of a prefix shared by the leaf's key range or, unless the leaf is `fenced`, by its current keys.
    prefix: u16,
    /// Whether the key range is known to be bounded on both sides. False at the edges of the tree.
    fenced: bool,
}

/// The four bytes of `key` after `skip`, zero-padded, as a number. Preserves the order of keys that share the skipped
/// prefix.
fn head(key: &[u8], skip: u16) -> u32 {
    let rest = key.get(skip.into()..).unwrap_or_default();
    match (rest.first_chunk(), key.last_chunk()) {
        (Some(head), _) => u32::from_be_bytes(*head),
        (None, Some(end)) => u32::from_be_bytes(*end).unbounded_shl(32 - 8 * rest.len() as u32),
        _ => rest.iter().zip([24, 16, 8]).fold(0, |head, (byte, bits)| head | u32::from(*byte) << bits),
    }
}

impl Leaf {
    /// A leaf with `count` blank slots, in a buffer that has room for at least `room`.
    fn blank(count: usize, room: usize) -> Self {
        let room = size_class(room * SLOT) / SLOT;
        Self {
            buffer: vec![0; room * SLOT].into(),
            count: count as u16,
            room: room as u16,
            ..Self::default()
        }
    }

    /// A leaf for records that are sorted by key.
    pub(super) fn of(addresses: &[Address], fences: Fences<'_>, heap: &Heap) -> Self {
        let mut leaf = Self::blank(addresses.len(), addresses.len());
        addresses.iter().enumerate().for_each(|(slot, address)| leaf.set_address(slot, *address));
        leaf.set_prefix(fences, heap);
        leaf.compute_heads(heap);
        leaf
    }

    /// A copy of these slots, with room for `spare` more.
    fn copy(&self, slots: Range<usize>, spare: usize) -> Self {
        let mut copy = Self {
            prefix: self.prefix,
            fenced: self.fenced,
            ..Self::blank(slots.len(), slots.len() + spare)
        };
        let (heads, addresses) = copy.slots_mut();
        heads[..slots.len()].copy_from_slice(&self.heads()[slots.clone()]);
        addresses[..slots.len()].copy_from_slice(&self.addresses()[slots]);
        copy
    }

    /// How many records there are.
    pub(super) fn len(&self) -> usize {
        self.count.into()
    }

    /// Whether the leaf should be merged with a sibling.
    pub(super) fn small(&self, shape: Shape) -> bool {
        self.len() <= shape.slots / 4
    }

    fn heads(&self) -> &[[u8; HEAD]] {
        self.buffer[..self.len() * HEAD].as_chunks().0
    }

    fn addresses(&self) -> &[[u8; ADDRESS]] {
        self.buffer[usize::from(self.room) * HEAD..][..self.len() * ADDRESS].as_chunks().0
    }

    /// The heads and addresses of all slots, including unused ones.
    fn slots_mut(&mut self) -> (&mut [[u8; HEAD]], &mut [[u8; ADDRESS]]) {
        let (heads, addresses) = self.buffer.split_at_mut(usize::from(self.room) * HEAD);
        (heads.as_chunks_mut().0, addresses.as_chunks_mut().0)
    }

    #[inline]
    pub(super) fn address(&self, slot: usize) -> Address {
        let [slab, index @ ..] = self.addresses()[slot];
        Address { slab, index: u32::from_le_bytes(index) }
    }

    fn set_address(&mut self, slot: usize, address: Address) {
        let [slab, index @ ..] = &mut self.slots_mut().1[slot];
        *slab = address.slab;
        *index = address.index.to_le_bytes();
    }

    fn key<'h>(&self, slot: usize, heap: &'h Heap) -> &'h [u8] {
        heap.record(self.address(slot)).key
    }

    pub(super) fn prefetch_heads(&self) {
        prefetch(self.heads());
    }

    pub(super) fn prefetch_addresses(&self, slots: Range<usize>) {
        prefetch(&self.addresses()[slots]);
    }

    /// Prefetches the records of those of `slots` that exist.
    pub(super) fn prefetch_records(&self, slots: Range<usize>, heap: &Heap) {
        (slots.start..slots.end.min(self.len())).for_each(|slot| heap.prefetch(self.address(slot)));
    }

    /// The slots whose heads match `key`. If the leaf has the key, it is in one of these slots.
    #[inline]
    pub(super) fn candidates(&self, key: &[u8]) -> Range<usize> {
        equal_range(self.heads(), |bytes| u32::from_le_bytes(*bytes), &head(key, self.prefix))
    }

    /// The slot and the record of `key`, or the slot before which the key belongs.
    pub(super) fn find<'h>(&self, key: &[u8], heap: &'h Heap) -> Result<(usize, Record<'h>), usize> {
        if let Some(end) = self.beside(key, heap) {
            return Err(end);
        }
        // Without the prefetch, each step of the search could wait for another cache line.
        prefetch(&*self.buffer);
        let mut slots = self.candidates(key);
        while !slots.is_empty() {
            let middle = slots.start.midpoint(slots.end);
            let record = heap.record(self.address(middle));
            match record.key.cmp(key) {
                Ordering::Less => slots.start = middle + 1,
                Ordering::Greater => slots.end = middle,
                Ordering::Equal => return Ok((middle, record)),
            }
        }
        Err(slots.start)
    }

    /// If `key` lacks the leaf's common prefix, its insertion point: the first or last position.
    #[inline]
    fn beside(&self, key: &[u8], heap: &Heap) -> Option<usize> {
        if self.fenced || self.count == 0 || self.prefix == 0 {
            return None;
        }
        let prefix = &self.key(0, heap)[..self.prefix.into()];
        match key[..key.len().min(prefix.len())].cmp(prefix) {
            Ordering::Less => Some(0),
            Ordering::Equal => None,
            Ordering::Greater => Some(self.len()),
        }
    }

    /// Recomputes the common prefix. The heads are invalid if it changes.
    fn set_prefix(&mut self, fences: Fences<'_>, heap: &Heap) {
        let prefix = match (fences, self.len().checked_sub(1)) {
            ((Some(low), Some(high)), _) => common(low, high),
            (_, Some(last)) => common(self.key(0, heap), self.key(last, heap)),
            (_, None) => 0,
        };
        self.prefix = prefix.try_into().unwrap_or(u16::MAX);
        self.fenced = fences.0.is_some() && fences.1.is_some();
    }

    fn compute_heads(&mut self, heap: &Heap) {
        for slot in 0..self.len() {
            self.slots_mut().0[slot] = head(self.key(slot, heap), self.prefix).to_le_bytes();
        }
    }

    /// Adapts the prefix and the heads to new fence keys or, at the edge of the tree, to new keys.
    fn reindex(&mut self, fences: Fences<'_>, heap: &Heap) {
        let before = self.prefix;
        self.set_prefix(fences, heap);
        if self.prefix != before {
            self.prefetch_records(0..self.len(), heap);
            self.compute_heads(heap);
        }
    }

    /// Inserts a slot for the record of `key`, at the position that [`Self::find`] has returned.
    pub(super) fn insert(&mut self, slot: usize, key: &[u8], address: Address, heap: &Heap) {
        let len = self.len();
        let head = head(key, self.prefix);
        let changes_prefix = !self.fenced && len == 0 || self.beside(key, heap).is_some();
        if self.count == self.room {
            *self = self.copy(0..len, 1);
        }
        let (heads, addresses) = self.slots_mut();
        heads.copy_within(slot..len, slot + 1);
        addresses.copy_within(slot..len, slot + 1);
        heads[slot] = head.to_le_bytes();
        self.set_address(slot, address);
        self.count += 1;
        if changes_prefix {
            self.reindex((None, None), heap);
        }
    }

    /// The slot of `key`, which is known to hold `address`. Reads no record.
    fn slot_of(&self, key: &[u8], address: Address) -> usize {
        prefetch(&*self.buffer);
        self.candidates(key).find(|slot| self.address(*slot) == address).expect("every record has a slot")
    }

    /// Notes that the record of `key` has moved.
    pub(super) fn redirect(&mut self, key: &[u8], from: Address, to: Address) {
        self.set_address(self.slot_of(key, from), to);
    }

    /// Removes the slot of `key`, which holds `address`.
    pub(super) fn remove(&mut self, key: &[u8], address: Address) {
        let slot = self.slot_of(key, address);
        let len = self.len();
        let (heads, addresses) = self.slots_mut();
        heads.copy_within(slot + 1..len, slot);
        addresses.copy_within(slot + 1..len, slot);
        self.count -= 1;
        if self.count < self.room / 3 * 2 {
            *self = self.copy(0..len - 1, 1);
        }
    }

    /// Splits the leaf if it is full. Returns the separator and the right leaf.
    pub(super) fn split(&mut self, fences: Fences<'_>, heap: &Heap) -> Option<(Box<[u8]>, Self)> {
        let len = self.len();
        if len < heap.shape.slots {
            return None;
        }
        // At the right edge inserts are usually sequential, so keep the left leaf nearly full.
        let cut = if fences.1.is_none() { len - 1 } else { len / 2 };
        let last = self.key(cut - 1, heap);
        let first = self.key(cut, heap);
        // The shortest key that tells the two halves apart.
        let separator: Box<[u8]> = first[..=common(last, first)].into();
        let mut right = self.copy(cut..len, 0);
        *self = self.copy(0..cut, 0);
        self.reindex((fences.0, Some(&separator)), heap);
        right.reindex((Some(&separator), fences.1), heap);
        Some((separator, right))
    }

    /// Merges the right sibling into this leaf. `fences` bounds the combined range.
    pub(super) fn absorb(&mut self, right: &Self, fences: Fences<'_>, heap: &Heap) {
        let slots = [&*self, right].map(|leaf| (0..leaf.len()).map(|slot| leaf.address(slot)));
        let addresses: Vec<Address> = slots.into_iter().flatten().collect();
        addresses.iter().for_each(|address| heap.prefetch(*address));
        *self = Self::of(&addresses, fences, heap);
    }

    pub(super) fn defragment(&mut self, defrag: &mut Defrag) {
        defrag.boxed(&mut self.buffer);
    }

    /// The bytes that the leaf takes from the allocator.
    #[cfg(test)]
    pub(super) fn footprint(&self) -> usize {
        size_class(self.buffer.len())
    }
}
