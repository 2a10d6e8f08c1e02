//! Derives the weights that placement evens out from the load reports.
//!
//! A small or idle cluster is balanced by the number of replicas and leaders on each node. A
//! cluster with enough data balances its replicas by bytes, relative to each node's `memory_limit`. A cluster that has
//! been busy for a minute balances its leaders by their median traffic.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::sorted::SortedMap;

use crate::loads::Loads;

/// Replicas are weighed by bytes once the average node holds this much.
const BYTES_FROM: u64 = 32 << 20;
/// Replicas are also weighed by bytes once the average node holds the smallest memory limit divided by this number.
const LIMIT_DIVISOR: u64 = 16;
/// A partition weighs at least the mean divided by this number, so that empty and idle partitions are spread too.
const FLOOR_DIVISOR: u64 = 16;
/// The cluster counts as busy from this many operations per second.
const BUSY_FROM: u64 = 1_000;
/// How often the traffic is sampled.
const SAMPLE_PERIOD: Duration = Duration::from_secs(5);
/// Leaders are weighed by traffic after this many consecutive samples of a busy cluster.
const SAMPLES: usize = 12;
/// The relative changes of a node's fill and of its leaders' load that count as noise.
const FILL_DRIFT: f64 = 0.02;
const LOAD_DRIFT: f64 = 0.1;

/// The weights of partitions and the capacities of nodes. The default value balances counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Weights {
    /// Each partition's size. Empty while replicas are balanced by count.
    pub(super) bytes: SortedMap<GroupId, u64>,
    /// Each node's memory limit. Empty while replicas are balanced by count.
    pub(super) limits: SortedMap<NodeId, u64>,
    /// Each partition's operations per second. Empty while leaders are balanced by count.
    pub(super) operations: SortedMap<GroupId, u64>,
}

/// Each node's fill, and its share of the leaders' load.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage(SortedMap<NodeId, (f64, f64)>);

impl Usage {
    pub(super) fn new(map: &PartitionMap, weights: &Weights) -> Self {
        let or_one = |figure: Option<&u64>| figure.copied().unwrap_or(1) as f64;
        let traffic: f64 =
            map.partitions.iter().map(|part| or_one(weights.operations.get(&part.group))).sum();
        let mut usage = Self::default();
        for partition in &map.partitions {
            for (place, node) in partition.replicas.iter().enumerate() {
                let (fill, share) = usage.0.entry(*node).or_default();
                *fill += or_one(weights.bytes.get(&partition.group)) / or_one(weights.limits.get(node));
                if place == 0 {
                    *share += or_one(weights.operations.get(&partition.group)) / traffic;
                }
            }
        }
        usage
    }

    /// Whether any node has changed by more than noise since `before`.
    pub(super) fn has_drifted(&self, before: &Self) -> bool {
        self.0.iter().any(|(node, (fill, share))| {
            let (old_fill, old_share) = before.0.get(node).copied().unwrap_or_default();
            (fill - old_fill).abs() > FILL_DRIFT * old_fill
                || (share - old_share).abs() > LOAD_DRIFT * old_share
        })
    }
}

/// The coordinator's memory of past reports.
#[derive(Debug, Default)]
pub(super) struct Estimator {
    /// Whether there is enough data to weigh replicas by bytes. `None` until the reports have answered that.
    has_much_data: Option<bool>,
    limits: SortedMap<NodeId, u64>,
    partitions: SortedMap<GroupId, Figures>,
    next_sample: Instant,
    /// The number of consecutive samples in which the cluster was busy.
    busy_samples: usize,
}

/// What is known about a partition since its last split.
#[derive(Debug)]
struct Figures {
    slots: SlotRange,
    bytes: u64,
    /// The latest samples of the operations per second.
    samples: VecDeque<u64>,
    /// The median sample when the cluster was last busy. It outlasts the traffic, so that a pause moves no leader.
    operations: Option<u64>,
}

impl Estimator {
    /// Takes in the current reports, and returns the weights. A missing figure keeps its last value, or else is
    /// estimated as the mean of the others.
    pub(super) fn update(&mut self, now: Instant, map: &PartitionMap, loads: &Loads) -> Weights {
        self.remember(map, loads);
        self.choose_measure(map);
        if now >= self.next_sample {
            self.next_sample = now + SAMPLE_PERIOD;
            self.sample_traffic(loads);
        }
        let mut weights =
            Weights { operations: self.weigh(map, |known| known.operations), ..Weights::default() };
        if self.has_much_data == Some(true)
            && !self.partitions.is_empty()
            && let Some(usual) = mean(self.limits.values().copied())
        {
            let nodes = map.nodes.iter().map(|row| row.info.node);
            weights.limits =
                nodes.map(|node| (node, self.limits.get(&node).copied().unwrap_or(usual))).collect();
            weights.bytes = self.weigh(map, |known| Some(known.bytes));
        }
        weights
    }

