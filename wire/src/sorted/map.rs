//! The map.

use core::iter::Zip;
use core::ops::Index;
use core::{fmt, mem, slice};
use std::vec;

use super::BoundedKey;

/// An ordered map in two vectors. Its methods behave like those of `BTreeMap`. A lookup takes constant time while the
/// keys are consecutive, and is a binary search otherwise.
#[derive(Clone, PartialEq, Eq)]
pub struct SortedMap<K, V> {
    /// In ascending order.
    keys: Vec<K>,
    values: Vec<V>,
    /// The number of the lowest key if all keys are consecutive, so that a lookup can index `values` directly.
    dense_from: Option<u32>,
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> SortedMap<K, V> {
    /// An empty map.
    pub const fn new() -> Self {
        Self { keys: Vec::new(), values: Vec::new(), dense_from: None }
    }

    /// The number of entries.
    pub const fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there are no entries.
    pub const fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.keys.clear();
        self.values.clear();
        self.dense_from = None;
    }

    /// The entries in the order of their keys.
    pub fn iter(&self) -> Zip<slice::Iter<'_, K>, slice::Iter<'_, V>> {
        self.keys.iter().zip(&self.values)
    }

    /// The entries in the order of their keys.
    pub fn iter_mut(&mut self) -> Zip<slice::Iter<'_, K>, slice::IterMut<'_, V>> {
        self.keys.iter().zip(&mut self.values)
    }

    /// The keys in order.
    pub fn keys(&self) -> slice::Iter<'_, K> {
        self.keys.iter()
    }

    /// The keys in order.
    pub fn into_keys(self) -> vec::IntoIter<K> {
        self.keys.into_iter()
    }

    /// The values in the order of their keys.
    pub fn values(&self) -> slice::Iter<'_, V> {
        self.values.iter()
    }

    /// The values in the order of their keys.
    pub fn values_mut(&mut self) -> slice::IterMut<'_, V> {
        self.values.iter_mut()
    }

    /// The values in the order of their keys.
    pub fn into_values(self) -> vec::IntoIter<V> {
        self.values.into_iter()
    }

    #[cfg(test)]
    pub(super) const fn is_dense(&self) -> bool {
        self.dense_from.is_some()
    }
}

impl<K: BoundedKey, V> SortedMap<K, V> {
    /// Whether a key has an entry.
    pub fn contains_key(&self, key: &K) -> bool {
        self.position(*key).is_some()
    }

    /// A key's value.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.values.get(self.position(*key)?)
    }

    /// A key's value.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let at = self.position(*key)?;
        self.values.get_mut(at)
    }

    /// The place of a key, which may have no value yet.
    pub const fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { map: self, key }
    }

    /// Sets a key's value, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Some(old) = self.get_mut(&key) {
            return Some(mem::replace(old, value));
        }
        self.add(key, value);
        None
    }

    /// Takes a key's value out.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let at = self.position(*key)?;
        self.keys.remove(at);
        self.reindex();
        Some(self.values.remove(at))
    }

    /// Keeps only the entries for which `keep` is true. It visits them in order.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut keep);
    }

    /// Takes a trait object, so that all callers share one instance of the loop.
    fn retain_dyn(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        let mut kept = 0;
        for at in 0..self.len() {
            if keep(&self.keys[at], &mut self.values[at]) {
                if kept < at {
                    self.keys.swap(kept, at);
                    self.values.swap(kept, at);
                }
                kept += 1;
            }
        }
        self.keys.truncate(kept);
        self.values.truncate(kept);
        self.reindex();
    }

    fn position(&self, key: K) -> Option<usize> {
        match (key.number(), self.dense_from) {
            (Some(number), Some(first)) => {
                Some(number.checked_sub(first)? as usize).filter(|at| *at < self.len())
            }
            _ => self.keys.binary_search(&key).ok(),
        }
    }

    /// Adds a key that has no entry, and returns its position.
    #[cold]
    fn add(&mut self, key: K, value: V) -> usize {
        let (Ok(at) | Err(at)) = self.keys.binary_search(&key);
        self.keys.insert(at, key);
        self.values.insert(at, value);
        self.reindex();
        at
    }

    fn reindex(&mut self) {
        self.dense_from = dense_from(&self.keys);
    }
}

/// The place of a key in a [`SortedMap`].
#[derive(Debug)]
pub struct Entry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    key: K,
}

impl<'a, K: BoundedKey, V> Entry<'a, K, V> {
    /// Changes the key's value, if it has one.
    pub fn and_modify(self, change: impl FnOnce(&mut V)) -> Self {
        if let Some(value) = self.map.get_mut(&self.key) {
            change(value);
        }
        self
    }

    /// The key's value, which `create` makes if there is none.
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        let at = match self.map.position(self.key) {
            Some(at) => at,
            None => self.map.add(self.key, create()),
        };
        &mut self.map.values[at]
    }

    /// The key's value, which is `value` if there was none.
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    /// The key's value, which is the default if there was none.
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

/// The first key's number, if the keys are consecutive. They are distinct and sorted, so their ends tell.
fn dense_from<K: BoundedKey>(keys: &[K]) -> Option<u32> {
    let first = keys.first()?.number()?;
    let last = keys.last()?.number()?;
    ((last - first) as usize == keys.len() - 1).then_some(first)
}

impl<K: BoundedKey, V> Index<&K> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key has an entry")
    }
}

impl<K: BoundedKey, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: BoundedKey, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: BoundedKey, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = Zip<vec::IntoIter<K>, vec::IntoIter<V>>;

    fn into_iter(self) -> Self::IntoIter {
        self.keys.into_iter().zip(self.values)
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Zip<slice::Iter<'a, K>, slice::Iter<'a, V>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = Zip<slice::Iter<'a, K>, slice::IterMut<'a, V>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self).finish()
    }
}
