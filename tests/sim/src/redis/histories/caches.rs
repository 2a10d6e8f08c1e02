//! The writes to the keys that clients cache, and a cache that checks how long its values stay stale.

use std::collections::BTreeMap;

use crate::check::{Check, ensure};
use crate::redis::call::WriteOutcome;
use crate::scenario::{MILLIS, SECONDS};

/// A key's name is this prefix and its position in the ledger.
pub(in crate::redis) const PREFIX: &str = "cached/";
/// A gateway flushes its clients' caches when a leader has not answered for this long
/// (docs/reference/redis.md#client-side-caching).
const SILENCE_MAX: u64 = 3 * SECONDS;
/// How long a cached value may be stale. A leader's last answer may predate the write, and take almost [`SILENCE_MAX`] to
/// arrive; only then does the silence begin. The rest covers the 200 ms before a lost tracker is replaced, and drift.
const STALE_MAX: u64 = 2 * SILENCE_MAX + 500 * MILLIS;

/// The writes to one key. It is set to 1, and once that is acknowledged, it may be set to 2 or deleted.
#[derive(Clone, Copy, Debug)]
pub(in crate::redis) struct Key {
    /// The last value whose write was acknowledged, or 0.
    pub(in crate::redis) acknowledged: i64,
    pub(in crate::redis) deletion: WriteOutcome,
    /// The last value that was evicted, or 0.
    pub(in crate::redis) evicted: i64,
}

impl Key {
    pub(in crate::redis) const ABSENT: Self =
        Self { acknowledged: 0, deletion: WriteOutcome::Never, evicted: 0 };

    /// Whether the key has certainly lost this value for good. 0 stands for an absent key.
    fn has_lost(self, value: i64) -> bool {
        match value {
            0 => self.acknowledged > self.evicted && self.deletion == WriteOutcome::Never,
            _ => self.acknowledged > value || self.evicted >= value || self.deletion == WriteOutcome::Applied,
        }
    }
}

#[derive(Debug)]
struct Entry {
    value: i64,
    /// How long the value has been known to be stale.
    stale_for: Option<u64>,
}

/// A client's cache, by the keys' positions in the ledger.
#[derive(Debug, Default)]
pub(in crate::redis) struct Cache(BTreeMap<usize, Entry>);

impl Cache {
    pub(in crate::redis) fn contains(&self, id: usize) -> bool {
        self.0.contains_key(&id)
    }

    pub(in crate::redis) fn insert(&mut self, id: usize, value: i64) {
        self.0.insert(id, Entry { value, stale_for: None });
    }

    /// Drops these keys, or all with `None`. Returns whether any had been known to be stale.
    pub(in crate::redis) fn invalidate(&mut self, ids: Option<&[usize]>) -> bool {
        let dropped = self.0.extract_if(.., |id, _| ids.is_none_or(|ids| ids.contains(id)));
        dropped.filter(|(_, entry)| entry.stale_for.is_some()).count() > 0
    }

    /// Records that the gateway has run for this long since the last call. A value's time starts only at the call that
    /// finds it stale, so it is never overestimated.
    pub(in crate::redis) fn age(&mut self, keys: &[Key], nanos: u64) {
        for (id, entry) in &mut self.0 {
            let is_stale = keys.get(*id).is_some_and(|key| key.has_lost(entry.value));
            entry.stale_for = is_stale.then(|| entry.stale_for.map_or(0, |before| before + nanos));
        }
    }

    pub(in crate::redis) fn is_stale(&self) -> bool {
        self.0.values().any(|entry| entry.stale_for.is_some())
    }

    pub(in crate::redis) fn check(&self, mode: &str) -> Check {
        let overdue = self.0.iter().find(|(_, entry)| entry.stale_for > Some(STALE_MAX));
        ensure!(overdue.is_none(), Watch, "a client with `{mode}` was not told of a change: {overdue:?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cache that has held `value` for this long, while its key was in the given state.
    fn aged(value: i64, key: Key, nanos: u64) -> Cache {
        let mut cache = Cache::default();
        cache.insert(0, value);
        cache.age(&[key], STALE_MAX);
        cache.age(&[key], nanos);
        cache
    }

    #[test]
    fn overwritten_value_must_be_invalidated_within_the_bound() {
        let key = Key { acknowledged: 2, ..Key::ABSENT };
        assert!(aged(1, key, STALE_MAX).check("").is_ok());
        let mut cache = aged(1, key, STALE_MAX + 1);
        assert!(!cache.invalidate(Some(&[1])) && cache.check("").is_err());
        assert!(cache.invalidate(Some(&[0])) && cache.check("").is_ok());
    }

    #[test]
    fn value_is_stale_only_if_the_key_cannot_have_it_any_more() {
        let stale = |acknowledged, deletion| {
            [0, 1, 2].map(|value| aged(value, Key { acknowledged, deletion, evicted: 0 }, 0).is_stale())
        };
        assert_eq!(stale(0, WriteOutcome::Never), [false, false, false]);
        assert_eq!(stale(1, WriteOutcome::Never), [true, false, false]);
        assert_eq!(stale(2, WriteOutcome::Never), [true, true, false]);
        assert_eq!(stale(1, WriteOutcome::Unknown), [false, false, false]);
        assert_eq!(stale(1, WriteOutcome::Applied), [false, true, true]);
    }
}
