//! Walking over records in key order.

use super::inner::Inner;
use super::leaf::Leaf;
use super::{Heap, Node, Record};

/// How many records an iterator prefetches. Records that are adjacent by key are rarely adjacent in memory.
const AHEAD: usize = 8;

/// The records after some key, in key order.
#[derive(Debug)]
pub(crate) struct Iter<'a> {
    heap: &'a Heap,
    /// Inner nodes on the way down, each with the child to go to next.
    path: Vec<(&'a Inner, usize)>,
    leaf: &'a Leaf,
    next: usize,
}

impl<'a> Iter<'a> {
    /// Starts after the key `after`, or at it if `with` is set.
    pub(super) fn new(root: &'a Node, after: Option<&[u8]>, with: bool, heap: &'a Heap) -> Self {
        let mut path = Vec::new();
        let mut node = root;
        let leaf = loop {
            match node {
                Node::Leaf(leaf) => break leaf,
                Node::Inner(inner) => {
                    let at = after.map_or(0, |key| inner.find(key));
                    path.push((&**inner, at + 1));
                    node = inner.child(at);
                }
            }
        };
        let next = after.map_or(0, |key| match leaf.find(key, heap) {
            Ok((found, _)) => found + usize::from(!with),
            Err(next) => next,
        });
        Self { heap, path, leaf, next }
    }

    /// Goes to the next leaf, if there is one.
    fn advance(&mut self) -> Option<()> {
        let (inner, at) = loop {
            let (inner, at) = self.path.pop()?;
            if at < inner.len() {
                break (inner, at);
            }
        };
        self.path.push((inner, at + 1));
        let mut node = inner.child(at);
        loop {
            match node {
                Node::Leaf(leaf) => {
                    self.leaf = leaf;
                    self.next = 0;
                    leaf.prefetch_addresses(0..leaf.len());
                    leaf.prefetch_records(0..AHEAD, self.heap);
                    return Some(());
                }
                Node::Inner(inner) => {
                    self.path.push((&**inner, 1));
                    node = inner.child(0);
                }
            }
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        // A leaf may be empty if its siblings were too full to merge with.
        while self.next >= self.leaf.len() {
            self.advance()?;
        }
        self.next += 1;
        self.leaf.prefetch_records(self.next + AHEAD - 1..self.next + AHEAD, self.heap);
        Some(self.heap.record(self.leaf.address(self.next - 1)))
    }
}
