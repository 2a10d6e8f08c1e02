//! Initial replica placement, and the measures of proximity and load that rebalancing uses.
//!
//! The goals, in order of priority, are to place a group's replicas in different failure domains (hosts and zones), to
//! give every node equally many replicas, and to make every node the preferred leader of equally many groups. The
//! result depends only on the bootstrap proposal, so all members agree on it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use haystack_wire::ids::{Epoch, GroupId, HistoryId, NodeId, ViewId};
use haystack_wire::message::directory::{
    BootstrapProposal, GroupView, NodeInfo, NodeRecord, NodeState, Partition, PartitionMap,
};
use haystack_wire::message::plan::Settings;
use haystack_wire::slot::even_partitions;
use xxhash_rust::xxh3::Xxh3;

use crate::hosts::{Host, Hosts, SEPARATED_MIN};
use crate::zones::{Eligibility, Quota};

/// Up to this many partitions per node, placement prefers existing replica sets, so that a node batches its messages to
/// few peers. With more, it scatters the partitions, so that a repair has many sources.
const FEW_PER_NODE: usize = 4;
/// Added to [`nearness`] if a host holds a majority. Exceeds any sum of [`closeness`] within a group.
const MAJORITY_PENALTY: u32 = 64;
/// The cluster size from which the directory has five replicas, and so survives two failures.
const LARGE_DIRECTORY_FROM: usize = 5;

/// The directory's replica count: one per node for up to three nodes, 3 for four nodes, and otherwise 5.
pub const fn directory_degree(nodes: usize) -> usize {
    match nodes {
        few @ ..3 => few,
        3..LARGE_DIRECTORY_FROM => 3,
        _ => 5,
    }
}

/// Like [`directory_degree`], but 3 if only that many replicas can be placed without a majority on one host.
pub fn separated_directory_degree(nodes: &[&NodeInfo]) -> usize {
    let degree = directory_degree(nodes.len());
    let hosts = Hosts::of(nodes.iter().copied());
    if hosts.can_separate(SEPARATED_MIN) && !hosts.can_separate(degree) { SEPARATED_MIN } else { degree }
}

/// Whether placement prefers existing replica sets in a cluster of this size.
pub(super) const fn keeps_sets(partitions: usize, nodes: usize) -> bool {
    partitions <= FEW_PER_NODE * nodes
}

/// How many groups each pair of nodes shares.
#[derive(Default)]
pub(super) struct Partners(BTreeMap<(usize, usize), isize>);

impl Partners {
    pub(super) fn of(groups: &[Vec<usize>]) -> Self {
        let mut partners = Self::default();
        groups.iter().for_each(|replicas| partners.add(replicas, 1));
        partners
    }

    /// Adds `count` groups with these replicas, or removes them if `count` is negative.
    pub(super) fn add(&mut self, replicas: &[usize], count: isize) {
        for a in replicas {
            replicas.iter().filter(|b| a < *b).for_each(|b| *self.0.entry((*a, *b)).or_default() += count);
        }
    }

    /// The sum of the groups that node `at` shares with each of `others`.
    pub(super) fn shared<'a>(&self, at: usize, others: impl Iterator<Item = &'a usize>) -> isize {
        others.filter_map(|other| self.0.get(&(at.min(*other), at.max(*other)))).sum()
    }
}

/// Scores the failure domains that two nodes share. Higher is worse.
pub(super) fn closeness(a: &NodeInfo, b: &NodeInfo) -> u32 {
    // A shared host outweighs a shared zone, whatever the zone labels are.
    2 * u32::from(Host::of(a) == Host::of(b)) + u32::from(!a.zone.is_empty() && a.zone == b.zone)
}

/// The directory's initial replicas, spread over failure domains, with the preferred coordinator first.
///
/// Every initial member computes this list for itself, so it must be the same in all releases. If five replicas give one
/// host a majority, the coordinator's first plan reduces them to three.
pub fn directory_replicas(list: &BootstrapProposal) -> Vec<NodeId> {
    let count = directory_degree(list.founders.len());
    let mut picked: Vec<&NodeInfo> = Vec::with_capacity(count);
    while picked.len() < count {
        let far = |info: &NodeInfo| picked.iter().map(|other| closeness(info, other)).sum::<u32>();
        let next = list
            .founders
            .iter()
            .filter(|info| picked.iter().all(|other| other.node != info.node))
            .min_by_key(|info| (far(info), info.node));
        let Some(next) = next else { break };
        picked.push(next);
    }
    picked.iter().map(|info| info.node).collect()
}

