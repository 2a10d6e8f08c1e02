//! The groups that may have something to flush.

use haystack_wire::ids::GroupId;

use crate::group::Group;

/// A set that is filled and emptied in every loop iteration, and keeps its memory.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    /// In descending order.
    ids: Vec<GroupId>,
}

impl Dirty {
    pub(super) fn insert(&mut self, id: GroupId) {
        if let Err(at) = self.ids.binary_search_by(|other| id.cmp(other)) {
            self.ids.insert(at, id);
        }
    }

    /// Marks a group that is about to get an input, and prefetches it once per loop iteration.
    pub(super) fn visit(&mut self, id: GroupId, group: &Group) {
        if let Err(at) = self.ids.binary_search_by(|other| id.cmp(other)) {
            group.prefetch();
            self.ids.insert(at, id);
        }
    }

    pub(super) fn extend(&mut self, ids: impl IntoIterator<Item = GroupId>) {
        ids.into_iter().for_each(|id| self.insert(id));
    }

    pub(super) fn remove(&mut self, id: &GroupId) {
        self.ids.retain(|other| other != id);
    }

    /// Takes the lowest id.
    pub(super) fn pop_first(&mut self) -> Option<GroupId> {
        self.ids.pop()
    }

    /// In ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &GroupId> {
        self.ids.iter().rev()
    }
}
