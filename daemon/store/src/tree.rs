//! A memory-efficient ordered map from byte keys to versioned values.
//!
//! It is a B+tree whose leaves hold only the addresses of *blocks*. A block packs neighboring records, which share the common
//! bytes of their keys and versions. The blocks lie in a [`Heap`], sorted by size, so they need no allocations of their own.
//! A large record is a block by itself, and is stored out of line in buffers that readers share.
//!
//! The tree's shape may depend on the order of changes. Only [`Tree::memory`] shows it.
//!
//! # Blocks
//!
//! A block packs up to 32 records into 512 bytes (`tree/entry.rs` has their layout). A collection's row thus pays nothing
//! for the collection's ID at the start of its key, and small collections share a block. Versions are stored relative to
//! the tree's first one, so the high log indexes of a restored cluster take no more room. A full block is divided near
//! its middle, where neighboring keys share least. This layout affects no file, message or digest.
//!
//! A record above 2 KiB is large. It takes about 120 bytes more than the buffers of its key and value, which the
//! allocator rounds up to one of four sizes per doubling.
//!
//! Packed blocks lie in *slabs*, one dense array for each size class. That avoids the allocator's coarse size classes,
//! and the holes that freed blocks would leave. Beyond its first 32 MiB, a slab asks the kernel for transparent huge
//! pages.
//!
//! # Columns
//!
//! A key's deadline and the head of its collection are further *columns* of the records' tree. They follow the record in
//! its block, which may then have up to 2 KiB, so they do not repeat the key. Inner nodes count the records of each
//! column, which makes a rank cost O(log n). A snapshot has each column as a separate table, and its receiver asks for
//! those once it has all records.

mod block;
mod build;
mod cells;
mod edit;
mod entry;
mod finger;
mod heap;
mod hints;
mod inner;
mod iter;
mod large;
mod leaf;
mod lookup;
pub(crate) mod mutations;
mod name;
mod packed;
mod record;
mod sample;
mod slab;
#[cfg(test)]
mod tests;
mod view;

use core::ops::Range;

use haystack_wire::ids::{GroupId, Version};
use haystack_wire::layout::size::{BLOCK_BYTES_MAX, BLOCK_RECORDS_MAX, PACKED_BYTES_MAX, Size};
use haystack_wire::message::rows::ROW_BYTES_MAX;

use crate::defrag::Defrag;
use block::{Address, Spot};
use edit::{Editor, Place};
use finger::Finger;
use hints::Hints;
use inner::Inner;
use leaf::Leaf;
use name::{ByColumn, Name};

pub(super) use build::{Remains, Run};
pub use cells::on_new_huge_page;
pub(super) use heap::Heap;
pub(super) use iter::Iter;
pub(super) use large::Large;
pub use lookup::Lookup;
pub(super) use name::{Column, Key};
pub(super) use record::{Change, Contents, Record, Stored};
pub(super) use view::View;

/// The longest value that a log entry can set. A longer one is never copied whole, and is hashed only once.
pub(super) const COPIED_MAX: usize = ROW_BYTES_MAX;

/// A patch leaves a shorter value as a put would. Longer ones lie out of line, where they can keep their
/// [`BlockSum`](crate::digest::BlockSum). This affects the digest, so changing it needs a new feature level.
pub(super) const PATCHED_MIN: usize = 4096;
const _: () = assert!(PATCHED_MIN > PACKED_BYTES_MAX && PACKED_BYTES_MAX <= entry::LEN_MAX);

/// Sizes of nodes and blocks. Tests make them tiny, to reach every branch with few keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// A leaf is split when it has this many blocks.
    pub(super) slots: usize,
    /// An inner node is split when it has more children than this.
    pub(super) fanout: usize,
    /// The most bytes and the most records in a block with several keys.
    pub(super) block: usize,
    pub(super) records: usize,
    /// The most bytes in a block with one key. A longer record is stored out of line.
    pub(super) packed: usize,
}

