//! A memory-efficient ordered map from byte keys to versioned values.
//!
//! It is a B+tree whose leaves hold only addresses. The records lie in a [`Heap`], packed by size, so a small record needs no
//! allocation of its own and stays in place when its leaf grows or splits. Large records are stored out of line in
//! [`Bytes`], which readers share. See docs/internals/records.md.
//!
//! The tree's shape may depend on the order of changes, but is never observable.

mod build;
mod cells;
mod heap;
mod hints;
mod inner;
mod iter;
mod leaf;
mod lookup;
mod packed;
mod rank;
mod sample;
mod slab;
#[cfg(test)]
mod tests;

use core::ops::Range;

use bytes::Bytes;
use haystack_wire::ids::{GroupId, Version};
use haystack_wire::message::rows::ROW_BYTES_MAX;

use crate::defrag::Defrag;
use heap::Address;
use hints::Hints;
use inner::Inner;
use leaf::Leaf;

use crate::digest::{BlockSum, Term};

pub(super) use build::{Remains, Run};
pub use cells::on_new_huge_page;
pub(super) use heap::Heap;
pub(super) use iter::Iter;
pub use lookup::Lookup;
pub(super) use slab::Large;

/// The longest value that a log entry can set. A longer one is never copied whole, and is hashed only once.
pub(super) const COPIED_MAX: usize = ROW_BYTES_MAX;

/// A patch leaves a shorter value as a put would. Longer ones lie out of line, where they can keep their [`BlockSum`]. This
/// affects the digest, so changing it needs a new feature level.
pub(super) const PATCHED_MIN: usize = 4096;
const _: () = assert!(PATCHED_MIN > packed::CELL_MAX);

/// A record borrowed from the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    /// The key.
    pub(super) key: &'a [u8],
    /// The value.
    pub(super) value: &'a [u8],
    /// The log position of the write.
    pub(super) version: Version,
    /// The shared buffers of an out-of-line record.
    large: Option<&'a Large>,
}

impl<'a> Record<'a> {
    /// A record that lies in no tree.
    pub(super) const fn borrowed(key: &'a [u8], value: &'a [u8], version: Version) -> Self {
        Self { key, value, version, large: None }
    }

    /// See [`Contents::fingerprint`].
    #[inline]
    pub(super) fn fingerprint(&self) -> &'a [u8] {
        self.large.map_or(self.value, Large::fingerprint)
    }

    /// The record's term in the digest, if it remembers that.
    #[inline]
    pub(super) fn term(&self) -> Option<Term> {
        self.large?.term(self.version)
    }

    /// The hash of a value that was last changed by a patch.
    #[inline]
    pub(super) fn block_sum(&self) -> Option<BlockSum> {
        self.large?.block_sum()
    }

    /// The value as owned bytes: shared for an out-of-line record, otherwise copied.
    pub(super) fn share(&self) -> Bytes {
        match self.large {
            Some(large) => large.value.clone(),
            None => Bytes::copy_from_slice(self.value),
        }
    }

    /// Like [`Self::share`], for the key.
    pub(super) fn share_key(&self) -> Bytes {
        match self.large {
            Some(large) => large.key.clone(),
            None => Bytes::copy_from_slice(self.key),
        }
    }

    /// Bytes of key and value that sharing the record copies; 0 for an out-of-line record.
    pub(super) const fn packed_size(&self) -> usize {
        if self.large.is_some() { 0 } else { self.size() }
    }

    /// Bytes of key and value.
    pub(super) const fn size(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// What to do with the record under a key.
pub(super) enum Change<'v> {
    /// Change nothing.
    Keep,
    /// Insert or replace the record.
    Put(Version, Contents<'v>),
    /// Remove the record if it exists.
    Remove,
}

/// A value to insert.
#[derive(Clone, Copy)]
pub(super) enum Contents<'v> {
    /// The value, to be copied. It has at most [`COPIED_MAX`] bytes.
    Copy(&'v [u8]),
    /// An out-of-line record with the same key, to be shared.
    Shared(&'v Large),
}

impl<'v> Contents<'v> {
    pub(super) fn value(self) -> &'v [u8] {
        match self {
            Self::Copy(value) => value,
            Self::Shared(large) => &large.value,
        }
    }

    /// The bytes that stand for the value in the digest: the value itself or, beyond [`COPIED_MAX`] or after a patch, its hash.
    #[inline]
    pub(super) fn fingerprint(self) -> &'v [u8] {
        match self {
            Self::Copy(value) => value,
            Self::Shared(large) => large.fingerprint(),
        }
    }

    /// The contents of a record of another tree.
    pub(super) fn of(record: &Record<'v>) -> Self {
        record.large.map_or(Self::Copy(record.value), Self::Shared)
    }
}

