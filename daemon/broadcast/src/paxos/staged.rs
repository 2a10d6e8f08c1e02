//! Collects the chunks of a log suffix, so that it can be applied atomically (rules 2 and 4).

use haystack_wire::ids::LogIndex;
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::Entries;

use super::log::{Log, weight};
use crate::digest;

/// The result of staging a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    /// The chunk added entries.
    Extended,
    /// The chunk was a duplicate.
    Repeated,
    /// The chunk starts beyond the staged entries.
    Gap,
    /// The staging limit would be exceeded.
    Full,
    /// The chunk's chain hash does not match the local log.
    Foreign,
}

/// The log suffix `base..end`, optionally following a snapshot. The entries `base..next` have arrived.
#[derive(Clone, Debug)]
pub(super) struct Staged {
    /// Replaces the entries below `base`.
    pub(super) snapshot: Option<SnapshotId>,
    /// The index at which the suffix replaces the local log.
    pub(super) base: LogIndex,
    /// The log length once the suffix is applied.
    pub(super) end: LogIndex,
    /// The received chunks, covering `base..next`.
    pieces: Vec<Entries>,
    chains: Vec<u64>,
    chain: u64,
    weight: u64,
}

impl Staged {
    /// Starts staging entries that continue the local log at `base`, where its hash is `chain`.
    pub(super) const fn on_log(base: LogIndex, chain: u64, end: LogIndex) -> Self {
        Self { snapshot: None, base, end, pieces: Vec::new(), chains: Vec::new(), chain, weight: 0 }
    }

    /// Starts staging the entries that follow `snapshot`.
    pub(super) fn on_snapshot(snapshot: SnapshotId, end: LogIndex) -> Self {
        Self { snapshot: Some(snapshot), ..Self::on_log(snapshot.index, snapshot.chain, end) }
    }

    pub(super) const fn weight(&self) -> u64 {
        self.weight
    }

    /// The index of the first missing entry.
    pub(super) fn next(&self) -> LogIndex {
        self.base + self.chains.len() as u64
    }

    /// Whether all entries have arrived and any required snapshot is `fetched`.
    pub(super) fn is_whole(&self, fetched: Option<SnapshotId>) -> bool {
        self.next() == self.end && (self.snapshot.is_none() || self.snapshot == fetched)
    }

    /// Stages a chunk that starts at `first`. `chain` is the hash of the source's log below that index.
    ///
    /// # Panics
    /// If the chunk contradicts staged entries. A source has only one log per ballot.
    pub(super) fn take(&mut self, first: LogIndex, chain: u64, entries: &Entries, most: u64) -> Fit {
        let next = self.next();
        if first > next {
            return Fit::Gap;
        }
        if first + entries.len() as u64 <= next && first != next {
            return Fit::Repeated;
        }
        // The first chunk must continue the local log. Otherwise the two differ below `base`, where they are supposed
        // to agree.
        if first == self.base && next == self.base && chain != self.chain {
            return Fit::Foreign;
        }
        let mut running = chain;
        let mut position = first;
        let mut is_full = false;
        for entry in entries.iter() {
            if position == next {
                assert_eq!(running, self.chain, "one source in one ballot has one log (rules 2 and 4)");
            }
            let chain = digest::chain(running, &entry);
            if position >= next && position < self.end {
                // The first entry is always taken, so that one above the limit cannot block the Sync forever.
                is_full = self.weight + weight(&entry) > most && !self.chains.is_empty();
                if is_full {
                    break;
                }
                self.weight += weight(&entry);
                self.chains.push(chain);
                self.chain = chain;
            }
            running = chain;
            position += 1;
        }
        if position == next {
            assert_eq!(running, self.chain, "one source in one ballot has one log (rules 2 and 4)");
        }
        if self.next() == next {
            return if is_full { Fit::Full } else { Fit::Repeated };
        }
        self.pieces.push(entries.slice((next - first) as usize..(self.next() - first) as usize).detached());
        if is_full { Fit::Full } else { Fit::Extended }
    }