impl Shape {
    /// The production sizes. Half a leaf, and the children of an inner node, each fill a size class of the allocator.
    pub(super) const DEFAULT: Self = Self {
        slots: 512 / leaf::SLOT * 2,
        fanout: 63,
        block: BLOCK_BYTES_MAX,
        records: BLOCK_RECORDS_MAX,
        packed: PACKED_BYTES_MAX,
    };
    #[cfg(test)]
    pub(super) const TINY: Self = Self { slots: 6, fanout: 4, block: 63, records: 4, packed: 95 };
}

/// The B+tree.
#[derive(Debug)]
pub(super) struct Tree {
    root: Node,
    heap: Heap,
    hints: Hints,
    finger: Finger,
    sizes: ByColumn<Size>,
    /// See [`Editor::buffer`].
    buffer: Vec<u8>,
    /// The position of the previous update: its block's slot in the leaf or, after a hint, that block's index in its slab.
    last_position: u32,
    last_address: Address,
    /// The number of consecutive updates whose position was next to the previous one.
    sequential_run: u8,
}

#[derive(Debug)]
enum Node {
    Leaf(Leaf),
    Inner(Box<Inner>),
}

/// The lowest name in a node's range.
#[derive(Debug)]
struct Separator {
    key: Box<[u8]>,
    column: Column,
}

impl Separator {
    /// The shortest separator between a record and the one before it, whose keys have `shared` bytes in common.
    fn before(name: Name<'_>, shared: usize) -> Self {
        match name.key.get(..=shared) {
            Some(key) => Self { key: key.into(), column: Column::Main },
            None => Self { key: name.key.into(), column: name.column },
        }
    }

    fn name(&self) -> Name<'_> {
        Name { key: &self.key, column: self.column }
    }
}

/// The result of splitting a node: the separator and the new right sibling.
type Split = (Separator, Node);

/// The keys of the separators on both sides of a node.
type Fences<'k> = (Option<&'k [u8]>, Option<&'k [u8]>);

impl Tree {
    /// An empty tree for the group `home`.
    pub(super) fn new(home: GroupId, shape: Shape) -> Self {
        Self::over(Node::Leaf(Leaf::default()), Heap::new(home, shape))
    }

    /// A tree whose counters are zero.
    fn over(root: Node, heap: Heap) -> Self {
        Self {
            root,
            heap,
            hints: Hints::default(),
            finger: Finger::default(),
            sizes: [Size::default(); _],
            buffer: Vec::new(),
            last_position: 0,
            last_address: Address::default(),
            sequential_run: 0,
        }
    }

