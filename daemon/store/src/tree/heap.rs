//! The records of a tree, in no particular order: one slab for each size class in use.

use haystack_wire::ids::{GroupId, Version};

use super::slab::Slab;
use super::{Contents, Record, Shape, packed};

/// The class of large records. Every packed record has a header, and therefore a higher class.
const LARGE: usize = 0;

/// Where a record is in its heap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) slab: u8,
    pub(super) index: u32,
}

/// The records of one tree.
#[derive(Debug)]
pub(crate) struct Heap {
    /// The group that owns the tree. Versions written by this group are stored without the group ID.
    home: GroupId,
    pub(super) shape: Shape,
    /// The slabs in the order of their first use.
    pub(super) slabs: Vec<Slab>,
    /// The position in `slabs` for each size class.
    by_class: Vec<Option<u8>>,
}

impl Heap {
    pub(crate) const fn new(home: GroupId, shape: Shape) -> Self {
        Self { home, shape, slabs: Vec::new(), by_class: Vec::new() }
    }

    /// The record of `key` and its address, if the record is at this guessed address.
    #[inline]
    pub(super) fn find_at(&self, address: Address, key: &[u8]) -> Option<(Address, Record<'_>)> {
        self.get(address).filter(|record| record.key == key).map(|record| (address, record))
    }

    /// The record at an address, if there is one.
    #[inline]
    pub(super) fn get(&self, address: Address) -> Option<Record<'_>> {
        self.slabs.get(usize::from(address.slab))?.get(address.index, self.home)
    }

    /// The record at an address that a leaf holds.
    #[inline]
    pub(super) fn record(&self, address: Address) -> Record<'_> {
        self.get(address).expect("leaves hold only the addresses of records")
    }

    #[inline]
    pub(super) fn prefetch(&self, address: Address) {
        self.slabs[usize::from(address.slab)].prefetch(address.index);
    }

    /// Stores a record and returns its address. Overwrites the record at `old` if the size class is the same. Otherwise
    /// the old record stays until the caller removes it.
    pub(super) fn store(
        &mut self,
        old: Option<Address>,
        key: &[u8],
        version: Version,
        contents: Contents<'_>,
    ) -> Address {
        let number = self.slab_for(packed::len(key, version, contents.value(), self.home));
        let slab = &mut self.slabs[usize::from(number)];
        let index = old.filter(|old| old.slab == number).map_or_else(|| slab.allocate(), |old| old.index);
        slab.set(index, key, version, contents, self.home);
        Address { slab: number, index }
    }

    fn slab_for(&mut self, len: usize) -> u8 {
        let (class, cell) = (len <= self.shape.packed).then(|| packed::class_of(len)).unzip();
        let class = class.unwrap_or(LARGE);
        if class >= self.by_class.len() {
            self.by_class.resize(class + 1, None);
        }
        *self.by_class[class].get_or_insert_with(|| {
            self.slabs.push(Slab::new(cell));
            u8::try_from(self.slabs.len() - 1).expect("there are fewer than 256 size classes")
        })
    }

    pub(super) fn remove(&mut self, address: Address) {
        self.slabs[usize::from(address.slab)].remove(address.index);
    }

    /// Shrinks a slab that has too many holes, until a record moves. Returns that record's old and new address.
    pub(super) fn compact(&mut self, slab: u8) -> Option<(Address, Address)> {
        let records = &mut self.slabs[usize::from(slab)];
        loop {
            let last = records.surplus()?;
            if let Some(index) = records.shrink(self.home) {
                return Some((Address { slab, index: last }, Address { slab, index }));
            }
        }
    }
}
