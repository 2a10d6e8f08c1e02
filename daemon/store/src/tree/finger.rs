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
        let mut block = heap.block(old.address);
        let mut spot = old.resumed(block, shared, name);
        if !spot.is_within(block) {
            // Only the path of the latest write tells which blocks are next.
            let slot = old.slot.filter(|_| spot.position.at > 0)?;
            let (leaf, limit) = root.last_leaf_and_limit();
            if limit.is_some_and(|limit| limit <= name) {
                return None;
            }
            if slot + 1 < leaf.len() && leaf.first(slot + 1, heap) <= name {
                (spot, block) = leaf.spot(name, heap)?;
                leaf.prefetch_blocks(spot.slot? + 1..spot.slot? + 3, heap);
            }
        }
        if order.is_eq() {
            self.adjust(Some(spot))
        } else {
            self.set(name.key, Some(spot))
        }
        Some((spot, block))
    }
}
