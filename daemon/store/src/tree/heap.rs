//! The blocks of a tree, in no particular order: one slab for each size class in use.

use core::ops::Range;

use haystack_wire::ids::{GroupId, LogIndex, Version};
use haystack_wire::layout::size::{BLOCK_OVERHEAD, RECORD_OVERHEAD};
use smallvec::SmallVec;

use super::block::{Address, Block, Spot};
use super::entry::{Header, OVERHEAD_MAX, Origin, Stamp};
use super::large::Large;
use super::slab::{self, Slab};
use super::{Column, Contents, Name, Shape};

/// The class of large records. Every packed block has a higher one.
const LARGE: usize = 0;
/// A block keeps its cell while it leaves fewer bytes than this unused. One that outgrows its cell in a small step gets a multiple
/// of this, so that it need not move for each further record.
const SLACK: usize = 64;

/// The blocks of one tree.
#[derive(Debug)]
pub(crate) struct Heap {
    /// The first record chooses it. It must not change while any stamp exists.
    pub(super) origin: Origin,
    pub(super) has_origin: bool,
    pub(super) shape: Shape,
    /// The slabs in the order of their first use.
    pub(super) slabs: Vec<Slab>,
    /// The position in `slabs` for each size class.
    by_class: Vec<Option<u8>>,
    /// The slabs that have too many holes.
    sparse: SmallVec<u8, 16>,
    memory: u64,
    /// The number of blocks that begin with a deadline or a head, which is thus apart from its key's record.
    detached: u64,
}

/// What a block counts for. A large record counts for its length, whatever its buffers are rounded up to.
fn memory_of(block: Block<'_>) -> u64 {
    match block {
        Block::Packed(packed) => packed.bytes.len() as u64 + BLOCK_OVERHEAD,
        Block::Large(large) => (large.key.len() + large.value.len()) as u64 + RECORD_OVERHEAD,
    }
}

/// What a block adds to [`Heap::detached`].
fn detached_of(block: Block<'_>) -> u64 {
    (block.first().column != Column::Main).into()
}

impl Heap {
    pub(crate) const fn new(group: GroupId, shape: Shape) -> Self {
        Self {
            origin: Origin::near(group, LogIndex::ZERO),
            has_origin: false,
            shape,
            slabs: Vec::new(),
            by_class: Vec::new(),
            sparse: SmallVec::new(),
            memory: 0,
            detached: 0,
        }
    }

    /// Chooses the origin for a first record with this version.
    pub(super) const fn begin_at(&mut self, version: Version) {
        self.origin = Origin::near(self.origin.group, version.index);
        self.has_origin = true;
    }

    /// Moves the blocks into another heap.
    pub(crate) const fn take(&mut self) -> Self {
        core::mem::replace(self, Self::new(self.origin.group, self.shape))
    }

    /// The memory of the blocks, with their share of the tree's nodes.
    pub(crate) const fn memory(&self) -> u64 {
        self.memory
    }

    /// Whether any block begins with a deadline or a head. One long record with a time to live is enough for that.
    #[inline]
    pub(super) const fn has_detached_columns(&self) -> bool {
        self.detached > 0
    }

