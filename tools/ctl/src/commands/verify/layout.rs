//! The slots of the partitions, which splits change during a `verify` run.

use haystack_client::{GroupId, PartitionMap, SlotRange, Status};
use haystack_wire::ids::{Epoch, HistoryId, Slot};

pub(super) struct Layout {
    pub(super) version: (HistoryId, Epoch),
    /// In the order of their slots.
    partitions: Vec<(SlotRange, GroupId)>,
}

impl Layout {
    pub(super) fn of_map(map: &PartitionMap) -> Self {
        let partitions =
            map.partitions.iter().map(|partition| (partition.slots(), partition.group)).collect();
        Self { version: (map.history, map.epoch), partitions }
    }

    pub(super) fn of_status(status: &Status) -> Self {
        let mut partitions =
            Vec::from_iter(status.groups.iter().filter_map(|it| Some((it.slots?, it.group))));
        partitions.sort_by_key(|(slots, _)| slots.first);
        Self { version: (status.history, status.epoch), partitions }
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = GroupId> {
        self.partitions.iter().map(|(_, partition)| *partition)
    }

    pub(super) fn partition_of(&self, slot: Slot) -> Option<GroupId> {
        let at = self.partitions.partition_point(|(slots, _)| slots.last < slot);
        self.partitions.get(at).map(|(_, partition)| *partition)
    }
}
