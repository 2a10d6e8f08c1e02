//! The splits that this node knows of and its map lacks (docs/internals/consensus.md#splits).
//!
//! The directory may lose its majority before it publishes a split, while both halves keep theirs. So a node adds the splits
//! that it has performed or heard of to the map that it routes by and gives to clients. It also announces their first views
//! to its peers, whose clients and transactions need the new half too. All of this ends when the map has the split.
//!
//! It is safe to serve the new half this early, because it decides and reads with a majority of its own replicas. The
//! directory's record only permits the next view change.

use haystack_wire::ids::GroupId;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::view::ViewStart;

use super::Worker;
use crate::group::Group;
use crate::mutation::mutate;

#[derive(Debug, Default)]
pub(in crate::node) struct UnpublishedSplits {
    /// The node's map with these splits. `None` if there are none.
    map: Option<PartitionMap>,
    /// A view of each group that only `map` has. The limit on a map's partitions bounds their number.
    views: Vec<ViewStart>,
}

impl UnpublishedSplits {
    pub(in crate::node) const fn map(&self) -> Option<&PartitionMap> {
        self.map.as_ref()
    }

    pub(in crate::node) fn views(&self) -> &[ViewStart] {
        &self.views
    }

    pub(super) fn view_of(&self, group: GroupId) -> Option<&ViewStart> {
        self.views.iter().find(|view| view.group == group)
    }
}

impl Worker {
    /// Notes the split that has created the group of `view`, unless it is known.
    pub(super) fn note_split(&mut self, view: &ViewStart) {
        mutate!(self.config, SplitAwaitsDirectory => return);
        let Some((published, slots)) = self.map.as_deref().zip(view.slots) else { return };
        let known = self.splits.map().unwrap_or(published);
        if known.partition(view.group).is_some() {
            return;
        }
        let mut map = known.clone();
        if map.add_split(view.history, slots.first, view.group) {
            self.splits.map = Some(map);
            self.splits.views.push(view.clone());
        }
    }

    /// Follows a new map, which may have published a split or ended its history.
    pub(super) fn review_splits(&mut self) {
        let heard = std::mem::take(&mut self.splits).views;
        // After a restart, the replicas are there before the map.
        let is_unmapped = |own: &&Group| self.mapped_view(own.id()).is_none();
        let own: Vec<ViewStart> = self.groups().filter(is_unmapped).map(Group::began).collect();
        own.iter().chain(&heard).for_each(|view| self.note_split(view));
    }
}
