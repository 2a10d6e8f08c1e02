//! The blocks of one size class, in an array that is kept dense.
//!
//! A removal leaves a hole, which the next insertion fills. If holes accumulate, the last blocks move into them and the
//! array shrinks. Memory therefore follows the data, whatever the history of writes.
//!
//! The first byte of a cell counts the padding at its end, or marks a hole. The bytes in between are a packed block.

use haystack_wire::cache::prefetch;

use super::block::Block;
use super::cells::Cells;
use super::entry::Origin;
use super::large::Large;
use super::packed::Packed;
use crate::defrag::Defrag;

const VACANT: u8 = u8::MAX;
/// A slab shrinks when it has more holes than a few spare ones plus one in `CELLS_PER_HOLE` of its cells.
const CELLS_PER_HOLE: u32 = 64;
/// The most spare holes, and the most bytes in them. A node may have thousands of short slabs.
const SPARE_HOLES: usize = 4;
const SPARE_BYTES: usize = 1024;
/// Large records are listed in chunks, so that growth never copies a long list.
const LARGE_PER_CHUNK: usize = 128;
/// Bytes of a cell to prefetch. A longer one has only one key, and the hardware prefetcher handles the rest of its value.
const PREFETCH_MAX: usize = 512;
/// Freeing this many bytes of cells counts as much as freeing one large record.
const BYTES_PER_FREE: usize = 8192;

/// The size class for a block of `len` bytes, and the size of that class's cells. They grow in steps of 16 bytes up to 1 KiB,
/// and then of 32.
pub(super) const fn class_of(len: usize) -> (usize, usize) {
    let cell = (len + 1).next_multiple_of(if len < 1024 { 16 } else { 32 });
    (if cell <= 1024 { cell / 16 } else { 32 + cell / 32 }, cell)
}

#[derive(Debug)]
enum Array {
    Packed(Cells),
    Large(Vec<Vec<Option<Large>>>),
}

#[derive(Debug)]
pub(super) struct Slab {
    array: Array,
    /// The length of the array, including holes.
    len: u32,
    hole_count: u32,
    spare_holes: u32,
    /// The indexes of all holes, and of former holes beyond `len`. The array grows only while this list is empty, so a
    /// former hole never becomes valid again.
    holes: Vec<u32>,
}

fn large(chunks: &[Vec<Option<Large>>], index: u32) -> &Option<Large> {
    &chunks[index as usize / LARGE_PER_CHUNK][index as usize % LARGE_PER_CHUNK]
}

fn large_mut(chunks: &mut [Vec<Option<Large>>], index: u32) -> &mut Option<Large> {
    &mut chunks[index as usize / LARGE_PER_CHUNK][index as usize % LARGE_PER_CHUNK]
}

impl Slab {
    /// A slab with cells of this size or, without a size, for large records.
    pub(super) fn new(cell: Option<usize>) -> Self {
        let array = cell.map_or(Array::Large(Vec::new()), |size| Array::Packed(Cells::new(size)));
        let spare_holes = cell.map_or(SPARE_HOLES, |size| SPARE_HOLES.min(SPARE_BYTES / size)) as u32;
        Self { array, len: 0, hole_count: 0, spare_holes, holes: Vec::new() }
    }

