//! Consecutive commands of a pipeline, and how many of them run as one unit.
//!
//! A connection has one unit in flight, so no retry can reorder its commands. A longer unit saves round trips.

use std::collections::{BTreeSet, VecDeque};

use haystack_wire::ids::GroupId;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::slot::slot_of;

use crate::commands::op::{Op, Plan};

/// A run of pipelined commands stops growing at these key and byte limits.
const KEYS_MAX: usize = 1000;
const BYTES_MAX: usize = 512 << 10;
/// The fewest reads worth combining across partitions, since such a unit takes two read rounds.
const SPANNING_READS_MIN: usize = 3;

/// How the rest of a run is divided into units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Division {
    #[default]
    Undecided,
    ByPartition,
    ByCommand,
}

/// The work budget of a unit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget {
    /// The most partitions per unit. A transaction locks them one by one, and must end well within the timeout.
    pub(super) partitions: usize,
    /// Whether the gateway has time to read every key twice.
    pub(super) is_idle: bool,
}

#[derive(Debug, Default)]
pub(super) struct Run {
    ops: VecDeque<Op>,
    keys: usize,
    bytes: usize,
    division: Division,
}

impl Run {
    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.ops.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_room(&self) -> bool {
        self.keys < KEYS_MAX && self.bytes < BYTES_MAX && self.ops.back().is_none_or(Self::may_share)
    }

    pub(super) fn may_share(op: &Op) -> bool {
        op.plan() == Plan::Unconditional
    }

    pub(super) fn push(&mut self, op: Op, bytes: usize) {
        op.for_each_key(|_, _| self.keys += 1);
        self.bytes += bytes;
        self.ops.push_back(op);
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Removes commands that have been answered.
    pub(super) fn remove(&mut self, count: usize) {
        self.ops.drain(..count.min(self.ops.len()));
        if self.ops.is_empty() {
            (self.keys, self.bytes, self.division) = (0, 0, Division::Undecided);
            self.ops.shrink_to(1);
        }
    }

    /// Uses smaller units after a refusal, which a single command may have caused.
    pub(super) const fn divide(&mut self) {
        self.division = Division::ByCommand;
    }

    /// The commands of the next unit.
    pub(super) fn next_unit(
        &mut self,
        map: Option<&PartitionMap>,
        budget: Budget,
    ) -> impl Iterator<Item = &Op> {
        let count = match map {
            Some(map) if self.ops.len() > 1 && self.division != Division::ByCommand => {
                self.unit_len(map, budget)
            }
            _ => 1,
        };
        self.ops.iter().take(count)
    }

    fn unit_len(&mut self, map: &PartitionMap, budget: Budget) -> usize {
        let mut partitions: BTreeSet<Option<GroupId>> = BTreeSet::new();
        let mut add = |op: &Op| {
            op.for_each_key(|key, _| partitions.extend([map.group_of(slot_of(key))]));
            partitions.len()
        };
        if self.division == Division::ByPartition {
            return self.ops.iter().take_while(|op| add(op) == 1).count().max(1);
        }
        let (len, partitions) = (self.ops.len(), self.ops.iter().map(add).last().unwrap_or(0));
        let only_reads = !self.ops.iter().any(Op::writes);
        // A transaction costs two log entries per partition.
        let is_cheaper = len >= 2 * partitions && (only_reads || partitions <= budget.partitions);
        if is_cheaper || only_reads && budget.is_idle && len >= SPANNING_READS_MIN {
            return len;
        }
        self.division = Division::ByPartition;
        self.unit_len(map, budget)
    }
}
