//! A store's auxiliary tables: deadlines, expiry schedule, locks and watch history (docs/internals/partitions.md#transactions),
//! collections (docs/internals/partitions.md#records-and-collections), feeds, and the parts of large commits (docs/internals/partitions.md#large-commits).
//!
//! A row's key contains a slot or a user's key, which decides where the row goes in a split. Its version is the entry
//! that wrote it. Numbers are big-endian, so that rows sort by them.
//!
//! The tables share the records' snapshots, checkpoints, splits and digest. A partition that has never used an operation of
//! feature level 3 or later has the state and the snapshot format of the first release.

use haystack_instrument::mutation::mutate;
use haystack_wire::ids::GroupId;
use haystack_wire::message::client::{KEY_LIMIT, VALUE_LIMIT};
use haystack_wire::message::large::{LARGE_ROW_LIMIT, LARGE_VALUE_LIMIT};
use haystack_wire::message::rows::ROW_BYTES_MAX;

use crate::digest::Digest;
use crate::limits::Limits;
use crate::records::Records;
use crate::split_tree::{SlotRule, SplitTree};
use crate::tree::{Change, Column, Shape, Stored, Tree, mutations};

/// Maximum bytes that a row adds to the user's key, and to the user's value.
const ROW_EXTRA_MAX: usize = 16;
/// The most bytes in the key of a row of [`Table::Parts`].
const PART_KEY_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Table {
    /// Maps a key to its deadline.
    Deadlines,
    /// The set of (deadline, key), in expiry order. Locked keys have no row, since they do not expire.
    Schedule,
    /// Maps a locked key to the time at which the lock becomes overdue, the bytes reserved for its update, and its
    /// transaction.
    Locks,
    /// Maps (log index, ordinal, key) to the change's time, kind and value.
    History,
    /// Maps a key that holds a collection to the collection's ID and summary.
    Heads,
    /// Maps (collection ID, index, subkey) to a value.
    Rows,
    /// The set of the IDs of deleted collections that still have rows.
    Garbage,
    /// Maps (log index, feed, key) to the time and the payload of a feed's entry.
    Feeds,
    /// The records and staged parts of large commits. Each key ends with a slot.
    Parts,
    /// Maps the key of a row of [`Self::History`] to its value, if that exceeds a message.
    LongChanges,
    /// The same for [`Self::Feeds`].
    LongPosts,
    /// The set of (earliest deadline of a field, key), for the hashes with such deadlines.
    FieldSchedule,
    /// The [leases](crate::leases), each by its key and by its end.
    Leases,
}

impl Table {
    /// All tables, in the order in which snapshots number them.
    pub(super) const ALL: [Self; 13] = [
        Self::Deadlines,
        Self::Schedule,
        Self::Locks,
        Self::History,
        Self::Heads,
        Self::Rows,
        Self::Garbage,
        Self::Feeds,
        Self::Parts,
        Self::LongChanges,
        Self::LongPosts,
        Self::FieldSchedule,
        Self::Leases,
    ];
    /// The tables of feature level 3.
    pub(super) const TIMED: [Self; 4] = [Self::Deadlines, Self::Schedule, Self::Locks, Self::History];
    /// The tables of feature level 4.
    pub(super) const LEVEL_4: [Self; 4] = [Self::Heads, Self::Rows, Self::Garbage, Self::Feeds];
    /// The tables of feature level 5.
    pub(super) const LEVEL_5: [Self; 3] = [Self::Parts, Self::LongChanges, Self::LongPosts];
    /// The tables that have a tree of their own. The other two have the keys of the user's records, and share their tree.
    pub(super) const SEPARATE: [Self; 11] = [
        Self::Schedule,
        Self::Locks,
        Self::History,
        Self::Rows,
        Self::Garbage,
        Self::Feeds,
        Self::Parts,
        Self::LongChanges,
        Self::LongPosts,
        Self::FieldSchedule,
        Self::Leases,
    ];
    /// The tables that hold collections.
    pub(super) const COLLECTIONS: [Self; 3] = [Self::Heads, Self::Rows, Self::Garbage];

    pub(super) const fn slot_rule(self) -> SlotRule {
        match self {
            Self::Deadlines | Self::Locks | Self::Heads => SlotRule::UserKeyAt(0),
            Self::Schedule | Self::FieldSchedule | Self::Leases => SlotRule::UserKeyAt(8),
            Self::Feeds | Self::LongPosts => SlotRule::UserKeyAt(9),
            Self::History | Self::LongChanges => SlotRule::UserKeyAt(10),
            Self::Rows | Self::Garbage => SlotRule::Leading,
            Self::Parts => SlotRule::Trailing,
        }
    }

