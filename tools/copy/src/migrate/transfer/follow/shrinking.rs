//! Remembers the source's hashes with deadlines. Only they can change or vanish because a field expires, so the final checks
//! excuse no other key.

use std::collections::{BTreeMap, HashMap};

use haystack_wire::database::Database;
use xxhash_rust::xxh3::xxh3_64;

use super::super::super::digest::Digest;

/// The most hashes to remember, which take about 140 MB.
const HASHES_MAX: usize = 1 << 22;
const NEVER: u64 = u64::MAX;

#[derive(Default)]
pub(super) struct Shrinking {
    /// When each hash loses its last field, in milliseconds since the start of the transfer, by a hash of its name.
    ends: BTreeMap<Database, HashMap<u64, u64>>,
    /// Whether there were too many. Any key may then be such a hash.
    has_overflowed: bool,
}

impl Shrinking {
    /// Notes a key that was read from the source, if it has a field with a deadline.
    pub(super) fn note(&mut self, database: Database, name: &[u8], original: &Digest) {
        if original.has_deadlines() {
            self.insert(database, name, original.emptied_ms().unwrap_or(NEVER));
        }
    }

    /// Notes a hash that the source still counts, although all its fields have expired.
    pub(super) fn note_emptied(&mut self, database: Database, name: &[u8]) {
        self.insert(database, name, 0);
    }

    fn insert(&mut self, database: Database, name: &[u8], end_ms: u64) {
        self.has_overflowed |= self.ends.values().map(HashMap::len).sum::<usize>() >= HASHES_MAX;
        if !self.has_overflowed {
            self.ends.entry(database).or_default().insert(xxh3_64(name), end_ms);
        }
    }

    /// Forgets a key that is about to be read again. With `keeps_name`, [`Self::has`] still knows it.
    pub(super) fn forget(&mut self, database: Database, name: &[u8], keeps_name: bool) {
        let Some(ends) = self.ends.get_mut(&database) else { return };
        let id = xxh3_64(name);
        if ends.remove(&id).is_some() && keeps_name {
            ends.insert(id, NEVER);
        }
    }

    /// Whether this may be the name of such a hash in any database.
    pub(super) fn has(&self, name: &[u8]) -> bool {
        self.has_overflowed || self.ends.values().any(|ends| ends.contains_key(&xxh3_64(name)))
    }

    /// The most hashes of a database that have no field left at this time.
    pub(super) fn emptied_by(&self, database: Database, time_ms: u64) -> u64 {
        if self.has_overflowed {
            return u64::MAX;
        }
        let ends = self.ends.get(&database).into_iter().flat_map(HashMap::values);
        ends.filter(|end_ms| **end_ms <= time_ms).count() as u64
    }
}
