//! An ordered map of byte keys to versioned values that costs little more memory than what it holds.
//!
//! A B+tree whose leaves are packed: the records of a leaf lie one after another in a single buffer that is
//! only as large as they need, so a small record has no allocation, no pointer and no allocator header of its
//! own. Beside the buffer stands one slot per record, in the order of keys, with four bytes of its key, so that a
//! search touches one or two records only. They come after the prefix that all keys between the leaf's fences
//! share, or at the edges of the tree all that are there.
//! Records too large to be packed stand alone in a [`Bytes`], which readers share instead of copying.
//!
//! What the tree holds depends on the changes made; its shape may depend on their order, and never shows.

mod build;
mod inner;
mod iter;
mod leaf;
mod lookup;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use haystack_wire::ids::{GroupId, Version};

use inner::Inner;
use leaf::Leaf;

pub(super) use build::{Remains, Run};
pub(super) use iter::Iter;
pub use lookup::Lookup;

/// A record as it lies in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    /// The key.
    pub(super) key: &'a [u8],
    /// The value.
    pub(super) value: &'a [u8],
    /// Where it was written.
    pub(super) version: Version,
    /// Key and value in one, if the record stands alone.
    whole: Option<&'a Bytes>,
}

impl Record<'_> {
    /// The value as a value of its own: shared if the record stands alone, else copied.
    pub(super) fn share(&self) -> Bytes {
        match self.whole {
            Some(whole) => whole.slice(self.key.len()..),
            None => Bytes::copy_from_slice(self.value),
        }
    }

    /// The key as a value of its own, as [`Self::share`] gives the value.
    pub(super) fn share_key(&self) -> Bytes {
        match self.whole {
            Some(whole) => whole.slice(..self.key.len()),
            None => Bytes::copy_from_slice(self.key),
        }
    }

    /// Bytes of key and value if they are packed with others, 0 if the record stands alone.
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
    /// Leave it, or its absence.
    Keep,
    /// Set it.
    Put(Version, Contents<'v>),
    /// Remove it, if it is there.
    Remove,
}

/// A value on its way into the tree.
pub(super) enum Contents<'v> {
    /// The value, to be copied.
    Copy(&'v [u8]),
    /// Key and value in one, of a record that stood alone in another tree, to be shared.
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
    /// A leaf is split when its records take more than so many bytes; a record over a quarter stands alone.
    pub(super) leaf: usize,
    /// An inner node is split when it has more children than this.
    pub(super) fanout: usize,
}

impl Shape {
    /// Measured with 1M records of 16 B keys and 100 B values that came in random order (`examples/store_figures.rs`):
    /// leaves of 4 KiB take 5 % more memory, and no less time.
    pub(super) const DEFAULT: Self = Self { leaf: 8192, fanout: 64 };

    /// Largest record (with its header) that is packed into a leaf.
    const fn packed(&self) -> usize {
        self.leaf / 4
    }
}

/// The map.
#[derive(Debug)]
pub(super) struct Tree {
    root: Node,
    context: Context,
}

/// What all nodes need to know and keep in common.
#[derive(Debug)]
struct Context {
    /// Versions of this group need no group in the record.
    home: GroupId,
    shape: Shape,
    len: u64,
    bytes: u64,
    /// Whether the change under way made a leaf smaller.
    shrunk: bool,
    /// How many changes in a row were to the key after the previous one in its leaf, or to the same key.
    sequential_run: u8,
    /// Buffer for compaction, reused.
    scratch: Vec<u8>,
}

#[derive(Debug)]
enum Node {
    Leaf(Leaf),
    Inner(Box<Inner>),
}

/// A node's new right neighbour, and the least key that belongs there.
type Split = (Box<[u8]>, Node);

/// Keys between which a node's keys lie: from the first, inclusive, to the second, exclusive.
type Fences<'k> = (Option<&'k [u8]>, Option<&'k [u8]>);

impl Tree {
    /// An empty map for a group whose own versions are the common ones.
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
        // One random key in about fifteen looks sequential.
        self.context.sequential_run >= 2
    }

    /// Shows the record under `key` to `decide` and does what it says.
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

    /// Cuts or unites the nodes on the way to `key`. Few changes call for that, so it has a descent of its own.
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

    /// The sizes of its nodes.
    pub(super) const fn shape(&self) -> Shape {
        self.context.shape
    }

    /// The records after `after`, or all of them, in the order of keys.
    pub(super) fn iter(&self, after: Option<&[u8]>) -> Iter<'_> {
        Iter::new(&self.root, after, false, self.context.home)
    }

    /// The records from the key `from` on, in the order of keys.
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

    /// Whether the node is so small that it should be united with a neighbour.
    fn small(&self, shape: Shape) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.small(shape),
            Self::Inner(inner) => inner.len() <= shape.fanout / 4,
        }
    }
}

/// The first four bytes of `key` after `skip` bytes as a number, zeros where it is shorter: of two keys that agree in the first
/// `skip` bytes, the smaller never has the larger head.
fn head(key: &[u8], skip: usize) -> u32 {
    let rest = key.get(skip..).unwrap_or_default();
    match (rest.first_chunk(), key.last_chunk()) {
        (Some(head), _) => u32::from_be_bytes(*head),
        (None, Some(end)) => u32::from_be_bytes(*end).unbounded_shl(32 - 8 * rest.len() as u32),
        _ => rest.iter().zip([24, 16, 8]).fold(0, |head, (byte, bits)| head | u32::from(*byte) << bits),
    }
}

/// Where a key with this head may be among sorted heads: those before are below it, those from the second on above.
/// Looks at every eighth, and then at those between two of them: unlike in a binary search no load waits for another, so that
/// a node which is not in the cache costs one miss.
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
