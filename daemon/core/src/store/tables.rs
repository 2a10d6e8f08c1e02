//! A store's auxiliary tables: deadlines, expiry schedule, locks and watch history (docs/internals/operations.md).
//!
//! A row's key is a prefix of fixed length and then a user's key, whose slot decides where the row goes in a split. Its
//! version is the entry that wrote it. Numbers are big-endian, so that rows sort by them.

use haystack_wire::ids::{LogIndex, Version};

use super::Store;
use super::apply::Changing;
use super::digest::KeyHash;
use super::records::Records;
use super::tree::{Change, Record};

/// Maximum bytes that a row adds to the user's key, and to the user's value.
pub(super) const ROW_EXTRA_MAX: usize = 16;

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
}

impl Table {
    /// All tables, in the order in which snapshots number them.
    pub(super) const ALL: [Self; 4] = [Self::Deadlines, Self::Schedule, Self::Locks, Self::History];

    /// Bytes that precede the user's key in a row's key.
    pub(super) const fn prefix(self) -> usize {
        match self {
            Self::Deadlines | Self::Locks => 0,
            Self::Schedule => 8,
            Self::History => 10,
        }
    }

    /// The user's key in a row's key.
    pub(super) fn user_key(self, row: &[u8]) -> &[u8] {
        row.get(self.prefix()..).unwrap_or_default()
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

    /// Looks up a row, with a fast path for empty tables because every read and write calls it.
    #[inline]
    pub(super) fn row(&self, table: Table, key: &[u8]) -> Option<Record<'_>> {
        if self.clock == 0 || self.table(table).len() == 0 { None } else { self.table(table).get(key) }
    }

    /// The version for writes of the entry being applied.
    pub(super) fn current_version(&self) -> Version {
        Version { group: self.group, index: LogIndex(self.applied.0 - 1) }
    }

    /// Sets or removes a row of `table`, or a user's record if `table` is `None`. Returns its previous version.
    pub(super) fn set_row(
        &mut self,
        table: Option<Table>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Option<Version> {
        let mut change = Changing {
            table,
            key: KeyHash::new(key),
            version: self.current_version(),
            overlays: &mut self.overlays,
        };
        let rows = table.map_or(&mut self.records, |table| &mut self.tables[table as usize]);
        rows.update(key, &mut self.digest, |old, digest| match value {
            Some(value) => (change.put(old, value, digest), old.map(|old| old.version)),
            None => {
                if let (None, Some(old)) = (table, &old) {
                    self.removals.note(key, old.version.index);
                }
                change.leave(old, digest);
                (Change::Remove, old.map(|old| old.version))
            }
        })
    }
}
