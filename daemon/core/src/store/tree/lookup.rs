//! Interleaved tree lookups that prefetch records into the CPU cache and return no result.
//!
//! A lookup in a large tree waits for memory about five times in a row. Advancing several lookups in turn, each by one load,
//! overlaps these waits.

use haystack_wire::cache::prefetch;
use smallvec::SmallVec;

use super::inner::Inner;
use super::leaf::Leaf;
use super::{Node, Tree};

/// Lookups that advance together: about as many cache misses as a core can have outstanding.
const INTERLEAVED: usize = 16;

/// The progress of prefetching the record of a key that is about to be read or written.
#[derive(Debug)]
pub struct Lookup<'a> {
    key: &'a [u8],
    /// The expected length of the record's value.
    value_len: usize,
    loading: Loading<'a>,
}

/// The memory that the previous step prefetched.
#[derive(Clone, Copy, Debug)]
enum Loading<'a> {
    Node(&'a Node),
    Inner(&'a Inner),
    Heads(&'a Inner),
    Slots(&'a Leaf),
}

impl Tree {
    pub(in crate::store) fn lookup<'a>(&'a self, key: &'a [u8], value_len: usize) -> Lookup<'a> {
        let loading = match &self.root {
            // Skip prefetching the root: every lookup reads it, so it is probably cached.
            Node::Inner(root) => Loading::Heads(root),
            leaf @ Node::Leaf(_) => Loading::Node(leaf),
        };
        Lookup { key, value_len, loading }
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
                leaf.prefetch_slots();
                Loading::Slots(leaf)
            }
            Loading::Slots(leaf) => {
                leaf.prefetch_record(self.key, self.value_len);
                return false;
            }
        };
        true
    }
}
