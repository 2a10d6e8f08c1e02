//! A map keyed by group ID. It is used on the request path, where a `BTreeMap` lookup would cost several cache misses.

use core::ops::Index;

use crate::ids::GroupId;

/// An ordered map in two arrays. A lookup takes constant time while the ids are consecutive, and is a binary search
/// otherwise. Insertion and removal take linear time.
#[derive(Clone, Debug)]
pub struct GroupMap<T> {
    /// The group IDs in ascending order.
    ids: Vec<GroupId>,
    values: Vec<T>,
    /// The lowest ID if all IDs are consecutive, so that a lookup can index `values` directly.
    dense_from: Option<GroupId>,
}

impl<T> Default for GroupMap<T> {
    fn default() -> Self {
        Self { ids: Vec::new(), values: Vec::new(), dense_from: None }
    }
}

impl<T> GroupMap<T> {
    /// The number of entries.
    pub const fn len(&self) -> usize {
        self.ids.len()
    }

    /// Whether there are no entries.
    pub const fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Whether a group has an entry.
    pub fn contains_key(&self, id: &GroupId) -> bool {
        self.position(*id).is_some()
    }

    /// A group's value.
    pub fn get(&self, id: &GroupId) -> Option<&T> {
        self.values.get(self.position(*id)?)
    }

    /// A group's value.
    pub fn get_mut(&mut self, id: &GroupId) -> Option<&mut T> {
        let at = self.position(*id)?;
        self.values.get_mut(at)
    }

    /// A group's value, which is created if there is none.
    pub fn get_or_default(&mut self, id: GroupId) -> &mut T
    where
        T: Default,
    {
        let at = self.position(id).unwrap_or_else(|| self.add(id, T::default()));
        &mut self.values[at]
    }

    /// Sets a group's value, and returns the previous one.
    pub fn insert(&mut self, id: GroupId, value: T) -> Option<T> {
        if let Some(old) = self.get_mut(&id) {
            return Some(core::mem::replace(old, value));
        }
        self.add(id, value);
        None
    }

    /// Takes a group's value out.
    pub fn remove(&mut self, id: &GroupId) -> Option<T> {
        let at = self.position(*id)?;
        self.ids.remove(at);
        self.reindex();
        Some(self.values.remove(at))
    }

    /// Keeps only the entries for which `keep` is true.
    pub fn retain(&mut self, mut keep: impl FnMut(&GroupId, &mut T) -> bool) {
        let mut ids = core::mem::take(&mut self.ids).into_iter();
        self.values.retain_mut(|value| {
            let kept = ids.next().filter(|id| keep(id, value));
            self.ids.extend(kept);
            kept.is_some()
        });
        self.reindex();
    }

    /// The entries in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (&GroupId, &T)> {
        self.ids.iter().zip(&self.values)
    }

    /// The entries in the order of their ids.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&GroupId, &mut T)> {
        self.ids.iter().zip(&mut self.values)
    }

    /// The ids in order.
    pub fn keys(&self) -> core::slice::Iter<'_, GroupId> {
        self.ids.iter()
    }

    /// The values in the order of their ids.
    pub fn values(&self) -> core::slice::Iter<'_, T> {
        self.values.iter()
    }

    /// The values in the order of their ids.
    pub fn values_mut(&mut self) -> core::slice::IterMut<'_, T> {
        self.values.iter_mut()
    }

    fn position(&self, id: GroupId) -> Option<usize> {
        match self.dense_from {
            Some(first) => Some(id.0.checked_sub(first.0)? as usize).filter(|at| *at < self.ids.len()),
            None => self.ids.binary_search(&id).ok(),
        }
    }

    /// Adds a group that has no entry, and returns its position.
    #[cold]
    fn add(&mut self, id: GroupId, value: T) -> usize {
        let at = self.ids.partition_point(|other| *other < id);
        self.ids.insert(at, id);
        self.values.insert(at, value);
        self.reindex();
        at
    }

    fn reindex(&mut self) {
        let is_dense = |first: &GroupId| (self.ids[self.len() - 1].0 - first.0) as usize == self.len() - 1;
        self.dense_from = self.ids.first().copied().filter(is_dense);
    }
}

impl<T> Index<&GroupId> for GroupMap<T> {
    type Output = T;

    fn index(&self, id: &GroupId) -> &T {
        self.get(id).expect("the group has an entry")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::rng::Rng;

    #[test]
    fn group_map_matches_btree_map_with_dense_and_sparse_ids() {
        let mut map = GroupMap::default();
        let mut model = BTreeMap::new();
        let mut rng = Rng::from_u64(1);
        let mut dense = 0;
        let ids = [0, 1, 2, 3, 4, u32::MAX].map(GroupId);
        for step in 0..5_000_u32 {
            let id = ids[rng.below(6) as usize];
            match rng.below(7) {
                0 | 1 => assert_eq!(map.insert(id, step), model.insert(id, step)),
                2 => assert_eq!(map.get_or_default(id), model.entry(id).or_default()),
                3 => {
                    map.retain(|other, value| *other <= id || *value % 2 == 0);
                    model.retain(|other, value| *other <= id || *value % 2 == 0);
                }
                _ => assert_eq!(map.remove(&id), model.remove(&id)),
            }
            assert!(map.iter().eq(&model));
            assert!(ids.iter().all(|id| map.get(id) == model.get(id)));
            dense += u32::from(map.len() > 1 && map.dense_from.is_some());
        }
        assert!((100..4_000).contains(&dense), "both kinds of lookup are covered: {dense}");
    }
}
