//! The order in which requests get each key.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// A position in the queue: the arrival of a request's first attempt, and a serial number that breaks ties.
pub(super) type Rank = (Instant, u64);

/// A request's claim on a key. The lowest claim has priority, so a holder precedes all waiters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    Holds(Rank),
    Waits(Rank),
}

/// The claims by key hash. Keys with equal hashes share a queue, which only causes needless waiting.
#[derive(Debug, Default)]
pub(super) struct Claims(BTreeSet<(u64, Claim)>);

impl Claims {
    pub(super) fn insert(&mut self, keys: &[Bytes], claim: Claim) {
        self.0.extend(keys.iter().map(|key| (xxh3_64(key), claim)));
    }

    pub(super) fn remove(&mut self, keys: &[Bytes], claim: Claim) {
        for key in keys {
            self.0.remove(&(xxh3_64(key), claim));
        }
    }

    /// Whether the request at `rank` must leave `key` to a holder or an earlier waiter.
    pub(super) fn blocks(&self, key: &[u8], rank: Rank) -> bool {
        let hash = xxh3_64(key);
        let mut ahead = self.0.range((hash, Claim::Holds((Instant::ZERO, 0)))..(hash, Claim::Waits(rank)));
        ahead.next().is_some_and(|(_, claim)| *claim != Claim::Holds(rank))
    }
}
