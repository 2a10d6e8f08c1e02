//! Checks that no eviction frees much more than some node has needed.
//!
//! A leader acts on late reports, and its entry applies later still. By then a delete or a higher limit may have made the
//! eviction needless, which is no fault. So the checker follows each node's *surplus*: its usage above the part of its limit
//! that caches may always keep. Only evictions lower the surplus, and each needs some on a node of its partition.
//!
//! A node that is cut off cannot report a higher limit. Until it is marked down, its leaders rightly keep to the old one.
//!
//! Random seeds test this check with the mutation `EvictionIgnoresGoal`.

use std::collections::{BTreeMap, BTreeSet};

use haystack_core::node::Node;
use haystack_wire::ids::{GroupId, LogIndex, NodeId};

use crate::check::model::Eviction;
use crate::check::{Check, ensure};
use crate::history::Op;

/// Caches keep at least the limit divided by this. Concurrent writes may ask for a third of it.
const KEPT_DIVISOR: u64 = 2;
/// A write may ask for this many times its size: admission rounds up, and a watch's history holds a second copy.
const WRITE_FACTOR: u64 = 4;

#[derive(Debug, Default)]
struct Holder {
    limit: u64,
    surplus: Option<i64>,
    /// The partitions that the node has, by its own knowledge.
    own: BTreeSet<GroupId>,
    /// Every partition that it has ever had.
    past: BTreeSet<GroupId>,
}

/// A partition, as its most advanced replica shows it.
#[derive(Debug, Default)]
struct Partition {
    applied: LogIndex,
    bytes: u64,
    /// According to its leader, which alone knows the learners.
    holders: Vec<NodeId>,
}

#[derive(Debug, Default)]
pub(crate) struct EvictionChecker {
    holders: BTreeMap<NodeId, Holder>,
    partitions: BTreeMap<GroupId, Partition>,
    /// The length of the longest write.
    longest_write: u64,
    /// The number of operations in the history that are noted.
    noted: usize,
    /// The number of evictions that are checked.
    checked: usize,
}

impl EvictionChecker {
    /// Notes a log entry. A schedule announces an unusually long write itself, since room is made before that is logged.
    pub(crate) fn note_write(&mut self, len: u64) {
        self.longest_write = self.longest_write.max(len);
    }

    /// Notes the plain writes that clients have begun, which may wait for room before they are logged.
    pub(crate) fn note_history(&mut self, ops: &[Op]) {
        let new = &ops[std::mem::replace(&mut self.noted, ops.len())..];
        new.iter().for_each(|op| self.note_write(op.length as u64));
    }

    /// Checks the evictions that a node has been the first to apply, at the end of its loop iteration.
    pub(crate) fn check(&mut self, node: &Node, all: &[Eviction]) -> Check {
        let new = &all[std::mem::replace(&mut self.checked, all.len())..];
        for eviction in new {
            let holders = self.holders.values_mut().filter(|holder| holder.past.contains(&eviction.group));
            let bytes = eviction.key.len() + eviction.value.len();
            holders.flat_map(|holder| &mut holder.surplus).for_each(|surplus| *surplus -= bytes as i64);
        }
        self.observe(node);
        let tolerance = (WRITE_FACTOR * self.longest_write) as i64;
        // A key goes whole, however little was needed. It may have been written by several entries.
        let largest = new.iter().map(|eviction| eviction.value.len()).max().unwrap_or(0) as i64;
        for Eviction { group, key, .. } in new {
            let holders = self.holders.values().filter(|holder| holder.past.contains(group));
            let surplus = holders.filter_map(|holder| holder.surplus).max().unwrap_or(0);
            ensure!(
                surplus + tolerance.max(largest) >= 0,
                Memory,
                "{key:?} was evicted needlessly: all nodes of group {group} are at least {} bytes below half their limits",
                -surplus
            );
        }
        Ok(())
    }

    fn observe(&mut self, node: &Node) {
        let holder = self.holders.entry(node.id()).or_default();
        holder.limit = node.cache_limit();
        holder.own = node.groups().map(|group| group.id()).collect();
        for group in node.groups().filter(|group| !group.is_emptied()) {
            let partition = self.partitions.entry(group.id()).or_default();
            if group.broadcast().applied() >= partition.applied {
                partition.applied = group.broadcast().applied();
                partition.bytes = group.stored_bytes();
            }
            if group.leads() {
                partition.holders = group.holders().collect();
                // A node is observed only once it has the rules, but its leaders may evict for it before that.
                for id in group.holders() {
                    if let Some(limit) = node.reported_cache_limit(id) {
                        self.holders.entry(id).or_insert_with(|| Holder { limit, ..Holder::default() });
                    }
                }
            }
        }
        for (id, holder) in &mut self.holders {
            let held = self
                .partitions
                .iter()
                .filter(|(group, it)| it.holders.contains(id) || holder.own.contains(group));
            let used: u64 = held.clone().map(|(_, partition)| partition.bytes).sum();
            holder.past.extend(held.map(|(group, _)| *group));
            let is_led = node.groups().any(|group| group.leads() && group.holders().any(|it| it == *id));
            let reported = node.reported_cache_limit(*id).filter(|_| is_led);
            let limit = reported.map_or(holder.limit, |reported| reported.min(holder.limit));
            holder.surplus = holder.surplus.max(Some(used as i64 - (limit / KEPT_DIVISOR) as i64));
        }
    }
}
