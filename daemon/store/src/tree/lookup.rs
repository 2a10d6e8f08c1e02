//! Interleaved tree lookups that prefetch records into the CPU cache, and leave their addresses as hints.
//!
//! A lookup in a large tree waits for memory about five times in a row. Advancing several lookups in turn, each by one load,
//! overlaps these waits.

use haystack_wire::cache::prefetch;
use smallvec::SmallVec;

use super::heap::Address;
use super::inner::Inner;
use super::leaf::Leaf;
use super::{Node, Tree};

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
    /// The record in the middle of that range.
    Record(&'a Leaf, u16, u16),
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

    /// Prefetches the leaves of the records that will move next if a slab keeps shrinking below `end`.
    pub(super) fn prefetch_moves(&self, end: Address) {
        const BATCH: u32 = INTERLEAVED as u32;
        if end.index.is_multiple_of(BATCH) && !self.is_sequential() {
            let next = (end.index.saturating_sub(BATCH)..end.index)
                .filter_map(|index| self.heap.get(Address { index, ..end }));
            Lookup::prefetch_all(next.map(|record| self.lookup(record.key)));
        }
    }
}

impl Lookup<'_> {
    /// Loads the records of these lookups into the CPU cache. The lookups may be for different stores.
    pub fn prefetch_all(mut lookups: impl Iterator<Item = Self>) {
        let mut running = SmallVec::<[Self; INTERLEAVED]>::new();
        loop {
            running.extend(lookups.by_ref().take(INTERLEAVED));
            if running.is_empty() {
                return;
            }
            while !running.is_empty() {
                running.retain(Self::step);
            }
        }
    }

    /// Reads the prefetched memory and prefetches the next level. Returns false once the record is prefetched.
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
                let child = inner.child(inner.find(self.key));
                prefetch(child);
                Loading::Node(child)
            }
            Loading::Node(Node::Leaf(leaf)) => {
                leaf.prefetch_heads();
                Loading::LeafHeads(leaf)
            }
            Loading::LeafHeads(leaf) => {
                let slots = leaf.candidates(self.key);
                if slots.is_empty() {
                    // The key is absent. Inserting it would shift these addresses.
                    leaf.prefetch_addresses(slots.start..leaf.len());
                    return false;
                }
                leaf.prefetch_addresses(slots.clone());
                Loading::Addresses(leaf, slots.start as u16, slots.end as u16)
            }
            Loading::Addresses(leaf, start, end) => {
                let address = leaf.address(start.midpoint(end).into());
                self.tree.heap.prefetch(address);
                if end - start == 1 {
                    self.tree.hints.note(self.key, address);
                    return false;
                }
                Loading::Record(leaf, start, end)
            }
            Loading::Record(leaf, start, end) => {
                let middle = start.midpoint(end);
                if self.key < self.tree.heap.record(leaf.address(middle.into())).key {
                    Loading::Addresses(leaf, start, middle)
                } else {
                    Loading::Addresses(leaf, middle, end)
                }
            }
        };
        true
    }
}
