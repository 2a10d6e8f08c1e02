//! Lists the keys that applied entries have changed, while a leader has trackers (docs/internals/redis.md#client-side-caching)
//! or blocked clients.

use haystack_wire::ids::LogIndex;

/// The most memory of the changes between two readings.
const BYTES_MAX: usize = 8 << 20;
/// A cleared journal keeps room for this many bytes of keys, and for as many bytes of positions.
const KEPT_BYTES: usize = 16 << 10;

/// Changed keys, in the order of the log. It is not replicated.
#[derive(Debug, Default)]
pub struct Journal {
    /// The keys, without separators.
    keys: Vec<u8>,
    /// For each change, its key's length and its log entry.
    changes: Vec<(usize, LogIndex)>,
    has_gaps: bool,
    /// Whether every change is listed. Otherwise only those from or to an empty record are, which is how collections are
    /// stored.
    pub lists_all: bool,
}

impl Journal {
    /// A journal that has missed changes.
    pub fn with_gap() -> Self {
        Self { has_gaps: true, ..Self::default() }
    }

    #[inline(never)]
    pub(crate) fn note(&mut self, key: &[u8], index: LogIndex) {
        // One write can change a record and its deadline.
        if self.changes.last() == Some(&(key.len(), index)) && self.keys.ends_with(key) {
            return;
        }
        if self.keys.len() + size_of_val(&self.changes[..]) > BYTES_MAX {
            self.note_gap();
        } else {
            self.keys.extend_from_slice(key);
            self.changes.push((key.len(), index));
        }
    }

    /// Notes a change to more keys than can be listed.
    pub(crate) const fn note_gap(&mut self) {
        self.has_gaps = true;
    }

    /// Whether some changes are not listed.
    pub const fn has_gaps(&self) -> bool {
        self.has_gaps
    }

    /// Each change's key and log entry.
    pub fn changes(&self) -> impl Iterator<Item = (&[u8], LogIndex)> {
        let mut rest = &self.keys[..];
        self.changes.iter().map(move |(len, index)| {
            let key;
            (key, rest) = rest.split_at(*len);
            (key, *index)
        })
    }

    /// Forgets the changes so far.
    pub fn clear(&mut self) {
        self.keys.clear();
        self.keys.shrink_to(KEPT_BYTES);
        self.changes.clear();
        self.changes.shrink_to(KEPT_BYTES / size_of::<(usize, LogIndex)>());
        self.has_gaps = false;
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
        let changes: Vec<_> = journal.changes().map(|(key, index)| (key, index.0)).collect();
        assert_eq!(changes, [(&b"ab"[..], 1), (b"b", 1), (b"b", 2)]);

        (0..10).for_each(|index| journal.note(&vec![0; BYTES_MAX / 4], LogIndex(index)));
        assert!(journal.has_gaps());
        journal.clear();
        assert!(!journal.has_gaps() && journal.changes().next().is_none());
    }
}
