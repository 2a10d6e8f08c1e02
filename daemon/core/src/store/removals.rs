//! Tracks when removed records were written, so that a reader that finds a key absent twice can tell whether it existed
//! in between.
//!
//! This is not replicated state. A replica restored from a snapshot conservatively reports the snapshot's index as the
//! bound.

use haystack_wire::ids::LogIndex;
use xxhash_rust::xxh3::xxh3_64;

/// Keys are hashed into this many buckets. A collision can only cause a false report of a change.
const BUCKETS: usize = 256;

#[derive(Clone, Debug, Default)]
pub(super) struct Removals {
    /// This replica has no record of removals below this log index.
    floor: LogIndex,
    /// Per bucket, the position after the newest write whose record was removed.
    buckets: Option<Box<[LogIndex; BUCKETS]>>,
}

fn bucket(key: &[u8]) -> usize {
    xxh3_64(key) as usize % BUCKETS
}

impl Removals {
    pub(super) const fn starting_at(floor: LogIndex) -> Self {
        Self { floor, buckets: None }
    }

    pub(super) fn note(&mut self, key: &[u8], written: LogIndex) {
        let bound = &mut self.buckets.get_or_insert_with(|| Box::new([self.floor; BUCKETS]))[bucket(key)];
        *bound = (written + 1).max(*bound);
    }

    /// An exclusive upper bound on the log indexes at which removed records of this key were written.
    pub(super) fn bound(&self, key: &[u8]) -> LogIndex {
        self.buckets.as_ref().map_or(self.floor, |buckets| buckets[bucket(key)])
    }
}
