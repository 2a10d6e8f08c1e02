//! Deliberately wrong counts in the tree of rows, for mutation tests.

impl super::SplitTree {
    pub(crate) fn miscount(&mut self, key: &[u8]) {
        crate::tree::mutations::miscount(&mut self.tree, key);
    }
}
