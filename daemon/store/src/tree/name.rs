//! What identifies a record in a tree.

use smallvec::SmallVec;

/// A key that was reassembled from the parts that a block stores.
pub(crate) type Key = SmallVec<u8, 48>;

/// A tree holds up to one record for each key and column. The records of a key are adjacent, so they share its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Column {
    /// The only column of most trees.
    Main,
    Deadline,
    Head,
}

impl Column {
    pub(crate) const ALL: [Self; 3] = [Self::Main, Self::Deadline, Self::Head];
}

/// One value for each [`Column`].
pub(super) type ByColumn<T> = [T; Column::ALL.len()];

/// Identifies a record. A tree is ordered by these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name<'k> {
    pub(super) key: &'k [u8],
    pub(super) column: Column,
}

impl<'k> Name<'k> {
    /// The lowest name with this key.
    pub(super) const fn first(key: &'k [u8]) -> Self {
        Self { key, column: Column::Main }
    }
}
