//! The log above the compacted prefix, with its chained hash and the weight of its entries.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use haystack_wire::cache::prefetch;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::broadcast::{Entries, Entry, EntryKind};

use super::pages::{Pages, Place};
use super::types::ENTRY_OVERHEAD;
use crate::digest;

/// The record queue never shrinks below this capacity. Above it, the queue shrinks when less than a quarter full.
const RECORDS_KEPT: usize = 1024;

/// An entry of this size is sent and logged by itself. A further message costs less than copying it next to other entries.
pub(super) const ALONE_BYTES: u64 = 64 << 10;

/// The size of `entry` in bytes, as counted by [`super::Limits`].
pub(super) fn weight(entry: &Entry<impl AsRef<[u8]>>) -> u64 {
    entry.body.as_ref().len() as u64 + ENTRY_OVERHEAD
}

#[derive(Debug)]
struct Record {
    place: Place,
    /// Length of the header before the body.
    head: u8,
    kind: EntryKind,
    /// The chain hash up to and including this entry.
    chain: u64,
    /// The cumulative weight of the local log up to and including this entry.
    end_weight: u64,
}

/// The log entries that are not yet compacted, with indexes `start..len`.
#[derive(Debug, Default)]
pub(super) struct Log {
    start: LogIndex,
    start_chain: u64,
    start_weight: u64,
    records: VecDeque<Record>,
    pages: Pages,
    /// Chain hash and cumulative weight at the end of the log.
    end_chain: u64,
    end_weight: u64,
    /// The index of the current view's first entry. Stop-signs at lower indexes belong to earlier views.
    base: LogIndex,
    /// The index of this view's stop-sign, if the log has one.
    stop: Option<LogIndex>,
}

impl Log {
    /// An empty log of a view whose own entries begin at `base`.
    pub(super) fn new(base: LogIndex) -> Self {
        Self { start_chain: digest::EMPTY, end_chain: digest::EMPTY, base, ..Self::default() }
    }

    /// Prefetches the entry at `index` and the end of the log into the CPU cache.
    pub(super) fn prefetch(&self, index: LogIndex) {
        self.record(index).into_iter().chain(self.records.back()).for_each(prefetch);
        self.pages.prefetch_end();
    }

    /// Where the view's own entries begin.
    pub(super) const fn base(&self) -> LogIndex {
        self.base
    }

    /// Starts a new view at `base`.
    pub(super) const fn begin_view(&mut self, base: LogIndex) {
        self.base = base;
        self.stop = None;
    }

    pub(super) const fn set_stop(&mut self, index: LogIndex) {
        self.stop = Some(index);
    }

    /// The first index that is not compacted.
    pub(super) const fn start(&self) -> LogIndex {
        self.start
    }

    pub(super) fn len(&self) -> LogIndex {
        self.start + self.records.len() as u64
    }

    pub(super) const fn stop(&self) -> Option<LogIndex> {
        self.stop
    }

    fn record(&self, index: LogIndex) -> Option<&Record> {
        let offset = index.0.checked_sub(self.start.0)?;
        self.records.get(usize::try_from(offset).ok()?)
    }

    pub(super) fn entry(&self, index: LogIndex) -> Option<Entry<&[u8]>> {
        let record = self.record(index)?;
        Some(Entry { kind: record.kind, body: &self.pages.get(record.place)[usize::from(record.head)..] })
    }

    /// The body of the entry at `index`, if no other entry is in its page.
    pub(super) fn unshared_body(&self, index: LogIndex) -> Option<Bytes> {
        let record = self.record(index)?;
        Some(self.pages.whole(record.place)?.slice(usize::from(record.head)..))
    }

    /// Chain of the entries below `index`, for `start <= index <= len`.
    pub(super) fn chain(&self, index: LogIndex) -> Option<u64> {
        if index == self.len() {
            return Some(self.end_chain);
        }
        if index == self.start {
            return Some(self.start_chain);
        }
        self.record(LogIndex(index.0.checked_sub(1)?)).map(|record| record.chain)
    }

    /// The cumulative weight at `index`, clamped to the retained range. Only differences are meaningful.
    pub(super) fn weight_below(&self, index: LogIndex) -> u64 {
        let Some(last) = index.saturating_since(self.start).checked_sub(1) else { return self.start_weight };
        let last = usize::try_from(last).ok().and_then(|last| self.records.get(last));
        last.map_or(self.end_weight, |record| record.end_weight)
    }