    /// The user's key in a row's key. Empty if the table's keys contain none.
    pub(super) fn user_key(self, row: &[u8]) -> &[u8] {
        let SlotRule::UserKeyAt(prefix) = self.slot_rule() else { return &[] };
        row.get(prefix..).unwrap_or_default()
    }

    /// The most bytes in a row's key, and in its value.
    pub(super) const fn size_limits(self) -> (usize, usize) {
        match self {
            Self::Heads | Self::Garbage | Self::Feeds => (KEY_LIMIT, ROW_BYTES_MAX),
            Self::Rows | Self::LongPosts => (KEY_LIMIT, LARGE_ROW_LIMIT),
            Self::LongChanges => (KEY_LIMIT + ROW_EXTRA_MAX, LARGE_VALUE_LIMIT),
            Self::Parts => (PART_KEY_MAX, LARGE_ROW_LIMIT),
            _ => (KEY_LIMIT + ROW_EXTRA_MAX, VALUE_LIMIT + ROW_EXTRA_MAX),
        }
    }

    /// Creates the tree of a [separate](Self::SEPARATE) table.
    pub(super) fn empty(self, group: GroupId, shape: Shape, limits: &Limits) -> SplitTree {
        let rule = self.slot_rule();
        mutate!(limits, SplitIgnoresRowSlot if self == Self::Rows => let rule = SlotRule::UserKeyAt(0));
        mutate!(limits, StaleSubtreeCount if self == Self::Rows => let shape = mutations::tiny(shape));
        SplitTree::new(group, shape).with_rule(rule)
    }
}

/// The number in the first eight bytes.
pub(super) fn leading_number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |number| u64::from_be_bytes(*number))
}

/// The user's records and the tables. Where a method takes an optional table, `None` stands for the records.
#[derive(Debug)]
pub(super) struct Trees(
    /// The tree of the records, and then those of [`Table::SEPARATE`].
    Box<[SplitTree; 1 + Table::SEPARATE.len()]>,
);

/// The position of a table's tree in [`Trees`], and its column there.
#[inline]
const fn place(table: Option<Table>) -> (usize, Column) {
    match table {
        None => (0, Column::Main),
        Some(Table::Deadlines) => (0, Column::Deadline),
        Some(Table::Heads) => (0, Column::Head),
        Some(table @ (Table::Schedule | Table::Locks | Table::History)) => (table as usize, Column::Main),
        Some(table) => (table as usize - 1, Column::Main),
    }
}

impl Trees {
    pub(super) fn new(group: GroupId, shape: Shape, limits: &Limits) -> Self {
        Self(Box::new(core::array::from_fn(|at| match at.checked_sub(1) {
            None => SplitTree::new(group, shape),
            Some(table) => Table::SEPARATE[table].empty(group, shape, limits),
        })))
    }

    #[inline]
    pub(super) fn get(&self, table: Option<Table>) -> Records<'_> {
        let (at, column) = place(table);
        Records { tree: &self.0[at], column }
    }

    #[inline]
    pub(super) fn records(&self) -> Records<'_> {
        self.get(None)
    }

    #[inline]
    pub(super) fn table(&self, table: Table) -> Records<'_> {
        self.get(Some(table))
    }

    /// The tree that holds a table.
    pub(super) fn tree_mut(&mut self, table: Option<Table>) -> &mut SplitTree {
        &mut self.0[place(table).0]
    }

    /// Applies the change that `decide` returns for the row under `key`. `decide` must update the digest.
    #[inline]
    pub(super) fn update<'v, R>(
        &mut self,
        table: Option<Table>,
        key: &[u8],
        digest: &mut Digest,
        decide: impl FnOnce(Option<Stored<'_>>, &mut Digest) -> (Change<'v>, R),
    ) -> R {
        let (at, column) = place(table);
        self.0[at].change(key, digest, |tree, digest| tree.update(column, key, |old| decide(old, digest)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &SplitTree> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut SplitTree> {
        self.0.iter_mut()
    }

    /// The trees that `take` returns for each of these.
    pub(super) fn map(&mut self, take: impl FnMut(&mut SplitTree) -> SplitTree) -> Self {
        Self(Box::new(self.0.each_mut().map(take)))
    }

    /// Returns the trees, for incremental freeing.
    pub(super) fn into_trees(self) -> impl Iterator<Item = Tree> {
        (*self.0).into_iter().flat_map(SplitTree::into_trees)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_table_has_its_own_place() {
        for table in Table::ALL {
            let separate = Table::SEPARATE.iter().position(|it| *it == table);
            assert_eq!(place(Some(table)).0, separate.map_or(0, |at| at + 1), "{table:?}");
            assert_eq!(place(Some(table)).1 == Column::Main, separate.is_some(), "{table:?}");
        }
    }
}
