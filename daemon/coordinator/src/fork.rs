//! The first map of a fork: a cluster that is bootstrapped from copies of another cluster's disks
//! (daemon/core/src/node/control/cluster/fork.rs).
//!
//! Every partition starts as lost, with a placeholder as its only replica. The placeholder identifies the initial
//! member with the best copy, which then recovers the partition. Recording the choice in the map makes it final.
//! Otherwise a member that restarts with an outdated map, and receives fewer inventories, could choose a different
//! copy.

use std::collections::BTreeSet;

use haystack_wire::history::covering;
use haystack_wire::ids::{GroupId, NodeId, Slot, ViewId};
use haystack_wire::message::copies::Inventory;
use haystack_wire::message::directory::{
    BootstrapProposal, NodeInfo, NodeRecord, NodeState, Partition, PartitionMap,
};
use haystack_wire::slot::SLOTS;
use haystack_wire::sorted::{SortedMap, SortedSet};

use crate::placement::bootstrap_map;

/// The inventories of the initial members.
pub type Inventories = SortedMap<NodeId, Inventory>;

const PLACEHOLDER_PREFIX: [u8; 4] = *b"fork";
/// The view number of a partition that is not loaded yet. It is not 0, because nodes start a partition in view 0 as
/// empty.
const UNLOADED_VIEW: ViewId = ViewId(1);

/// The placeholder replica ID for a partition that `source` has yet to load.
pub fn placeholder(mut source: NodeId) -> NodeId {
    source.0[..PLACEHOLDER_PREFIX.len()].copy_from_slice(&PLACEHOLDER_PREFIX);
    source
}

/// The partitions that no member has loaded yet.
pub fn unloaded(map: &PartitionMap) -> impl Iterator<Item = &Partition> {
    let is_placeholder = |node: &NodeId| placeholder(*node) == *node;
    map.partitions
        .iter()
        .filter(move |part| part.view == UNLOADED_VIEW && part.replicas.iter().all(is_placeholder))
}

/// The fork's first map. Its partitions reflect every split that is recorded in any of the copied disks.
pub fn first_map(list: &BootstrapProposal, inventories: &Inventories) -> PartitionMap {
    let replicas = || inventories.values().flat_map(|inventory| &inventory.replicas);
    let history = inventories.values().map(|inventory| inventory.floor).reduce(covering).unwrap_or_default();
    let cuts = replicas().flat_map(|replica| [replica.slots.first.0, replica.slots.last.0.saturating_add(1)]);
    let cuts: BTreeSet<u16> = cuts.chain([0, SLOTS]).collect();
    let mut last_group = replicas().map(|replica| replica.group.0).max().unwrap_or(0);
    let partitions = cuts.iter().zip(cuts.iter().skip(1)).map(|(first, end)| {
        // Identify the group by its first slot, which splits never change.
        let known =
            replicas().filter(|replica| replica.slots.first.0 == *first).map(|replica| replica.group).max();
        let group = known.unwrap_or_else(|| {
            last_group = last_group.saturating_add(1);
            GroupId(last_group)
        });
        let first = Slot(*first);
        let last = Slot(end - 1);
        let partition = Partition { group, history, view: UNLOADED_VIEW, first, last, replicas: Vec::new() };
        let source = source_of(&partition, inventories).unwrap_or(NodeId::new([0; 16], true));
        Partition { replicas: vec![placeholder(source)], ..partition }
    });
    let mut map = PartitionMap { partitions: partitions.collect(), ..bootstrap_map(list) };
    let placeholders: SortedSet<NodeId> =
        map.partitions.iter().map(|partition| partition.replicas[0]).collect();
    map.nodes.extend(placeholders.into_iter().map(|node| NodeRecord {
        info: NodeInfo::new(node, "original-cluster", NodeInfo::UNLOCATED),
        state: NodeState::Gone,
    }));
    map.nodes.sort_unstable_by_key(|record| record.info.node);
    map
}

/// Whether the copied disks include a majority of a partition's voters. Only then is the best copy guaranteed to be up
/// to date.
pub fn has_majority(partition: &Partition, inventories: &Inventories) -> bool {
    let replicas = inventories.values().flat_map(|inventory| &inventory.replicas);
    let intact: Vec<_> =
        replicas.filter(|replica| replica.voters > 0 && replica.rank_for(partition).is_some()).collect();
    intact.iter().map(|replica| replica.voters as usize).max().is_some_and(|voters| 2 * intact.len() > voters)
}

/// The member with the best copy of a partition, which will load it. Ties are broken by group ID, to spread the work.
fn source_of(partition: &Partition, inventories: &Inventories) -> Option<NodeId> {
    let rank = |inventory: &Inventory| {
        inventory.replicas.iter().filter_map(|replica| replica.rank_for(partition)).max()
    };
    let best = inventories.values().filter_map(rank).max()?;
    let holders: Vec<NodeId> = inventories
        .iter()
        .filter(|(_, inventory)| rank(inventory) == Some(best))
        .map(|(node, _)| *node)
        .collect();
    Some(holders[partition.group.0 as usize % holders.len()])
}