/// The first partition map: equal slot ranges with `degree` replicas each, capped at the node count.
pub fn bootstrap_map(list: &BootstrapProposal) -> PartitionMap {
    let ranges = even_partitions(list.partitions);
    let degree = (list.degree as usize).min(list.founders.len());
    let founders: Vec<&NodeInfo> = list.founders.iter().collect();
    let mut groups = spread(&founders, ranges.len(), degree);
    Load::Replicas(&founders, Quota::default()).level(list.founders.len(), &mut groups);
    Load::Leaders.level(list.founders.len(), &mut groups);
    let id = |at: &usize| list.founders[*at].node;
    let partitions = (1..)
        .zip(ranges)
        .zip(&groups)
        .map(|((group, (first, last)), replicas)| Partition {
            group: GroupId(group),
            history: HistoryId(0),
            view: ViewId(0),
            first,
            last,
            replicas: replicas.iter().map(id).collect(),
        })
        .collect();
    let record = |info: &NodeInfo| NodeRecord { info: info.clone(), state: NodeState::Up };
    let mut nodes: Vec<NodeRecord> = list.founders.iter().map(record).collect();
    nodes.sort_unstable_by_key(|record| record.info.node);
    PartitionMap {
        cluster: list.cluster,
        history: HistoryId(0),
        epoch: Epoch(1),
        degree: list.degree,
        settings: Settings::default(),
        directory: GroupView { view: ViewId(0), replicas: directory_replicas(list) },
        nodes,
        partitions,
    }
}

/// The first eligible replica of each partition.
pub fn preferred_leaders(map: &PartitionMap, eligibility: &Eligibility) -> Vec<(GroupId, NodeId)> {
    let leader =
        |part: &Partition| Some((part.group, *eligibility.among(map, part.group, &part.replicas).first()?));
    map.partitions.iter().filter_map(leader).collect()
}

/// Chooses an eligible leader for each partition. Leaders are spread evenly over `nodes`, which must be sorted, and follow the
/// map's preferences where possible.
pub(super) fn balanced_leaders(
    map: &PartitionMap,
    nodes: &[NodeId],
    eligibility: &Eligibility,
) -> Vec<(GroupId, NodeId)> {
    let place = |node: &NodeId| nodes.binary_search(node).ok();
    let mut groups: Vec<Vec<usize>> = map
        .partitions
        .iter()
        .map(|part| eligibility.among(map, part.group, &part.replicas).iter().filter_map(place).collect())
        .collect();
    Load::Leaders.level(nodes.len(), &mut groups);
    let leaders = map.partitions.iter().zip(&groups);
    leaders.filter_map(|(partition, order)| Some((partition.group, nodes[*order.first()?]))).collect()
}

/// Picks node indexes for each group, preferring separate failure domains, then low load. Ties go to existing replica
/// sets if [`keeps_sets`] holds, and are otherwise broken by a hash.
fn spread(nodes: &[&NodeInfo], groups: usize, degree: usize) -> Vec<Vec<usize>> {
    let mut partners = Partners::default();
    let mut loads = vec![0_usize; nodes.len()];
    let mut out = Vec::with_capacity(groups);
    for group in 0..groups {
        let mut replicas: Vec<usize> = Vec::with_capacity(degree);
        while replicas.len() < degree {
            let near = |at: usize| nearness_to(nodes, replicas.iter(), degree, at);
            let shared = |at: usize| Reverse(partners.shared(at, replicas.iter()));
            let next = (0..nodes.len())
                .filter(|at| !replicas.contains(at))
                .min_by_key(|at| (near(*at), loads[*at], shared(*at), shuffle(group, nodes[*at])));
            let Some(next) = next else { break };
            loads[next] += 1;
            replicas.push(next);
        }
        if keeps_sets(groups, nodes.len()) {
            partners.add(&replicas, 1);
        }
        out.push(replicas);
    }
    out
}

/// A tie-breaker that orders the nodes differently for each group.
pub(super) fn shuffle(group: usize, node: &NodeInfo) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&(group as u64).to_be_bytes());
    hash.update(&node.node.0);
    hash.digest()
}

/// The total [`closeness`] of node `at` to a group's other replicas, if it replaced `instead_of`. A majority on
/// one host outweighs everything else, and the `quota` outweighs a shared zone.
pub(super) fn nearness(
    nodes: &[&NodeInfo],
    quota: Quota<'_>,
    replicas: &[usize],
    instead_of: usize,
    at: usize,
) -> u32 {
    let others = || replicas.iter().filter(|other| **other != instead_of);
    nearness_to(nodes, others(), replicas.len(), at)
        + quota.penalty(nodes[at], others().map(|other| nodes[*other]), replicas.len())
}

fn nearness_to<'a>(
    nodes: &[&NodeInfo],
    others: impl Iterator<Item = &'a usize>,
    degree: usize,
    at: usize,
) -> u32 {
    let mut sum = 0;
    let mut on_host = 1;
    for other in others {
        sum += closeness(nodes[at], nodes[*other]);
        on_host += usize::from(Host::of(nodes[at]) == Host::of(nodes[*other]));
    }
    if on_host > (degree / 2).max(1) { sum + MAJORITY_PENALTY } else { sum }
}

