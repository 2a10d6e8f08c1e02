//! Lookups in the partition map, and its validation.

use std::collections::BTreeSet;

use super::{
    GROUPS_LIMIT, NAME_LIMIT, NODES_LIMIT, NodeInfo, NodeRecord, Partition, PartitionMap, REPLICAS_LIMIT,
};
use crate::codec::DecodeError;
use crate::ids::{GroupId, HistoryId, NodeId, Slot, ViewId};
use crate::slot::SLOTS;

impl PartitionMap {
    /// The highest history of any partition.
    pub fn newest_history(&self) -> HistoryId {
        self.partitions.iter().map(|partition| partition.history).max().unwrap_or(HistoryId(0))
    }

    /// The partition that contains `slot`. Never `None` for a valid map. Takes O(log partitions).
    pub fn partition_of(&self, slot: Slot) -> Option<&Partition> {
        // Partitions have equal size until one is split, so try the proportional index first.
        let guess = usize::from(slot.0) * self.partitions.len() / usize::from(SLOTS);
        if let Some(partition) = self.partitions.get(guess).filter(|it| (it.first..=it.last).contains(&slot))
        {
            return Some(partition);
        }
        let after = self.partitions.partition_point(|partition| partition.first <= slot);
        self.partitions[..after].last().filter(|partition| slot <= partition.last)
    }

    /// The group that serves a slot.
    pub fn group_of(&self, slot: Slot) -> Option<GroupId> {
        self.partition_of(slot).map(|partition| partition.group)
    }

    /// A row of the node table. Takes O(log nodes).
    pub fn record(&self, node: NodeId) -> Option<&NodeRecord> {
        let at = self.nodes.binary_search_by_key(&node, |record| record.info.node).ok()?;
        self.nodes.get(at)
    }

    /// The partition that a group serves.
    pub fn partition(&self, group: GroupId) -> Option<&Partition> {
        self.partitions.iter().find(|partition| partition.group == group)
    }

    /// A group's replicas, in order of leader preference.
    pub fn replicas_of(&self, group: GroupId) -> Option<&[NodeId]> {
        if group == GroupId::DIRECTORY {
            return Some(&self.directory.replicas);
        }
        self.partition(group).map(|partition| &*partition.replicas)
    }

    /// A group's history and view.
    pub fn view_of(&self, group: GroupId) -> Option<(HistoryId, ViewId)> {
        if group == GroupId::DIRECTORY {
            return Some((self.history, self.directory.view));
        }
        self.partition(group).map(|partition| (partition.history, partition.view))
    }

    /// Checks that the partitions cover all slots exactly once and in order, that each has a unique data group and
    /// distinct known replicas, that the nodes are sorted, and that all limits hold.
    ///
    /// # Errors
    /// The first violation found.
    pub fn validate(&self) -> Result<(), DecodeError> {
        let nodes = self.valid_nodes()?;
        if self.partitions.len() > GROUPS_LIMIT {
            return Err(DecodeError::TooLong("PartitionMap.partitions"));
        }
        if !(1..=REPLICAS_LIMIT as u32).contains(&self.degree) {
            return Err(DecodeError::Invalid("PartitionMap.degree"));
        }
        valid_replicas(&self.directory.replicas, &nodes)?;
        let mut groups = BTreeSet::new();
        let mut next = 0;
        for partition in &self.partitions {
            if partition.first.0 != next || partition.last < partition.first || partition.last.0 >= SLOTS {
                return Err(DecodeError::Invalid("Partition.first"));
            }
            next = partition.last.0 + 1;
            if partition.group == GroupId::DIRECTORY || !groups.insert(partition.group) {
                return Err(DecodeError::Invalid("Partition.group"));
            }
            valid_replicas(&partition.replicas, &nodes)?;
        }
        if next == SLOTS { Ok(()) } else { Err(DecodeError::Invalid("PartitionMap.partitions")) }
    }

