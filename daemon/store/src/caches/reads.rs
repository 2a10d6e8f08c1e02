//! A table of the last reads of keys, which forgets the oldest when it is full.
//!
//! A key may use a slot in either of two buckets. With one, some buckets would overflow even in a sparse table, and keys
//! that are read constantly would seem unread. The table consists of shards that are resized separately, so that no
//! resize takes long.

use haystack_wire::message::recency::LastRead;

/// The slots of a bucket, which has the size of a cache line.
const WAYS: usize = 8;
const SHARDS: usize = 64;
/// A table takes at most 256 MiB.
const SHARD_BUCKETS_MAX: u64 = 64 << 10;
/// Only one shard with more buckets than this is resized per tick.
const SMALL_BUCKETS_MAX: usize = 256;
/// The buckets that one page covers.
const PAGE_BUCKETS: usize = 1024;

/// The hash is 0 in an empty slot. Ticks wrap around, so a read of over 198 days ago seems more recent.
#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    hash: u32,
    tick: u32,
}

impl Slot {
    const fn read(self, now: u32) -> Option<LastRead> {
        if self.hash == 0 {
            None
        } else {
            Some(LastRead { hash: self.hash, age: now.wrapping_sub(self.tick) })
        }
    }
}

#[derive(Clone, Debug)]
struct Shard(Vec<[Slot; WAYS]>);

impl Shard {
    fn new(buckets: usize) -> Self {
        Self(vec![[Slot::default(); WAYS]; buckets])
    }

    fn buckets(&self, hash: u32) -> [usize; 2] {
        let scale = |bits: u32| ((u64::from(bits) * self.0.len() as u64) >> u32::BITS) as usize;
        [scale(hash), scale(hash.wrapping_mul(0x9e37_79b1))]
    }

    /// The bucket and the way that hold a hash.
    fn find(&self, hash: u32) -> Option<(usize, usize)> {
        let within =
            |bucket: usize| Some((bucket, self.0[bucket].iter().position(|slot| slot.hash == hash)?));
        self.buckets(hash).into_iter().find_map(within)
    }

    /// Adds a read of a new key. If there is no room, returns the oldest read, which is left out.
    fn insert(&mut self, now: u32, read: LastRead) -> Option<LastRead> {
        let new = Slot { hash: read.hash, tick: now.wrapping_sub(read.age) };
        let buckets = self.buckets(read.hash);
        let mut oldest = read;
        let mut place = None;
        // Buckets fill from the front, so this order finds a free slot of the emptier one first.
        for (bucket, way) in (0..WAYS).flat_map(|way| buckets.map(|bucket| (bucket, way))) {
            let Some(other) = self.0[bucket][way].read(now) else {
                self.0[bucket][way] = new;
                return None;
            };
            if other.age > oldest.age {
                oldest = other;
                place = Some((bucket, way));
            }
        }
        if let Some((bucket, way)) = place {
            self.0[bucket][way] = new;
        }
        Some(oldest)
    }
}

/// All times are ticks.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadTable {
    /// Empty until the first read.
    shards: Vec<Shard>,
    /// The buckets of all shards.
    buckets: usize,
    /// When a large shard was last resized.
    resized_at: Option<u32>,
}

impl ReadTable {
    pub(super) const fn bytes(&self) -> u64 {
        (self.buckets * WAYS * size_of::<Slot>() + self.shards.len() * size_of::<Shard>()) as u64
    }

    pub(super) fn age(&self, now: u32, hash: u32) -> Option<u32> {
        let shard = self.shards.get(hash as usize % SHARDS)?;
        let (bucket, way) = shard.find(hash)?;
        shard.0[bucket][way].read(now).map(|read| read.age)
    }

    /// If a read without a slot may have been forgotten, the age that it has at least. Only a full bucket forgets a read,
    /// and it keeps the later ones.
    pub(super) fn forgotten_age(&self, now: u32, hash: u32) -> Option<u32> {
        let shard = self.shards.get(hash as usize % SHARDS)?;
        let oldest_if_full = |bucket: usize| {
            shard.0[bucket].iter().try_fold(0, |oldest, slot| Some(slot.read(now)?.age.max(oldest)))
        };
        shard.buckets(hash).into_iter().filter_map(oldest_if_full).min()
    }

    /// Notes a read in a cache of `keys` keys, unless a later one is known. Returns the age of the previous read.
    pub(super) fn note(&mut self, now: u32, read: LastRead, keys: u64) -> Option<u32> {
        if self.shards.is_empty() {
            self.shards = vec![Shard::new(1); SHARDS];
            self.buckets = SHARDS;
        }
        let at = read.hash as usize % SHARDS;
        let shard = &mut self.shards[at];
        if let Some((bucket, way)) = shard.find(read.hash) {
            let slot = &mut shard.0[bucket][way];
            let previous = now.wrapping_sub(slot.tick);
            slot.tick = now.wrapping_sub(previous.min(read.age));
            return Some(previous);
        }
        let displaced = shard.insert(now, read)?;
        let len = shard.0.len();
        // The reads of a full shard may not all find a place in one that is only a little larger, so the last step is long.
        let most = shard_buckets(keys);
        let grown = if 4 * len > most { most } else { 2 * len };
        if grown > len + len / 8 && self.resize(now, at, grown) {
            self.shards[at].insert(now, displaced);
        }
        None
    }

