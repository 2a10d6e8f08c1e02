//! Resumes a search where the previous one has ended. A command looks up its key many times, in several columns. Keys also often
//! come in ascending order, as the rows of an edit and the records of a snapshot do.

use core::cell::{Cell, RefCell};

use super::block::{Block, Spot};
use super::{Heap, Name, Node, common};

/// The key that was searched last, and where its records begin.
#[derive(Debug, Default)]
pub(super) struct Finger {
    /// `None` if that block has changed before the key, or if blocks have moved.
    spot: Cell<Option<Spot>>,
    key: RefCell<Vec<u8>>,
}

impl Finger {
    #[inline]
    pub(super) fn set(&self, key: &[u8], spot: Option<Spot>) {
        let mut own = self.key.borrow_mut();
        own.clear();
        own.extend_from_slice(key);
        self.spot.set(spot);
    }

    /// Follows a change of the tree, while the key stays the same.
    #[inline]
    pub(super) fn adjust(&self, spot: Option<Spot>) {
        self.spot.set(spot);
    }

    /// Finds a name with the finger's key, or with a later one if `is_ascending`, as long as that needs no descent.
    #[inline]
    pub(super) fn seek<'h>(
        &self,
        name: Name<'_>,
        is_ascending: bool,
        root: &Node,
        heap: &'h Heap,
    ) -> Option<(Spot, Block<'h>)> {
        let old = self.spot.get()?;
        let key = self.key.borrow();
        let shared = common(&key, name.key);
        let order = name.key.get(shared).cmp(&key.get(shared));
        if order.is_lt() || order.is_gt() && !is_ascending {
            return None;
        }
        drop(key);
        let block = heap.block(old.address);
        let spot =
            if order.is_eq() { old.with_column(block, name) } else { old.resumed(block, shared, name) };
        let found =
            if spot.is_within(block) { (spot, block) } else { beyond(spot, block, name, root, heap)? };
        if order.is_gt() {
            self.set(name.key, Some(found.0));
        } else if found.0.address != old.address {
            self.adjust(Some(found.0));
        }
        Some(found)
    }
}

/// Continues a search that has reached the end of its block, but only into the next one.
fn beyond<'h>(
    spot: Spot,
    block: Block<'h>,
    name: Name<'_>,
    root: &Node,
    heap: &'h Heap,
) -> Option<(Spot, Block<'h>)> {
    // Only the path of the latest write tells which block is next.
    let slot = usize::from(spot.slot.filter(|_| spot.position.at() > 0)?) + 1;
    let (leaf, limit) = root.last_leaf_and_limit();
    if slot == leaf.len() {
        return limit.is_none_or(|limit| name < limit).then_some((spot, block));
    }
    let next = heap.block(leaf.address(slot));
    let later = Spot::at_start(leaf.address(slot), Some(slot)).resumed(next, 0, name);
    if later.is_within(next) {
        leaf.prefetch_blocks(slot + 1..slot + 2, heap);
        return Some((later, next));
    }
    (later.position.at() == 0).then_some((spot, block))
}
