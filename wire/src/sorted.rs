//! Ordered maps and sets in sorted vectors, for keys that the size of the cluster bounds.
//!
//! A lookup costs fewer cache misses than in a `BTreeMap`. They also compile much faster, since each pair of key and value
//! types instantiates a whole tree, and each `collect` into a tree a sort. In return, insertion and removal take linear
//! time, so only a [`BoundedKey`] can be a key. A map that clients can grow must be a tree.

mod map;
mod set;
#[cfg(test)]
mod tests;

pub use map::{Entry, SortedMap};
pub use set::SortedSet;

use crate::ids::{GroupId, NodeId};
use crate::message::plan::PlanId;

/// A key of which a map holds at most a few thousand, because the numbers of nodes and of partitions are limited.
pub trait BoundedKey: Copy + Ord {
    /// For keys that are often consecutive, the number by which they are ordered.
    fn number(self) -> Option<u32> {
        None
    }
}

impl BoundedKey for NodeId {}

/// Each group has at most one open plan.
impl BoundedKey for PlanId {}

impl BoundedKey for GroupId {
    #[inline]
    fn number(self) -> Option<u32> {
        Some(self.0)
    }
}
