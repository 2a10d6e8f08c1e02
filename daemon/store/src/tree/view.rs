//! Reads one column of a tree. A key's *rank* is the number of the column's records below that key.

use haystack_wire::layout::size::Size;

use super::block::{Block, Spot};
use super::{Column, Iter, Name, Record, Stored, Tree};

/// One column of a tree: an ordered map from keys to versioned values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    pub(super) tree: &'a Tree,
    pub(super) column: Column,
}

impl<'a> View<'a> {
    /// The number of records, and the bytes of their keys and values.
    #[inline]
    pub(crate) const fn size(self) -> Size {
        self.tree.sizes[self.column as usize]
    }

    #[inline]
    pub(crate) const fn len(self) -> u64 {
        self.size().records
    }

    const fn name(self, key: &[u8]) -> Name<'_> {
        Name { key, column: self.column }
    }

    /// The record under `key`.
    pub(crate) fn get(self, key: &[u8]) -> Option<Stored<'a>> {
        let (spot, block) = self.seek(key)?;
        block.stored(spot.position)
    }

    /// Like [`Self::get`], but also returns the key's record in a later column, for which the search just continues.
    #[inline]
    pub(crate) fn get_with(self, key: &[u8], column: Column) -> Option<(Stored<'a>, Option<Stored<'a>>)> {
        let (spot, block) = self.seek(key)?;
        let record = block.stored(spot.position)?;
        if self.tree.view(column).len() == 0 {
            return Some((record, None));
        }
        let name = Name { key, column };
        let next = spot.with_column(block, name);
        // If the key ends its block, its other columns may begin the next one, which only the leaf can find.
        // If no block begins with such a column, the key has none, and `next` says so.
        let next = if next.is_within(block) || !self.tree.heap.has_detached_columns() {
            Some((next, block))
        } else {
            self.tree.root.leaf(name).spot(name, &self.tree.heap)
        };
        Some((record, next.and_then(|(next, block)| block.stored(next.position))))
    }

    /// Where the record under `key` is or belongs. `None` in an empty leaf.
    #[inline]
    fn seek(self, key: &[u8]) -> Option<(Spot, Block<'a>)> {
        let Tree { root, heap, hints, finger, .. } = self.tree;
        let name = self.name(key);
        finger.seek(name, self.tree.sequential_run > 0, root, heap).or_else(|| {
            let hint = hints.of(key);
            let (spot, block) = hint.seek(name, heap).or_else(|| root.leaf(name).spot(name, heap))?;
            // A transaction often writes the keys that it has read.
            hint.note(spot.address);
            finger.set(key, Some(Spot { slot: None, ..spot }));
            Some((spot, block))
        })
    }

    /// The records after `after`, or all of them, in key order.
    pub(crate) fn iter(self, after: Option<&[u8]>) -> Iter<'a> {
        after.map_or_else(
            || self.iter_at(0),
            |key| Iter::new(self.tree, Some(self.column), self.name(key), true),
        )
    }

    /// The records from the key `from` on, in key order.
    pub(crate) fn iter_from(self, from: &[u8]) -> Iter<'a> {
        Iter::new(self.tree, Some(self.column), self.name(from), false)
    }

    /// The records from this rank on, in key order.
    pub(crate) fn iter_at(self, rank: u64) -> Iter<'a> {
        Iter::at(self.tree, self.column, rank)
    }

    /// The record with this rank.
    pub(crate) fn select(self, rank: u64) -> Option<Record<'a>> {
        self.iter_at(rank).next()
    }

    /// The rank of `key`, which need not exist.
    pub(crate) fn rank(self, key: &[u8]) -> u64 {
        let name = self.name(key);
        let heap = &self.tree.heap;
        let mut rank = 0;
        let leaf = self.tree.root.descend(|inner| {
            let at = inner.find(name);
            rank += inner.children().take(at).map(|it| it.records()[self.column as usize]).sum::<u64>();
            at
        });
        let Some((slot, position)) = leaf.locate(name, heap) else { return rank };
        let within = match heap.block(leaf.address(slot)) {
            Block::Packed(packed) => packed.counts_before(position.at())[self.column as usize],
            Block::Large(large) => u8::from(position.at() > 0 && large.column == self.column),
        };
        rank + u64::from(within) + leaf.counts_of(self.column).take(slot).map(u64::from).sum::<u64>()
    }
}
