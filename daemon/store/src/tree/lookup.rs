//! Interleaved tree lookups that prefetch blocks into the CPU cache, and leave their addresses as hints.
//!
//! A lookup in a large tree waits for memory about five times in a row. Advancing several lookups in turn, each by one load,
//! overlaps these waits.

use haystack_wire::cache::prefetch;
use smallvec::SmallVec;

use super::inner::Inner;
use super::leaf::Leaf;
use super::{Name, Node, Tree};

/// Lookups that advance together: about as many cache misses as a core can have outstanding.
const INTERLEAVED: usize = 16;

/// The progress of prefetching the record of a key that is about to be read or written.
#[derive(Debug)]
pub struct Lookup<'a> {
    key: &'a [u8],
    tree: &'a Tree,
    loading: Loading<'a>,
}

/// The memory that the previous step prefetched.
#[derive(Clone, Copy, Debug)]
enum Loading<'a> {
    Node(&'a Node),
    Inner(&'a Inner),
    Heads(&'a Inner),
    LeafHeads(&'a Leaf),
    /// The addresses in the range of slots that may hold the key.
    Addresses(&'a Leaf, u16, u16),
    /// The block in the middle of that range.
    Block(&'a Leaf, u16, u16),
}

impl Tree {
    pub(crate) fn lookup<'a>(&'a self, key: &'a [u8]) -> Lookup<'a> {
        let loading = match &self.root {
            // Skip prefetching the root: every lookup reads it, so it is probably cached.
            Node::Inner(root) => Loading::Heads(root),
            leaf @ Node::Leaf(_) => Loading::Node(leaf),
        };
        Lookup { key, tree: self, loading }
    }
}

impl Lookup<'_> {
    /// Loads the records of these lookups into the CPU cache. The lookups may be for different stores.
    pub fn prefetch_all(mut lookups: impl Iterator<Item = Self>) {
        let mut running = SmallVec::<Self, INTERLEAVED>::new();
        loop {
            running.extend(lookups.by_ref().take(INTERLEAVED));
            if running.is_empty() {
                return;
            }
            while !running.is_empty() {
                running.retain_mut(Self::step);
            }
        }
    }

    /// Reads the prefetched memory and prefetches the next level. Returns false once the block is prefetched.
    #[inline]
    fn step(&mut self) -> bool {
        self.loading = match self.loading {
            Loading::Node(Node::Inner(inner)) => {
                prefetch(&**inner);
                Loading::Inner(inner)
            }
            Loading::Inner(inner) => {
                inner.prefetch_heads();
                Loading::Heads(inner)
            }
            Loading::Heads(inner) => {
                let child = inner.child(inner.find(Name::first(self.key)));
                prefetch(child);
                Loading::Node(child)
            }
            Loading::Node(Node::Leaf(leaf)) if leaf.len() == 0 => return false,
            Loading::Node(Node::Leaf(leaf)) => {
                leaf.prefetch_heads();
                Loading::LeafHeads(leaf)
            }
            Loading::LeafHeads(leaf) => {
                let ties = leaf.candidates(self.key);
                let slots = ties.start.saturating_sub(1)..ties.end.max(1);
                leaf.prefetch_slots(slots.clone());
                Loading::Addresses(leaf, slots.start as u16, slots.end as u16)
            }
            Loading::Addresses(leaf, start, end) => {
                let address = leaf.address(start.midpoint(end).into());
                self.tree.heap.prefetch(address);
                if end - start == 1 {
                    self.tree.hints.of(self.key).note(address);
                    return false;
                }
                Loading::Block(leaf, start, end)
            }
            Loading::Block(leaf, start, end) => {
                let middle = start.midpoint(end);
                if Name::first(self.key) < leaf.first(middle.into(), &self.tree.heap) {
                    Loading::Addresses(leaf, start, middle)
                } else {
                    Loading::Addresses(leaf, middle, end)
                }
            }
        };
        true
    }
}
