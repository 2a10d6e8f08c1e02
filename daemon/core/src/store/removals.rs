//! Tracks when removed records were written, so that a reader that finds a key absent twice can tell whether it existed
//! in between.
//!
//! This is not replicated state. A replica restored from a snapshot conservatively reports the snapshot's index as the
//! bound.

use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use xxhash_rust::xxh3::xxh3_64;

const BUCKETS_MIN: usize = 256;

/// Keys are hashed into buckets. A collision can only cause a false report of a change.
#[derive(Clone, Debug)]
pub(super) struct Removals {
    /// This replica has no record of removals below this log index.
    floor: LogIndex,
    /// The number of buckets, which is a power of two.
    count: usize,
    /// Per bucket, the position after the newest write whose record was removed. Empty until the first removal.
    buckets: Vec<LogIndex>,
}

/// At least one bucket per slot, so that collisions are no more frequent in a cluster with few partitions.
fn bucket_count(SlotRange { first, last }: SlotRange) -> usize {
    (first.0..=last.0).len().next_power_of_two().max(BUCKETS_MIN)
}

impl Removals {
    pub(super) fn new(slots: SlotRange, floor: LogIndex) -> Self {
        Self { floor, count: bucket_count(slots), buckets: Vec::new() }
    }

    fn bucket(&self, key: &[u8]) -> usize {
        xxh3_64(key) as usize & (self.count - 1)
    }

    pub(super) fn note(&mut self, key: &[u8], written: LogIndex) {
        let at = self.bucket(key);
        self.buckets.resize(self.count, self.floor);
        self.buckets[at] = self.buckets[at].max(written + 1);
    }

    /// An exclusive upper bound on the log indexes at which removed records of this key were written.
    pub(super) fn bound(&self, key: &[u8]) -> LogIndex {
        self.buckets.get(self.bucket(key)).copied().unwrap_or(self.floor)
    }

    /// Merges buckets after a split has left the partition with only these slots.
    pub(super) fn shrink_to(&mut self, slots: SlotRange) {
        self.count = bucket_count(slots);
        let merged = |at| self.buckets.iter().skip(at).step_by(self.count).max().copied();
        self.buckets = (0..self.count).map_while(merged).collect();
    }
}
