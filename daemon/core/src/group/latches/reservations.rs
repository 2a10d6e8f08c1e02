//! Key reservations: the order in which requests get each key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::scopes::ScopeReservations;
use super::writer::Rank;

/// The most keys that renewals may add to all latches. Each takes about 16 bytes.
const ADDED_KEYS_MAX: usize = 2_000_000;

/// A request's reservation of a key. The lowest has priority, so a holder precedes all waiters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reservation {
    Holds(Rank),
    Waits(Rank),
}

/// The reservations by key hash. Keys with equal hashes share a queue, which only causes needless waiting.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    queued: BTreeSet<(u64, Reservation)>,
    /// The keys that renewals have added to each granted latch.
    added: BTreeMap<Rank, BTreeSet<u64>>,
    pub(super) scopes: ScopeReservations,
}

impl Reservations {
    pub(super) fn insert(&mut self, keys: &[Bytes], reservation: Reservation) {
        self.queued.extend(keys.iter().map(|key| (xxh3_64(key), reservation)));
    }

    pub(super) fn remove(&mut self, keys: &[Bytes], reservation: Reservation) {
        for key in keys {
            self.queued.remove(&(xxh3_64(key), reservation));
        }
    }

    /// Makes a granted latch hold more keys, if there is room. It may share them with other holders.
    pub(super) fn add<'a>(&mut self, rank: Rank, keys: impl Iterator<Item = &'a Bytes>) {
        let room = ADDED_KEYS_MAX - self.added.values().map(BTreeSet::len).sum::<usize>();
        self.added.entry(rank).or_default().extend(keys.take(room).map(|key| xxh3_64(key)));
    }

    pub(super) fn remove_added(&mut self, rank: Rank) {
        self.added.remove(&rank);
    }

    /// Whether the request at `rank` must leave `key` to a holder or an earlier waiter.
    pub(super) fn blocks(&self, key: &[u8], rank: Rank) -> bool {
        let hash = xxh3_64(key);
        let mut ahead = self
            .queued
            .range((hash, Reservation::Holds((Instant::ZERO, 0)))..(hash, Reservation::Waits(rank)));
        ahead.next().is_some_and(|(_, reservation)| *reservation != Reservation::Holds(rank))
            || self.added.iter().any(|(holder, keys)| *holder != rank && keys.contains(&hash))
    }
}
