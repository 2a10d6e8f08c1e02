//! The records of one size class, in an array that is kept dense.
//!
//! A removal leaves a hole, which the next insertion fills. If holes accumulate, the last records move into them and the
//! array shrinks. Memory therefore follows the data, whatever the history of writes.

use bytes::Bytes;
use haystack_wire::cache::prefetch;
use haystack_wire::ids::{GroupId, LogIndex, Version};
use xxhash_rust::xxh3::xxh3_64;

use super::cells::Cells;
use super::{COPIED_MAX, Contents, Record, packed};
use crate::defrag::Defrag;
use crate::digest::{BlockSum, Term};

/// A slab shrinks when it has more holes than a few spare ones plus one in `CELLS_PER_HOLE` of its cells.
const CELLS_PER_HOLE: u32 = 64;
/// The most spare holes, and the most bytes in them. A node may have thousands of short slabs.
const SPARE_HOLES: usize = 4;
const SPARE_BYTES: usize = 1024;
/// Large records are listed in chunks, so that growth never copies a long list.
const LARGE_PER_CHUNK: usize = 128;
/// Bytes of a record to prefetch. The hardware prefetcher handles the rest of a longer record.
const PREFETCH_MAX: usize = 384;
/// Freeing this many bytes of cells counts as much as freeing one large record.
const BYTES_PER_FREE: usize = 8192;

/// A record that is too large for a cell. Readers and other trees share its buffers. The key has a separate buffer, because
/// values often have round sizes that fill a size class of the allocator exactly.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Large {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    version: Version,
    hash: Hash,
}

/// What a large record remembers, so that its value is not hashed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hash {
    None,
    /// The hash of a value beyond [`COPIED_MAX`].
    Value([u8; 8]),
    /// The term in the digest of a shorter value, which is valid only with the record's version.
    Term(Term),
    /// The value was last changed by a patch. Unlike the other variants, this is a part of the replicated state.
    Patched(BlockSum),
}

impl Large {
    /// A record that shares a value beyond [`COPIED_MAX`], for [`Contents::Shared`]. If `known` has the same buffer, its hash is reused.
    pub(crate) fn new(key: &[u8], value: &Bytes, known: Option<Record<'_>>) -> Self {
        let hash = match known.and_then(|known| known.large) {
            Some(known @ Self { hash: Hash::Value(_), .. }) if core::ptr::eq(&*known.value, &**value) => {
                known.hash
            }
            _ => Hash::Value(xxh3_64(value).to_le_bytes()),
        };
        Self::with_hash(key, value, hash)
    }

    /// A record with a patched value of at least [`PATCHED_MIN`](super::PATCHED_MIN) bytes.
    pub(crate) fn patched(key: &[u8], value: &Bytes, sum: BlockSum) -> Self {
        Self::with_hash(key, value, Hash::Patched(sum))
    }

    pub(super) const fn block_sum(&self) -> Option<BlockSum> {
        if let Hash::Patched(sum) = self.hash { Some(sum) } else { None }
    }

    /// Like [`Self::new`], but the value's length stands for its hash.
    pub(crate) fn unhashed(key: &[u8], value: &Bytes) -> Self {
        Self::with_hash(key, value, Hash::Value((value.len() as u64).to_le_bytes()))
    }

    /// A record with a value of at most [`COPIED_MAX`] bytes, which remembers its `term` in the digest.
    pub(crate) fn with_term(key: &[u8], term: Term, value: Bytes, version: Version) -> Self {
        Self { key: Bytes::copy_from_slice(key), hash: Hash::Term(term), value, version }
    }

    /// The remembered term in the digest, if the record is stored with this version.
    #[inline]
    pub(crate) fn term(&self, version: Version) -> Option<Term> {
        match self.hash {
            Hash::Term(term) if version == self.version => Some(term),
            _ => None,
        }
    }

    fn with_hash(key: &[u8], value: &Bytes, hash: Hash) -> Self {
        let version = Version { group: GroupId(0), index: LogIndex::ZERO };
        Self { key: Bytes::copy_from_slice(key), value: value.clone(), version, hash }
    }

    #[inline]
    pub(super) fn fingerprint(&self) -> &[u8] {
        if let Hash::Value(hash) | Hash::Patched(BlockSum(hash)) = &self.hash { hash } else { &self.value }
    }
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

    /// The record at `index`, unless that is a hole or beyond the end.
    #[inline]
    pub(super) fn get(&self, index: u32, home: GroupId) -> Option<Record<'_>> {
        match &self.array {
            _ if index >= self.len => None,
            Array::Packed(cells) => {
                let cell = cells.get(index);
                (!packed::is_vacant(cell)).then(|| packed::read(cell, home))
            }
            Array::Large(chunks) => {
                let large = large(chunks, index).as_ref()?;
                Some(Record {
                    key: &large.key,
                    value: &large.value,
                    version: large.version,
                    large: Some(large),
                })
            }
        }
    }

    #[inline]
    pub(super) fn prefetch(&self, index: u32) {
        match &self.array {
            Array::Packed(cells) => prefetch(&cells.get(index)[..cells.size().min(PREFETCH_MAX)]),
            Array::Large(chunks) => prefetch(large(chunks, index)),
        }
    }

    /// Writes a record of this slab's size class.
    #[inline]
    pub(super) fn set(
        &mut self,
        index: u32,
        key: &[u8],
        version: Version,
        contents: Contents<'_>,
        home: GroupId,
    ) {
        match &mut self.array {
            Array::Packed(cells) => packed::write(cells.get_mut(index), key, version, contents.value(), home),
            Array::Large(chunks) => {
                let (key, value, hash) = match contents {
                    Contents::Copy(value) => {
                        debug_assert!(value.len() <= COPIED_MAX, "a longer value needs its hash");
                        (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value), Hash::None)
                    }
                    Contents::Shared(large) => {
                        let hash = match large.hash {
                            Hash::Term(_) if version != large.version => Hash::None,
                            hash => hash,
                        };
                        (large.key.clone(), large.value.clone(), hash)
                    }
                };
                *large_mut(chunks, index) = Some(Large { key, value, version, hash });
            }
        }
    }

    /// Returns the index of a hole or a new cell, which the caller must [set](Self::set).
    pub(super) fn allocate(&mut self) -> u32 {
        while let Some(hole) = self.holes.pop() {
            if hole < self.len {
                self.hole_count -= 1;
                return hole;
            }
        }
        let index = self.len;
        self.len = index.checked_add(1).expect("a partition has fewer than 2^32 records of one size");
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
            Array::Packed(cells) => packed::vacate(cells.get_mut(index)),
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

    /// Drops the last cell of a slab that has holes. If that cell holds a record, the record moves into a hole, whose index
    /// is returned.
    pub(super) fn shrink(&mut self, home: GroupId) -> Option<u32> {
        let last = self.len - 1;
        let hole = self.get(last, home).is_some().then(|| self.allocate());
        self.hole_count -= u32::from(hole.is_none());
        self.len = last;
        match &mut self.array {
            Array::Packed(cells) => {
                if let Some(hole) = hole {
                    let record = cells.get(last).to_vec();
                    cells.get_mut(hole).copy_from_slice(&record);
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
        if self.holes.capacity() > 8 * self.hole_count as usize {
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