    pub(super) const fn end_weight(&self) -> u64 {
        self.end_weight
    }

    /// Weight of the entries from `index` on.
    pub(super) fn weight_from(&self, index: LogIndex) -> u64 {
        self.end_weight - self.weight_below(index)
    }

    /// Weight of the entries in `from..to`, 0 if there are none.
    pub(super) fn weight_between(&self, from: LogIndex, to: LogIndex) -> u64 {
        self.weight_below(to).saturating_sub(self.weight_below(from))
    }

    pub(super) fn append(&mut self, entry: Entry<impl AsRef<[u8]>>) {
        let place = self.pages.push(&entry);
        self.note(&entry, place, digest::chain(self.end_chain, &entry));
    }

    /// Appends entries. `chain` computes [`digest::chain`] or returns its cached result.
    pub(super) fn extend(&mut self, entries: &Entries, mut chain: impl FnMut(u64, Entry<&[u8]>) -> u64) {
        if entries.is_empty() {
            return;
        }
        let all = self.pages.keep(entries.bytes());
        for (entry, range) in entries.placed() {
            self.note(&entry, all.part(range), chain(self.end_chain, entry));
        }
    }

    /// Appends the record of an entry whose bytes are stored at `place`.
    fn note(&mut self, entry: &Entry<impl AsRef<[u8]>>, place: Place, chain: u64) {
        assert!(self.stop.is_none(), "nothing follows a stop-sign (rule 9)");
        // A replica that catches up also appends the stop-signs of earlier views, which must not end this one.
        if entry.kind == EntryKind::StopSign && self.len() >= self.base {
            self.stop = Some(self.len());
        }
        self.end_chain = chain;
        self.end_weight += weight(entry);
        let head = (place.range().len() - entry.body.as_ref().len()) as u8;
        self.records.push_back(Record { place, head, kind: entry.kind, chain, end_weight: self.end_weight });
    }

    /// Drops everything from `index` on. The caller has made sure that none of it is decided.
    pub(super) fn truncate(&mut self, index: LogIndex) {
        assert!(index >= self.start, "a log is never cut below what it has compacted");
        self.records.truncate(usize::try_from(index - self.start).expect("an index within memory"));
        // An undecided stop-sign can be replaced like any entry, and the view then continues.
        self.stop = self.stop.filter(|stop| *stop < index);
        (self.end_chain, self.end_weight) = match self.records.back() {
            Some(last) => {
                self.pages.end_at(last.place);
                (last.chain, last.end_weight)
            }
            None => {
                self.pages = Pages::default();
                (self.start_chain, self.start_weight)
            }
        };
    }

    /// Empties the log and restarts it after a snapshot.
    pub(super) fn reset(&mut self, start: LogIndex, chain: u64) {
        *self = Self {
            start,
            start_chain: chain,
            end_chain: chain,
            start_weight: self.start_weight,
            end_weight: self.start_weight,
            ..Self::new(self.base)
        };
    }

    /// Drops entries from the front while the predicate `goes` is true for their index and cumulative weight range.
    /// Once false for an entry, `goes` must be false for all later entries.
    pub(super) fn compact_while(&mut self, goes: impl Fn(LogIndex, Range<u64>) -> bool) {
        let goes = |count: usize| {
            let index = self.start + (count as u64 - 1);
            self.record(index).is_some_and(|record| goes(index, self.weight_below(index)..record.end_weight))
        };
        // Use exponential search, which reads few records whether the prefix is a single entry or hundreds that have
        // left the CPU cache.
        let mut count = 0;
        let mut step = 1;
        while goes(count + step) {
            count += step;
            step = count;
        }
        while step > 1 {
            step /= 2;
            count += if goes(count + step) { step } else { 0 };
        }
        let Some(last) = self.records.drain(..count).next_back() else { return };
        // The hash of the dropped prefix is kept, so that logs can still be compared from `start` on.
        self.start += count as u64;
        self.start_chain = last.chain;
        self.start_weight = last.end_weight;
        match self.records.front() {
            Some(first) => self.pages.start_at(first.place),
            None => self.pages = Pages::default(),
        }
        if self.records.capacity() > RECORDS_KEPT && self.records.len() < self.records.capacity() / 4 {
            self.records.shrink_to(RECORDS_KEPT.max(self.records.len() * 2));
        }
    }

