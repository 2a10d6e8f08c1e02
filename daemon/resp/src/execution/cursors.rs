//! The cursors of `SCAN`.
//!
//! A cursor must be a number that JavaScript keeps exact, so it cannot hold a key. It holds the first slot of a partition,
//! and a hash of the last key returned. A collision with a later key would skip keys, so a cursor is compared with as
//! few keys as possible, both in the cache and in a search.
//!
//! The daemon that issues a cursor caches its key, and any other daemon searches the partition for the hash. If the key
//! is gone, the partition is scanned again, unless a collision makes the scan skip keys. With 10 million keys, that
//! chance is 0.7 in a million for each uncached cursor whose key was deleted.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use haystack_commands::limits::CACHE_BYTES_MAX;
use haystack_wire::database::Database;
use haystack_wire::slot::SLOTS;
use ring::digest::{SHA256, digest};

pub(super) const SLOT_BITS: u32 = SLOTS.trailing_zeros();
pub(super) const CURSOR_BITS: u32 = 53;
/// A page may end at any of this many first keys of a partition. After them, pages end at landmarks.
pub(super) const DENSE_KEYS: u64 = if cfg!(test) { 2000 } else { 100_000 };
/// One in this many keys is a landmark.
const LANDMARK_SPACING: u64 = 64;
/// This many cursors stay cached after their use, for clients that repeat a command.
const USED_MAX: usize = 256;
/// The bookkeeping bytes charged per cursor.
const ENTRY_BYTES: usize = 256;

fn hash(key: &[u8]) -> u64 {
    digest(&SHA256, key).as_ref()[..8].iter().fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// The cursor for the position after a key, or for the start of the partition that begins at `slot`.
pub(super) fn cursor(slot: u16, after: Option<&Bytes>) -> u64 {
    after.map_or(0, |key| (hash(key) >> (u64::BITS - CURSOR_BITS + SLOT_BITS)).max(1)) << SLOT_BITS
        | u64::from(slot)
}

pub(super) const fn slot_of_cursor(cursor: u64) -> u16 {
    (cursor % SLOTS as u64) as u16
}

/// Landmarks are chosen by hash bits that the cursor omits, so requiring a landmark amounts to a longer hash.
pub(super) fn is_landmark(key: &[u8]) -> bool {
    hash(key).is_multiple_of(LANDMARK_SPACING)
}

/// How a daemon looks for the key of a cursor that it has not cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Search {
    /// Among the keys that follow `hint`, this daemon's latest cursor in the partition, up to the rank `until`. That
    /// finds the key quickly if a client alternates between daemons.
    Near { hint: u64, until: u64 },
    /// From the start of the partition.
    Whole,
}

/// A position in a partition.
#[derive(Clone, Debug, Default)]
pub(super) struct Position {
    pub(super) after: Option<Bytes>,
    /// The number of keys that were passed on the way here.
    pub(super) rank: u64,
    /// If set, the cursor's key has not been found yet, and this is the position of the search.
    pub(super) search: Option<Search>,
}

#[derive(Debug)]
struct Entry {
    position: Position,
    /// How often the cursor was issued and not used yet. Concurrent scans may get the same cursor.
    holders: u64,
    serial: u64,
}

impl Entry {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.position.after.as_ref().map_or(0, Bytes::len)
    }
}

/// The positions of the cursors that a daemon has issued.
#[derive(Debug, Default)]
pub(crate) struct Cursors {
    entries: BTreeMap<u64, Entry>,
    /// The cached cursors by serial number, which orders them by age.
    order: BTreeMap<u64, u64>,
    used: VecDeque<u64>,
    /// For each database and each partition's first slot, the latest cursor whose key is known.
    latest: BTreeMap<(Database, u16), u64>,
    /// For each database, the slot and the key after which the next `RANDOMKEY` looks.
    pub(super) windows: BTreeMap<Database, (u16, Option<Bytes>)>,
    bytes: usize,
}

impl Cursors {
    /// Where a scan with this cursor continues, or begins to search.
    pub(super) fn position(&self, database: Database, cursor: u64) -> Position {
        if cursor >> SLOT_BITS == 0 {
            return Position::default();
        }
        if let Some(entry) = self.entries.get(&cursor) {
            return entry.position.clone();
        }
        match self
            .latest
            .get(&(database, slot_of_cursor(cursor)))
            .and_then(|hint| self.entries.get_key_value(hint))
        {
            Some((&hint, Entry { position, .. })) => {
                let search = Search::Near { hint, until: position.rank + DENSE_KEYS / 2 };
                Position { search: Some(search), ..position.clone() }
            }
            None => Position { search: Some(Search::Whole), ..Position::default() },
        }
    }

    /// Caches the position of a cursor that is sent to a client.
    pub(super) fn issue(&mut self, database: Database, cursor: u64, mut position: Position) {
        if cursor >> SLOT_BITS == 0 {
            return;
        }
        if position.search.is_none() {
            self.latest.insert((database, slot_of_cursor(cursor)), cursor);
        }
        // Copy the key, so that it does not keep its whole page in memory.
        position.after = position.after.as_deref().map(Bytes::copy_from_slice);
        let holders = self.remove(cursor).map_or(0, |entry| entry.holders) + 1;
        let serial = self.order.last_key_value().map_or(0, |(serial, _)| serial + 1);
        let entry = Entry { position, holders, serial };
        self.bytes += entry.bytes();
        self.order.insert(serial, cursor);
        self.entries.insert(cursor, entry);
        self.trim(CACHE_BYTES_MAX);
    }

    /// Forgets cursors until at most this many bytes remain, and returns how many do.
    pub(crate) fn trim(&mut self, capacity: usize) -> usize {
        while self.bytes > capacity
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.remove(oldest);
        }
        self.bytes
    }

    /// Records that a scan has used a cursor. Forgetting used cursors keeps a long scan from evicting those of others.
    pub(super) fn release(&mut self, cursor: u64) {
        let Some(entry) = self.entries.get_mut(&cursor) else { return };
        if entry.position.search.is_some() {
            return drop(self.remove(cursor));
        }
        entry.holders = entry.holders.saturating_sub(1);
        self.used.push_back(cursor);
        if self.used.len() > USED_MAX
            && let Some(oldest) = self.used.pop_front()
            && self.entries.get(&oldest).is_some_and(|entry| entry.holders == 0)
        {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, cursor: u64) -> Option<Entry> {
        let entry = self.entries.remove(&cursor)?;
        self.order.remove(&entry.serial);
        self.bytes -= entry.bytes();
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_scan_keeps_the_cursor_of_a_paused_scan_but_abandoned_cursors_evict_it() {
        let mut cursors = Cursors::default();
        let paused = 1 << SLOT_BITS;
        let position = Position { after: Some(vec![0; 16 << 10].into()), ..Position::default() };
        let database = Database::default();
        let others = (1..2000).map(|hash| hash << SLOT_BITS);
        cursors.issue(database, paused, position.clone());
        for cursor in others.clone() {
            cursors.issue(database, cursor, position.clone());
            cursors.release(cursor);
        }
        assert_eq!((cursors.position(database, paused).search, cursors.entries.len()), (None, USED_MAX + 1));
        others.for_each(|cursor| cursors.issue(database, cursor, position.clone()));
        assert!(cursors.position(database, paused).search.is_some() && cursors.bytes <= CACHE_BYTES_MAX);
    }
}
