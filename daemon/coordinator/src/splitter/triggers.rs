//! The conditions that call for a split, as pure functions of the map and the load reports.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use haystack_instrument::mutation::{Mutations, mutate, mutated};
use haystack_wire::ids::{GroupId, NodeId, Slot};
use haystack_wire::message::directory::{NodeInfo, Partition};
use haystack_wire::message::plan::Purpose;
use haystack_wire::message::splitting::{Distribution, OVERSIZED_MAX, Oversized, SplitReason};
use haystack_wire::sorted::SortedMap;

use super::cut;
use crate::limits::{Busy, SplitLimits};
use crate::loads::{Loads, PartitionLoad};
use crate::machine::Proposal;
use crate::placement::Load;
use crate::zones::Quota;

/// Splits for load and balance stop at this many partitions per node.
const PER_NODE_MAX: usize = 4;
/// The ratio of two nodes' fills that calls for a split. The balancer starts to move replicas at a lower ratio.
const FILL_RATIO_MAX: f64 = 1.18;

pub(super) type Split = (Proposal, SplitReason);

/// A partition with its latest report.
pub(super) struct Candidate<'a> {
    pub(super) partition: &'a Partition,
    pub(super) report: Option<(&'a PartitionLoad, &'a Distribution)>,
    /// Whether the partition may be split once its replicas are available.
    pub(super) is_eligible: bool,
    /// Whether all replicas respond, and none of their nodes prepares another split.
    pub(super) is_available: bool,
    /// Whether a replica is on a draining node.
    pub(super) is_draining: bool,
}

impl Candidate<'_> {
    fn bytes(&self) -> u64 {
        self.report.map_or(0, |(_, distribution)| distribution.record_bytes)
    }

    /// A split would delay a drain, so it waits for the drain.
    fn split(&self, at: Slot, reason: SplitReason) -> Option<Split> {
        self.split_even_if_draining(at, reason).filter(|_| !self.is_draining)
    }

    fn split_even_if_draining(&self, at: Slot, reason: SplitReason) -> Option<Split> {
        let Partition { group, view, replicas, .. } = self.partition.clone();
        (self.is_eligible && self.is_available)
            .then_some((Proposal { group, view, replicas, purpose: Purpose::Split, split: Some(at) }, reason))
    }
}

/// The state of the cluster on which splits are decided.
pub(super) struct Triggers<'a> {
    pub(super) partitions: Vec<Candidate<'a>>,
    /// The nodes that are up, sorted by ID.
    pub(super) nodes: Vec<&'a NodeInfo>,
    /// Whether no node has come, gone or drained for [`SplitLimits::stable_for`].
    pub(super) is_stable: bool,
    pub(super) degree: usize,
    pub(super) quota: Quota<'a>,
    pub(super) partition_size: Option<u64>,
    pub(super) loads: &'a Loads,
    pub(super) limits: &'a SplitLimits,
    pub(super) mutations: Mutations,
}