    /// Whether the weights depend on a node or partition that has never reported.
    pub(super) fn lacks_reports(&self, map: &PartitionMap) -> bool {
        self.has_much_data != Some(false) && !self.is_complete(map)
    }

    fn is_complete(&self, map: &PartitionMap) -> bool {
        self.partitions.len() == map.partitions.len() && up(map).all(|node| self.limits.contains_key(&node))
    }

    fn remember(&mut self, map: &PartitionMap, loads: &Loads) {
        self.limits.retain(|node, _| map.record(*node).is_some());
        for node in map.nodes.iter().map(|row| row.info.node) {
            self.limits.extend(
                loads.node(node).and_then(|load| load.memory_limit).map(|limit| (node, limit.max(1))),
            );
        }
        let mut before = std::mem::take(&mut self.partitions);
        for partition in &map.partitions {
            let group = partition.group;
            let slots = partition.slots();
            let mut known = before.remove(&group).filter(|known| known.slots == slots);
            if let Some(load) = loads.partition(group) {
                let fresh = Figures { slots, bytes: 0, samples: VecDeque::new(), operations: None };
                known.get_or_insert(fresh).bytes = load.bytes;
            }
            self.partitions.extend(known.map(|known| (group, known)));
        }
    }

    /// Chooses between bytes and counts. Counts return only below half of the threshold, and only on complete reports.
    fn choose_measure(&mut self, map: &PartitionMap) {
        let Some(smallest) = up(map).filter_map(|node| self.limits.get(&node)).min() else { return };
        let sizes = || self.partitions.values().map(|known| known.bytes);
        let nodes = up(map).count() as u64;
        let per_node = sizes().fold(0, u64::saturating_add) / nodes * nodes.min(map.degree.into());
        // A new coordinator uses the lower threshold too, because its predecessor may have balanced bytes.
        let divisor = if self.has_much_data == Some(false) { 1 } else { 2 };
        if sizes().fold(per_node, u64::max) > BYTES_FROM.min(smallest / LIMIT_DIVISOR) / divisor {
            self.has_much_data = Some(true);
        } else if self.is_complete(map) {
            self.has_much_data = Some(false);
        }
    }

    fn sample_traffic(&mut self, loads: &Loads) {
        let rate = |group: &GroupId| loads.partition(*group).map(|load| load.operations);
        let is_busy = self.partitions.keys().filter_map(rate).fold(0, u64::saturating_add) >= BUSY_FROM;
        self.busy_samples = if is_busy { SAMPLES.min(self.busy_samples + 1) } else { 0 };
        for (group, known) in &mut self.partitions {
            known.samples.extend(rate(group));
            if known.samples.len() > SAMPLES {
                known.samples.pop_front();
            }
            if self.busy_samples == SAMPLES && known.samples.len() > SAMPLES / 2 {
                // The median ignores short bursts, such as those of a scan that visits one partition after another.
                let mut sorted = Vec::from(known.samples.clone());
                sorted.sort_unstable();
                known.operations = Some(sorted[sorted.len() / 2]);
            }
        }
    }

    /// A positive weight for every partition, or no weights if no partition has the figure.
    fn weigh(&self, map: &PartitionMap, figure: fn(&Figures) -> Option<u64>) -> SortedMap<GroupId, u64> {
        let Some(usual) = mean(self.partitions.values().filter_map(figure)) else { return SortedMap::new() };
        let weight = |group| self.partitions.get(&group).and_then(figure).unwrap_or(usual);
        let floor = (usual / FLOOR_DIVISOR).max(1);
        map.partitions.iter().map(|partition| (partition.group, weight(partition.group).max(floor))).collect()
    }
}

fn up(map: &PartitionMap) -> impl Iterator<Item = NodeId> {
    map.nodes.iter().filter(|row| row.state == NodeState::Up).map(|row| row.info.node)
}

fn mean(values: impl Iterator<Item = u64>) -> Option<u64> {
    let (sum, count) = values.fold((0_u128, 0), |(sum, count), value| (sum + u128::from(value), count + 1));
    sum.checked_div(count).map(|mean| mean as u64)
}
