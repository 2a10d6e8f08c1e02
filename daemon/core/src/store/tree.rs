//! A memory-efficient ordered map from byte keys to versioned values.
//!
//! It is a B+tree with packed leaves: a leaf's records share one tightly sized buffer, so small records need no
//! allocation of their own. Each record has a slot, sorted by key, with a *head*: the four key bytes after the leaf's
//! common prefix. A search therefore reads only one or two records. The prefix comes from the leaf's *fences* (its key
//! bounds), or from its actual keys at the edges of the tree. Large records are stored out of line in a [`Bytes`],
//! which readers share.
//!
//! The tree's shape may depend on the order of changes, but is never observable.

mod build;
mod inner;
mod iter;
mod leaf;
mod lookup;
mod sample;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use haystack_wire::ids::{GroupId, Version};

use inner::Inner;
use leaf::Leaf;

pub(super) use build::{Remains, Run};
pub(super) use iter::Iter;
pub use lookup::Lookup;

/// A record borrowed from the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    /// The key.
    pub(super) key: &'a [u8],
    /// The value.
    pub(super) value: &'a [u8],
    /// The log position of the write.
    pub(super) version: Version,
    /// The shared key-and-value buffer of an out-of-line record.
    whole: Option<&'a Bytes>,
}

impl Record<'_> {
    /// The value as owned bytes: shared for an out-of-line record, otherwise copied.
    pub(super) fn share(&self) -> Bytes {
        match self.whole {
            Some(whole) => whole.slice(self.key.len()..),
            None => Bytes::copy_from_slice(self.value),
        }
    }

    /// Like [`Self::share`], for the key.
    pub(super) fn share_key(&self) -> Bytes {
        match self.whole {
            Some(whole) => whole.slice(..self.key.len()),
            None => Bytes::copy_from_slice(self.key),
        }
    }

    /// Bytes of key and value in the leaf's buffer; 0 for an out-of-line record.
    pub(super) const fn packed_size(&self) -> usize {
        if self.whole.is_some() { 0 } else { self.size() }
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
pub(super) enum Contents<'v> {
    /// The value, to be copied.
    Copy(&'v [u8]),
    /// The key-and-value buffer of another tree's out-of-line record, to be shared.
    Whole(Bytes),
}

impl<'v> Contents<'v> {
    /// Bytes of `key` and value together.
    fn size(&self, key: &[u8]) -> usize {
        match self {
            Self::Copy(value) => key.len() + value.len(),
            Self::Whole(whole) => whole.len(),
        }
    }

    /// The contents of a record of another tree.
    pub(super) fn of(record: &Record<'v>) -> Self {
        match record.whole {
            Some(whole) => Self::Whole(whole.clone()),
            None => Self::Copy(record.value),
        }
    }
}

/// Sizes of nodes. Tests make them tiny, to reach every branch with few keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// A leaf splits above this many bytes. Records above a quarter of it are stored out of line.
    pub(super) leaf: usize,
    /// An inner node is split when it has more children than this.
    pub(super) fanout: usize,
}

impl Shape {
    /// The production sizes. Leaves of 4 KiB use 5% more memory and are no faster, as measured by
    /// `examples/store_figures.rs` with 1M randomly ordered records (16 B keys, 100 B values).
    pub(super) const DEFAULT: Self = Self { leaf: 8192, fanout: 64 };

    /// Largest record (with its header) that is packed into a leaf.
    const fn packed(&self) -> usize {
        self.leaf / 4
    }
}

/// The B+tree.
#[derive(Debug)]
pub(super) struct Tree {
    root: Node,
    context: Context,
}

