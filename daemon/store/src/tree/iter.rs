//! Walking over records in key order.

use smallvec::SmallVec;

use super::block::Block;
use super::inner::Inner;
use super::leaf::Leaf;
use super::packed::Cursor;
use super::{Column, Heap, Key, Name, Node, Record, Stored, Tree};

/// How many blocks an iterator prefetches. Blocks that are adjacent by key are rarely adjacent in memory.
const AHEAD: usize = 3;

/// Inner nodes on the way down, each with the child to go to next.
type Path<'a> = SmallVec<(&'a Inner, usize), 5>;

/// The records from some place on, in order.
#[derive(Debug)]
pub(crate) struct Iter<'a> {
    heap: &'a Heap,
    /// `None` for all columns.
    column: Option<Column>,
    path: Path<'a>,
    leaf: &'a Leaf,
    /// The slot after the cursor's block.
    next: usize,
    cursor: Cursor<'a>,
}

impl<'a> Iter<'a> {
    /// Starts at the first record that is not below `from`, or above it if `is_exclusive`.
    pub(super) fn new(tree: &'a Tree, column: Option<Column>, from: Name<'_>, is_exclusive: bool) -> Self {
        let heap = &tree.heap;
        let mut path = Path::new();
        let leaf = tree.root.descend(|inner| {
            let at = inner.find(from);
            path.push((inner, at + 1));
            at
        });
        let mut iter = Self { heap, column, path, leaf, next: 0, cursor: Cursor::empty(heap.origin) };
        if let Some((slot, position)) = leaf.locate(from, heap) {
            let skips = position.is_found && is_exclusive;
            iter.next = slot + 1;
            match heap.block(leaf.address(slot)) {
                Block::Packed(packed) => {
                    iter.cursor = packed.cursor(position, from.key);
                    if skips {
                        iter.cursor.step();
                    }
                }
                Block::Large(_) => iter.next = slot + usize::from(position.at() > 0 || skips),
            }
        }
        iter
    }

    /// Starts at the record with this rank in its column.
    pub(super) fn at(tree: &'a Tree, column: Column, mut rank: u64) -> Self {
        let heap = &tree.heap;
        let mut path = Path::new();
        let leaf = tree.root.descend(|inner| {
            let counts = inner.children().map(|child| child.records()[column as usize]);
            let at = pass(counts.take(inner.len() - 1), &mut rank);
            path.push((inner, at + 1));
            at
        });
        let next = pass(leaf.counts_of(column).map(u64::from), &mut rank);
        let mut iter =
            Self { heap, column: Some(column), path, leaf, next, cursor: Cursor::empty(heap.origin) };
        while rank > 0 && iter.step().is_some() {
            rank -= 1;
        }
        iter
    }

    /// Like `next`, but the key is only borrowed, and the record comes with its column.
    #[inline]
    pub(crate) fn step(&mut self) -> Option<(&[u8], Column, Stored<'a>)> {
        loop {
            let (column, stored) = match self.cursor.step() {
                Some(found) => found,
                None => match self.next_block()? {
                    Block::Packed(packed) => {
                        self.cursor.rest = packed;
                        continue;
                    }
                    Block::Large(large) => return Some((&large.key, large.column, Stored::of(large))),
                },
            };
            if self.column.is_none_or(|wanted| wanted == column) {
                return Some((&self.cursor.key, column, stored));
            }
        }
    }

    /// The next block that has a wanted record.
    fn next_block(&mut self) -> Option<Block<'a>> {
        loop {
            // A leaf may be empty if its siblings were too full to merge with.
            while self.next >= self.leaf.len() {
                self.advance()?;
            }
            let slot = self.next;
            self.next += 1;
            if self.column.is_none_or(|column| self.leaf.counts(slot)[column as usize] > 0) {
                self.leaf.prefetch_blocks(slot + AHEAD..slot + AHEAD + 1, self.heap);
                return Some(self.heap.block(self.leaf.address(slot)));
            }
        }
    }

    /// Goes to the next leaf that may have a wanted record. Subtrees without one are skipped, so a walk over a sparse column
    /// takes no longer than its records need.
    fn advance(&mut self) -> Option<()> {
        loop {
            let (inner, at) = self.path.pop()?;
            if at == inner.len() {
                continue;
            }
            self.path.push((inner, at + 1));
            match inner.child(at) {
                node if self.column.is_some_and(|column| node.records()[column as usize] == 0) => {}
                Node::Inner(inner) => self.path.push((inner, 0)),
                Node::Leaf(leaf) => {
                    self.leaf = leaf;
                    self.next = 0;
                    leaf.prefetch_slots(0..leaf.len());
                    leaf.prefetch_blocks(0..AHEAD, self.heap);
                    return Some(());
                }
            }
        }
    }
}

/// Subtracts as many of the counts from `rank` as it covers, and returns their number.
fn pass(counts: impl Iterator<Item = u64>, rank: &mut u64) -> usize {
    counts.take_while(|count| rank.checked_sub(*count).map(|rest| *rank = rest).is_some()).count()
}

impl<'a> Iterator for Iter<'a> {
    type Item = Record<'a>;

    #[inline]
    fn next(&mut self) -> Option<Record<'a>> {
        self.step().map(|(key, _, stored)| Record { key: Key::from(key), stored })
    }
}
