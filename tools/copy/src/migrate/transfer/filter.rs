//! Summaries of many names in little memory. They only spare work: a name that one selects by mistake is looked at
//! needlessly.

use haystack_wire::database::Database;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// With two bits set for each key, this many give 1.4 % of false positives.
const BITS_PER_KEY: u64 = 16;
/// The size for a server that does not count its keys: 128 KiB.
const BITS_MIN: u64 = 1 << 20;
/// 32 MiB.
const BITS_MAX: u64 = 1 << 28;
const BUCKETS: usize = 1 << 16;

/// A Bloom filter of keys.
pub(super) struct Filter(Vec<u8>);

impl Filter {
    /// A filter for about this many keys.
    pub(super) fn new(keys: u64) -> Self {
        Self(vec![0; (keys.saturating_mul(BITS_PER_KEY).clamp(BITS_MIN, BITS_MAX) / 8) as usize])
    }

    pub(super) fn insert(&mut self, database: Database, name: &[u8]) {
        for (byte, mask) in self.bits(database, name) {
            self.0[byte] |= mask;
        }
    }

    /// True for every key that was inserted, and for few others.
    pub(super) fn may_have(&self, database: Database, name: &[u8]) -> bool {
        self.bits(database, name).into_iter().all(|(byte, mask)| self.0[byte] & mask != 0)
    }

    fn bits(&self, database: Database, name: &[u8]) -> [(usize, u8); 2] {
        let hash = xxh3_64_with_seed(name, database.number().into());
        [hash as u32, (hash >> 32) as u32].map(|bit| (bit as usize / 8 % self.0.len(), 1 << (bit % 8)))
    }
}

/// Finds where two listings differ, whatever their order. Each bucket has the sum of the 64-bit hashes of its names in one
/// listing, minus that in the other.
pub(super) struct Balance(Vec<u64>);

impl Balance {
    pub(super) fn new() -> Self {
        Self(vec![0; BUCKETS])
    }

    pub(super) fn add(&mut self, name: &[u8]) {
        let (bucket, hash) = place(name);
        self.0[bucket] = self.0[bucket].wrapping_add(hash);
    }

    pub(super) fn subtract(&mut self, name: &[u8]) {
        let (bucket, hash) = place(name);
        self.0[bucket] = self.0[bucket].wrapping_sub(hash);
    }

    /// True for every name that only one listing has, and for the others in its bucket.
    pub(super) fn may_differ(&self, name: &[u8]) -> bool {
        self.0[place(name).0] != 0
    }
}

/// A name's bucket, and a hash that does not depend on that.
fn place(name: &[u8]) -> (usize, u64) {
    (xxh3_64_with_seed(name, 1) as usize % BUCKETS, xxh3_64(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_has_every_inserted_key_and_few_others() {
        const KEYS: u64 = 100_000;
        let database = Database::default();
        let mut filter = Filter::new(KEYS);
        (0..KEYS).for_each(|n| filter.insert(database, &n.to_be_bytes()));
        let found = |first: u64| {
            (first..first + KEYS).filter(|n| filter.may_have(database, &n.to_be_bytes())).count()
        };
        assert_eq!(found(0) as u64, KEYS);
        assert!((found(KEYS) as u64) < KEYS / 50);
    }

    #[test]
    fn a_balance_selects_the_names_that_only_one_listing_has_and_few_others() {
        let name = u32::to_be_bytes;
        let mut balance = Balance::new();
        (0..100_000).for_each(|n| balance.add(&name(n)));
        (10..100_010).rev().for_each(|n| balance.subtract(&name(n)));
        assert!((0..10).chain(100_000..100_010).all(|n| balance.may_differ(&name(n))));
        assert!((10..100_000).filter(|n| balance.may_differ(&name(*n))).count() < 100);
    }
}
