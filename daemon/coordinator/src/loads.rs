//! The coordinator's table of load reports, on which it bases splits and balancing.
//!
//! The table is not replicated. A new coordinator starts with an empty one.
//! A missing entry may therefore postpone a split or a balancing move, but must never postpone a repair.
//!
//! A report has the node's memory limit, its processor use, and the partitions that it leads. Processor use is the share
//! of time in which the event loop works or is late for lack of a processor, as under a CPU quota.
//!
//! While `auto_split` is on, a report also has samples of the operations, bytes and watches by slot. A transaction or
//! script is sampled as its commit, with all its keys, because the reads that prepare it would look like independent
//! operations. The sample of bytes can miss a few very large values among many small ones.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::sorted::SortedMap;

/// How long a report stays in the table. A node repeats an unchanged report well within this time.
pub const FRESH_FOR: Duration = Duration::from_secs(150);

/// A node's capacity and use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The node's `memory_limit` in bytes, if it has one.
    pub memory_limit: Option<u64>,
    /// The processor use of the node's event loop, in percent of one core.
    pub processor_percent: u32,
    /// Whether a point-in-time backup is reading from the node.
    pub has_backup: bool,
}

/// A partition's size and traffic, as its leader reported them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionLoad {
    /// The node that sent the report.
    pub leader: NodeId,
    /// The slots that the figures cover.
    pub slots: SlotRange,
    /// The bytes that one replica counts against its node's memory limit.
    pub bytes: u64,
    /// Reads and writes per second.
    pub operations: u64,
}

/// The latest report on each node and partition, with the time of its arrival.
#[derive(Clone, Debug, Default)]
pub struct Loads {
    nodes: SortedMap<NodeId, (NodeLoad, Instant)>,
    partitions: SortedMap<GroupId, (PartitionLoad, Instant)>,
}

impl Loads {
    /// A node's figures, if they are fresh.
    pub fn node(&self, node: NodeId) -> Option<&NodeLoad> {
        self.nodes.get(&node).map(|(load, _)| load)
    }

    /// A partition's figures, if they are fresh. After a split, both parts have none until their leaders report again.
    pub fn partition(&self, group: GroupId) -> Option<&PartitionLoad> {
        self.partitions.get(&group).map(|(load, _)| load)
    }

    /// Whether a node that is up has reported a running backup, which a split or a move would force to start again.
    pub fn has_backup(&self, map: &PartitionMap) -> bool {
        let mut up = map.nodes.iter().filter(|record| record.state == NodeState::Up);
        up.any(|record| self.node(record.info.node).is_some_and(|load| load.has_backup))
    }

    /// Records a node's figures.
    pub fn set_node(&mut self, now: Instant, node: NodeId, load: NodeLoad) {
        self.nodes.insert(node, (load, now));
    }

    /// Records a partition's figures.
    pub fn set_partition(&mut self, now: Instant, group: GroupId, load: PartitionLoad) {
        self.partitions.insert(group, (load, now));
    }

    /// Drops the figures that are too old or do not match `map`. Call it before planning.
    pub fn refresh(&mut self, now: Instant, map: &PartitionMap) {
        let is_fresh = |at: Instant| now.saturating_since(at) < FRESH_FOR;
        let slots: SortedMap<GroupId, SlotRange> =
            map.partitions.iter().map(|partition| (partition.group, partition.slots())).collect();
        self.nodes.retain(|node, (_, at)| is_fresh(*at) && map.record(*node).is_some());
        self.partitions.retain(|group, (load, at)| is_fresh(*at) && slots.get(group) == Some(&load.slots));
    }
}
