//! The groups that may have something to flush.

use haystack_wire::cache::prefetch;
use haystack_wire::ids::GroupId;
use haystack_wire::sorted::SortedMap;
use smallvec::SmallVec;

use crate::group::Group;

/// Up to this many groups stay in the CPU cache, so prefetching them would only cost time.
const CACHED_GROUPS: usize = 16;

/// A set of group IDs that is filled and emptied in every loop iteration, and reuses its allocation.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    /// The dirty groups, in descending order of ID.
    ids: Vec<GroupId>,
}

impl Dirty {
    /// Marks a group as dirty, and returns whether it was clean before.
    pub(super) fn insert(&mut self, id: GroupId) -> bool {
        self.position(id).map_err(|at| self.ids.insert(at, id)).is_err()
    }

    /// Marks a group that is about to get an input, and prefetches it once per loop iteration.
    pub(super) fn visit(&mut self, groups: &SortedMap<GroupId, Group>, id: GroupId) {
        if let Some(group) = groups.get(&id)
            && self.insert(id)
            && groups.len() > CACHED_GROUPS
        {
            prefetch(group);
            group.prefetch_parts();
        }
    }

    /// Prefetches groups that are about to get inputs, so that their cache misses overlap.
    pub(super) fn prefetch(&self, groups: &SortedMap<GroupId, Group>, ids: impl Iterator<Item = GroupId>) {
        if groups.len() <= CACHED_GROUPS {
            return;
        }
        // A dirty group was used in this loop iteration, and is still cached.
        let clean = ids.filter(|id| self.position(*id).is_err()).filter_map(|id| groups.get(&id));
        let clean: SmallVec<&Group, 32> = clean.inspect(|group| prefetch(*group)).collect();
        clean.iter().for_each(|group| group.prefetch_parts());
    }

    fn position(&self, id: GroupId) -> Result<usize, usize> {
        self.ids.binary_search_by(|other| id.cmp(other))
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub(super) fn extend(&mut self, ids: impl IntoIterator<Item = GroupId>) {
        ids.into_iter().for_each(|id| _ = self.insert(id));
    }

    pub(super) fn remove(&mut self, id: &GroupId) {
        self.ids.retain(|other| other != id);
    }

    /// Removes and returns the dirty group with the lowest ID.
    pub(super) fn pop_first(&mut self) -> Option<GroupId> {
        self.ids.pop()
    }

    /// The dirty groups, in ascending order of ID.
    pub(super) fn iter(&self) -> impl Iterator<Item = &GroupId> {
        self.ids.iter().rev()
    }
}