/// Sizes of nodes and records. Tests make them tiny, to reach every branch with few keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// A leaf is split when it has this many records.
    pub(super) slots: usize,
    /// An inner node is split when it has more children than this.
    pub(super) fanout: usize,
    /// A record of more bytes than this, including its header, is stored out of line.
    pub(super) packed: usize,
}

impl Shape {
    /// The production sizes. Half a leaf, and the children of an inner node, each fill a size class of the allocator.
    pub(super) const DEFAULT: Self =
        Self { slots: 512 / leaf::SLOT * 2, fanout: 63, packed: packed::CELL_MAX };
}

/// The B+tree.
#[derive(Debug)]
pub(super) struct Tree {
    root: Node,
    heap: Heap,
    hints: Hints,
    len: u64,
    bytes: u64,
    /// The position of the previous update: an existing record's index in `last_slab`, or a new record's slot in its leaf.
    last_position: u32,
    last_slab: Option<u8>,
    /// The number of consecutive updates whose position was next to the previous one.
    sequential_run: u8,
}

#[derive(Debug)]
enum Node {
    Leaf(Leaf),
    Inner(Box<Inner>),
}

/// The result of splitting a node: the separator key and the new right sibling.
type Split = (Box<[u8]>, Node);

/// A node's key bounds: the lower one is inclusive, the upper one exclusive.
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
            len: 0,
            bytes: 0,
            last_position: 0,
            last_slab: None,
            sequential_run: 0,
        }
    }

    /// How many records there are.
    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    /// Bytes of all keys and values.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The record under `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<Record<'_>> {
        if let Some((_, record)) = self.hints.find(key, &self.heap) {
            return Some(record);
        }
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(inner) => node = inner.child(inner.find(key)),
                Node::Leaf(leaf) => {
                    let (slot, record) = leaf.find(key, &self.heap).ok()?;
                    // A transaction often writes the key that it has just read.
                    self.hints.note(key, leaf.address(slot));
                    return Some(record);
                }
            }
        }
    }

    /// Whether recent updates have touched adjacent memory, so that prefetching would gain nothing.
    pub(super) const fn is_sequential(&self) -> bool {
        // About one in thirty random inserts looks sequential, so require two in a row.
        self.sequential_run >= 2
    }

    fn note_position(&mut self, slab: Option<u8>, position: u32) {
        let is_adjacent = position.abs_diff(self.last_position) <= 1;
        self.sequential_run = if is_adjacent { self.sequential_run.saturating_add(1) } else { 0 };
        self.last_slab = slab;
        self.last_position = position;
    }

    /// Applies the change that `decide` returns for the record under `key`.
    pub(super) fn update<'v, R>(
        &mut self,
        key: &[u8],
        decide: impl FnOnce(Option<Record<'_>>) -> (Change<'v>, R),
    ) -> R {
        // Keys are often overwritten in the order in which they were inserted.
        let next = self
            .last_slab
            .filter(|_| self.is_sequential())
            .map(|slab| Address { slab, index: self.last_position + 1 });
        let guessed = next
            .and_then(|address| self.heap.find_at(address, key))
            .or_else(|| self.hints.find(key, &self.heap));
        let found = guessed.map(Ok).unwrap_or_else(|| {
            let leaf = self.root.leaf_for(key);
            match leaf.find(key, &self.heap) {
                Ok((slot, record)) => Ok((leaf.address(slot), record)),
                Err(slot) => Err((leaf, slot)),
            }
        });
        let (change, answer) = decide(found.as_ref().ok().map(|(_, record)| *record));
        match (found, change) {
            (Ok((address, old)), change) => self.change(key, address, old.value.len(), change),
            (Err((leaf, slot)), Change::Put(version, contents)) => {
                leaf.insert(slot, key, self.heap.store(None, key, version, contents), &self.heap);
                self.len += 1;
                self.bytes += (key.len() + contents.value().len()) as u64;
                let is_full = leaf.len() >= self.heap.shape.slots;
                self.root.count_on_last_path(1);
                if is_full {
                    self.rebalance(key, false);
                    self.hints.grow_for(self.len);
                }
                self.note_position(None, slot as u32);
            }
            (Err(_), Change::Keep | Change::Remove) => {}
        }
        answer
    }

    /// Changes the record of `key`, which is at `address` and has a value of `old_len` bytes.
    fn change(&mut self, key: &[u8], address: Address, old_len: usize, change: Change<'_>) {
        self.note_position(Some(address.slab), address.index);
        match change {
            Change::Keep => {}
            Change::Put(version, contents) => {
                self.bytes = self.bytes - old_len as u64 + contents.value().len() as u64;
                let new = self.heap.store(Some(address), key, version, contents);
                if new != address {
                    self.root.leaf_for(key).redirect(key, address, new);
                    self.release(address);
                }
            }
            Change::Remove => {
                self.len -= 1;
                self.bytes -= (key.len() + old_len) as u64;
                let leaf = self.root.leaf_for(key);
                leaf.remove(key, address);
                let is_small = leaf.small(self.heap.shape);
                self.root.count_on_last_path(-1);
                if is_small {
                    self.rebalance(key, true);
                }
                self.release(address);
            }
        }
    }

    /// Frees a record that no leaf refers to any more. This moves at most two other records.
    fn release(&mut self, address: Address) {
        self.heap.remove(address);
        while let Some((from, to)) = self.heap.compact(address.slab) {
            let key = self.heap.record(to).key;
            self.root.leaf_for(key).redirect(key, from, to);
            self.prefetch_moves(from);
        }
    }

    /// Splits or merges nodes on the path to `key`. It descends from the root again, which is acceptable because
    /// rebalancing is rare.
    fn rebalance(&mut self, key: &[u8], has_shrunk: bool) {
        if let Some((separator, right)) = self.root.rebalance(key, (None, None), &self.heap, has_shrunk) {
            let left = core::mem::replace(&mut self.root, Node::Leaf(Leaf::default()));
            self.root = Node::Inner(Box::new(Inner::root(left, separator, right, self.heap.shape.fanout)));
        } else {
            self.root.collapse();
        }
    }

    /// Sets the record under `key`.
    pub(super) fn put(&mut self, key: &[u8], version: Version, contents: Contents<'_>) {
        self.update(key, |_| (Change::Put(version, contents), ()));
    }

    /// Continues a pass over the slabs and then the nodes. Returns whether it has finished them.
    pub(super) fn defragment(&mut self, defrag: &mut Defrag) -> bool {
        defrag.each(self.heap.slabs.iter_mut().map(Some).chain([None]), |defrag, slab| match slab {
            Some(slab) => slab.defragment(defrag),
            None => self.root.defragment(defrag),
        })
    }

    /// The tree's node size limits.
    pub(super) const fn shape(&self) -> Shape {
        self.heap.shape
    }

    /// The records after `after`, or all of them, in key order.
    pub(super) fn iter(&self, after: Option<&[u8]>) -> Iter<'_> {
        Iter::new(&self.root, after, false, &self.heap)
    }

    /// The records from the key `from` on, in key order.
    pub(super) fn iter_from(&self, from: &[u8]) -> Iter<'_> {
        Iter::new(&self.root, Some(from), true, &self.heap)
    }
}

impl Node {
    fn leaf_for(&mut self, key: &[u8]) -> &mut Leaf {
        let mut node = self;
        loop {
            match node {
                Self::Inner(inner) => node = inner.child_for(key),
                Self::Leaf(leaf) => return leaf,
            }
        }
    }

    fn rebalance(&mut self, key: &[u8], fences: Fences<'_>, heap: &Heap, has_shrunk: bool) -> Option<Split> {
        match self {
            Self::Leaf(leaf) => leaf.split(fences, heap).map(|(key, right)| (key, Self::Leaf(right))),
            Self::Inner(inner) => inner.rebalance(key, fences, heap, has_shrunk),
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
fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}
