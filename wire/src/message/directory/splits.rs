//! Adds splits to a copy of the partition map before the directory has published them.
//!
//! A split takes effect in its partition's log, and the directory may lose its majority before it records that. Nodes and
//! clients therefore route by the newest map that they have, plus the splits that they have heard of.
//!
//! A split leaves the first slot of a partition with its group. Within one history, "this group begins at this slot" thus
//! stays true for good, and such facts can be combined in any order. They only choose where a request goes: a group refuses
//! a request for slots or for a history that it does not have.

use super::{GROUPS_LIMIT, Partition, PartitionMap};
use crate::ids::{GroupId, HistoryId, Slot, ViewId};

impl PartitionMap {
    /// Gives the group `new` a partition's slots from `at` on, and returns whether it did. The map stays valid, in its epoch.
    ///
    /// A split of another `history` than that partition's is ignored, since a forced recovery may have undone it.
    pub fn add_split(&mut self, history: HistoryId, at: Slot, new: GroupId) -> bool {
        let above = self.partitions.partition_point(|partition| partition.first < at);
        let Some(index) = above.checked_sub(1) else { return false };
        let parent = &self.partitions[index];
        let is_new = at <= parent.last
            && parent.history == history
            && new != GroupId::DIRECTORY
            && self.partition(new).is_none()
            && self.partitions.len() < GROUPS_LIMIT;
        if is_new {
            // Neither half changes its replicas before the split is published.
            let child = Partition { group: new, view: ViewId(0), first: at, ..parent.clone() };
            self.partitions[index].last = Slot(at.0 - 1);
            self.partitions.insert(above, child);
        }
        is_new
    }

    /// Adds the splits that `other` shows and this map lacks, whichever is newer. Returns whether there were any.
    pub fn add_splits_of(&mut self, other: &Self) -> bool {
        let before = self.partitions.len();
        // A recovered directory may have numbered the histories of its partitions anew.
        if (self.cluster, self.history) == (other.cluster, other.history) {
            for partition in &other.partitions {
                self.add_split(partition.history, partition.first, partition.group);
            }
        }
        self.partitions.len() > before
    }
}

#[cfg(test)]
mod tests {
    use super::super::map::tests::map;
    use super::*;
    use crate::ids::{ClusterId, Epoch};

    fn add(map: &mut PartitionMap, (at, new): (u16, u32)) -> bool {
        map.add_split(HistoryId(0), Slot(at), GroupId(new))
    }

    #[test]
    fn splits_give_the_same_valid_map_in_any_order() {
        let splits = [(100, 3), (200, 4), (16_383, 5)];
        let [mut forward, mut backward] = [map(2), map(2)];
        assert!(splits.iter().all(|split| add(&mut forward, *split)));
        assert!(splits.iter().rev().all(|split| add(&mut backward, *split)));
        assert_eq!(forward, backward);
        assert_eq!(forward.validate(), Ok(()));
        let owners =
            [99, 100, 199, 200, 8191, 8192, 16_383].map(|slot| forward.group_of(Slot(slot)).unwrap().0);
        assert_eq!(owners, [1, 3, 3, 4, 4, 2, 5]);
    }

    #[test]
    fn a_split_that_is_known_or_impossible_changes_nothing() {
        let mut two = map(2);
        for split in [(0, 3), (8192, 3), (16_384, 3), (9, 2), (9, 0)] {
            assert!(!add(&mut two, split), "{split:?}");
        }
        assert_eq!(two, map(2));
        assert!(!add(&mut map(GROUPS_LIMIT as u32), (1, 5000)));
    }

    #[test]
    fn a_newer_map_keeps_a_split_unless_a_recovery_may_have_undone_it() {
        let mut divided = map(2);
        add(&mut divided, (100, 3));
        let keeps = |change: fn(&mut PartitionMap)| {
            let mut newer = map(2);
            change(&mut newer);
            newer.add_splits_of(&divided)
        };
        assert!(keeps(|map| map.epoch = Epoch(2)));
        assert!(keeps(|map| map.partitions[1].history = HistoryId(1)));
        assert!(!keeps(|map| map.partitions[0].history = HistoryId(1)));
        assert!(!keeps(|map| map.history = HistoryId(1)));
        assert!(!keeps(|map| map.cluster = ClusterId([1; 16])));
    }
}
