//! A map of bounded size that forgets its oldest entries.

use std::collections::{BTreeMap, VecDeque};

use haystack_commands::limits::CACHE_BYTES_MAX;

/// The bookkeeping bytes charged per entry.
const ENTRY_BYTES: usize = 192;

#[derive(Debug)]
pub(crate) struct Cache<K, V> {
    entries: BTreeMap<K, V>,
    /// The keys and their charges, oldest first.
    order: VecDeque<(K, usize)>,
    bytes: usize,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), order: VecDeque::new(), bytes: 0 }
    }
}

impl<K: Clone + Ord, V> Cache<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.entries.get_mut(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds or replaces an entry. A replaced one keeps its age and its charge.
    pub(crate) fn insert(&mut self, key: K, value: V, bytes: usize) {
        if self.entries.insert(key.clone(), value).is_none() {
            self.order.push_back((key, ENTRY_BYTES + bytes));
            self.bytes += ENTRY_BYTES + bytes;
        }
        self.trim(CACHE_BYTES_MAX);
    }

    /// Forgets entries until at most this many bytes remain, and returns how many do.
    pub(crate) fn trim(&mut self, capacity: usize) -> usize {
        while self.bytes > capacity
            && let Some((oldest, bytes)) = self.order.pop_front()
        {
            self.entries.remove(&oldest);
            self.bytes -= bytes;
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_oldest_entries() {
        let mut cache = Cache::default();
        [0, 1, 1, 2, 3].into_iter().for_each(|key| cache.insert(key, (), CACHE_BYTES_MAX / 4));
        assert_eq!([0, 1, 2, 3].map(|key| cache.get(&key).is_some()), [false, true, true, true]);
    }
}