impl Triggers<'_> {
    pub(super) fn by_watchers(&self) -> Option<Split> {
        self.partitions
            .iter()
            .find_map(|part| part.split(self.cut(part, &part.report?.1.watches, 0.5)?, SplitReason::Watchers))
    }

    /// Halves the largest partition above the size limit whose split gains something.
    pub(super) fn by_size(&self) -> Option<Split> {
        let limit = self.size_limit();
        let mut large: Vec<_> = self.partitions.iter().filter(|part| part.bytes() > limit).collect();
        large.sort_by_key(|part| Reverse(part.bytes()));
        large.into_iter().find_map(|part| {
            let at = self.cut(part, &part.report?.1.records, 0.5)?;
            let split = part.split_even_if_draining(at, SplitReason::Size)?;
            let is_worthwhile = || self.is_size_binding(part) || self.may_cut_for_room(part, &[at]);
            (!part.is_draining && is_worthwhile() || self.fits_only_in_pieces(part)).then_some(split)
        })
    }

    /// Gives a large slot a partition of its own, so that its neighbours can leave the nodes that it fills. One full
    /// replica stops a partition's writes, so this helps only if there are nodes for two separate sets of replicas.
    pub(super) fn by_dominant_slot(&self) -> Option<Split> {
        if self.nodes.len() < 2 * self.degree || mutated!(self, DominantSlotKeepsNeighbours) {
            return None;
        }
        let limit = self.spread_size();
        self.partitions.iter().filter(|part| part.bytes() > limit).find_map(|part| {
            let records = &part.report?.1.records;
            let is_large = |run: &&[Slot]| part.bytes() / records.len() as u64 * run.len() as u64 > limit;
            let slot = *records.chunk_by(Slot::eq).find(is_large)?.first()?;
            let cuts = [slot, Slot(slot.0 + 1)];
            let at = cuts.into_iter().find(|at| cut::divides(part.partition.slots(), *at))?;
            part.split(at, SplitReason::Size).filter(|_| self.may_cut_for_room(part, &cuts))
        })
    }

    /// When a leader in this cluster needs relief.
    pub(super) const fn busy(&self) -> Busy {
        if self.nodes.len() > self.degree { self.limits.busy } else { self.limits.saturated }
    }

    /// The cuts that would relieve busy leaders now. They divide a partition into pieces of one node's share of all
    /// operations. Moving a larger partition would only overload another node, and smaller ones are left to the balancer.
    pub(super) fn cuts_for_load(&self) -> SortedMap<GroupId, Vec<Slot>> {
        let percent = |node| self.loads.node(node).map(|load| load.processor_percent);
        let has_idle_node = self
            .nodes
            .iter()
            .filter_map(|info| percent(info.node))
            .any(|used| used < self.limits.idle_percent);
        let total: Option<f64> =
            self.partitions.iter().map(|part| Some(part.report?.0.operations as f64)).sum();
        let Some(total) = total.filter(|_| has_idle_node) else { return SortedMap::new() };
        let mut room = self.room();
        // An overloaded replica is often suspected for a moment. That delays the split, but is no sign of relief.
        let relief = self.partitions.iter().filter(|part| part.is_eligible).filter_map(|part| {
            let (load, distribution) = part.report?;
            // Overload can make the replicas lead in turns, so that the latest leader has been idle for most of its period.
            let relieved = |node: &&NodeId| **node == load.leader || self.nodes.len() > self.degree;
            let busiest =
                part.partition.replicas.iter().filter(relieved).filter_map(|node| percent(*node)).max()?;
            if busiest < self.busy().percent || load.operations < self.limits.operations_min {
                return None;
            }
            let pieces = (load.operations as f64 / total * self.nodes.len() as f64).round() as usize;
            let sample: Vec<Slot> = distribution.requests.iter().map(|span| span.first).collect();
            let cuts = cut::into_pieces(load.slots, &sample, pieces.min(room + 1), |cuts| {
                self.keeps_requests_whole(part, cuts)
            });
            room -= cuts.len();
            (!cuts.is_empty()).then_some((part.partition.group, cuts))
        });
        relief.collect()
    }

    /// The next of the chosen `cuts`. Starting in the middle passes each record through the fewest splits.
    pub(super) fn by_load(&self, cuts: &BTreeSet<Slot>) -> Option<Split> {
        self.partitions.iter().find_map(|part| {
            let within: Vec<Slot> = cuts.range(part.partition.first..=part.partition.last).copied().collect();
            part.split(*within.get(within.len() / 2)?, SplitReason::Load)
        })
    }

    /// Cuts off a piece that would even out two nodes, if no existing partition has a suitable size for that. Nodes
    /// between which failure domains allow no move cause no split.
    pub(super) fn by_balance(&self) -> Option<Split> {
        let count = self.nodes.len();
        let per_node = (self.total_bytes() / count.max(1) as u64).saturating_mul(self.degree as u64);
        let data_min = self.limits.data_min.min(self.default_size() / 2);
        if self.total_bytes() <= self.spread_size() || self.room() == 0 || per_node < data_min {
            return None;
        }
        let capacity = |info: &&NodeInfo| Some(self.loads.node(info.node)?.memory_limit?.max(1) as f64);
        let capacities: Vec<f64> = self.nodes.iter().map(capacity).collect::<Option<_>>()?;
        let mut fills = vec![0.0; count];
        let mut held = vec![Vec::new(); count];
        for part in &self.partitions {
            let replicas = self.places(part)?;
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
                .filter(|(_, _, replicas)| {
                    Load::Replicas(&self.nodes, self.quota).may_move(replicas, from, to)
                })
                .collect();
            if movable.iter().map(|(_, bytes, _)| *bytes).filter(|bytes| *bytes <= wanted).sum::<f64>()
                >= wanted / 2.0
            {
                return None;
            }
            movable.sort_by(|a, b| a.1.total_cmp(&b.1));
            movable.into_iter().filter(|(_, bytes, _)| *bytes > wanted).find_map(|(part, bytes, _)| {
                let share = (wanted / bytes).clamp(cut::SHARE_MIN, 0.5);
                let at = self.cut(part, &part.report?.1.records, share)?;
                part.split(at, SplitReason::Balance).filter(|_| self.may_cut_for_room(part, &[at]))
            })
        })
    }

    /// The partitions above the size limit that have no useful cut, although a split would gain something. The median of
    /// their sample is the dominant slot.
    pub(super) fn oversized(&self) -> Vec<Oversized> {
        let limit = self.size_limit();
        let found = self.partitions.iter().filter(|part| part.bytes() > limit).filter_map(|part| {
            let records = &part.report?.1.records;
            let slot = *records.get(records.len() / 2)?;
            let is_stuck = self.cut(part, records, 0.5).is_none()
                && (self.is_size_binding(part) || self.can_spread(part));
            is_stuck.then_some(Oversized { group: part.partition.group, slot })
        });
        found.take(OVERSIZED_MAX).collect()
    }

    fn keeps_requests_whole(&self, part: &Candidate<'_>, cuts: &[Slot]) -> bool {
        part.report.is_some_and(|(_, distribution)| cut::keeps_whole(&distribution.requests, cuts))
            || mutated!(self, SplitIgnoresSpans)
    }

    /// Whether cuts that only serve to move data are worth it. They may slow requests down only once memory gets short.
    fn may_cut_for_room(&self, part: &Candidate<'_>, cuts: &[Slot]) -> bool {
        let is_half_full = |node: &NodeId| self.held_bytes(*node) > self.memory_limit(*node) / 2;
        self.can_spread(part)
            && (self.keeps_requests_whole(part, cuts) || part.partition.replicas.iter().any(is_half_full))
    }

    /// Whether the size limit applies to a partition even if none of its data can move.
    fn is_size_binding(&self, part: &Candidate<'_>) -> bool {
        self.partition_size.is_some()
            || part.partition.replicas.iter().any(|node| self.held_bytes(*node) > self.limits.unsplit_max)
    }

    /// Whether moving pieces of a partition to other nodes would let it grow further. One full replica stops its writes,
    /// so each of its smallest nodes must be able to hand a piece over without harming the separation of replicas.
    fn can_spread(&self, part: &Candidate<'_>) -> bool {
        // A single extra node may have joined in order to replace another, after which nothing could move again.
        if self.nodes.len() == self.degree + 1 && !self.is_stable {
            return false;
        }
        let limit = |at: &usize| Some(self.loads.node(self.nodes[*at].node)?.memory_limit? as f64);
        let Some(replicas) = self.places(part) else { return false };
        let Some(limits) = replicas.iter().map(limit).collect::<Option<Vec<f64>>>() else { return false };
        let smallest = limits.iter().copied().fold(f64::INFINITY, f64::min);
        let may_leave = |from| {
            (0..self.nodes.len())
                .any(|to| Load::Replicas(&self.nodes, self.quota).may_move(&replicas, from, to))
        };
        replicas.iter().zip(limits).all(|(at, limit)| limit > smallest * FILL_RATIO_MAX || may_leave(*at))
    }

    /// Whether the other nodes have room for a replica of the partition together, but none has alone. Neither a drain
    /// nor a repair could then replace a replica, which outweighs the cost of slower requests.
    fn fits_only_in_pieces(&self, part: &Candidate<'_>) -> bool {
        let others = self.nodes.iter().filter(|info| !part.partition.replicas.contains(&info.node));
        let mut free =
            others.map(|info| self.memory_limit(info.node).saturating_sub(self.held_bytes(info.node)));
        // The reports' samples leave out sessions and watches, but a copy needs room for those too.
        let bytes = part.report.map_or(0, |(load, _)| load.bytes);
        let total = free.try_fold(0, |sum: u64, free| (free < bytes).then(|| sum.saturating_add(free)));
        total.is_some_and(|total| total > bytes)
    }

    /// A partition's replicas as indexes into the nodes. `None` unless all of them are up.
    fn places(&self, part: &Candidate<'_>) -> Option<Vec<usize>> {
        let place = |node| self.nodes.binary_search_by_key(node, |info| info.node).ok();
        part.partition.replicas.iter().map(place).collect()
    }

    fn held_bytes(&self, node: NodeId) -> u64 {
        let held = self.partitions.iter().filter(|part| part.partition.replicas.contains(&node));
        held.map(Candidate::bytes).fold(0, u64::saturating_add)
    }

    fn cut(&self, part: &Candidate<'_>, sample: &[Slot], share: f64) -> Option<Slot> {
        let slots = part.partition.slots();
        mutate!(self, SplitsHotSlot if !sample.is_empty() => return cut::by_slots(slots, share));
        cut::by_sample(slots, sample, share)
    }

    /// The bytes above which data is worth spreading over more nodes, even if `partition_size` is more than a node holds.
    fn spread_size(&self) -> u64 {
        self.size_limit().min(self.median_memory_limit() / 2)
    }

    fn size_limit(&self) -> u64 {
        self.partition_size.unwrap_or_else(|| self.default_size())
    }

    /// The default `partition_size`.
    fn default_size(&self) -> u64 {
        self.limits.size.min(self.median_memory_limit() / 4)
    }

    /// With the smallest limit instead of the median, one misconfigured node could fragment the cluster for good.
    fn median_memory_limit(&self) -> u64 {
        let mut limits: Vec<u64> = self.nodes.iter().map(|info| self.memory_limit(info.node)).collect();
        limits.sort_unstable();
        limits.get(limits.len() / 2).copied().unwrap_or(u64::MAX)
    }

    /// A node that has not reported counts as large.
    fn memory_limit(&self, node: NodeId) -> u64 {
        self.loads.node(node).and_then(|load| load.memory_limit).unwrap_or(u64::MAX)
    }

    fn total_bytes(&self) -> u64 {
        self.partitions.iter().map(Candidate::bytes).fold(0, u64::saturating_add)
    }

    /// How many more splits for load and balance are allowed.
    const fn room(&self) -> usize {
        (PER_NODE_MAX * self.nodes.len()).saturating_sub(self.partitions.len())
    }
}
