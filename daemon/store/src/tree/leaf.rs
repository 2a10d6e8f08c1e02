//! Leaves: the addresses of blocks, in key order.
//!
//! Each block has a *slot*, which consists of a *head* (the four bytes of its first key after the leaf's common prefix), its
//! address, and the number of its records in each column. The buffer holds all heads and then the rest of all slots, so a search
//! reads few cache lines and usually only one block.

use core::cmp::Ordering;
use core::ops::Range;

use haystack_wire::cache::prefetch;

use super::block::{Address, Block, Spot};
use super::heap::Heap;
use super::packed::Position;
use super::{ByColumn, Column, Fences, Name, Separator, Shape, common, equal_range, size_class};
use crate::defrag::Defrag;

const HEAD: usize = 4;
const ADDRESS: usize = 5;
/// Bytes of an address and the counts.
const BODY: usize = ADDRESS + Column::ALL.len();
/// Bytes of a slot.
pub(super) const SLOT: usize = HEAD + BODY;

/// Among this many blocks with the same head, a binary search is as quick as trying the outermost ones first.
const TIES_FEW: usize = 3;

/// A leaf.
#[derive(Debug, Default)]
pub(super) struct Leaf {
    buffer: Box<[u8]>,
    /// The number of slots in use.
    count: u16,
    /// The number of slots that fit in the buffer.
    room: u16,
    /// Length of a prefix shared by the leaf's key range or, unless the leaf is `fenced`, by the first keys of its blocks.
    prefix: u16,
    /// Whether the key range is known to be bounded on both sides. False at the edges of the tree.
    fenced: bool,
    /// The sums of the slots' counts.
    records: ByColumn<u16>,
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

    /// A leaf for blocks that are sorted by key.
    pub(super) fn of(blocks: &[(Address, ByColumn<u8>)], fences: Fences<'_>, heap: &Heap) -> Self {
        let mut leaf = Self::blank(blocks.len(), blocks.len());
        blocks.iter().enumerate().for_each(|(slot, (address, counts))| leaf.set(slot, *address, *counts));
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
        let (heads, bodies) = copy.slots_mut();
        heads[..slots.len()].copy_from_slice(&self.heads()[slots.clone()]);
        bodies[..slots.len()].copy_from_slice(&self.bodies()[slots]);
        copy.records = Column::ALL.map(|column| copy.counts_of(column).map(u16::from).sum());
        copy
    }

    /// How many blocks there are.
    pub(super) fn len(&self) -> usize {
        self.count.into()
    }

    #[inline]
    pub(super) fn records(&self) -> ByColumn<u64> {
        [self.records[0].into(), self.records[1].into(), self.records[2].into()]
    }

    /// Whether the leaf should be merged with a sibling.
    pub(super) fn small(&self, shape: Shape) -> bool {
        self.len() <= shape.slots / 4
    }

    fn heads(&self) -> &[[u8; HEAD]] {
        self.buffer[..self.len() * HEAD].as_chunks().0
    }

    fn bodies(&self) -> &[[u8; BODY]] {
        self.buffer[usize::from(self.room) * HEAD..][..self.len() * BODY].as_chunks().0
    }

    /// The heads and bodies of all slots, including unused ones.
    fn slots_mut(&mut self) -> (&mut [[u8; HEAD]], &mut [[u8; BODY]]) {
        let (heads, bodies) = self.buffer.split_at_mut(usize::from(self.room) * HEAD);
        (heads.as_chunks_mut().0, bodies.as_chunks_mut().0)
    }

    #[inline]
    pub(super) fn address(&self, slot: usize) -> Address {
        let [slab, index @ .., _, _, _] = self.bodies()[slot];
        Address { slab, index: u32::from_le_bytes(index) }
    }

    /// The number of a block's records.
    #[inline]
    pub(super) fn counts(&self, slot: usize) -> ByColumn<u8> {
        let [_, _, _, _, _, counts @ ..] = self.bodies()[slot];
        counts
    }

    /// The number of each block's records in one column.
    #[inline]
    pub(super) fn counts_of(&self, column: Column) -> impl Iterator<Item = u8> {
        self.bodies().iter().map(move |body| body[ADDRESS + column as usize])
    }

