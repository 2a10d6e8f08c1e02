//! Differences between partition maps, so that a node that is behind pulls only the rows that changed.
//!
//! Each node records the epoch at which it saw each row change. A sender that skipped epochs can miss a change that was
//! made and undone in between. The receiver therefore verifies a checksum of the resulting map, and fetches the whole
//! map on a mismatch.

use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{Epoch, GroupId, NodeId};
use haystack_wire::message::directory::{MapDelta, NODES_LIMIT, PartitionMap};
use haystack_wire::sorted::SortedMap;
use xxhash_rust::xxh3::xxh3_64;

/// When the rows of a node's current map last changed.
#[derive(Debug, Default)]
pub struct Changes {
    /// Changes up to this epoch are unknown.
    since: Epoch,
    /// The epoch of each node row's last change, including the node's removal.
    nodes: SortedMap<NodeId, Epoch>,
    partitions: SortedMap<GroupId, Epoch>,
}

impl Changes {
    /// Notes that `map` replaces `previous`.
    pub fn record(&mut self, previous: Option<&PartitionMap>, map: &PartitionMap) {
        if let Some(previous) =
            previous.filter(|old| (old.cluster, old.history) == (map.cluster, map.history))
        {
            let nodes = previous.nodes.iter().chain(&map.nodes).map(|record| record.info.node);
            let changed = nodes.filter(|node| previous.record(*node) != map.record(*node));
            self.nodes.extend(changed.map(|node| (node, map.epoch)));
            let changed =
                map.partitions.iter().filter(|part| previous.partition_of(part.first) != Some(part));
            self.partitions.extend(changed.map(|part| (part.group, map.epoch)));
            if self.nodes.len() <= NODES_LIMIT {
                return;
            }
        }
        *self = Self { since: map.epoch, ..Self::default() };
    }

    /// The changes to `map` since epoch `held`. `None` if they are not tracked that far back.
    pub fn delta(&self, map: &PartitionMap, held: Epoch) -> Option<MapDelta> {
        if held < self.since {
            return None;
        }
        let nodes = self.nodes.iter().filter(|(_, at)| **at > held).map(|(node, _)| *node);
        let is_changed = |group| self.partitions.get(group).is_some_and(|at| *at > held);
        Some(MapDelta {
            epoch: map.epoch,
            degree: map.degree,
            settings: map.settings,
            directory: map.directory.clone(),
            nodes: nodes.clone().filter_map(|node| map.record(node).cloned()).collect(),
            removed: nodes.filter(|node| map.record(*node).is_none()).collect(),
            partitions: map.partitions.iter().filter(|part| is_changed(&part.group)).cloned().collect(),
            checksum: xxh3_64(&encode_whole(map)),
        })
    }
}

/// Applies a delta to `base`. `None` if the result is invalid or fails the sender's checksum.
pub fn apply(base: &PartitionMap, delta: MapDelta) -> Option<PartitionMap> {
    let MapDelta { epoch, degree, settings, directory, nodes, removed, partitions, checksum } = delta;
    let mut nodes: SortedMap<_, _> =
        base.nodes.iter().cloned().chain(nodes).map(|it| (it.info.node, it)).collect();
    removed.iter().for_each(|node| drop(nodes.remove(node)));
    let partitions: SortedMap<_, _> =
        base.partitions.iter().cloned().chain(partitions).map(|part| (part.group, part)).collect();
    let nodes = nodes.into_values().collect();
    let partitions = partitions.into_values().collect();
    let mut map = PartitionMap { epoch, degree, settings, directory, nodes, partitions, ..*base };
    map.partitions.sort_by_key(|part| part.first);
    (map.validate().is_ok() && xxh3_64(&encode_whole(&map)) == checksum).then_some(map)
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::{HistoryId, Slot};
    use haystack_wire::message::directory::{NodeRecord, NodeState};

    use super::*;
    use crate::fixture::{founded, info};

    /// A map, and its successors after each edit.
    fn maps(edits: &[&dyn Fn(&mut PartitionMap)]) -> Vec<PartitionMap> {
        let mut maps = vec![founded().map().unwrap().clone()];
        for edit in edits {
            let mut map = maps.last().unwrap().clone();
            map.epoch.0 += 1;
            edit(&mut map);
            maps.push(map);
        }
        maps
    }

    fn having_seen<'a>(maps: impl IntoIterator<Item = &'a PartitionMap>) -> Changes {
        let mut changes = Changes::default();
        let mut previous = None;
        maps.into_iter().for_each(|map| changes.record(previous.replace(map), map));
        changes
    }

    fn split(map: &mut PartitionMap) {
        let mut half = map.partitions[0].clone();
        half.group = GroupId(9);
        half.first = Slot(8);
        map.partitions[0].last = Slot(7);
        map.partitions.insert(1, half);
    }

    #[test]
    fn delta_has_only_changed_rows_and_updates_any_earlier_map_to_the_latest() {
        let maps = maps(&[
            &|map| map.nodes.push(NodeRecord { info: info(4), state: NodeState::Joining }),
            &split,
            &|map| map.settings.pause_repairs = true,
            &|map| drop(map.nodes.pop()),
            &|map| map.partitions[3].replicas.reverse(),
        ]);
        let changes = having_seen(&maps);
        let latest = maps.last().unwrap();
        let rows = maps.iter().map(|held| {
            let delta = changes.delta(latest, held.epoch).unwrap();
            assert_eq!(apply(held, delta.clone()).as_ref(), Some(latest));
            delta.nodes.len() + delta.removed.len() + delta.partitions.len()
        });
        assert_eq!(rows.collect::<Vec<_>>(), [4, 4, 2, 2, 1, 0]);
        assert_eq!(changes.delta(latest, Epoch(0)), None);
    }

    #[test]
    fn delta_fails_checksum_if_its_sender_missed_a_change_that_the_receiver_has() {
        let maps = maps(&[&|map| map.nodes[0].state = NodeState::Suspect, &|map| {
            map.nodes[0].state = NodeState::Up
        }]);
        let delta = having_seen([&maps[0], &maps[2]]).delta(&maps[2], maps[1].epoch).unwrap();
        assert_eq!(apply(&maps[1], delta), None);
    }

    #[test]
    fn change_tracking_resets_after_recovery_and_stays_bounded_under_node_churn() {
        let recovered = maps(&[&|map| map.history = HistoryId(2)]);
        assert_eq!(having_seen(&recovered).delta(&recovered[1], recovered[0].epoch), None);
        let replace = |map: &mut PartitionMap| {
            let node = NodeId((u128::MAX - u128::from(map.epoch.0)).to_be_bytes());
            map.nodes[2].info.node = node;
        };
        let churned = maps(&[&replace as &dyn Fn(&mut PartitionMap); 2 * NODES_LIMIT]);
        assert!(having_seen(&churned).nodes.len() <= NODES_LIMIT);
    }
}
