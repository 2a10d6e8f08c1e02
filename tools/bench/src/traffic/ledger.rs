//! What one client has written, from which the client knows what each read must return.

use bytes::Bytes;
use haystack_client::Operation;
use haystack_wire::rng::Rng;

use crate::keys::randomize;
use crate::load::numbered;

/// Every value starts with the number of its key and its generation, four bytes each.
pub(super) const HEADER: usize = 8;
/// The number of different byte sequences that follow the header.
const FILLERS: usize = 1 << 20;

/// The state of a key. Each write of the key has the next generation, and generation 0 means absent.
#[derive(Clone, Copy, Default)]
struct Entry {
    acknowledged: u32,
    sent: u32,
    is_busy: bool,
}

/// A range of keys that only one client uses, with at most one operation in flight per key.
pub(super) struct Ledger {
    first: u32,
    tag: &'static [u8],
    entries: Vec<Entry>,
    /// Random bytes, of which each value contains a window.
    filler: Vec<u8>,
}

impl Ledger {
    /// Tracks `count` keys from number `first` on. `tag` replaces the start of every key.
    pub(super) fn new(first: u32, count: usize, tag: &'static [u8], value: usize) -> Self {
        let mut filler = vec![0; FILLERS + value - HEADER];
        randomize(&mut filler, &mut Rng::from_u64(first.into()));
        Self { first, tag, entries: vec![Entry::default(); count], filler }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_busy(&self, index: usize) -> bool {
        self.entries[index].is_busy
    }

    pub(super) fn key(&self, index: usize) -> Bytes {
        let mut key = numbered(u64::from(self.first) + index as u64);
        key[..self.tag.len()].copy_from_slice(self.tag);
        Bytes::copy_from_slice(&key)
    }

    fn value(&self, index: usize, generation: u32) -> Vec<u8> {
        let number = self.first + index as u32;
        let filler = &self.filler[(index + generation as usize) % FILLERS..][..self.filler.len() - FILLERS];
        [&number.to_be_bytes(), &generation.to_be_bytes(), filler].concat()
    }

    pub(super) fn begin(&mut self, index: usize, is_write: bool) -> Operation {
        self.entries[index].is_busy = true;
        if !is_write {
            return Operation::get(self.key(index));
        }
        self.entries[index].sent += 1;
        Operation::put(self.key(index), self.value(index, self.entries[index].sent))
    }

    pub(super) fn end(&mut self, index: usize, is_acknowledged_write: bool) {
        let entry = &mut self.entries[index];
        entry.is_busy = false;
        if is_acknowledged_write {
            entry.acknowledged = entry.sent;
        }
    }

    /// Whether a read may return `found`: the last acknowledged value, or a later one whose outcome is unknown.
    pub(super) fn allows(&self, index: usize, found: Option<&[u8]>) -> bool {
        let Entry { acknowledged, sent, .. } = self.entries[index];
        found.map_or(acknowledged == 0, |found| {
            (acknowledged.max(1)..=sent).any(|generation| found == self.value(index, generation))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_must_return_the_acknowledged_value_or_a_later_unacknowledged_one() {
        let mut ledger = Ledger::new(0, 2, b"", 20);
        assert!(ledger.allows(0, None));
        for is_acknowledged in [true, true, false] {
            ledger.begin(0, true);
            ledger.end(0, is_acknowledged);
        }
        let allowed = [1, 2, 3, 4].map(|generation| ledger.allows(0, Some(&ledger.value(0, generation))));
        assert_eq!(allowed, [false, true, true, false]);
        assert!(!ledger.allows(0, None), "the record is lost");
        assert!(!ledger.allows(0, Some(&ledger.value(1, 2))), "the value belongs to another key");
        assert!(!ledger.allows(0, Some(&ledger.value(0, 2)[..19])), "the value is truncated");
    }
}