    /// Changes a slot, apart from its head.
    #[inline]
    pub(super) fn set(&mut self, slot: usize, address: Address, new: ByColumn<u8>) {
        let [slab, index @ .., a, b, c] = &mut self.slots_mut().1[slot];
        *slab = address.slab;
        *index = address.index.to_le_bytes();
        let old = [*a, *b, *c];
        [*a, *b, *c] = new;
        for column in 0..old.len() {
            self.records[column] = self.records[column] + u16::from(new[column]) - u16::from(old[column]);
        }
    }

    /// The name of a block's first record.
    #[inline]
    pub(super) fn first<'h>(&self, slot: usize, heap: &'h Heap) -> Name<'h> {
        heap.block(self.address(slot)).first()
    }

    pub(super) fn prefetch_heads(&self) {
        prefetch(self.heads());
    }

    pub(super) fn prefetch_slots(&self, slots: Range<usize>) {
        prefetch(&self.bodies()[slots]);
    }

    /// Prefetches the blocks of those of `slots` that exist.
    pub(super) fn prefetch_blocks(&self, slots: Range<usize>, heap: &Heap) {
        (slots.start..slots.end.min(self.len())).for_each(|slot| heap.prefetch(self.address(slot)));
    }

    /// The slots whose heads match `key`. The key belongs to one of their blocks, or to the block before them.
    #[inline]
    pub(super) fn candidates(&self, key: &[u8]) -> Range<usize> {
        equal_range(self.heads(), |bytes| u32::from_le_bytes(*bytes), &head(key, self.prefix))
    }

    /// The slot of the last block that does not begin above `name`, or else the first slot. `None` if the leaf is empty.
    pub(super) fn find(&self, name: Name<'_>, heap: &Heap) -> Option<usize> {
        let last = self.len().checked_sub(1)?;
        match self.beside(name.key, heap) {
            Ordering::Less => return Some(0),
            Ordering::Greater => return Some(last),
            Ordering::Equal => {}
        }
        // Without the prefetch, each step of the search could wait for another cache line.
        prefetch(&*self.buffer);
        let mut slots = self.candidates(name.key);
        // Many blocks have the same head in a list or a schedule, and those change mostly at their ends.
        if slots.len() > TIES_FEW {
            if self.first(slots.end - 1, heap) <= name {
                return Some(slots.end - 1);
            }
            slots.end =
                if name < self.first(slots.start + 1, heap) { slots.start + 1 } else { slots.end - 1 };
        }
        while !slots.is_empty() {
            let middle = slots.start.midpoint(slots.end);
            if self.first(middle, heap) <= name { slots.start = middle + 1 } else { slots.end = middle }
        }
        Some(slots.start.saturating_sub(1))
    }

    /// Searches the block that [`Self::find`] returns.
    #[inline]
    pub(super) fn spot<'h>(&self, name: Name<'_>, heap: &'h Heap) -> Option<(Spot, Block<'h>)> {
        let slot = self.find(name, heap)?;
        let address = self.address(slot);
        heap.prefetch(address);
        let block = heap.block(address);
        Some((Spot::at_start(address, Some(slot)).resumed(block, 0, name), block))
    }

    /// The slot and the position of that spot.
    pub(super) fn locate(&self, name: Name<'_>, heap: &Heap) -> Option<(usize, Position)> {
        let (spot, _) = self.spot(name, heap)?;
        Some((spot.slot?.into(), spot.position))
    }

    /// The length of a prefix that the first keys of all blocks have.
    pub(super) fn prefix(&self) -> usize {
        self.prefix.into()
    }

    /// The length of the prefix that a key of this leaf has in common with a block's first key. It rarely reads the block.
    pub(super) fn shared_with_first(&self, slot: usize, key: &[u8], heap: &Heap) -> usize {
        match u32::from_le_bytes(self.heads()[slot]) ^ head(key, self.prefix) {
            difference @ 1.. if self.fenced => {
                key.len().min(usize::from(self.prefix) + difference.leading_zeros() as usize / 8)
            }
            _ => common(self.first(slot, heap).key, key),
        }
    }

    /// How `key` compares with the common prefix of a leaf that has blocks. Only at the tree's edges can a key lack it.
    #[inline]
    fn beside(&self, key: &[u8], heap: &Heap) -> Ordering {
        if self.fenced || self.prefix == 0 {
            return Ordering::Equal;
        }
        let prefix = &self.first(0, heap).key[..self.prefix.into()];
        key[..key.len().min(prefix.len())].cmp(prefix)
    }

    /// Recomputes the common prefix. The heads are invalid if it changes.
    fn set_prefix(&mut self, fences: Fences<'_>, heap: &Heap) {
        let prefix = match (fences, self.len().checked_sub(1)) {
            ((Some(low), Some(high)), _) => common(low, high),
            (_, Some(last)) => common(self.first(0, heap).key, self.first(last, heap).key),
            (_, None) => 0,
        };
        self.prefix = prefix.try_into().unwrap_or(u16::MAX);
        self.fenced = fences.0.is_some() && fences.1.is_some();
    }

    fn compute_head(&mut self, slot: usize, heap: &Heap) {
        self.slots_mut().0[slot] = head(self.first(slot, heap).key, self.prefix).to_le_bytes();
    }

    fn compute_heads(&mut self, heap: &Heap) {
        (0..self.len()).for_each(|slot| self.compute_head(slot, heap));
    }

    /// Adapts the prefix and the heads to new fence keys or, at the edge of the tree, to new keys.
    fn reindex(&mut self, fences: Fences<'_>, heap: &Heap) {
        let before = self.prefix;
        self.set_prefix(fences, heap);
        if self.prefix != before {
            self.prefetch_blocks(0..self.len(), heap);
            self.compute_heads(heap);
        }
    }

    /// Follows a change of a block's first key. The keys between the outermost two have all that those share.
    pub(super) fn note_first_key(&mut self, slot: usize, heap: &Heap) {
        if !self.fenced && (slot == 0 || slot + 1 == self.len()) {
            self.reindex((None, None), heap);
        }
        self.compute_head(slot, heap);
    }

    /// Inserts a slot for a block.
    pub(super) fn insert(&mut self, slot: usize, address: Address, counts: ByColumn<u8>, heap: &Heap) {
        let len = self.len();
        if self.count == self.room {
            *self = self.copy(0..len, 1);
        }
        let (heads, bodies) = self.slots_mut();
        heads.copy_within(slot..len, slot + 1);
        bodies.copy_within(slot..len, slot + 1);
        bodies[slot] = [0; BODY];
        self.count += 1;
        self.set(slot, address, counts);
        self.note_first_key(slot, heap);
    }

    /// Notes that the block whose first key is `key` has moved. Reads no block.
    pub(super) fn redirect(&mut self, key: &[u8], from: Address, to: Address) {
        prefetch(&*self.buffer);
        let slot = self.candidates(key).find(|slot| self.address(*slot) == from);
        let slot = slot.expect("every block has a slot");
        self.set(slot, to, self.counts(slot));
    }

    pub(super) fn remove(&mut self, slot: usize) {
        self.set(slot, Address::default(), [0; _]);
        let len = self.len();
        let (heads, bodies) = self.slots_mut();
        heads.copy_within(slot + 1..len, slot);
        bodies.copy_within(slot + 1..len, slot);
        self.count -= 1;
        if self.count < self.room / 3 * 2 {
            *self = self.copy(0..len - 1, 1);
        }
    }

    /// Splits the leaf if it is full. Returns the separator and the right leaf.
    pub(super) fn split(&mut self, fences: Fences<'_>, heap: &Heap) -> Option<(Separator, Self)> {
        let len = self.len();
        if len < heap.shape.slots {
            return None;
        }
        // At the right edge inserts are usually sequential, so keep the left leaf nearly full.
        let cut = if fences.1.is_none() { heap.shape.slots - 1 } else { len / 2 };
        let first = self.first(cut, heap);
        let separator = Separator::before(first, heap.block(self.address(cut - 1)).shared_with(first));
        let mut right = self.copy(cut..len, 0);
        *self = self.copy(0..cut, 0);
        self.reindex((fences.0, Some(&separator.key)), heap);
        right.reindex((Some(&separator.key), fences.1), heap);
        Some((separator, right))
    }

    /// Merges the right sibling into this leaf. `fences` bounds the combined range.
    pub(super) fn absorb(&mut self, right: &Self, fences: Fences<'_>, heap: &Heap) {
        let slots =
            [&*self, right].map(|leaf| (0..leaf.len()).map(|slot| (leaf.address(slot), leaf.counts(slot))));
        let blocks: Vec<_> = slots.into_iter().flatten().collect();
        blocks.iter().for_each(|(address, _)| heap.prefetch(*address));
        *self = Self::of(&blocks, fences, heap);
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