    /// Reads a column.
    #[inline]
    pub(super) const fn view(&self, column: Column) -> View<'_> {
        View { tree: self, column }
    }

    /// Reads [`Column::Main`].
    #[inline]
    pub(super) const fn main(&self) -> View<'_> {
        self.view(Column::Main)
    }

    /// The records of all columns whose keys follow `after`, or all records.
    pub(super) fn iter_all(&self, after: Option<&[u8]>) -> Iter<'_> {
        let from = after.map_or(Name::first(&[]), |key| Name { key, column: Column::Head });
        Iter::new(self, None, from, after.is_some())
    }

    /// The number of records in all columns, and the bytes of their keys and values.
    #[inline]
    pub(super) fn size(&self) -> Size {
        self.sizes[0] + self.sizes[1] + self.sizes[2]
    }

    /// The memory that the tree takes. It is at most that of the same records [unpacked](Size::unpacked).
    #[inline]
    pub(super) fn memory(&self) -> u64 {
        self.heap.memory().min(self.size().unpacked())
    }

    /// Whether recent updates have touched adjacent memory, so that prefetching would gain nothing.
    pub(super) const fn is_sequential(&self) -> bool {
        // About one in thirty random inserts looks sequential, so require two in a row.
        self.sequential_run >= 2
    }

    #[inline]
    fn note_position(&mut self, Spot { address, slot, .. }: Spot) {
        let position = slot.map_or(address.index, u32::from);
        let is_adjacent = position.abs_diff(self.last_position) <= 1 || address == self.last_address;
        self.sequential_run = if is_adjacent { self.sequential_run.saturating_add(1) } else { 0 };
        self.last_position = position;
        self.last_address = address;
    }

    /// Applies the change that `decide` returns for the record under `key` in a column.
    #[inline(always)]
    pub(super) fn update<'v, R>(
        &mut self,
        column: Column,
        key: &[u8],
        decide: impl FnOnce(Option<Stored<'_>>) -> (Change<'v>, R),
    ) -> R {
        let name = Name { key, column };
        let (spot, old) = self.search(name).unzip();
        let (change, answer) = decide(old.flatten());
        let old_size = old.flatten().map(|old| Size::of_record(key.len(), old.value.len()));
        self.change(name, spot, old_size, change);
        answer
    }

    /// Where a name is or belongs, and its record. `None` in an empty leaf. Leaves the finger at its key.
    #[inline(always)]
    fn search(&mut self, name: Name<'_>) -> Option<(Spot, Option<Stored<'_>>)> {
        let Self { root, heap, hints, finger, .. } = self;
        // Only a restore writes the other columns in a row, and it does so in order.
        let is_ascending = self.sequential_run > 0 || name.column != Column::Main;
        let (spot, block) = finger.seek(name, is_ascending, root, heap).or_else(|| {
            let found = hints.of(name.key).seek(name, heap).or_else(|| root.leaf_for(name).spot(name, heap));
            finger.set(name.key, found.map(|(spot, _)| spot));
            found
        })?;
        Some((spot, block.stored(spot.position)))
    }

    fn change(&mut self, name: Name<'_>, spot: Option<Spot>, old_size: Option<Size>, change: Change<'_>) {
        // A key's other columns are always next to it, so they say nothing about the order of the keys.
        if let Some(spot) = spot.filter(|_| name.column == Column::Main) {
            self.note_position(spot);
        }
        let size = &mut self.sizes[name.column as usize];
        match (change, spot.zip(old_size)) {
            (Change::Put(version, contents), old) => {
                *size += Size::of_record(name.key.len(), contents.value().len());
                *size = *size - old_size.unwrap_or_default();
                if !old.is_some_and(|(spot, _)| {
                    self.heap.overwrite(spot, name, version, contents, &mut self.buffer)
                }) {
                    self.put_at(name, spot, version, contents);
                }
            }
            (Change::Remove, Some((spot, old_size))) => {
                *size = *size - old_size;
                let place = self.place_of(name, spot);
                self.edit(name, |editor| editor.remove(name, place));
            }
            (Change::Keep | Change::Remove, _) => {}
        }
    }

    /// Descends to the leaf of a spot, unless the search has.
    #[inline]
    fn place_of(&mut self, name: Name<'_>, spot: Spot) -> Place {
        let slot = spot.slot.map(usize::from).or_else(|| self.root.leaf_for(name).find(name, &self.heap));
        (slot.expect("the spot's block is in this leaf"), spot.position)
    }

    fn put_at(&mut self, name: Name<'_>, spot: Option<Spot>, version: Version, contents: Contents<'_>) {
        if self.heap.memory() == 0 {
            self.heap.begin_at(version);
        }
        let place = spot.map(|spot| self.place_of(name, spot));
        let (new, is_on_path) = self.edit(name, |editor| {
            let (slot, position) = editor.put(name, place, version, contents)?;
            let new = Spot::at_start(editor.leaf.address(slot), Some(slot));
            // The record begins a block, or else it is in the block that was searched, whose earlier bytes have not changed.
            Some(if position.at() == 0 { new } else { Spot { start: spot?.start, ..new } })
        });
        if let Some(new) = new.filter(|_| is_on_path) {
            self.finger.adjust(Some(new));
            self.last_address = new.address;
        }
    }

    /// Removes the records of all columns from the key `from` on, for as long as `take` accepts them. This takes one search for
    /// each leaf, and frees whole blocks.
    pub(super) fn remove_while(&mut self, from: &[u8], mut take: impl FnMut(&[u8], Stored<'_>) -> bool) {
        let mut sizes = self.sizes;
        let mut take = |Name { key, column }: Name<'_>, stored: Stored<'_>| {
            let is_taken = take(key, stored);
            if is_taken {
                sizes[column as usize] =
                    sizes[column as usize] - Size::of_record(key.len(), stored.value.len());
            }
            is_taken
        };
        let first = |tree: &Self| {
            let mut records = Iter::new(tree, None, Name::first(from), false);
            records.step().map(|(key, column, _)| (Key::from(key), column))
        };
        while let Some((key, column)) = first(self) {
            let name = Name { key: &key, column };
            let place = self.root.leaf_for(name).locate(name, &self.heap).expect("the record exists");
            if !self.edit(name, |editor| editor.remove_while(name.key, place, &mut take)).0 {
                break;
            }
        }
        self.sizes = sizes;
    }

    /// Edits the leaf that [`Node::leaf_for`] has just returned for `name`, and then restores the tree's invariants. Also returns
    /// whether that has left the leaf, its blocks and the path to it as they were.
    #[inline]
    fn edit<R>(&mut self, name: Name<'_>, edit: impl FnOnce(&mut Editor<'_>) -> R) -> (R, bool) {
        self.finger.adjust(None);
        let leaf = self.root.last_leaf();
        let slots = leaf.len();
        let before = leaf.records();
        let answer = edit(&mut Editor { leaf, heap: &mut self.heap, buffer: &mut self.buffer });
        let is_full = leaf.len() >= self.heap.shape.slots;
        let is_small = leaf.len() < slots && leaf.small(self.heap.shape);
        let after = leaf.records();
        self.root
            .count_on_last_path(core::array::from_fn(|column| after[column].wrapping_sub(before[column])));
        let mut is_on_path = !(is_full || is_small);
        if !is_on_path {
            self.rebalance(name, is_small);
            self.hints.grow_for(self.size().records);
        }
        while let Some((from, to)) = self.heap.compact() {
            let name = self.heap.block(to).first();
            self.root.leaf_for(name).redirect(name.key, from, to);
            is_on_path = false;
        }
        (answer, is_on_path)
    }

    /// Splits or merges nodes on the path to `name`. It descends from the root again, which is acceptable because
    /// rebalancing is rare.
    fn rebalance(&mut self, name: Name<'_>, has_shrunk: bool) {
        if let Some((separator, right)) = self.root.rebalance(name, (None, None), &self.heap, has_shrunk) {
            let left = core::mem::replace(&mut self.root, Node::Leaf(Leaf::default()));
            self.root = Node::Inner(Box::new(Inner::root(left, separator, right, self.heap.shape.fanout)));
        } else {
            self.root.collapse();
        }
    }

    /// Sets the record under `key` in a column.
    pub(super) fn put(&mut self, column: Column, key: &[u8], version: Version, contents: Contents<'_>) {
        self.update(column, key, |_| (Change::Put(version, contents), ()));
    }

    /// Continues a pass over the slabs and then the nodes. Returns whether it has finished them.
    pub(super) fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        defrag.each(self.heap.slabs.iter_mut().map(Some).chain([None]), |defrag, slab| match slab {
            Some(slab) => slab.defragment(defrag),
            None => self.root.defragment(defrag),
        })
    }

    /// The tree's size limits.
    pub(super) const fn shape(&self) -> Shape {
        self.heap.shape
    }
}

