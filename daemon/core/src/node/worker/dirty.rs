//! The groups that may have something to flush.

use haystack_wire::cache::prefetch;
use haystack_wire::group_map::GroupMap;
use haystack_wire::ids::GroupId;

use crate::group::Group;

/// A set of group IDs that is filled and emptied in every loop iteration, and reuses its allocation.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    /// The dirty groups, in descending order of ID.
    ids: Vec<GroupId>,
}

impl Dirty {
    /// Marks a group as dirty, and returns whether it was clean before.
    pub(super) fn insert(&mut self, id: GroupId) -> bool {
        self.ids.binary_search_by(|other| id.cmp(other)).map_err(|at| self.ids.insert(at, id)).is_err()
    }

    /// Marks a group that is about to get an input, and prefetches it once per loop iteration.
    pub(super) fn visit(&mut self, id: GroupId, group: &Group) {
        if self.insert(id) {
            prefetch(group);
            group.prefetch_parts();
        }
    }

    /// Like [`Self::visit`] for several groups, whose cache misses then overlap.
    pub(super) fn visit_all(&mut self, groups: &GroupMap<Group>, ids: impl Iterator<Item = GroupId> + Clone) {
        let is_clean = |id: &GroupId| self.ids.binary_search_by(|other| id.cmp(other)).is_err();
        ids.clone().filter(is_clean).filter_map(|id| groups.get(&id)).for_each(prefetch);
        for (id, group) in ids.filter_map(|id| Some((id, groups.get(&id)?))) {
            if self.insert(id) {
                group.prefetch_parts();
            }
        }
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
