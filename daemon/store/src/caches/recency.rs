//! Tells for how long keys have been unused, in [ticks](TICK), so that the ages in different partitions are comparable.
//!
//! A record's version and the [`Timeline`] give its last write, and the [`ReadTable`] its last read. Records thus need no
//! further field, and a read needs no log entry.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::recency::{LastRead, READS_MAX, RecencyPage, TICK};
use xxhash_rust::xxh3::xxh3_64;

use super::reads::ReadTable;
use super::timeline::Timeline;

/// A key that was never read ages this many times as fast. A scan thus displaces its own keys rather than popular ones.
const UNREAD_FACTOR: u64 = 3;
/// Other replicas hear of one read per key in this many ticks.
const REPORT_TICKS: u32 = 8;
/// The most reads that wait for the time.
const UNDATED_MAX: usize = 1024;

/// What one replica knows about the use of its cached keys.
#[derive(Clone, Debug, Default)]
pub struct Recency {
    /// The tick of the last [`Self::advance`], and the number of evictable keys then.
    now: i64,
    keys: u64,
    /// Followers apply logged reads too, but possibly much later. They rely on the leader's reports.
    is_leader: bool,
    timeline: Timeline,
    table: ReadTable,
    /// The hashes of the keys that were read since the last [`Self::advance`]. The store has no clock to date them with.
    undated: Vec<u32>,
    /// The hashes and ticks of the reads that the other replicas have not heard of.
    unreported: Vec<(u32, u32)>,
    /// See [`Self::begin_catch_up`].
    has_begun_catch_up: bool,
}

impl Recency {
    /// Dates the entries and the reads since the last call.
    pub(crate) fn advance(&mut self, now: Instant, applied: LogIndex, keys: u64, is_leader: bool) {
        self.now = self.now.max((now.as_nanos() / TICK.as_nanos() as u64) as i64);
        self.keys = keys;
        self.is_leader = is_leader;
        self.timeline.advance(self.now, applied);
        self.date_reads();
        self.table.shrink(self.now as u32, keys);
    }

    pub(crate) const fn notes_reads(&self) -> bool {
        self.is_leader
    }

    pub(crate) fn note(&mut self, key: &[u8]) {
        if self.undated.len() >= UNDATED_MAX {
            self.date_reads();
        }
        self.undated.push(hash_of(key));
    }

    fn date_reads(&mut self) {
        let now = self.now as u32;
        for hash in self.undated.drain(..) {
            let previous = self.table.note(now, LastRead { hash, age: 0 }, self.keys);
            if previous.is_none_or(|age| age > now % REPORT_TICKS) && self.unreported.len() < READS_MAX {
                self.unreported.push((hash, now));
            }
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        let lists = self.undated.capacity() * size_of::<u32>() + size_of_val(&self.unreported[..]);
        self.table.bytes() + self.timeline.bytes() + lists as u64
    }

    /// The age of a key that the entry at `written` has written.
    pub(crate) fn age(&self, key: &[u8], written: LogIndex) -> u64 {
        let since_write = self.timeline.age(self.now, written);
        let since_read = self.table.age(self.now as u32, hash_of(key));
        since_read.map_or_else(|| as_unread(since_write), |age| since_write.min(age.into()))
    }

    /// For how long such a key is known to have been unused. Unlike its [age](Self::age), this has no weight and no guess.
    pub(crate) fn idle_time(&self, key: &[u8], written: LogIndex) -> Duration {
        let now = self.now as u32;
        let hash = hash_of(key);
        let since_read = self.table.age(now, hash).or_else(|| self.table.forgotten_age(now, hash));
        let since_write = u32::try_from(self.timeline.known_age(self.now, written)).unwrap_or(u32::MAX);
        TICK * since_write.min(since_read.unwrap_or(u32::MAX))
    }

    /// Orders numbered candidates, each given with its last write, and returns them with their ages.
    pub(crate) fn oldest_first<'k>(
        &self,
        candidates: impl Iterator<Item = (usize, LogIndex)>,
        key_of: impl Fn(usize) -> &'k [u8],
    ) -> impl Iterator<Item = (usize, u64)> {
        // A read only lowers an age. So a candidate is looked up only once it would be the oldest if it were unread.
        let mut unknown = BinaryHeap::from_iter(candidates.map(|(at, written)| Reverse((written, at))));
        let mut known = BinaryHeap::new();
        std::iter::from_fn(move || {
            while let Some(&Reverse((written, at))) = unknown.peek()
                && known.peek().is_none_or(|(age, _)| *age < as_unread(self.timeline.age(self.now, written)))
            {
                unknown.pop();
                known.push((self.age(key_of(at), written), Reverse((written, at))));
            }
            known.pop().map(|(age, Reverse((_, at)))| (at, age))
        })
    }

    /// Whether [`Self::take_unreported`] has any reads.
    pub const fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// Takes the reads that this replica has served, for the others.
    pub fn take_unreported(&mut self) -> Vec<LastRead> {
        let now = self.now as u32;
        let reads = std::mem::take(&mut self.unreported).into_iter();
        reads.map(|(hash, tick)| LastRead { hash, age: now.wrapping_sub(tick) }).collect()
    }

    /// Adds the reads that another replica knows of.
    pub fn merge_reads(&mut self, reads: &[LastRead]) {
        for read in reads {
            self.table.note(self.now as u32, *read, self.keys);
        }
    }

    /// Returns true once, when the replica first has evictable keys. It then needs the [pages](Self::page) of its peers.
    pub const fn begin_catch_up(&mut self) -> bool {
        self.keys > 0 && !std::mem::replace(&mut self.has_begun_catch_up, true)
    }

    /// Makes [`Self::begin_catch_up`] return true again, because the replica may have missed reads.
    pub const fn repeat_catch_up(&mut self) {
        self.has_begun_catch_up = false;
    }

    /// A part of what this replica knows.
    pub fn page(&self, cursor: u32) -> RecencyPage {
        let (reads, next) = self.table.page(self.now as u32, cursor);
        let milestones = if cursor == 0 { self.timeline.milestones(self.now) } else { Vec::new() };
        RecencyPage { milestones, reads, next }
    }

    /// Adds a page of another replica.
    pub fn merge_page(&mut self, page: &RecencyPage) {
        self.timeline.merge(self.now, &page.milestones);
        self.table.note_page(self.now as u32, &page.reads, self.keys);
    }
}

/// Even within one tick, a key that was never read is older than one that was.
const fn as_unread(since_write: u64) -> u64 {
    since_write * UNREAD_FACTOR + 1
}

fn hash_of(key: &[u8]) -> u32 {
    (xxh3_64(key) as u32).max(1)
}