impl Node {
    fn leaf(&self, name: Name<'_>) -> &Leaf {
        self.descend(|inner| inner.find(name))
    }

    /// Descends to a leaf. `choose` picks the child of each inner node.
    #[inline]
    fn descend<'a>(&'a self, mut choose: impl FnMut(&'a Inner) -> usize) -> &'a Leaf {
        let mut node = self;
        loop {
            match node {
                Self::Inner(inner) => node = inner.child(choose(inner)),
                Self::Leaf(leaf) => return leaf,
            }
        }
    }

    /// Like [`Self::leaf`], for a write. The nodes remember the path.
    fn leaf_for(&mut self, name: Name<'_>) -> &mut Leaf {
        let mut node = self;
        loop {
            match node {
                Self::Inner(inner) => node = inner.child_for(name),
                Self::Leaf(leaf) => return leaf,
            }
        }
    }

    /// The leaf that [`Self::leaf_for`] has just returned, without searching again.
    fn last_leaf(&mut self) -> &mut Leaf {
        let mut node = self;
        loop {
            match node {
                Self::Inner(inner) => node = inner.last_written(),
                Self::Leaf(leaf) => return leaf,
            }
        }
    }

    /// That leaf, and the separator that ends its range.
    #[inline]
    fn last_leaf_and_limit(&self) -> (&Leaf, Option<Name<'_>>) {
        let mut node = self;
        let mut limit = None;
        loop {
            match node {
                Self::Inner(inner) => {
                    let (child, separator) = inner.last_written_and_limit();
                    node = child;
                    limit = separator.or(limit);
                }
                Self::Leaf(leaf) => return (leaf, limit.map(Separator::name)),
            }
        }
    }

    /// Adds to the counts above that leaf. A negative change wraps.
    #[inline]
    fn count_on_last_path(&mut self, change: ByColumn<u64>) {
        let mut node = self;
        while let Self::Inner(inner) = node {
            inner.add_records(change);
            node = inner.last_written();
        }
    }

    /// The number of records in this subtree.
    #[inline]
    fn records(&self) -> ByColumn<u64> {
        match self {
            Self::Leaf(leaf) => leaf.records(),
            Self::Inner(inner) => inner.records,
        }
    }

    fn rebalance(
        &mut self,
        name: Name<'_>,
        fences: Fences<'_>,
        heap: &Heap,
        has_shrunk: bool,
    ) -> Option<Split> {
        match self {
            Self::Leaf(leaf) => leaf.split(fences, heap).map(|(key, right)| (key, Self::Leaf(right))),
            Self::Inner(inner) => inner.rebalance(name, fences, heap, has_shrunk),
        }
    }

    fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        match self {
            Self::Leaf(leaf) => {
                leaf.defragment(defrag);
                true
            }
            Self::Inner(inner) => Inner::defragment(inner, defrag),
        }
    }

