//! The conditions that call for a split, as pure functions of the map and the load reports.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use haystack_wire::ids::{NodeId, Slot};
use haystack_wire::message::directory::{NodeInfo, Partition};
use haystack_wire::message::plan::Purpose;
use haystack_wire::message::splitting::{Distribution, OVERSIZED_MAX, Oversized, SplitReason};

use super::super::loads::{Loads, PartitionLoad};
use super::super::machine::Proposal;
use super::super::placement::Load;
use super::cut;
use crate::config::SplitLimits;
use crate::mutation::{Mutations, mutated};

/// Splits for load and balance stop at this many partitions per node.
const PER_NODE_MAX: usize = 4;
/// A split for load is refused if a larger share of the operations is in requests that would span both parts.
const SPANNING_MAX: f64 = 0.1;
/// The ratio of two nodes' fills that calls for a split. The balancer starts to move replicas at a lower ratio.
const FILL_RATIO_MAX: f64 = 1.18;

pub(super) type Split = (Proposal, SplitReason);

/// A partition with its latest report.
pub(super) struct Candidate<'a> {
    pub(super) partition: &'a Partition,
    pub(super) report: Option<(&'a PartitionLoad, &'a Distribution)>,
    /// Whether a split of the partition may start now.
    pub(super) is_ready: bool,
}

impl Candidate<'_> {
    fn bytes(&self) -> u64 {
        self.report.map_or(0, |(_, distribution)| distribution.record_bytes)
    }

    fn split(&self, at: Slot, reason: SplitReason) -> Option<Split> {
        let Partition { group, view, replicas, .. } = self.partition.clone();
        self.is_ready
            .then_some((Proposal { group, view, replicas, purpose: Purpose::Split, split: Some(at) }, reason))
    }
}

/// The state of the cluster on which splits are decided.
pub(super) struct Triggers<'a> {
    pub(super) partitions: Vec<Candidate<'a>>,
    /// The nodes that are up, sorted by ID.
    pub(super) nodes: Vec<&'a NodeInfo>,
    pub(super) degree: usize,
    pub(super) partition_size: Option<u64>,
    pub(super) loads: &'a Loads,
    pub(super) limits: &'a SplitLimits,
    pub(super) mutations: Mutations,
}

