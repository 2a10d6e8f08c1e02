//! Chooses the placement that rebalancing works toward, and each group's next step to it.
//!
//! Planning the whole placement before moving anything avoids copying a replica twice, and lets a swap finish although
//! its first half makes the balance worse.
//!
//! The search in `layout.rs` simulates moves from full nodes to emptier ones, and never reduces the separation of
//! replicas. Its result becomes the *goal*, which the planner reaches by ordinary plans as the target nodes have room.
//! Rebalancing waits for a limited time during a backup and after a split.
//!
//! A goal contains only moves for which the nodes will have room at the partitions' present sizes. Otherwise the planner
//! would make small moves to prepare impossible large ones, and each new goal could undo the moves of the last.
//!
//! A goal is adopted only if the gap between the highest and the lowest node exceeds a tolerance, and only if the goal
//! gains enough or takes a partition off a nearly full node. A change of the cluster halves these thresholds. They keep
//! noise from moving replicas. A waiting time for each partition would do that too, but would leave a growing cluster
//! uneven. A cluster's only partition stays where it is when equal nodes join, unless a move improves its separation.
//!
//! A partition's first replica is its intended leader, and its owner on the Redis cluster port. The planner changes both
//! with a view change that only reorders the voters, and `coordinator/leaders.rs` then requests the transfer of
//! leadership. This also spreads the two halves of a split, which inherit the same order.

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::sorted::SortedMap;

use super::Present;
use super::balancing::{Balancing, Goal};
use super::layout::{Layout, Tolerance};
use super::survey::Survey;
use crate::placement::{Load, nearness};
use crate::weights::Weights;

const REPLICA_TOLERANCE: Tolerance = Tolerance { gap: 0.16, gain: 0.04, pair_gap: 0.04, step: 0.15 };
/// Traffic varies more than size does, so leaders get a wider tolerance.
const LEADER_TOLERANCE: Tolerance = Tolerance { gap: 0.3, gain: 0.15, pair_gap: 0.08, step: 0.3 };

/// A goal that evens out the nodes' fills by moving replicas of the partitions `free`. Empty if too little is gained.
pub(super) fn for_replicas(survey: &Survey<'_>, free: &[&Present]) -> Goal {
    let fit = survey.fit();
    let infos: Vec<_> = fit.iter().map(|at| survey.infos[*at]).collect();
    let mut fixed = survey.used.clone();
    for now in free {
        now.replicas.iter().for_each(|at| fixed[*at] -= survey.weight(now.group));
    }
    let present = Layout {
        kind: Load::Replicas(&infos, survey.quota),
        groups: indexes(&fit, free),
        weights: free.iter().map(|now| survey.weight(now.group) as f64).collect(),
        fixed: fit.iter().map(|at| fixed[*at] as f64).collect(),
        capacities: fit.iter().map(|at| survey.limits[*at].unwrap_or(1) as f64).collect(),
        fill_max: if survey.is_by_bytes() { 1.0 } else { f64::INFINITY },
    };
    let tolerance = survey.balancing.tolerance(REPLICA_TOLERANCE);
    if present.is_even(tolerance) {
        return Goal::new();
    }
    let mut better = present.clone();
    let is_finished =
        if survey.is_by_bytes() { better.improve_within_room(tolerance) } else { better.improve(tolerance) };
    if is_finished && survey.is_by_bytes() {
        better.perturb(&present, tolerance);
    }
    // A search that ran out of work has found only part of the gain, so its result is not held to the tolerance.
    // Neither is one that takes a partition off the full nodes, which refuse its writes however small it is.
    if is_finished
        && !better.beats(&present, tolerance)
        && better.cramped_groups() >= present.cramped_groups()
    {
        return Goal::new();
    }
    differences(survey, &fit, free, &better.groups)
}