    /// Replaces an inner root that has a single child by that child.
    fn collapse(&mut self) {
        while let Self::Inner(inner) = self
            && let Some(only) = inner.take_only()
        {
            *self = only;
        }
    }

    /// Whether the node should be merged with a neighbour.
    fn small(&self, shape: Shape) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.small(shape),
            Self::Inner(inner) => inner.len() <= shape.fanout / 4,
        }
    }
}

/// The index range of the sorted `heads` that equal `head`. Counts among every eighth element, and then within one group of
/// eight. Unlike in a binary search, no branch depends on a comparison, and the cache misses overlap.
#[inline]
fn equal_range<T, H: Ord>(heads: &[T], value: impl Fn(&T) -> H, head: &H) -> Range<usize> {
    let is_below = |other: &&T| value(other) < *head;
    let low = match heads.len().checked_sub(8) {
        None => heads.iter().filter(is_below).count(),
        Some(last_group) => {
            let passed = heads.as_chunks::<8>().0.iter().map(|eight| &eight[7]).filter(is_below).count();
            let start = last_group.min(8 * passed);
            start + heads[start..][..8].iter().filter(is_below).count()
        }
    };
    low..low + heads[low..].iter().take_while(|other| value(other) == *head).count()
}

/// The bytes that the daemon's allocator hands out for a request of `bytes`. It has four size classes for each doubling.
pub(super) fn size_class(bytes: usize) -> usize {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16))
}

/// Length of the longest common prefix.
#[inline]
fn common(a: &[u8], b: &[u8]) -> usize {
    let mut equal = 0;
    for (a, b) in a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0) {
        let difference = u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b);
        if difference != 0 {
            return equal + difference.trailing_zeros() as usize / 8;
        }
        equal += 8;
    }
    equal + a[equal..].iter().zip(&b[equal..]).take_while(|(a, b)| a == b).count()
}