    /// Notes the reads of another table's page. They fill one shard at a time, whose growth therefore must not wait.
    pub(super) fn note_page(&mut self, now: u32, reads: &[LastRead], keys: u64) {
        for read in reads {
            self.resized_at = None;
            self.note(now, *read, keys);
        }
    }

    /// Returns memory if the cache has shrunk.
    pub(super) fn shrink(&mut self, now: u32, keys: u64) {
        let wanted = shard_buckets(keys);
        if self.buckets > 2 * wanted * SHARDS {
            for at in 0..SHARDS {
                if self.shards[at].0.len() > wanted && !self.resize(now, at, wanted) {
                    break;
                }
            }
        }
    }

    /// Returns false if the resize has to wait.
    #[cold]
    fn resize(&mut self, now: u32, at: usize, buckets: usize) -> bool {
        let shard = &mut self.shards[at];
        if shard.0.len() > SMALL_BUCKETS_MAX && self.resized_at.replace(now) == Some(now) {
            return false;
        }
        let Shard(old) = std::mem::replace(shard, Shard::new(buckets));
        self.buckets = self.buckets + buckets - old.len();
        for read in old.iter().flatten().filter_map(|slot| slot.read(now)) {
            shard.insert(now, read);
        }
        true
    }

    /// The reads from a cursor on, and the next cursor. A resize between two pages can hide some reads of one shard.
    pub(super) fn page(&self, now: u32, cursor: u32) -> (Vec<LastRead>, Option<u32>) {
        let mut reads = Vec::new();
        let mut first = cursor as usize / SHARDS;
        let mut room = PAGE_BUCKETS;
        for (at, shard) in self.shards.iter().enumerate().skip(cursor as usize % SHARDS) {
            let rest = shard.0.get(first..).unwrap_or_default();
            reads.extend(rest.iter().take(room).flatten().filter_map(|slot| slot.read(now)));
            if rest.len() > room {
                return (reads, Some(((first + room) * SHARDS + at) as u32));
            }
            room -= rest.len();
            first = 0;
        }
        (reads, None)
    }
}

/// The size to which a shard may grow: three slots for two keys, and some more because small shards fill unevenly.
fn shard_buckets(keys: u64) -> usize {
    ((keys + keys / 2).div_ceil((SHARDS * WAYS) as u64) + 2).min(SHARD_BUCKETS_MAX) as usize
}

#[cfg(test)]
mod tests {
    use haystack_wire::rng::Rng;

    use super::*;

    /// A table for `keys` keys after `count` reads, one per tick.
    fn filled(count: u32, keys: u64) -> (ReadTable, Vec<u32>) {
        let mut rng = Rng::from_u64(1);
        let hashes = Vec::from_iter((0..count).map(|_| rng.u64() as u32));
        let mut table = ReadTable::default();
        for (now, hash) in (0..).zip(&hashes) {
            table.note(now, LastRead { hash: *hash, age: 0 }, keys);
        }
        (table, hashes)
    }

    #[test]
    fn every_key_of_a_cache_is_remembered_and_appears_in_one_page() {
        for count in [1, 200, 1000, 30_000] {
            let (table, hashes) = filled(count, count.into());
            for (at, hash) in (0..).zip(&hashes) {
                assert_eq!(table.age(count, *hash), Some(count - at), "key {at} of {count}");
            }
            let pages = std::iter::successors(Some(table.page(count, 0)), |(_, next)| {
                Some(table.page(count, (*next)?))
            });
            let mut reads = Vec::from_iter(pages.flat_map(|(reads, _)| reads));
            reads.sort_by_key(|read| count - read.age);
            assert!(reads.iter().map(|read| read.hash).eq(hashes));
        }
    }

    #[test]
    fn the_size_follows_the_cache_and_the_latest_reads_stay() {
        let (mut table, hashes) = filled(50_000, 10_000);
        for keys in [10_000, 1000] {
            table.shrink(50_000, keys);
            assert!(table.bytes() < 12 * keys + (16 << 10), "{}", table.bytes());
            assert!(
                hashes.iter().rev().take(keys as usize / 2).all(|hash| table.age(50_000, *hash).is_some())
            );
        }
    }

    #[test]
    fn a_forgotten_read_never_seems_older_than_it_is() {
        const READS: u32 = 20_000;
        let (table, hashes) = filled(READS, 100);
        let forgotten =
            Vec::from_iter((0..).zip(hashes).filter(|(_, hash)| table.age(READS, *hash).is_none()));
        assert!(forgotten.len() > 10_000);
        for (at, hash) in forgotten {
            assert!(table.forgotten_age(READS, hash).is_some_and(|age| age <= READS - at), "read {at}");
        }
        assert_eq!(filled(10, 100).0.forgotten_age(10, 1), None);
    }

    #[test]
    fn pages_that_arrive_within_one_tick_lose_no_read() {
        let mut rng = Rng::from_u64(1);
        let reads = Vec::from_iter(
            (0..20_000).map(|age| LastRead { hash: (rng.u64() as u32).wrapping_mul(SHARDS as u32), age }),
        );
        let mut table = ReadTable::default();
        table.note_page(0, &reads, 2_000_000);
        assert!(reads.iter().all(|read| table.age(0, read.hash).is_some()));
    }

    #[test]
    fn a_late_report_does_not_age_a_key() {
        let mut table = ReadTable::default();
        let previous = [5, 9, 2].map(|age| table.note(0, LastRead { hash: 1, age }, 1));
        assert_eq!(previous, [None, Some(5), Some(5)]);
        assert_eq!(table.age(1, 1), Some(3));
    }
}