    /// Appends the staged entries to `log`.
    pub(super) fn append_to(&self, log: &mut Log) {
        let mut chains = self.chains.iter();
        for piece in &self.pieces {
            log.extend(piece, |_, _| *chains.next().expect("each entry has its chain"));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use haystack_wire::message::broadcast::{Entry, EntryKind};

    use super::*;

    fn entry(value: u8) -> Entry {
        Entry { kind: EntryKind::Command, body: Bytes::from(vec![value]) }
    }

    fn chain_of(values: impl IntoIterator<Item = u8>) -> u64 {
        values.into_iter().fold(digest::EMPTY, |before, value| digest::chain(before, &entry(value)))
    }

    #[test]
    fn duplicate_chunks_are_tolerated_and_gaps_rejected() {
        let mut staged = Staged::on_log(LogIndex(2), chain_of([0, 1]), LogIndex(6));
        let mut take = |first: u8, values: &[u8], most| {
            let entries = values.iter().map(|value| entry(*value)).collect();
            let fit = staged.take(LogIndex(u64::from(first)), chain_of(0..first), &entries, most);
            (fit, staged.next().0)
        };
        assert_eq!(take(3, &[3], 1000), (Fit::Gap, 2));
        assert_eq!(take(2, &[2, 3], 1000), (Fit::Extended, 4));
        assert_eq!(take(2, &[2, 3], 1000), (Fit::Repeated, 4));
        assert_eq!(take(1, &[1, 2, 3, 4], 1000), (Fit::Extended, 5), "a chunk may start below base");
        assert_eq!(take(5, &[5, 6], 66), (Fit::Full, 5));
        assert_eq!(take(5, &[5, 6], 1000), (Fit::Extended, 6), "nothing beyond the end is taken");
        assert_eq!(take(6, &[], 1000), (Fit::Repeated, 6));
        assert!(staged.is_whole(None));
    }

    #[test]
    fn chunk_with_different_chain_hash_is_rejected() {
        let mut staged = Staged::on_log(LogIndex(1), chain_of([0]), LogIndex(6));
        assert_eq!(
            staged.take(LogIndex(1), chain_of([9]), &Entries::from_iter([entry(1)]), 1000),
            Fit::Foreign
        );
    }

    #[test]
    fn staging_is_incomplete_until_snapshot_is_fetched() {
        let id = SnapshotId { index: LogIndex(3), digest: 7, chain: chain_of([0, 1, 2]) };
        let mut staged = Staged::on_snapshot(id, LogIndex(4));
        assert_eq!(staged.take(LogIndex(3), id.chain, &Entries::from_iter([entry(3)]), 1000), Fit::Extended);
        assert!(!staged.is_whole(None));
        assert!(!staged.is_whole(Some(SnapshotId { digest: 8, ..id })));
        assert!(staged.is_whole(Some(id)));
    }

    #[test]
    fn overlapping_and_oversized_chunks_append_each_entry_once() {
        let of = |values: core::ops::Range<u8>| values.map(entry).collect::<Entries>();
        let mut staged = Staged::on_log(LogIndex::ZERO, digest::EMPTY, LogIndex(8));
        let five = 5 * weight(&entry(0));
        assert_eq!(staged.take(LogIndex(0), chain_of(0..0), &of(0..3), five), Fit::Extended);
        assert_eq!(staged.take(LogIndex(1), chain_of(0..1), &of(1..7), five), Fit::Full);
        assert_eq!(staged.take(LogIndex(4), chain_of(0..4), &of(4..10), u64::MAX), Fit::Extended);
        let mut log = Log::new(LogIndex::ZERO);
        staged.append_to(&mut log);
        assert_eq!(log.slice(LogIndex::ZERO, log.len()), of(0..8));
        assert!((0..=8).all(|len| log.chain(LogIndex(len.into())) == Some(chain_of(0..len))));
    }
}