    /// The block at an address, if there is one.
    #[inline(always)]
    pub(super) fn get(&self, address: Address) -> Option<Block<'_>> {
        self.slabs.get(usize::from(address.slab))?.get(address.index, self.origin)
    }

    /// The block at an address that a leaf holds.
    #[inline(always)]
    pub(super) fn block(&self, address: Address) -> Block<'_> {
        self.get(address).expect("leaves hold only the addresses of blocks")
    }

    /// The most bytes that a block can have, without reading it. `None` for a large record.
    pub(super) fn capacity(&self, address: Address) -> Option<usize> {
        self.slabs[usize::from(address.slab)].capacity()
    }

    #[inline]
    pub(super) fn prefetch(&self, address: Address) {
        self.slabs[usize::from(address.slab)].prefetch(address.index);
    }

    /// Whether a record must be stored out of line. Any other fits into a block of its own.
    #[inline]
    pub(super) fn is_large(&self, name: Name<'_>, version: Version, value: &[u8]) -> bool {
        let stamp = || Stamp::new(version, self.origin).len;
        name.key.len() + value.len() + OVERHEAD_MAX > self.shape.packed
            && Header::new(name.column, 0, name.key.len(), stamp(), value.len()).len > self.shape.packed
    }

    pub(super) fn store_large(
        &mut self,
        name: Name<'_>,
        version: Version,
        contents: Contents<'_>,
    ) -> Address {
        let address = self.allocate(LARGE, None);
        self.set_large(address, contents.to_large(name, version));
        address
    }

    fn set_large(&mut self, address: Address, large: Large) {
        self.memory += memory_of(Block::Large(&large));
        self.detached += detached_of(Block::Large(&large));
        self.slabs[usize::from(address.slab)].set_large(address.index, large);
    }

    /// Stores a packed block.
    pub(super) fn store(&mut self, bytes: &[u8]) -> Address {
        let address = self.allocate_packed(bytes.len());
        self.slabs[usize::from(address.slab)].resize(address.index, bytes.len())[..bytes.len()]
            .copy_from_slice(bytes);
        self.memory += bytes.len() as u64 + BLOCK_OVERHEAD;
        self.detached += detached_of(self.block(address));
        address
    }

    /// Replaces the record at a position if its block can stay in place, and returns whether it has. The leaf is not affected.
    #[inline]
    pub(super) fn overwrite(
        &mut self,
        Spot { address, position, .. }: Spot,
        name: Name<'_>,
        version: Version,
        contents: Contents<'_>,
        buffer: &mut Vec<u8>,
    ) -> bool {
        let value = contents.value();
        match (self.block(address), self.is_large(name, version, value)) {
            (Block::Packed(packed), false) => {
                let len = packed.bytes.len();
                let stamp = Stamp::new(version, self.origin);
                if let Some(header) = packed.overwritable(position, stamp.len, value.len()) {
                    let entry = &mut self.slabs[usize::from(address.slab)].resize(address.index, len)
                        [position.at()..];
                    entry[header.stamp()].copy_from_slice(stamp.bytes());
                    entry[header.value()].copy_from_slice(value);
                    return true;
                }
                buffer.clear();
                let range = packed.put(position, name, (version, value), buffer);
                let new_len = len + buffer.len() - range.len();
                let stays = self.keeps_cell(address, new_len) && new_len <= self.shape.block.max(len);
                if stays {
                    self.splice(address, len, range, buffer);
                }
                stays
            }
            (old @ Block::Large(_), true) => {
                let detached = detached_of(old);
                self.memory -= memory_of(old);
                self.detached -= detached;
                self.set_large(address, contents.to_large(name, version));
                true
            }
            _ => false,
        }
    }

    #[inline]
    fn keeps_cell(&self, address: Address, len: usize) -> bool {
        self.capacity(address).is_some_and(|capacity| len <= capacity && capacity - len < SLACK)
    }

    /// Replaces a range of a packed block of `len` bytes. Returns the block's address, which changes with its size class.
    pub(super) fn splice(&mut self, old: Address, len: usize, range: Range<usize>, with: &[u8]) -> Address {
        // Only a block's first record decides whether it is detached.
        if range.start > 0 {
            return self.splice_bytes(old, len, range, with);
        }
        self.detached -= detached_of(self.block(old));
        let new = self.splice_bytes(old, len, range, with);
        self.detached += detached_of(self.block(new));
        new
    }

    fn splice_bytes(&mut self, old: Address, len: usize, range: Range<usize>, with: &[u8]) -> Address {
        let end = range.start + with.len();
        let new_len = end + len - range.end;
        self.memory = self.memory + new_len as u64 - len as u64;
        if self.keeps_cell(old, new_len) {
            let bytes = self.slabs[usize::from(old.slab)].resize(old.index, new_len);
            if range.end != end && range.end < len {
                bytes.copy_within(range.end..len, end);
            }
            bytes[range.start..end].copy_from_slice(with);
            return old;
        }
        let may_grow_again = (len + 1..len + SLACK).contains(&new_len) && new_len <= self.shape.block;
        let new = self.allocate_packed(if may_grow_again { new_len | (SLACK - 1) } else { new_len });
        let slabs = self.slabs.get_disjoint_mut([old.slab, new.slab].map(usize::from));
        let [from, to] = slabs.expect("a block keeps a cell of its size class");
        let source = from.resize(old.index, len);
        let target = to.resize(new.index, new_len);
        target[..range.start].copy_from_slice(&source[..range.start]);
        target[range.start..end].copy_from_slice(with);
        target[end..new_len].copy_from_slice(&source[range.end..len]);
        self.vacate(old);
        new
    }

    fn allocate_packed(&mut self, len: usize) -> Address {
        let (class, cell) = slab::class_of(len);
        self.allocate(class, Some(cell))
    }

    fn allocate(&mut self, class: usize, cell: Option<usize>) -> Address {
        if class >= self.by_class.len() {
            self.by_class.resize(class + 1, None);
        }
        let slab = *self.by_class[class].get_or_insert_with(|| {
            self.slabs.push(Slab::new(cell));
            u8::try_from(self.slabs.len() - 1).expect("there are fewer than 256 size classes")
        });
        Address { slab, index: self.slabs[usize::from(slab)].allocate() }
    }

    pub(super) fn remove(&mut self, address: Address) {
        self.memory -= memory_of(self.block(address));
        self.detached -= detached_of(self.block(address));
        self.vacate(address);
    }

    fn vacate(&mut self, address: Address) {
        let slab = &mut self.slabs[usize::from(address.slab)];
        slab.remove(address.index);
        if slab.surplus().is_some() && self.sparse.last() != Some(&address.slab) {
            self.sparse.push(address.slab);
        }
    }

    /// Shrinks the slabs that have too many holes, until a block moves. Returns that block's old and new address.
    #[inline]
    pub(super) fn compact(&mut self) -> Option<(Address, Address)> {
        loop {
            let slab = *self.sparse.last()?;
            let blocks = &mut self.slabs[usize::from(slab)];
            let Some(last) = blocks.surplus() else {
                self.sparse.pop();
                continue;
            };
            if let Some(index) = blocks.shrink(self.origin) {
                return Some((Address { slab, index: last }, Address { slab, index }));
            }
        }
    }
}
