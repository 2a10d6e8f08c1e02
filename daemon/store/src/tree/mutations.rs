//! Deliberately wrong counts in the tree of rows, for mutation tests.

use super::{Name, Shape, Tree};

/// Counts a removed row again.
pub(crate) fn miscount(tree: &mut Tree, key: &[u8]) {
    tree.finger.adjust(None);
    tree.root.leaf_for(Name::first(key));
    tree.root.count_on_last_path([1, 0, 0]);
}

/// With tiny nodes, the few rows of a simulation need inner nodes.
pub(crate) const fn tiny(shape: Shape) -> Shape {
    Shape { slots: 4, fanout: 4, records: 1, ..shape }
}