impl Triggers<'_> {
    /// Whether every partition has a report.
    pub(super) fn is_complete(&self) -> bool {
        self.partitions.iter().all(|part| part.report.is_some())
    }

    /// Whether new nodes should get partitions soon. A single new node may only be there to replace another one, so it
    /// counts only if the cluster has much data or load.
    pub(super) fn needs_new_nodes(&self) -> bool {
        self.nodes.len() > self.degree + 1
            || self.partitions.len() > 1
            || self.total_bytes() >= self.default_size() / 4
            || self.processor_percents().any(|percent| percent >= self.limits.idle_percent)
    }

    pub(super) fn by_watchers(&self) -> Option<Split> {
        self.partitions
            .iter()
            .find_map(|part| part.split(self.cut(part, &part.report?.1.watches, 0.5)?, SplitReason::Watchers))
    }

    /// The next split towards one partition per node, all of about equal weight.
    pub(super) fn by_nodes(&self) -> Option<Split> {
        let (is_by_bytes, pieces) = (self.is_by_bytes(), self.pieces());
        self.partitions.iter().zip(pieces).filter(|(_, pieces)| *pieces > 1).find_map(|(part, pieces)| {
            part.split(self.cut_for_pieces(part, pieces, is_by_bytes)?, SplitReason::Nodes)
        })
    }

    /// Splits the largest partition above the size limit. The cut anticipates the splits for new nodes.
    pub(super) fn by_size(&self) -> Option<Split> {
        let limit = self.size_limit();
        let mut large: Vec<_> =
            self.partitions.iter().zip(self.pieces()).filter(|(part, _)| part.bytes() > limit).collect();
        large.sort_by_key(|(part, _)| Reverse(part.bytes()));
        large.into_iter().find_map(|(part, pieces)| {
            part.split(self.cut_for_pieces(part, pieces.max(2), true)?, SplitReason::Size)
        })
    }

    /// Splits a partition that causes most of an overworked leader's load. Moving such a partition would only overload
    /// another node, whereas smaller partitions are left to the balancer.
    pub(super) fn by_load(&self, is_overworked: impl Fn(NodeId) -> bool) -> Option<Split> {
        if !self.has_room() || self.processor_percents().all(|percent| percent >= self.limits.idle_percent) {
            return None;
        }
        self.partitions.iter().find_map(|part| {
            let (load, distribution) = part.report.filter(|(load, _)| is_overworked(load.leader))?;
            let led = self
                .partitions
                .iter()
                .filter_map(|other| other.report)
                .filter(|(other, _)| other.leader == load.leader);
            let total = led.map(|(other, _)| other.operations).fold(0, u64::saturating_add);
            let slots: Vec<Slot> = distribution.requests.iter().map(|span| span.first).collect();
            let at = self.cut(part, &slots, 0.5).filter(|_| load.operations > total / 3 * 2)?;
            let keeps_requests_whole = cut::spanning(&distribution.requests, at) <= SPANNING_MAX;
            part.split(at, SplitReason::Load)
                .filter(|_| keeps_requests_whole || mutated!(self, SplitIgnoresSpans))
        })
    }

    /// Cuts off a piece that would even out two nodes, if no existing partition has a suitable size for that. Nodes
    /// between which failure domains allow no move cause no split.
    pub(super) fn by_balance(&self) -> Option<Split> {
        let count = self.nodes.len();
        let per_node = (self.total_bytes() / count.max(1) as u64).saturating_mul(self.degree as u64);
        if self.partitions.len() < count || !self.has_room() || per_node < self.data_min() / 2 {
            return None;
        }
        let capacity = |info: &&NodeInfo| Some(self.loads.node(info.node)?.memory_limit?.max(1) as f64);
        let capacities: Vec<f64> = self.nodes.iter().map(capacity).collect::<Option<_>>()?;
        let (mut fills, mut held) = (vec![0.0; count], vec![Vec::new(); count]);
        for part in &self.partitions {
            let place = |node| self.nodes.binary_search_by_key(node, |info| info.node).ok();
            let replicas: Vec<usize> = part.partition.replicas.iter().map(place).collect::<Option<_>>()?;
            let bytes = part.report?.0.bytes as f64;
            for at in &replicas {
                fills[*at] += bytes / capacities[*at];
                held[*at].push((part, bytes, replicas.clone()));
            }
        }
        let mut order: Vec<usize> = (0..count).collect();
        order.sort_by(|a, b| fills[*a].total_cmp(&fills[*b]));
        let pairs = order.iter().rev().flat_map(|from| order.iter().map(|to| (*from, *to)));
        pairs.filter(|(from, to)| fills[*from] > fills[*to] * FILL_RATIO_MAX).find_map(|(from, to)| {
            // Moving this many bytes would make the two fills equal.
            let wanted = (fills[from] - fills[to]) / (1.0 / capacities[from] + 1.0 / capacities[to]);
            let mut movable: Vec<_> = held[from]
                .iter()
                .filter(|(_, _, replicas)| Load::Replicas(&self.nodes).may_move(replicas, from, to))
                .collect();
            if movable.iter().map(|(_, bytes, _)| *bytes).filter(|bytes| *bytes <= wanted).sum::<f64>()
                >= wanted / 2.0
            {
                return None;
            }
            movable.sort_by(|a, b| a.1.total_cmp(&b.1));
            movable.into_iter().filter(|(_, bytes, _)| *bytes > wanted).find_map(|(part, bytes, _)| {
                let share = (wanted / bytes).clamp(cut::SHARE_MIN, 0.5);
                part.split(self.cut(part, &part.report?.1.records, share)?, SplitReason::Balance)
            })
        })
    }

    /// The partitions above the size limit that have no useful cut. The median of their sample is the dominant slot.
    pub(super) fn oversized(&self) -> Vec<Oversized> {
        let limit = self.size_limit();
        let found = self.partitions.iter().filter(|part| part.bytes() > limit).filter_map(|part| {
            let records = &part.report?.1.records;
            let slot = *records.get(records.len() / 2)?;
            self.cut(part, records, 0.5).is_none().then_some(Oversized { group: part.partition.group, slot })
        });
        found.take(OVERSIZED_MAX).collect()
    }

    /// Into how many pieces each partition must be divided to give one piece per node, with the heaviest piece as light
    /// as possible.
    fn pieces(&self) -> Vec<u64> {
        let mut pieces = vec![1; self.partitions.len()];
        if self.nodes.len() <= self.degree.max(pieces.len()) {
            return pieces;
        }
        let is_by_bytes = self.is_by_bytes();
        let weight = |at: usize| match &self.partitions[at] {
            part if is_by_bytes => part.bytes(),
            Candidate { partition, .. } => u64::from(partition.last.0 - partition.first.0) + 1,
        };
        let divisible = (0..pieces.len())
            .filter(|at| self.cut_for_pieces(&self.partitions[*at], 2, is_by_bytes).is_some());
        let mut heaviest: BinaryHeap<_> = divisible.map(|at| (weight(at), at)).collect();
        for _ in pieces.len()..self.nodes.len() {
            let Some((_, at)) = heaviest.pop() else { break };
            pieces[at] += 1;
            heaviest.push((weight(at) / pieces[at], at));
        }
        pieces
    }

    /// The first cut on the way to `pieces` equal parts. For nine pieces, it divides the weight four to five.
    fn cut_for_pieces(&self, part: &Candidate<'_>, pieces: u64, is_by_bytes: bool) -> Option<Slot> {
        let share = (pieces / 2) as f64 / pieces as f64;
        if is_by_bytes {
            self.cut(part, &part.report?.1.records, share)
        } else {
            cut::by_slots(part.partition.slots(), share)
        }
    }

    fn cut(&self, part: &Candidate<'_>, sample: &[Slot], share: f64) -> Option<Slot> {
        if mutated!(self, SplitsHotSlot) && !sample.is_empty() {
            return cut::by_slots(part.partition.slots(), share);
        }
        cut::by_sample(part.partition.slots(), sample, share)
    }

    /// Whether partitions are weighed by their bytes. With little data, the number of slots predicts sizes better.
    fn is_by_bytes(&self) -> bool {
        self.is_complete() && self.total_bytes() >= self.data_min()
    }

    fn data_min(&self) -> u64 {
        self.limits.data_min.min(self.default_size())
    }

    fn size_limit(&self) -> u64 {
        self.partition_size.unwrap_or_else(|| self.default_size())
    }

    /// The default `partition_size`: at most a quarter of the median memory limit. With the smallest limit instead, one
    /// misconfigured node could fragment the cluster for good. A node that has not reported counts as large.
    fn default_size(&self) -> u64 {
        let limit = |info: &&NodeInfo| {
            self.loads.node(info.node).and_then(|load| load.memory_limit).unwrap_or(u64::MAX)
        };
        let mut limits: Vec<u64> = self.nodes.iter().map(limit).collect();
        limits.sort_unstable();
        limits.get(limits.len() / 2).map_or(self.limits.size, |median| self.limits.size.min(median / 4))
    }

    fn total_bytes(&self) -> u64 {
        self.partitions.iter().map(Candidate::bytes).fold(0, u64::saturating_add)
    }

    fn processor_percents(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().filter_map(|info| self.loads.node(info.node)).map(|load| load.processor_percent)
    }

    const fn has_room(&self) -> bool {
        self.partitions.len() < PER_NODE_MAX * self.nodes.len()
    }
}