/// A move of a replica or leadership, as the indexes of the group, the source node and the target node.
pub(super) type Move = (usize, usize, usize);

/// The kind of load to balance.
#[derive(Clone, Copy)]
pub(super) enum Load<'a> {
    /// Replicas. A move must not reduce a group's spread over failure domains.
    Replicas(&'a [&'a NodeInfo], Quota<'a>),
    /// Preferred leaderships. A group's preferred leader is the first node in its replica list.
    Leaders,
}

impl Load<'_> {
    /// The replicas of a group that bear this kind of load.
    pub(super) fn carriers(self, replicas: &[usize]) -> &[usize] {
        match self {
            Self::Replicas(..) => replicas,
            Self::Leaders => replicas.get(..1).unwrap_or_default(),
        }
    }

    /// Whether a group's replica or leadership may move between these nodes.
    pub(super) fn may_move(self, replicas: &[usize], from: usize, to: usize) -> bool {
        match self {
            Self::Replicas(nodes, quota) => {
                replicas.contains(&from)
                    && !replicas.contains(&to)
                    && nearness(nodes, quota, replicas, from, to)
                        <= nearness(nodes, quota, replicas, from, from)
            }
            Self::Leaders => replicas.first() == Some(&from) && from != to && replicas.contains(&to),
        }
    }

    pub(super) fn shift(self, replicas: &mut [usize], from: usize, to: usize) {
        let wanted = match self {
            Self::Replicas(..) => from,
            Self::Leaders => to,
        };
        let Some(place) = replicas.iter().position(|at| *at == wanted) else { return };
        match self {
            Self::Replicas(..) => replicas[place] = to,
            Self::Leaders => replicas.swap(0, place),
        }
    }

    /// Balances the load with augmenting paths: repeatedly applies the shortest chain of moves from a heavily loaded
    /// node to a node whose load is lower by at least two.
    pub(super) fn level(self, nodes: usize, groups: &mut [Vec<usize>]) {
        let load = |at| groups.iter().filter(|replicas| self.carriers(replicas).contains(&at)).count();
        let mut loads: Vec<usize> = (0..nodes).map(load).collect();
        while let Some(chain) = self.chain(groups, &loads) {
            // Apply the moves in reverse, so that each sees its group as it was when the chain was found.
            for (group, from, to) in chain.into_iter().rev() {
                self.shift(&mut groups[group], from, to);
                loads[from] -= 1;
                loads[to] += 1;
            }
        }
    }

    /// One chain of moves that improves the balance, if any exists.
    pub(super) fn chain(self, groups: &[Vec<usize>], loads: &[usize]) -> Option<Vec<Move>> {
        let mut by_load: Vec<usize> = (0..loads.len()).collect();
        by_load.sort_by_key(|at| (Reverse(loads[*at]), *at));
        by_load.into_iter().find_map(|start| self.chain_from(start, groups, loads))
    }

    /// The shortest chain of moves from node `start` to a node whose load is lower by at least two.
    fn chain_from(self, start: usize, groups: &[Vec<usize>], loads: &[usize]) -> Option<Vec<Move>> {
        if loads.iter().all(|load| load + 2 > loads[start]) {
            return None;
        }
        let mut came_by: BTreeMap<usize, (usize, usize)> = BTreeMap::new();
        let mut queue = VecDeque::from([start]);
        while let Some(at) = queue.pop_front() {
            if loads[at] + 2 <= loads[start] {
                return chain_to(at, start, &came_by);
            }
            let held: Vec<usize> = (0..groups.len()).filter(|group| groups[*group].contains(&at)).collect();
            for to in 0..loads.len() {
                if to == start || came_by.contains_key(&to) {
                    continue;
                }
                let by = held.iter().copied().find(|group| self.may_move(&groups[*group], at, to));
                if let Some(group) = by {
                    came_by.insert(to, (group, at));
                    queue.push_back(to);
                }
            }
        }
        None
    }
}

/// The moves from `start` to `end`. `None` if a group occurs twice, since its first move may invalidate the second.
fn chain_to(end: usize, start: usize, came_by: &BTreeMap<usize, (usize, usize)>) -> Option<Vec<Move>> {
    let mut chain: Vec<Move> = Vec::new();
    let mut to = end;
    while to != start {
        let (group, from) = came_by[&to];
        if chain.iter().any(|(used, _, _)| *used == group) {
            return None;
        }
        chain.push((group, from, to));
        to = from;
    }
    chain.reverse();
    Some(chain)
}

#[cfg(test)]
mod tests;