/// State shared by all nodes of a tree.
#[derive(Debug)]
struct Context {
    /// The group that owns the tree. Versions written by this group are stored without the group ID.
    home: GroupId,
    shape: Shape,
    len: u64,
    bytes: u64,
    /// Whether the change under way made a leaf smaller.
    shrunk: bool,
    /// The number of consecutive changes that hit the same key as the previous change, or the next key in its leaf.
    sequential_run: u8,
    /// Buffer for compaction, reused.
    scratch: Vec<u8>,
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
        let context =
            Context { home, shape, len: 0, bytes: 0, shrunk: false, sequential_run: 0, scratch: Vec::new() };
        Self { root: Node::Leaf(Leaf::default()), context }
    }

    /// How many records there are.
    pub(super) const fn len(&self) -> u64 {
        self.context.len
    }

    /// Bytes of all keys and values.
    pub(super) const fn bytes(&self) -> u64 {
        self.context.bytes
    }

    /// The record under `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<Record<'_>> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(inner) => node = inner.child(inner.find(key)),
                Node::Leaf(leaf) => {
                    return leaf.find(key, self.context.home).ok().map(|(_, record)| record);
                }
            }
        }
    }

    pub(super) const fn is_sequential(&self) -> bool {
        // About one in fifteen random keys looks sequential, so require two in a row.
        self.context.sequential_run >= 2
    }

    /// Applies the change that `decide` returns for the record under `key`.
    pub(super) fn update<'v, R>(
        &mut self,
        key: &[u8],
        decide: impl FnOnce(Option<Record<'_>>) -> (Change<'v>, R),
    ) -> R {
        let context = &mut self.context;
        context.shrunk = false;
        let leaf = self.root.leaf_for(key);
        let answer = leaf.update(key, context, decide);
        if leaf.weight() > context.shape.leaf || context.shrunk && leaf.small(context.shape) {
            self.rebalance(key);
        }
        answer
    }

    /// Splits or merges nodes on the path to `key`. It descends from the root again, which is acceptable because
    /// rebalancing is rare.
    fn rebalance(&mut self, key: &[u8]) {
        let context = &self.context;
        if let Some((separator, right)) = self.root.rebalance(key, (None, None), context) {
            let left = core::mem::replace(&mut self.root, Node::Leaf(Leaf::default()));
            self.root = Node::Inner(Box::new(Inner::root(left, separator, right, context.shape.fanout)));
        } else {
            self.root.collapse();
        }
    }

    /// Sets the record under `key`.
    pub(super) fn put(&mut self, key: &[u8], version: Version, contents: Contents<'_>) {
        self.update(key, |_| (Change::Put(version, contents), ()));
    }

    /// The tree's node size limits.
    pub(super) const fn shape(&self) -> Shape {
        self.context.shape
    }

    /// The records after `after`, or all of them, in key order.
    pub(super) fn iter(&self, after: Option<&[u8]>) -> Iter<'_> {
        Iter::new(&self.root, after, false, self.context.home)
    }

    /// The records from the key `from` on, in key order.
    pub(super) fn iter_from(&self, from: &[u8]) -> Iter<'_> {
        Iter::new(&self.root, Some(from), true, self.context.home)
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

    fn rebalance(&mut self, key: &[u8], fences: Fences<'_>, context: &Context) -> Option<Split> {
        match self {
            Self::Leaf(leaf) => leaf.split(key, fences, context).map(|(key, right)| (key, Self::Leaf(right))),
            Self::Inner(inner) => inner.rebalance(key, fences, context),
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

/// The four bytes of `key` after `skip`, zero-padded, as a number. Preserves the order of keys that share the skipped
/// prefix.
fn head(key: &[u8], skip: usize) -> u32 {
    let rest = key.get(skip..).unwrap_or_default();
    match (rest.first_chunk(), key.last_chunk()) {
        (Some(head), _) => u32::from_be_bytes(*head),
        (None, Some(end)) => u32::from_be_bytes(*end).unbounded_shl(32 - 8 * rest.len() as u32),
        _ => rest.iter().zip([24, 16, 8]).fold(0, |head, (byte, bits)| head | u32::from(*byte) << bits),
    }
}

/// The index range of the sorted `heads` that equal `head`. Scans every eighth element, then one group of eight. Unlike
/// in a binary search, the memory loads are independent, so their cache misses overlap.
fn below<T, H: Ord>(heads: &[T], value: impl Fn(&T) -> H, head: &H) -> (usize, usize) {
    let is_below = |other: &&T| value(other) < *head;
    let (eights, rest) = heads.as_chunks::<8>();
    let passed = eights.iter().map(|eight| &eight[7]).take_while(is_below).count();
    let within = match eights.get(passed) {
        Some(eight) => eight.iter().filter(is_below).count(),
        None => rest.iter().take_while(is_below).count(),
    };
    let low = 8 * passed + within;
    (low, low + heads[low..].iter().take_while(|other| value(other) == *head).count())
}

/// Length of the longest common prefix.
fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}
