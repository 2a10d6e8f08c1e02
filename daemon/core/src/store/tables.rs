//! A store's auxiliary tables: deadlines, expiry schedule, locks and watch history (docs/internals/operations.md), and
//! collections (docs/internals/collections.md).
//!
//! A row's key contains a slot or a user's key, which decides where the row goes in a split. Its version is the entry
//! that wrote it. Numbers are big-endian, so that rows sort by them.

use haystack_wire::ids::{GroupId, LogIndex, Version};
use haystack_wire::message::client::{KEY_LIMIT, VALUE_LIMIT};
use haystack_wire::message::rows::ROW_BYTES_MAX;

use super::apply::Changing;
use super::digest::KeyHash;
use super::records::{Records, SlotRule};
use super::tree::{Change, Record, Shape};
use super::{Limits, RECORD_OVERHEAD, Store};
use crate::mutation::mutated;

/// Maximum bytes that a row adds to the user's key, and to the user's value.
const ROW_EXTRA_MAX: usize = 16;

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
}

impl Table {
    /// All tables, in the order in which snapshots number them.
    pub(super) const ALL: [Self; 8] = [
        Self::Deadlines,
        Self::Schedule,
        Self::Locks,
        Self::History,
        Self::Heads,
        Self::Rows,
        Self::Garbage,
        Self::Feeds,
    ];
    /// The tables of feature level 3.
    pub(super) const TIMED: [Self; 4] = [Self::Deadlines, Self::Schedule, Self::Locks, Self::History];
    /// The tables of feature level 4.
    pub(super) const LEVEL_4: [Self; 4] = [Self::Heads, Self::Rows, Self::Garbage, Self::Feeds];
    /// The tables that hold collections.
    pub(super) const COLLECTIONS: [Self; 3] = [Self::Heads, Self::Rows, Self::Garbage];

    pub(super) const fn slot_rule(self) -> SlotRule {
        match self {
            Self::Deadlines | Self::Locks | Self::Heads => SlotRule::UserKeyAt(0),
            Self::Schedule => SlotRule::UserKeyAt(8),
            Self::Feeds => SlotRule::UserKeyAt(9),
            Self::History => SlotRule::UserKeyAt(10),
            Self::Rows | Self::Garbage => SlotRule::Leading,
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
            Self::Heads | Self::Rows | Self::Garbage | Self::Feeds => (KEY_LIMIT, ROW_BYTES_MAX),
            _ => (KEY_LIMIT + ROW_EXTRA_MAX, VALUE_LIMIT + ROW_EXTRA_MAX),
        }
    }

    /// Creates the table without rows.
    pub(super) fn empty(self, group: GroupId, mut shape: Shape, limits: &Limits) -> Records {
        if self == Self::Rows && mutated!(limits, StaleSubtreeCount) {
            // With tiny nodes, the few rows of a simulation need inner nodes.
            (shape.slots, shape.fanout) = (4, 4);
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

impl Store {
    pub(super) fn table(&self, table: Table) -> &Records {
        &self.tables[table as usize]
    }

    /// The memory that these tables count for.
    #[inline]
    pub(super) fn bytes_of_tables<const N: usize>(&self, tables: [Table; N]) -> u64 {
        tables
            .iter()
            .map(|table| self.table(*table))
            .map(|rows| rows.bytes() + rows.len() * RECORD_OVERHEAD)
            .sum()
    }

    /// Looks up a row, with a fast path for empty tables because every read and write calls it.
    #[inline]
    pub(super) fn row(&self, table: Table, key: &[u8]) -> Option<Record<'_>> {
        if self.clock == 0 || self.table(table).len() == 0 { None } else { self.table(table).get(key) }
    }

    /// The version for writes of the entry being applied.
    pub(super) fn current_version(&self) -> Version {
        Version { group: self.group, index: LogIndex(self.applied.0 - 1) }
    }

    /// Sets or removes a row of `table`, or a user's record if `table` is `None`. Returns its previous version. A
    /// user's key loses its collection.
    #[inline]
    pub(super) fn set_row(
        &mut self,
        table: Option<Table>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Option<Version> {
        let (version, len) = self.replace_row(table, key, value)?;
        if len == 0 && table.is_none() {
            self.retire(key);
        }
        Some(version)
    }

    /// Like [`Self::set_row`], but keeps a collection. Also returns the length of the previous value.
    pub(super) fn replace_row(
        &mut self,
        table: Option<Table>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Option<(Version, usize)> {
        let mut change = Changing {
            table,
            key: KeyHash::new(key),
            version: self.current_version(),
            overlays: &mut self.overlays,
        };
        let rows = table.map_or(&mut self.records, |table| &mut self.tables[table as usize]);
        rows.update(key, &mut self.digest, |old, digest| match value {
            Some(value) => (change.put(old, value, digest), old.map(|old| (old.version, old.value.len()))),
            None => {
                if let (None, Some(old)) = (table, &old) {
                    self.removals.note(key, old.version.index);
                }
                change.leave(old, digest);
                (Change::Remove, old.map(|old| (old.version, old.value.len())))
            }
        })
    }
}
