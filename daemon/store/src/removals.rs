//! Tracks when removed records were written, so that a reader that finds a key absent twice can tell whether it existed
//! in between.
//!
//! This is not replicated state. A replica restored from a snapshot conservatively reports the snapshot's index as the
//! bound.
//!
//! Keys share their bounds, so removing one can make another appear changed. That only makes most readers try again, but it
//! would abort the transaction of a `WATCH`. A watched key therefore gets a bound of its own.

use std::collections::BTreeMap;

use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use xxhash_rust::xxh3::xxh3_64;

const BUCKETS_MIN: usize = 256;
/// The most watched keys for each bucket. Beyond that, the older half falls back on its buckets.
const WATCHED_PER_BUCKET: usize = 8;

/// The removals of a watched key.
#[derive(Clone, Copy, Debug)]
struct Watched {
    bound: LogIndex,
    /// The number of its latest watch.
    serial: usize,
}

/// The removals of the keys that share a bucket. Each bound is the position after the newest write whose record was
/// removed. One key has a bound of its own, so it takes two other keys to make a key appear changed.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// The hash of the key with the highest bound.
    hash: u64,
    highest: LogIndex,
    /// The bound of all other keys.
    others: LogIndex,
}

impl Bucket {
    fn merge(self, other: Self) -> Self {
        let (new, old) = if self.highest < other.highest { (other, self) } else { (self, other) };
        Self { others: new.others.max(if old.hash == new.hash { old.others } else { old.highest }), ..new }
    }
}

/// Keys are hashed into buckets. A collision can only cause a false report of a change.
#[derive(Clone, Debug)]
pub(super) struct Removals {
    /// This replica has no record of removals below this log index.
    floor: LogIndex,
    /// The number of buckets, which is a power of two.
    count: usize,
    /// Empty until the first removal.
    buckets: Vec<Bucket>,
    /// By the hash of the key.
    watched: BTreeMap<u64, Watched>,
    last_serial: usize,
}

/// At least one bucket per slot, so that collisions are no more frequent in a cluster with few partitions.
fn bucket_count(SlotRange { first, last }: SlotRange) -> usize {
    (first.0..=last.0).len().next_power_of_two().max(BUCKETS_MIN)
}

impl Removals {
    pub(super) fn new(slots: SlotRange, floor: LogIndex) -> Self {
        Self {
            floor,
            count: bucket_count(slots),
            buckets: Vec::new(),
            watched: BTreeMap::new(),
            last_serial: 0,
        }
    }

    const fn bucket(&self, hash: u64) -> usize {
        hash as usize & (self.count - 1)
    }

    pub(super) fn note(&mut self, key: &[u8], written: LogIndex) {
        let hash = xxh3_64(key);
        if let Some(watched) = self.watched.get_mut(&hash) {
            watched.bound = watched.bound.max(written + 1);
        }
        let at = self.bucket(hash);
        self.buckets.resize(self.count, Bucket { hash: 0, highest: self.floor, others: self.floor });
        self.buckets[at] =
            self.buckets[at].merge(Bucket { hash, highest: written + 1, others: LogIndex::ZERO });
    }

    /// Keeps the removals of other keys from raising this one's bound. The bound starts where it is, and every later removal
    /// of the key is [noted](Self::note), so it stays valid.
    pub(super) fn watch(&mut self, key: &[u8]) {
        self.limit_watched();
        self.last_serial += 1;
        self.watched.insert(xxh3_64(key), Watched { bound: self.bound(key), serial: self.last_serial });
    }

    fn limit_watched(&mut self) {
        let limit = self.count * WATCHED_PER_BUCKET;
        if self.watched.len() >= limit {
            self.watched.retain(|_, watched| watched.serial + limit / 2 > self.last_serial);
        }
    }

    /// An exclusive upper bound on the log indexes at which removed records of this key were written.
    pub(super) fn bound(&self, key: &[u8]) -> LogIndex {
        let hash = xxh3_64(key);
        if let Some(watched) = self.watched.get(&hash) {
            return watched.bound;
        }
        let bound = |bucket: &Bucket| if bucket.hash == hash { bucket.highest } else { bucket.others };
        self.buckets.get(self.bucket(hash)).map_or(self.floor, bound)
    }

    /// Merges buckets after a split has left the partition with only these slots.
    pub(super) fn shrink_to(&mut self, slots: SlotRange) {
        self.count = bucket_count(slots);
        self.limit_watched();
        let merged = |at| self.buckets.iter().skip(at).step_by(self.count).copied().reduce(Bucket::merge);
        self.buckets = (0..self.count).map_while(merged).collect();
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::Slot;
    use haystack_wire::rng::Rng;

    use super::*;

    const fn slots(count: u16) -> SlotRange {
        SlotRange { first: Slot(0), last: Slot(count - 1) }
    }

    #[test]
    fn one_busy_key_makes_no_other_key_appear_changed() {
        let mut removals = Removals::new(slots(1), LogIndex(5));
        (10..20).for_each(|index| removals.note(b"busy", LogIndex(index)));
        assert_eq!(removals.bound(b"busy"), LogIndex(20));
        assert!((0..10_000_u32).all(|key| removals.bound(&key.to_be_bytes()) == LogIndex(5)));
    }

    #[test]
    fn bounds_cover_every_removal_through_collisions_and_splits() {
        let mut rng = Rng::from_u64(1);
        let mut exact = vec![LogIndex(100); 2000];
        let mut removals = Removals::new(slots(2048), LogIndex(100));
        (0..500_usize).for_each(|key| removals.watch(&key.to_be_bytes()));
        for count in [2048, 1024, 1] {
            for _ in 0..2000 {
                let key = rng.below(2000) as usize;
                let written = LogIndex(rng.below(1000));
                removals.note(&key.to_be_bytes(), written);
                exact[key] = exact[key].max(written + 1);
            }
            removals.shrink_to(slots(count));
            assert!(
                exact.iter().enumerate().all(|(key, bound)| removals.bound(&key.to_be_bytes()) >= *bound)
            );
        }
    }

    #[test]
    fn only_its_own_removal_raises_the_bound_of_a_recently_watched_key() {
        let mut removals = Removals::new(slots(2048), LogIndex(5));
        for key in 0..100_000_u64 {
            removals.watch(&key.to_be_bytes());
            removals.watch(b"watched");
            removals.note(&key.to_be_bytes(), LogIndex(10 + key));
        }
        assert!(removals.watched.len() <= 2048 * WATCHED_PER_BUCKET);
        removals.shrink_to(slots(1));
        assert!(removals.watched.len() <= BUCKETS_MIN * WATCHED_PER_BUCKET);
        assert_eq!(removals.bound(b"watched"), LogIndex(5));
        assert!(removals.bound(&0_u64.to_be_bytes()) > LogIndex(10));
        removals.note(b"watched", LogIndex(7));
        assert_eq!(removals.bound(b"watched"), LogIndex(8));
    }
}
