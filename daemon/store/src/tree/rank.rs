//! Converts between keys and ranks in logarithmic time. A key's *rank* is the number of records below that key.

use super::{Node, Record, Tree};

impl Node {
    /// The number of records in this subtree.
    pub(super) fn records(&self) -> u64 {
        match self {
            Self::Leaf(leaf) => leaf.len() as u64,
            Self::Inner(inner) => inner.records,
        }
    }

    /// Adjusts the counts above the leaf that [`Self::leaf_for`] has just returned, without searching again.
    #[inline]
    pub(super) fn count_on_last_path(&mut self, change: i64) {
        let mut node = self;
        while let Self::Inner(inner) = node {
            inner.records = inner.records.wrapping_add_signed(change);
            node = inner.last_written();
        }
    }
}

impl Tree {
    /// The number of records below `key`, which need not exist.
    pub(crate) fn rank(&self, key: &[u8]) -> u64 {
        let mut node = &self.root;
        let mut rank = 0;
        loop {
            match node {
                Node::Inner(inner) => {
                    let at = inner.find(key);
                    rank += inner.children().take(at).map(Node::records).sum::<u64>();
                    node = inner.child(at);
                }
                Node::Leaf(leaf) => {
                    let (Ok((slot, _)) | Err(slot)) = leaf.find(key, &self.heap);
                    return rank + slot as u64;
                }
            }
        }
    }

    /// The record with this rank.
    pub(crate) fn select(&self, mut rank: u64) -> Option<Record<'_>> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(inner) => {
                    let mut children = inner.children();
                    node = children.next()?;
                    while let Some(rest) = rank.checked_sub(node.records()) {
                        node = children.next()?;
                        rank = rest;
                    }
                }
                Node::Leaf(leaf) => {
                    return (rank < leaf.len() as u64).then(|| self.heap.record(leaf.address(rank as usize)));
                }
            }
        }
    }

    /// Counts a removed key again, as a deliberate bug for mutation tests.
    pub(crate) fn miscount(&mut self, key: &[u8]) {
        self.root.leaf_for(key);
        self.root.count_on_last_path(1);
    }
}
