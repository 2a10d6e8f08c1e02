//! Rebalancing: first spreads replicas over failure domains, then evens out the replica counts.

use haystack_wire::ids::GroupId;

use super::super::placement::{Load, nearness};
use super::Present;
use super::survey::Survey;

/// Up to `room` replica moves, at most one per group. All nodes with replicas must be healthy. Each move improves the
/// spread, or is part of a chain that improves the balance without harming the spread, so rebalancing terminates.
pub(super) fn moves<'a>(
    survey: &Survey<'_>,
    groups: &[&'a Present],
    room: usize,
) -> Vec<(&'a Present, usize, usize)> {
    let fit: Vec<usize> = (0..survey.nodes.len()).filter(|at| survey.nodes[*at].fit()).collect();
    let apart: Vec<_> = groups.iter().filter_map(|now| farther(survey, &fit, now)).take(room).collect();
    if !apart.is_empty() {
        return apart;
    }
    // From here on, nodes are indexes into `fit`.
    let infos: Vec<_> = fit.iter().map(|at| survey.infos[*at]).collect();
    let mut loads: Vec<usize> = fit.iter().map(|at| survey.loads[*at]).collect();
    let place = |at: &usize| fit.binary_search(at).ok();
    let free: Vec<&&Present> = groups.iter().filter(|now| now.group != GroupId::DIRECTORY).collect();
    let mut replicas: Vec<Vec<usize>> =
        free.iter().map(|now| now.replicas.iter().filter_map(place).collect()).collect();
    let mut moves = Vec::new();
    while moves.len() < room {
        let Some(chain) = Load::Replicas(&infos).chain(&replicas, &loads) else { break };
        // Start at the chain's end, so that a partly applied chain overloads no node.
        for (group, from, to) in chain.into_iter().rev().take(room - moves.len()) {
            loads[from] -= 1;
            loads[to] += 1;
            // Exclude the group from further moves in this round.
            replicas[group].clear();
            moves.push((*free[group], fit[from], fit[to]));
        }
    }
    moves
}

/// The move that most improves a group's spread over failure domains, if any move does.
fn farther<'a>(survey: &Survey<'_>, fit: &[usize], now: &'a Present) -> Option<(&'a Present, usize, usize)> {
    let near = |from: usize, to: usize| nearness(&survey.infos, &now.replicas, from, to);
    let close = now.replicas.iter().copied().filter(|at| near(*at, *at) > 0);
    let pairs = close.flat_map(|from| fit.iter().map(move |to| (from, *to)));
    let better =
        pairs.filter(|(from, to)| !now.replicas.contains(to) && near(*from, *to) < near(*from, *from));
    let (from, to) = better.min_by_key(|(from, to)| {
        let gained = near(*from, *from) - near(*from, *to);
        (core::cmp::Reverse(gained), survey.loads[*to], *from, *to)
    })?;
    Some((now, from, to))
}