    fn valid_nodes(&self) -> Result<BTreeSet<NodeId>, DecodeError> {
        if self.nodes.len() > NODES_LIMIT {
            return Err(DecodeError::TooLong("PartitionMap.nodes"));
        }
        let words = |info: &NodeInfo| info.name.len().max(info.zone.len()).max(info.host.len());
        if self.nodes.iter().any(|record| words(&record.info) > NAME_LIMIT) {
            return Err(DecodeError::TooLong("NodeInfo.name"));
        }
        if self.nodes.windows(2).all(|pair| pair[0].info.node < pair[1].info.node) {
            Ok(self.nodes.iter().map(|record| record.info.node).collect())
        } else {
            Err(DecodeError::Invalid("PartitionMap.nodes"))
        }
    }
}

fn valid_replicas(replicas: &[NodeId], nodes: &BTreeSet<NodeId>) -> Result<(), DecodeError> {
    if replicas.len() > REPLICAS_LIMIT {
        return Err(DecodeError::TooLong("Partition.replicas"));
    }
    let distinct: BTreeSet<_> = replicas.iter().collect();
    let known = replicas.iter().all(|replica| nodes.contains(replica));
    if replicas.is_empty() || !known || distinct.len() != replicas.len() {
        return Err(DecodeError::Invalid("Partition.replicas"));
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use core::net::SocketAddr;

    use super::super::{GroupView, NodeState};
    use super::*;
    use crate::ids::{ClusterId, Epoch, HistoryId, ViewId};
    use crate::message::directory::Settings;
    use crate::slot::even_partitions;

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    pub(in super::super) fn map(count: u32) -> PartitionMap {
        let record = |number| NodeRecord {
            info: NodeInfo::new(
                node(number),
                &format!("n{number}"),
                SocketAddr::from(([127, 0, 0, 1], 7400)),
            ),
            state: NodeState::Up,
        };
        let partitions = (1..)
            .zip(even_partitions(count))
            .map(|(group, (first, last))| Partition {
                group: GroupId(group),
                history: HistoryId(0),
                view: ViewId(0),
                first,
                last,
                replicas: vec![node(1), node(2)],
            })
            .collect();
        PartitionMap {
            cluster: ClusterId::default(),
            history: HistoryId(0),
            epoch: Epoch(1),
            degree: 2,
            settings: Settings::default(),
            directory: GroupView { view: ViewId(0), replicas: vec![node(1), node(2), node(3)] },
            nodes: vec![record(1), record(2), record(3)],
            partitions,
        }
    }

    #[test]
    fn every_slot_maps_to_its_partition() {
        for count in [1, 2, 3, 8, 1000, 1024] {
            let map = map(count);
            assert_eq!(map.validate(), Ok(()));
            for slot in (0..SLOTS).map(Slot) {
                let partition = map.partition_of(slot).unwrap();
                assert!(partition.first <= slot && slot <= partition.last);
                assert_eq!(map.group_of(slot), Some(partition.group));
            }
        }
    }

    #[test]
    fn lookup_of_an_uncovered_slot_returns_none() {
        let mut holed = map(3);
        holed.partitions.remove(1);
        assert_eq!(holed.group_of(Slot(0)), Some(GroupId(1)));
        assert_eq!(holed.group_of(Slot(8000)), None);
        assert_eq!(holed.group_of(Slot(16_383)), Some(GroupId(3)));
        holed.partitions.clear();
        assert_eq!(holed.partition_of(Slot(0)), None);
    }

    fn refused(break_it: impl FnOnce(&mut PartitionMap)) -> DecodeError {
        let mut map = map(4);
        break_it(&mut map);
        map.validate().unwrap_err()
    }

    #[test]
    fn maps_with_gaps_overlaps_or_unsorted_slot_ranges_are_rejected() {
        let first = DecodeError::Invalid("Partition.first");
        assert_eq!(refused(|map| map.partitions[0].first = Slot(1)), first);
        assert_eq!(refused(|map| map.partitions[1].first.0 += 1), first);
        assert_eq!(refused(|map| map.partitions[1].first.0 -= 1), first);
        assert_eq!(refused(|map| map.partitions[1].last = Slot(0)), first);
        assert_eq!(refused(|map| map.partitions[3].last = Slot(SLOTS)), first);
        assert_eq!(refused(|map| map.partitions[3].last = Slot(u16::MAX)), first);
        assert_eq!(refused(|map| map.partitions.swap(1, 2)), first);
        let short = DecodeError::Invalid("PartitionMap.partitions");
        assert_eq!(refused(|map| map.partitions[3].last.0 -= 1), short);
        assert_eq!(refused(|map| map.partitions.clear()), short);
    }

    #[test]
    fn maps_are_rejected_if_a_partition_reuses_a_group_id_or_has_id_0() {
        let group = DecodeError::Invalid("Partition.group");
        assert_eq!(refused(|map| map.partitions[2].group = GroupId(1)), group);
        assert_eq!(refused(|map| map.partitions[2].group = GroupId::DIRECTORY), group);
    }

    #[test]
    fn maps_with_unknown_duplicate_or_missing_replicas_are_rejected() {
        let replicas = DecodeError::Invalid("Partition.replicas");
        assert_eq!(refused(|map| map.partitions[2].replicas[1] = node(9)), replicas);
        assert_eq!(refused(|map| map.partitions[2].replicas[1] = node(1)), replicas);
        assert_eq!(refused(|map| map.partitions[2].replicas.clear()), replicas);
        assert_eq!(
            refused(|map| map.nodes[2].info.node = node(1)),
            DecodeError::Invalid("PartitionMap.nodes")
        );
    }

    #[test]
    fn maps_with_invalid_directory_degree_or_node_order_are_rejected() {
        let replicas = DecodeError::Invalid("Partition.replicas");
        assert_eq!(refused(|map| map.directory.replicas.clear()), replicas);
        assert_eq!(refused(|map| map.directory.replicas[1] = node(9)), replicas);
        let degree = DecodeError::Invalid("PartitionMap.degree");
        assert_eq!(refused(|map| map.degree = 0), degree);
        assert_eq!(refused(|map| map.degree = REPLICAS_LIMIT as u32 + 1), degree);
        assert_eq!(refused(|map| map.nodes.swap(0, 1)), DecodeError::Invalid("PartitionMap.nodes"));
    }

    #[test]
    fn nodes_and_groups_are_looked_up_by_id() {
        let map = map(4);
        assert_eq!(map.record(node(2)).map(|record| &*record.info.name), Some("n2"));
        assert_eq!(map.record(node(9)), None);
        assert_eq!(map.replicas_of(GroupId::DIRECTORY).map(<[_]>::len), Some(3));
        assert_eq!(map.replicas_of(GroupId(4)).map(<[_]>::len), Some(2));
        assert_eq!(map.replicas_of(GroupId(5)), None);
    }

    #[test]
    fn maps_exceeding_a_name_replica_node_or_partition_limit_are_rejected() {
        let name = |map: &mut PartitionMap| map.nodes[0].info.name = "n".repeat(NAME_LIMIT + 1);
        assert_eq!(refused(name), DecodeError::TooLong("NodeInfo.name"));
        let zone = |map: &mut PartitionMap| map.nodes[0].info.zone = "z".repeat(NAME_LIMIT + 1);
        assert_eq!(refused(zone), DecodeError::TooLong("NodeInfo.name"));
        let replicas =
            |map: &mut PartitionMap| map.partitions[0].replicas = vec![node(1); REPLICAS_LIMIT + 1];
        assert_eq!(refused(replicas), DecodeError::TooLong("Partition.replicas"));
        let nodes = |map: &mut PartitionMap| map.nodes = vec![map.nodes[0].clone(); NODES_LIMIT + 1];
        assert_eq!(refused(nodes), DecodeError::TooLong("PartitionMap.nodes"));
        let mut wide = map(GROUPS_LIMIT as u32);
        let last = wide.partitions[0].clone();
        wide.partitions.push(last);
        assert_eq!(wide.validate(), Err(DecodeError::TooLong("PartitionMap.partitions")));
    }
}
