//! A store's auxiliary tables: deadlines, expiry schedule, locks and watch history (docs/internals/operations.md),
//! collections (docs/internals/collections.md), feeds, and the parts of large commits (docs/internals/large-commits.md).
//!
//! A row's key contains a slot or a user's key, which decides where the row goes in a split. Its version is the entry
//! that wrote it. Numbers are big-endian, so that rows sort by them.

use haystack_instrument::mutation::mutated;
use haystack_wire::ids::GroupId;
use haystack_wire::message::client::{KEY_LIMIT, VALUE_LIMIT};
use haystack_wire::message::large::{LARGE_ROW_LIMIT, LARGE_VALUE_LIMIT};
use haystack_wire::message::rows::ROW_BYTES_MAX;

use crate::limits::Limits;
use crate::records::{Records, SlotRule};
use crate::tree::{Shape, Tree};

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
}

impl Table {
    /// All tables, in the order in which snapshots number them.
    pub(super) const ALL: [Self; 11] = [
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
    ];
    /// The tables of feature level 3.
    pub(super) const TIMED: [Self; 4] = [Self::Deadlines, Self::Schedule, Self::Locks, Self::History];
    /// The tables of feature level 4.
    pub(super) const LEVEL_4: [Self; 4] = [Self::Heads, Self::Rows, Self::Garbage, Self::Feeds];
    /// The tables of feature level 5.
    pub(super) const LEVEL_5: [Self; 3] = [Self::Parts, Self::LongChanges, Self::LongPosts];
    /// The tables that hold collections.
    pub(super) const COLLECTIONS: [Self; 3] = [Self::Heads, Self::Rows, Self::Garbage];

    pub(super) const fn slot_rule(self) -> SlotRule {
        match self {
            Self::Deadlines | Self::Locks | Self::Heads => SlotRule::UserKeyAt(0),
            Self::Schedule => SlotRule::UserKeyAt(8),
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

    /// Creates the table without rows.
    pub(super) fn empty(self, group: GroupId, mut shape: Shape, limits: &Limits) -> Records {
        if self == Self::Rows && mutated!(limits, StaleSubtreeCount) {
            // With tiny nodes, the few rows of a simulation need inner nodes.
            shape.slots = 4;
            shape.fanout = 4;
        }
        let ignores_slot = self == Self::Rows && mutated!(limits, SplitIgnoresRowSlot);
        Records::new(group, shape).with_rule(if ignores_slot {
            SlotRule::UserKeyAt(0)
        } else {
            self.slot_rule()
        })
    }
}

/// The number in the first eight bytes.
pub(super) fn leading_number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |number| u64::from_be_bytes(*number))
}

/// The user's records and the tables.
#[derive(Debug)]
pub(super) struct Trees {
    pub(super) records: Records,
    /// Indexed by [`Table`].
    pub(super) tables: Box<[Records; Table::ALL.len()]>,
}

impl Trees {
    pub(super) fn new(group: GroupId, shape: Shape, limits: &Limits) -> Self {
        let tables = Box::new(Table::ALL.map(|table| table.empty(group, shape, limits)));
        Self { records: Records::new(group, shape), tables }
    }

    pub(super) fn table(&self, table: Table) -> &Records {
        &self.tables[table as usize]
    }

    /// The records, and then the tables.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Records> {
        [&self.records].into_iter().chain(&*self.tables)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Records> {
        [&mut self.records].into_iter().chain(&mut *self.tables)
    }

    /// Returns the trees, for incremental freeing.
    pub(super) fn into_trees(self) -> impl Iterator<Item = Tree> {
        [self.records].into_iter().chain(*self.tables).flat_map(Records::into_trees)
    }
}
