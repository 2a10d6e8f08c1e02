//! Lists the keys that applied entries have changed, while a leader has trackers (docs/internals/redis.md#client-side-caching).

use haystack_wire::ids::LogIndex;
use xxhash_rust::xxh3::xxh3_128;

/// The most memory of the changes between two readings.
const BYTES_MAX: usize = 8 << 20;
/// A cleared journal keeps room for this many bytes of keys, and for as many bytes of positions.
const KEPT_BYTES: usize = 16 << 10;

/// Stands for a tracked key. It is long because a collision would hide a change.
pub fn tracking_hash(key: &[u8]) -> u128 {
    xxh3_128(key)
}

/// Changed keys, in the order of the log. It is not replicated.
#[derive(Debug, Default)]
pub struct Journal {
    /// The keys, without separators.
    keys: Vec<u8>,
    /// For each change, its key's length and its log entry.
    changes: Vec<(usize, LogIndex)>,
    has_overflowed: bool,
}

impl Journal {
    #[inline(never)]
    pub(crate) fn note(&mut self, key: &[u8], index: LogIndex) {
        // One write can change a record and its deadline.
        if self.changes.last() == Some(&(key.len(), index)) && self.keys.ends_with(key) {
            return;
        }
        self.has_overflowed |= self.keys.len() + size_of_val(&self.changes[..]) > BYTES_MAX;
        if !self.has_overflowed {
            self.keys.extend_from_slice(key);
            self.changes.push((key.len(), index));
        }
    }

    /// Notes a change to more keys than can be listed.
    pub(crate) const fn overflow(&mut self) {
        self.has_overflowed = true;
    }

    /// Each change's key and log entry, or `None` if there were too many to keep.
    pub fn changes(&self) -> Option<impl Iterator<Item = (&[u8], LogIndex)>> {
        let mut rest = &self.keys[..];
        let changes = self.changes.iter().map(move |(len, index)| {
            let key;
            (key, rest) = rest.split_at(*len);
            (key, *index)
        });
        (!self.has_overflowed).then_some(changes)
    }

    /// Forgets the changes so far.
    pub fn clear(&mut self) {
        self.keys.clear();
        self.keys.shrink_to(KEPT_BYTES);
        self.changes.clear();
        self.changes.shrink_to(KEPT_BYTES / size_of::<(usize, LogIndex)>());
        self.has_overflowed = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_lists_each_change_once_or_reports_its_overflow() {
        let mut journal = Journal::default();
        for (key, index) in [("ab", 1), ("ab", 1), ("b", 1), ("b", 2)] {
            journal.note(key.as_bytes(), LogIndex(index));
        }
        let changes: Vec<_> = journal.changes().unwrap().map(|(key, index)| (key, index.0)).collect();
        assert_eq!(changes, [(&b"ab"[..], 1), (b"b", 1), (b"b", 2)]);

        (0..10).for_each(|index| journal.note(&vec![0; BYTES_MAX / 4], LogIndex(index)));
        assert!(journal.changes().is_none());
        journal.clear();
        assert_eq!(journal.changes().unwrap().count(), 0);
    }
}