    /// The end index, at most `limit`, of a message that starts at `first`. The message weighs at most `chunk`, unless
    /// it has a single entry.
    pub(super) fn chunk_end(&self, first: LogIndex, limit: LogIndex, chunk: u64) -> LogIndex {
        debug_assert!(self.start <= first && limit <= self.len());
        if first >= limit {
            return first;
        }
        let most = self.weight_below(first).saturating_add(chunk);
        if self.weight_below(limit) <= most {
            return limit;
        }
        // Binary search over the cumulative weights.
        // Rule 10: `low` starts after one entry, so that an entry above the limit is sent alone instead of never.
        let mut low = first.0 + 1;
        let mut high = limit.0;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            if self.weight_below(LogIndex(middle)) <= most { low = middle } else { high = middle - 1 }
        }
        LogIndex(low)
    }

    /// Like [`Self::chunk_end`], but separates each entry of [`ALONE_BYTES`], so that [`Self::slice`] shares it.
    pub(super) fn message_end(&self, first: LogIndex, limit: LogIndex, chunk: u64) -> LogIndex {
        let end = self.chunk_end(first, limit, chunk);
        if self.weight_between(first, end) < ALONE_BYTES {
            return end;
        }
        let mut records = self.records.range((first - self.start) as usize..(end - self.start) as usize);
        let long = records.position(|record| record.place.range().len() as u64 >= ALONE_BYTES);
        long.map_or(end, |before| first + before.max(1) as u64)
    }

    /// The entries `from..to`, which must all be in the log.
    pub(super) fn slice(&self, from: LogIndex, to: LogIndex) -> Entries {
        assert!(self.start <= from && from <= to && to <= self.len(), "only what is here can be sent");
        let offset = |index: LogIndex| usize::try_from(index - self.start).expect("an index within memory");
        let from = offset(from);
        let to = offset(to);
        if from == to {
            return Entries::default();
        }
        Entries::from_encoded(
            to - from,
            self.pages.span(self.records[from].place, self.records[to - 1].place),
        )
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::codec::{decode_whole, encode_whole};
    use haystack_wire::rng::Rng;

    use super::*;

    fn entry(len: usize) -> Entry {
        Entry { kind: EntryKind::Command, body: Bytes::from(vec![7; len]) }
    }

    fn log_of(lens: &[usize]) -> Log {
        let mut log = Log::new(LogIndex::ZERO);
        lens.iter().for_each(|len| log.append(entry(*len)));
        log
    }

    #[test]
    fn chunks_cover_log_and_exceed_limit_only_for_single_entry() {
        let log = log_of(&[10, 500, 0, 0, 30, 900, 1, 2, 3]);
        for chunk in 0..2000 {
            let mut at = LogIndex::ZERO;
            while at < log.len() {
                let end = log.chunk_end(at, log.len(), chunk);
                assert!(end > at);
                assert!(end - at == 1 || log.weight_between(at, end) <= chunk);
                assert!(end == log.len() || log.weight_between(at, end + 1) > chunk, "chunk is not full");
                at = end;
            }
        }
        assert_eq!(log.chunk_end(LogIndex(4), LogIndex(4), 100), LogIndex(4));
    }

    #[test]
    fn long_entries_get_messages_of_their_own_which_share_the_log() {
        let log = log_of(&[10, 20, 70_000, 80_000, 30_000, 40_000, 5]);
        let end = |first| log.message_end(LogIndex(first), log.len(), 1 << 20).0;
        assert_eq!([0, 2, 3, 4, 7].map(end), [2, 3, 4, 7, 7]);
        let sent = log.slice(LogIndex(2), LogIndex(3));
        assert!(std::ptr::eq(sent.iter().next().unwrap().body, log.entry(LogIndex(2)).unwrap().body));
    }

    #[test]
    fn compaction_and_truncation_keep_chains_and_weights() {
        let whole = log_of(&[1, 2, 3, 4, 5, 6]);
        let mut log = log_of(&[1, 2, 3, 4, 5, 6]);
        log.compact_while(|index, _| index < LogIndex(2));
        log.truncate(LogIndex(5));
        assert_eq!((log.start(), log.len()), (LogIndex(2), LogIndex(5)));
        for index in (2..=5).map(LogIndex) {
            assert_eq!(log.chain(index), whole.chain(index));
            assert_eq!(log.weight_below(index), whole.weight_below(index));
        }
        assert_eq!(log.chain(LogIndex(1)), None);
        assert_eq!(log.chain(LogIndex(6)), None);
        assert_eq!(log.entry(LogIndex(1)), None);
        log.append(entry(6));
        assert_eq!(log.end_chain, whole.end_chain);
    }

    #[test]
    fn stop_sign_is_cleared_only_by_truncating_it() {
        let mut log = log_of(&[1, 2]);
        log.append(Entry { kind: EntryKind::StopSign, body: Bytes::new() });
        assert_eq!(log.stop(), Some(LogIndex(2)));
        log.compact_while(|_, _| true);
        assert_eq!(log.stop(), Some(LogIndex(2)));
        let mut log = log_of(&[1, 2]);
        log.append(Entry { kind: EntryKind::StopSign, body: Bytes::new() });
        log.truncate(LogIndex(2));
        assert_eq!(log.stop(), None);
    }

    #[test]
    fn stop_sign_of_earlier_view_does_not_stop_current_view() {
        let stop = || Entry { kind: EntryKind::StopSign, body: Bytes::new() };
        let mut log = log_of(&[1]);
        log.append(stop());
        log.begin_view(LogIndex(2));
        log.append(entry(1));
        assert_eq!(log.stop(), None);
        let mut other = Log::new(LogIndex(2));
        for index in 0..3 {
            other.append(log.entry(LogIndex(index)).unwrap());
        }
        assert_eq!((other.stop(), other.end_chain), (None, log.end_chain));
        other.append(stop());
        assert_eq!(other.stop(), Some(LogIndex(3)));
    }

    #[test]
    fn log_releases_memory_after_burst() {
        let mut log = Log::new(LogIndex::ZERO);
        (0..100_000).for_each(|_| log.append(entry(0)));
        log.compact_while(|_, _| true);
        assert!(log.records.capacity() <= 2 * RECORDS_KEPT);
    }

    #[test]
    fn short_entries_do_not_retain_receive_buffer() {
        let buffer = encode_whole(&Entries::from_iter([entry(10), entry(10_000)]));
        let mut log = Log::new(LogIndex::ZERO);
        log.append(Entry { kind: EntryKind::Command, body: buffer.slice(..10) });
        log.extend(&decode_whole(&buffer, "entries").unwrap(), |_, _| 0);
        assert!(log.len() == LogIndex(3) && buffer.is_unique());
    }

    #[test]
    fn log_matches_vec_model_with_bounded_memory_overhead() {
        let mut rng = Rng::from_u64(1);
        let mut log = Log { pages: Pages::about_to_wrap(), ..Log::new(LogIndex::ZERO) };
        // The model holds only the entries that are not compacted.
        let mut list = Vec::<Entry>::new();
        let mut chain = digest::EMPTY;
        let draw = |rng: &mut Rng| {
            let most = [1, 20, 200, 200, 6000, 20_000][rng.below(6) as usize];
            let body = Bytes::from(rng.bytes::<1>().repeat(rng.below(most) as usize));
            Entry { kind: EntryKind::Command, body }
        };
        for round in 0..3000 {
            let some = rng.below(list.len() as u64 + 1);
            let at = log.start() + some;
            match rng.below(if round < 100 { 18 } else { 20 }) {
                0..12 => {
                    list.push(draw(&mut rng));
                    log.append(list[list.len() - 1].clone());
                }
                12..18 => {
                    let more: Vec<Entry> = (0..rng.below(9)).map(|_| draw(&mut rng)).collect();
                    log.extend(&more.iter().cloned().collect(), |before, entry| {
                        digest::chain(before, &entry)
                    });
                    list.extend(more);
                }
                18 => {
                    log.truncate(at);
                    list.truncate(some as usize);
                }
                _ => {
                    log.compact_while(|index, _| index < at);
                    chain = list.drain(..some as usize).as_slice().iter().fold(chain, digest::chain);
                }
            }
            let to = rng.below(list.len() as u64 + 1);
            let from = rng.below(to + 1);
            let expected: Entries = list[from as usize..to as usize].iter().cloned().collect();
            assert!(log.slice(log.start() + from, log.start() + to) == expected, "in round {round}");
            assert!(log.slice(log.start(), log.len()).slice(from as usize..to as usize) == expected);
            assert!(log.entry(log.start() + from).map(Entry::copied).as_ref() == list.get(from as usize));
            assert_eq!(log.end_chain, list.iter().fold(chain, digest::chain));
            let held = log.weight_from(log.start());
            assert_eq!(held, list.iter().map(weight).sum::<u64>());
            assert!(
                log.pages.footprint() as u64 <= held + (64 << 10),
                "only the first and last page may hold extra bytes"
            );
        }
    }
}