    /// The block at `index`, unless that is a hole or beyond the end.
    #[inline(always)]
    pub(super) fn get(&self, index: u32, origin: Origin) -> Option<Block<'_>> {
        match &self.array {
            _ if index >= self.len => None,
            Array::Packed(cells) => {
                let (&padding, rest) =
                    cells.get(index).split_first().filter(|(first, _)| **first != VACANT)?;
                Some(Block::Packed(Packed { bytes: &rest[..rest.len() - usize::from(padding)], origin }))
            }
            Array::Large(chunks) => large(chunks, index).as_ref().map(Block::Large),
        }
    }

    /// The most bytes of a packed block. `None` in the slab of large records.
    #[inline]
    pub(super) const fn capacity(&self) -> Option<usize> {
        match &self.array {
            Array::Packed(cells) => Some(cells.size() - 1),
            Array::Large(_) => None,
        }
    }

    #[inline]
    pub(super) fn prefetch(&self, index: u32) {
        match &self.array {
            Array::Packed(cells) => prefetch(&cells.get(index)[..cells.size().min(PREFETCH_MAX)]),
            Array::Large(chunks) => prefetch(large(chunks, index)),
        }
    }

    /// Sets the length of a packed block, and returns all the bytes that its cell has for it.
    #[inline(always)]
    pub(super) fn resize(&mut self, index: u32, len: usize) -> &mut [u8] {
        let Array::Packed(cells) = &mut self.array else { unreachable!("a large record has no cell") };
        let (padding, rest) = cells.get_mut(index).split_first_mut().expect("a cell is not empty");
        *padding = (rest.len() - len) as u8;
        rest
    }

    pub(super) fn set_large(&mut self, index: u32, large: Large) {
        let Array::Large(chunks) = &mut self.array else { unreachable!("a cell holds no large record") };
        *large_mut(chunks, index) = Some(large);
    }

    /// Returns the index of a hole or a new cell, which the caller must fill.
    pub(super) fn allocate(&mut self) -> u32 {
        while let Some(hole) = self.holes.pop() {
            if hole < self.len {
                self.hole_count -= 1;
                return hole;
            }
        }
        let index = self.len;
        self.len = index.checked_add(1).expect("a partition has fewer than 2^32 blocks of one size");
        match &mut self.array {
            Array::Packed(cells) => cells.extend_to(index),
            Array::Large(chunks) => {
                let number = index as usize / LARGE_PER_CHUNK;
                chunks.resize_with(number + 1, Vec::new);
                chunks[number].resize_with(index as usize % LARGE_PER_CHUNK + 1, || None);
            }
        }
        index
    }

    pub(super) fn remove(&mut self, index: u32) {
        match &mut self.array {
            Array::Packed(cells) => cells.get_mut(index)[0] = VACANT,
            Array::Large(chunks) => *large_mut(chunks, index) = None,
        }
        self.holes.push(index);
        self.hole_count += 1;
    }

    /// The index of the last cell, if the slab has too many holes or nothing but holes.
    pub(super) fn surplus(&self) -> Option<u32> {
        let is_sparse = self.hole_count > self.spare_holes + self.len / CELLS_PER_HOLE;
        self.len.checked_sub(1).filter(|_| is_sparse || self.hole_count == self.len)
    }

    /// Drops the last cell of a slab that has holes. If that cell holds a block, the block moves into a hole, whose index
    /// is returned.
    pub(super) fn shrink(&mut self, origin: Origin) -> Option<u32> {
        let last = self.len - 1;
        let hole = self.get(last, origin).is_some().then(|| self.allocate());
        self.hole_count -= u32::from(hole.is_none());
        self.len = last;
        match &mut self.array {
            Array::Packed(cells) => {
                if let Some(hole) = hole {
                    let cell = cells.get(last).to_vec();
                    cells.get_mut(hole).copy_from_slice(&cell);
                }
                cells.truncate(last);
            }
            Array::Large(chunks) => {
                if let Some(hole) = hole {
                    *large_mut(chunks, hole) = large_mut(chunks, last).take();
                }
                chunks.truncate((last as usize).div_ceil(LARGE_PER_CHUNK));
            }
        }
        if self.holes.capacity() > 8 * (self.hole_count as usize + 1) {
            self.holes = self.holes.iter().copied().filter(|hole| *hole < last).collect();
        }
        hole
    }

    /// Continues a pass over the slab. Returns whether it has finished.
    pub(super) fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        let is_finished = match &mut self.array {
            Array::Packed(cells) => cells.defragment(defrag),
            Array::Large(chunks) => defrag.each(chunks, |defrag, chunk| {
                let is_finished = defrag.each(chunk.iter_mut().flatten(), |defrag, large| {
                    defrag.buffer(&mut large.key);
                    defrag.buffer(&mut large.value);
                    true
                });
                if is_finished {
                    defrag.list(chunk);
                }
                is_finished
            }),
        };
        if is_finished {
            defrag.list(&mut self.holes);
        }
        is_finished
    }

    /// Frees a part of a discarded slab, and returns the cost in units of one deallocation. `None` if nothing is left.
    pub(super) fn free_some(&mut self) -> Option<usize> {
        match &mut self.array {
            Array::Packed(cells) => cells.free_last().map(|bytes| bytes.div_ceil(BYTES_PER_FREE)),
            Array::Large(chunks) => {
                if chunks.last_mut()?.pop().is_none() {
                    chunks.pop();
                }
                Some(1)
            }
        }
    }

    /// The bytes that the slab takes from the allocator and the kernel.
    #[cfg(test)]
    pub(super) fn footprint(&self) -> usize {
        use super::size_class;
        let buffers = |large: &Large| size_class(large.key.len()) + size_class(large.value.len());
        let array = match &self.array {
            Array::Packed(cells) => cells.footprint(),
            Array::Large(chunks) => chunks
                .iter()
                .flatten()
                .map(|large| size_of_val(large) + large.as_ref().map_or(0, buffers))
                .sum(),
        };
        size_of::<Self>() + array + self.holes.capacity() * size_of::<u32>()
    }
}
