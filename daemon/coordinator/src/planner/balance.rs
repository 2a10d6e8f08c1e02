//! Rebalancing: first spreads replicas over failure domains, then evens out the replicas, and last the leaders.

use haystack_wire::ids::GroupId;
use haystack_wire::message::plan::Purpose;

use super::balancing::{Goal, Search};
use super::goal;
use super::survey::Survey;
use super::{Planner, Present};
use crate::placement::{Load, nearness};

impl Planner<'_> {
    /// Plans the next steps of rebalancing, provided that all nodes with replicas are healthy.
    pub(super) fn rebalance(&mut self, groups: &[Present]) {
        let balancing = self.situation.balancing;
        if self.room() == 0
            || balancing.is_paused
            || !self.survey.all_fit(groups.iter().flat_map(|now| &now.replicas))
        {
            return;
        }
        let is_free = |now: &&Present| {
            !self.open.contains_key(&now.group) && !self.situation.avoided.contains_key(&now.group)
        };
        let mut free: Vec<&Present> = groups.iter().filter(is_free).collect();
        if self.separate(&free) {
            self.intent.goal = Some(Goal::new());
            return;
        }
        free.retain(|now| now.group != GroupId::DIRECTORY);
        let is_moving = self.open.values().any(|plan| plan.split.is_none());
        if !balancing.goal.is_empty() && (self.pursue(&free, balancing.goal.clone()) || is_moving) {
            return;
        }
        // The goal is reached, or its remaining steps have become impossible.
        self.intent.goal = Some(Goal::new());
        let searches = !is_moving && balancing.search != Search::Skip;
        let needs_goal = self.survey.is_by_bytes() || self.survey.keeps_sets;
        if needs_goal && (!searches || self.pursue(&free, goal::for_replicas(&self.survey, &free))) {
            return;
        }
        if !self.survey.is_by_bytes() {
            self.level_counts(&free);
        }
        if searches && self.intent.open.is_empty() {
            self.intent.is_balanced = !self.pursue(&free, goal::for_leaders(&self.survey, &free));
        }
    }

    /// Plans moves that improve the spread over failure domains. Returns whether there are any.
    fn separate(&mut self, free: &[&Present]) -> bool {
        let fit = self.survey.fit();
        for now in free {
            if self.room() > 0
                && let Some((from, to)) = farther(&self.survey, &fit, now)
            {
                self.propose(now, &self.survey.swap(&now.replicas, from, to), Purpose::Balance);
            }
        }
        !self.intent.open.is_empty()
    }

    /// Plans moves that even out the replica counts.
    ///
    /// A group of one or two replicas grows first, and a later plan shrinks it. The goal tells that plan which replica to drop.
    /// The counts cannot, because a move within a chain need not improve them, and dropping the new replica would restart the
    /// chain forever. Further moves wait until the goal is reached.
    fn level_counts(&mut self, free: &[&Present]) {
        let mut goal = Goal::new();
        for (now, from, to) in moves_by_count(&self.survey, free, self.room()) {
            let next = self.survey.swap(&now.replicas, from, to);
            if next.contains(&from) {
                let staying: Vec<usize> = next.iter().copied().filter(|at| *at != from).collect();
                let wanted = self.survey.arrange(now.group, &now.replicas, &staying);
                goal.insert(now.group, wanted.iter().map(|at| self.survey.infos[*at].node).collect());
            }
            self.propose(now, &next, Purpose::Balance);
        }
        self.intent.goal = Some(goal);
    }

    /// Plans the steps toward `goal` that are possible now. Returns whether there are any, and if so keeps the goal.
    fn pursue(&mut self, free: &[&Present], goal: Goal) -> bool {
        for now in free {
            if let Some(wanted) = goal.get(&now.group)
                && self.room() > 0
                && let Some(next) = goal::next_view(&self.survey, now, wanted)
            {
                self.propose_in_order(now, &next, Purpose::Balance);
            }
        }
        let has_steps = !self.intent.open.is_empty();
        if has_steps {
            self.intent.goal = Some(goal);
        }
        has_steps
    }
}

/// Up to `room` moves that even out the replica counts, at most one per partition. Each is part of a chain that improves
/// the balance without harming the spread, so rebalancing terminates.
fn moves_by_count<'a>(
    survey: &Survey<'_>,
    free: &[&'a Present],
    room: usize,
) -> Vec<(&'a Present, usize, usize)> {
    let fit = survey.fit();
    // From here on, nodes are indexes into `fit`.
    let infos: Vec<_> = fit.iter().map(|at| survey.infos[*at]).collect();
    let mut loads: Vec<usize> = fit.iter().map(|at| survey.used[*at] as usize).collect();
    let mut replicas = goal::indexes(&fit, free);
    let mut moves = Vec::new();
    while moves.len() < room {
        let Some(chain) = Load::Replicas(&infos, survey.quota).chain(&replicas, &loads) else { break };
        // Start at the chain's end, so that a partly applied chain overloads no node.
        for (group, from, to) in chain.into_iter().rev().take(room - moves.len()) {
            loads[from] -= 1;
            loads[to] += 1;
            // Exclude the group from further moves in this round.
            replicas[group].clear();
            moves.push((free[group], fit[from], fit[to]));
        }
    }
    moves
}

/// The move that most improves a group's spread over failure domains, if any move does.
fn farther(survey: &Survey<'_>, fit: &[usize], now: &Present) -> Option<(usize, usize)> {
    let near = |from: usize, to: usize| nearness(&survey.infos, survey.quota, &now.replicas, from, to);
    let close = now.replicas.iter().copied().filter(|at| near(*at, *at) > 0);
    let pairs = close.flat_map(|from| fit.iter().map(move |to| (from, *to)));
    let better =
        pairs.filter(|(from, to)| !now.replicas.contains(to) && near(*from, *to) < near(*from, *from));
    better.filter(|(_, to)| survey.has_room(now.group, *to)).min_by_key(|(from, to)| {
        let gained = near(*from, *from) - near(*from, *to);
        (core::cmp::Reverse(gained), survey.fill(*to, survey.weight(now.group)), *from, *to)
    })
}