/// A goal that evens out the leaders' load by reordering the replicas of the partitions `free`.
pub(super) fn for_leaders(survey: &Survey<'_>, free: &[&Present]) -> Goal {
    let Balancing { weights: Weights { operations, .. }, pinned, .. } = survey.balancing;
    let is_movable = |now: &&Present| operations.is_empty() || !pinned.contains_key(&now.group);
    let mut free: Vec<&Present> = free.iter().copied().filter(is_movable).collect();
    // Use the map's order, as `balanced_leaders` does, so that both choose the same leaders.
    let places: SortedMap<GroupId, usize> =
        survey.map.partitions.iter().map(|part| part.group).zip(0..).collect();
    free.sort_by_key(|now| places.get(&now.group));
    let eligible = Vec::from_iter(free.iter().map(|now| survey.eligible(now.group, &now.replicas)));
    // A node that may lead none of its partitions would make every layout seem uneven.
    let mut fit = survey.fit();
    fit.retain(|at| {
        eligible.iter().any(|nodes| nodes.contains(at)) || !free.iter().any(|now| now.replicas.contains(at))
    });
    let place = |at: &usize| fit.binary_search(at).ok();
    let candidates: Vec<Vec<usize>> =
        eligible.iter().map(|nodes| nodes.iter().filter_map(place).collect()).collect();
    let mut by_count = candidates.clone();
    Load::Leaders.level(fit.len(), &mut by_count);
    if operations.is_empty() {
        return reordered(survey, &fit, &free, &by_count);
    }
    let weight = |group| operations.get(&group).copied().unwrap_or(1) as f64;
    let mut fixed = vec![0.0; survey.nodes.len()];
    for part in survey.map.partitions.iter().filter(|part| free.iter().all(|now| now.group != part.group)) {
        if let Some(at) = pinned.get(&part.group).or(part.replicas.first()).and_then(|node| survey.at(*node))
        {
            fixed[at] += weight(part.group);
        }
    }
    let present = Layout {
        kind: Load::Leaders,
        groups: candidates,
        weights: free.iter().map(|now| weight(now.group)).collect(),
        fixed: fit.iter().map(|at| fixed[*at]).collect(),
        capacities: vec![1.0; fit.len()],
        fill_max: f64::INFINITY,
    };
    let tolerance = survey.balancing.tolerance(LEADER_TOLERANCE);
    if present.is_even(tolerance) {
        return reordered(survey, &fit, &free, &present.groups);
    }
    // The local search cannot relieve a node through a third one. Levelling the counts can, so it is a second start.
    let mut best = present.clone();
    for mut candidate in [present.clone(), Layout { groups: by_count, ..present }] {
        candidate.improve(tolerance);
        if candidate.beats(&best, tolerance) {
            best = candidate;
        }
    }
    reordered(survey, &fit, &free, &best.groups)
}

/// The groups whose first replica differs from that in `layout`, which lists only the eligible ones. The others come last.
fn reordered(survey: &Survey<'_>, fit: &[usize], groups: &[&Present], layout: &[Vec<usize>]) -> Goal {
    let change = |(now, wanted): (&&Present, &Vec<usize>)| {
        let mut order = now.replicas.clone();
        order.sort_by_key(|at| wanted.iter().position(|place| fit[*place] == *at).unwrap_or(usize::MAX));
        (order.first() != now.replicas.first())
            .then(|| (now.group, order.iter().map(|at| survey.infos[*at].node).collect()))
    };
    groups.iter().zip(layout).filter_map(change).collect()
}

/// The replicas of each group, as indexes into `fit`.
pub(super) fn indexes(fit: &[usize], groups: &[&Present]) -> Vec<Vec<usize>> {
    let place = |at: &usize| fit.binary_search(at).ok();
    groups.iter().map(|now| now.replicas.iter().filter_map(place).collect()).collect()
}

fn differences(survey: &Survey<'_>, fit: &[usize], groups: &[&Present], layout: &[Vec<usize>]) -> Goal {
    let pairs = groups.iter().zip(layout);
    pairs
        .filter(|(now, wanted)| !wanted.iter().map(|at| &fit[*at]).eq(&now.replicas))
        .map(|(now, wanted)| (now.group, wanted.iter().map(|at| survey.infos[fit[*at]].node).collect()))
        .collect()
}

/// A group's next view on the way to `wanted`. `None` if the group has arrived, or no step is possible now.
pub(super) fn next_view(survey: &Survey<'_>, now: &Present, wanted: &[NodeId]) -> Option<Vec<usize>> {
    let wanted: Vec<usize> = wanted.iter().map(|node| survey.at(*node)).collect::<Option<_>>()?;
    if wanted.len() != now.replicas.len() || !survey.all_fit(wanted.iter()) {
        return None;
    }
    let coming = || wanted.iter().copied().filter(|at| !now.replicas.contains(at));
    if coming().next().is_none() {
        return (wanted.first() != now.replicas.first()).then_some(wanted);
    }
    let near = |from, to| nearness(&survey.infos, survey.quota, &now.replicas, from, to);
    let leaving = now.replicas.iter().copied().filter(|at| !wanted.contains(at));
    let (from, to) = leaving
        .flat_map(|from| coming().map(move |to| (from, to)))
        .filter(|(from, to)| near(*from, *to) <= near(*from, *from) && survey.has_room(now.group, *to))
        .max_by_key(|(from, to)| (survey.fill(*from, 0), core::cmp::Reverse(survey.fill(*to, 0))))?;
    let mut next = survey.swap(&now.replicas, from, to);
    next.sort_by_key(|at| Some(at) != wanted.first());
    Some(next)
}
