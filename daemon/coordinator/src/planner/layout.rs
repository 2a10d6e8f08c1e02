//! A local search that evens out weighted replicas or leaderships over nodes of unequal capacity.
//!
//! A node's *fill* is its weight divided by its capacity. Every step lowers the sum of weight times fill over all
//! nodes, which is smallest when all fills are equal, so the search cannot cycle.

use haystack_wire::rng::Rng;

use crate::placement::{Load, Partners};

/// The work limit of one search, in comparisons. A later search continues from the result.
const WORK_MAX: usize = 2_000_000;
/// The cost of checking a move against the failure domains, in comparisons.
const CHECK_COST: usize = 20;
/// A move that achieves this share of the best move's gain is chosen if it keeps more replica sets together.
const NEARLY_BEST: f64 = 0.9;
/// The share of the highest allowed fill from which a node is about to refuse writes.
const NEARLY_FULL: f64 = 0.8;
/// A relative difference in cost that may be a rounding error.
const ROUNDING: f64 = 1e-12;

/// A local optimum whose gap exceeds this is perturbed. Perturbing breaks up replica sets, so smaller gaps are kept.
const PERTURB_ABOVE: f64 = 0.12;
/// The maximum number of perturbations, and the random moves tried in each.
const PERTURBATIONS: usize = 64;
const RANDOM_MOVES: usize = 8;

/// The differences that are too small to act on. All are ratios.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tolerance {
    /// A layout stays while its highest fill exceeds its lowest by no more than this.
    pub(super) gap: f64,
    /// A layout stays unless the new one changes some fill by more than this share of the mean.
    pub(super) gain: f64,
    /// Two nodes exchange nothing while their fills differ by no more than this.
    pub(super) pair_gap: f64,
    /// A step must narrow its pair's gap by this share, and swapped groups must differ in weight by this share.
    pub(super) step: f64,
}

/// An assignment of groups to nodes, both given as indexes.
#[derive(Clone)]
pub(super) struct Layout<'a> {
    pub(super) kind: Load<'a>,
    /// The replicas of each movable group, with the leader first.
    pub(super) groups: Vec<Vec<usize>>,
    pub(super) weights: Vec<f64>,
    /// Each node's weight from groups that may not move.
    pub(super) fixed: Vec<f64>,
    pub(super) capacities: Vec<f64>,
    /// The fill that no node may exceed, even in the middle of a swap.
    pub(super) fill_max: f64,
}

impl Layout<'_> {
    /// Improves the layout until no step is left or the work limit is reached. Returns false in the latter case.
    pub(super) fn improve(&mut self, tolerance: Tolerance) -> bool {
        self.descend(tolerance, 0, usize::MAX).work < WORK_MAX
    }

    /// Like [`Self::improve`], but keeps only replica moves that will find room. Also returns true if that forfeits most of the
    /// gain, since the result is then limited by room and not by work.
    pub(super) fn improve_within_room(&mut self, tolerance: Tolerance) -> bool {
        let present = self.clone();
        let mut trial = self.clone();
        let Effort { work, mut steps } = trial.descend(tolerance, 0, usize::MAX);
        let full_gain = present.cost() - trial.cost();
        while steps > 0 {
            let found = trial.groups.clone();
            trial.limit_to_reachable(&present);
            if trial.cost() < self.cost() {
                self.groups.clone_from(&trial.groups);
            }
            if trial.groups == found {
                break;
            }
            // A cut can separate the halves of swaps, and so lose their gain. A shorter search needs less room.
            // Each round has its own work limit, but halving keeps the number of rounds logarithmic.
            steps /= 2;
            trial = present.clone();
            trial.descend(tolerance, 0, steps);
        }
        work < WORK_MAX || present.cost() - self.cost() < full_gain / 2.0
    }

    /// Tries to leave an uneven local optimum, which a few large partitions can cause, by searching again after some
    /// random moves. The seed is fixed, so equal inputs give equal results. Accepts only what is reachable from `present`.
    pub(super) fn perturb(&mut self, present: &Self, tolerance: Tolerance) {
        let mut best = self.clone();
        let mut rng = Rng::from_u64(0);
        let mut work = 0;
        let mut pick = |count: usize| rng.below(count as u64) as usize;
        for _ in 0..PERTURBATIONS {
            if self.groups.is_empty()
                || work >= WORK_MAX
                || best.is_even(Tolerance { gap: PERTURB_ABOVE, ..tolerance })
            {
                break;
            }
            let mut trial = best.clone();
            for _ in 0..RANDOM_MOVES {
                let replicas = &mut trial.groups[pick(self.groups.len())];
                let from = replicas[pick(replicas.len())];
                let to = pick(self.capacities.len());
                if self.kind.may_move(replicas, from, to) {
                    self.kind.shift(replicas, from, to);
                }
            }
            work = trial.descend(tolerance, work + self.groups.len() * CHECK_COST, usize::MAX).work;
            // The random moves ignore room. Only a promising trial is worth checking, which may raise its cost again.
            if trial.cost() < best.cost() {
                work += trial.limit_to_reachable(present);
            }
            if trial.cost() < best.cost() && trial.sorted_fills().last() <= self.sorted_fills().last() {
                best = trial;
            }
        }
        if best.beats(self, tolerance) {
            *self = best;
        }
    }

    /// Keeps this layout if all of its replica moves from `present` will find room. Otherwise replaces it with the cheapest
    /// layout on the way that does not raise the highest fill, which may be `present`. Returns the work done.
    fn limit_to_reachable(&mut self, present: &Self) -> usize {
        let mut work = 0;
        let moves = present.assured_moves(&self.groups, &mut work);
        let pairs = self.groups.iter().zip(&present.groups);
        let arrivals = pairs.flat_map(|(wanted, replicas)| wanted.iter().filter(|at| !replicas.contains(at)));
        if moves.len() == arrivals.count() {
            return work;
        }
        let mut fills = present.fills();
        let highest = fills.iter().copied().fold(0.0, f64::max);
        let mut best_cost = self.cost_of(&fills);
        let mut best_count = 0;
        for (count, &(group, from, to)) in (1..).zip(&moves) {
            fills[from] -= self.share(group, from);
            fills[to] += self.share(group, to);
            let cost = self.cost_of(&fills);
            if cost < best_cost * (1.0 - ROUNDING) && fills.iter().all(|fill| *fill <= highest) {
                best_cost = cost;
                best_count = count;
            }
        }
        self.groups.clone_from(&present.groups);
        for &(group, from, to) in &moves[..best_count] {
            self.kind.shift(&mut self.groups[group], from, to);
        }
        work + moves.len() * fills.len()
    }

    /// The moves toward `goal` that will find room, each as a group, a source and a target. None depends on a later one.
    ///
    /// The planner makes each move as soon as it fits, so a small replica could take the room that a large one waits for.
    /// A node's room therefore includes only what leaves it before its first arrival. All arrivals fit into that room
    /// together, so their order does not matter.
    fn assured_moves(&self, goal: &[Vec<usize>], work: &mut usize) -> Vec<(usize, usize, usize)> {
        let mut reached = self.clone();
        let mut peaks = self.fills();
        let mut has_received = vec![false; peaks.len()];
        let mut moves = Vec::new();
        loop {
            let count = moves.len();
            for (group, wanted) in goal.iter().enumerate() {
                let Some((from, to)) = reached.next_move(&peaks, group, wanted) else { continue };
                self.kind.shift(&mut reached.groups[group], from, to);
                moves.push((group, from, to));
                peaks[to] += self.share(group, to);
                has_received[to] = true;
                // The planner may move a group's replicas in another order, so they free room only once all have moved.
                if wanted.iter().all(|at| reached.groups[group].contains(at)) {
                    for &at in
                        self.groups[group].iter().filter(|at| !wanted.contains(at) && !has_received[**at])
                    {
                        peaks[at] -= self.share(group, at);
                    }
                }
            }
            *work += goal.len() * CHECK_COST;
            if moves.len() == count || *work >= WORK_MAX {
                return moves;
            }
        }
    }

    /// A move of `group` toward `wanted` that fits on top of `fills`. Prefers a full source and an empty target.
    fn next_move(&self, fills: &[f64], group: usize, wanted: &[usize]) -> Option<(usize, usize)> {
        let replicas = &self.groups[group];
        let leaving = replicas.iter().filter(|at| !wanted.contains(at));
        leaving
            .flat_map(|from| wanted.iter().map(|to| (*from, *to)))
            .filter(|(from, to)| self.fits(fills, group, *to) && self.kind.may_move(replicas, *from, *to))
            .max_by(|a, b| fills[a.0].total_cmp(&fills[b.0]).then(fills[b.1].total_cmp(&fills[a.1])))
    }

    /// The fill that `group` adds to a node.
    fn share(&self, group: usize, at: usize) -> f64 {
        self.weights[group] / self.capacities[at]
    }

    fn fits(&self, fills: &[f64], group: usize, at: usize) -> bool {
        fills[at] + self.share(group, at) <= self.fill_max
    }

    /// Takes up to `steps_max` steps while the work, which starts at `work`, is below the limit.
    fn descend(&mut self, tolerance: Tolerance, work: usize, steps_max: usize) -> Effort {
        let nodes = self.capacities.len();
        let mut carried = vec![Vec::new(); nodes];
        for (group, replicas) in self.groups.iter().enumerate() {
            self.kind.carriers(replicas).iter().for_each(|at| carried[*at].push(group));
        }
        let mut search = LocalSearch {
            fills: self.fills(),
            partners: Partners::of(&self.groups),
            tried: vec![Tried::Nothing; nodes * nodes],
            layout: self,
            carried,
            tolerance,
            work,
        };
        let mut steps = 0;
        // A swap copies twice as much as a move, so swaps are the last resort.
        while steps < steps_max && (search.step(Tried::Moves) || search.step(Tried::Swaps)) {
            steps += 1;
        }
        Effort { work: search.work, steps }
    }

    fn fills(&self) -> Vec<f64> {
        let mut used = self.fixed.clone();
        for (replicas, weight) in self.groups.iter().zip(&self.weights) {
            self.kind.carriers(replicas).iter().for_each(|at| used[*at] += weight);
        }
        used.iter().zip(&self.capacities).map(|(used, capacity)| used / capacity).collect()
    }

    fn sorted_fills(&self) -> Vec<f64> {
        let mut fills = self.fills();
        fills.sort_by(f64::total_cmp);
        fills
    }

    fn cost(&self) -> f64 {
        self.cost_of(&self.fills())
    }

    fn cost_of(&self, fills: &[f64]) -> f64 {
        fills.iter().zip(&self.capacities).map(|(fill, capacity)| fill * fill * capacity).sum()
    }

    /// The number of groups with a replica on a nearly full node.
    pub(super) fn cramped_groups(&self) -> usize {
        let fills = self.fills();
        let is_nearly_full = |at: &usize| fills[*at] >= NEARLY_FULL * self.fill_max;
        self.groups.iter().filter(|replicas| replicas.iter().any(is_nearly_full)).count()
    }

    pub(super) fn is_even(&self, tolerance: Tolerance) -> bool {
        let fills = self.sorted_fills();
        fills.first().zip(fills.last()).is_none_or(|(least, most)| *most <= least * (1.0 + tolerance.gap))
    }

    /// Whether this layout is enough of an improvement to replace `other`. Fills are compared by rank, because nothing
    /// is gained if two nodes only trade places.
    pub(super) fn beats(&self, other: &Self, tolerance: Tolerance) -> bool {
        let new = self.sorted_fills();
        let old = other.sorted_fills();
        let least = tolerance.gain * old.iter().sum::<f64>() / old.len() as f64;
        let changes = || new.iter().zip(&old).map(|(new, old)| (new - old).abs());
        // Two very different layouts can cost the same, and noise would then decide between them. The saving must
        // therefore grow with the change, as it does for a single step.
        let capacity = self.capacities.iter().copied().fold(f64::INFINITY, f64::min);
        let saving_min = tolerance.step * capacity * changes().map(|change| change * change).sum::<f64>();
        self.cost() + saving_min < other.cost() && changes().any(|change| change > least)
    }
}

/// What a search has done.
struct Effort {
    /// In comparisons.
    work: usize,
    /// Moves and swaps.
    steps: usize,
}

/// The kinds of steps that have failed for a pair of nodes since either node last changed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tried {
    Nothing,
    Moves,
    Swaps,
}

struct LocalSearch<'a, 'b> {
    layout: &'a mut Layout<'b>,
    tolerance: Tolerance,
    fills: Vec<f64>,
    /// The groups that weigh on each node.
    carried: Vec<Vec<usize>>,
    partners: Partners,
    /// Indexed by the source node times the node count, plus the target node.
    tried: Vec<Tried>,
    work: usize,
}

impl LocalSearch<'_, '_> {
    /// Takes one step of the given kind, from the fullest to the emptiest node that allows one. Returns false if no
    /// step was taken.
    fn step(&mut self, kind: Tried) -> bool {
        let nodes = self.fills.len();
        let mut order: Vec<usize> = (0..nodes).collect();
        order.sort_by(|a, b| self.fills[*a].total_cmp(&self.fills[*b]));
        self.work += nodes * CHECK_COST;
        for &from in order.iter().rev() {
            for &to in &order {
                if self.work >= WORK_MAX
                    || self.fills[from] <= self.fills[to] * (1.0 + self.tolerance.pair_gap)
                {
                    break;
                }
                self.work += 1;
                if self.tried[from * nodes + to] >= kind {
                    continue;
                }
                self.tried[from * nodes + to] = kind;
                let is_taken =
                    if kind == Tried::Moves { self.try_move(from, to) } else { self.try_swap(from, to) };
                if is_taken {
                    return true;
                }
            }
        }
        false
    }

    fn try_move(&mut self, from: usize, to: usize) -> bool {
        let candidates = self.movable(from, to).into_iter().filter(|group| self.fits(*group, to));
        let gains: Vec<(usize, f64)> = candidates
            .filter_map(|group| Some((group, self.gain(self.layout.weights[group], from, to)?)))
            .collect();
        let best = gains.iter().map(|(_, gain)| *gain).fold(0.0, f64::max);
        let good = gains.iter().filter(|(_, gain)| *gain >= NEARLY_BEST * best).map(|(group, _)| *group);
        let chosen = good.max_by_key(|group| {
            let others = || self.layout.groups[*group].iter().filter(|at| **at != from);
            self.partners.shared(to, others()) - self.partners.shared(from, others())
        });
        chosen.inspect(|group| self.shift(*group, from, to)).is_some()
    }

    fn try_swap(&mut self, from: usize, to: usize) -> bool {
        let outgoing = self.movable(from, to);
        let incoming = self.movable(to, from);
        self.work += outgoing.len() * incoming.len();
        let weights = &self.layout.weights;
        let best = outgoing
            .iter()
            .flat_map(|heavy| incoming.iter().map(move |light| (*heavy, *light)))
            .filter(|(heavy, light)| weights[*heavy] > weights[*light] * (1.0 + self.tolerance.step))
            // If either half of the swap fits first, it makes room for the other half.
            .filter(|(heavy, light)| self.fits(*heavy, to) || self.fits(*light, from))
            .filter_map(|(heavy, light)| {
                Some((heavy, light, self.gain(weights[heavy] - weights[light], from, to)?))
            })
            .max_by(|a, b| a.2.total_cmp(&b.2));
        let Some((heavy, light, _)) = best else { return false };
        self.shift(heavy, from, to);
        self.shift(light, to, from);
        true
    }

    fn movable(&mut self, from: usize, to: usize) -> Vec<usize> {
        self.work += self.carried[from].len() * CHECK_COST;
        let may_move = |group: &usize| self.layout.kind.may_move(&self.layout.groups[*group], from, to);
        self.carried[from].iter().copied().filter(may_move).collect()
    }

    fn fits(&self, group: usize, at: usize) -> bool {
        self.layout.fits(&self.fills, group, at)
    }

    /// How much shifting `weight` lowers the cost. `None` unless the two fills end closer together, with the target
    /// below the source's present fill.
    fn gain(&self, weight: f64, from: usize, to: usize) -> Option<f64> {
        let gap = self.fills[from] - self.fills[to];
        let fall = weight / self.layout.capacities[from];
        let rise = weight / self.layout.capacities[to];
        let allowed = gap * (1.0 - self.tolerance.step);
        (rise < allowed && fall + rise < 2.0 * allowed).then_some(weight * (2.0 * gap - fall - rise))
    }

    fn shift(&mut self, group: usize, from: usize, to: usize) {
        let Layout { kind, groups, weights, capacities, .. } = &mut *self.layout;
        self.partners.add(&groups[group], -1);
        kind.shift(&mut groups[group], from, to);
        self.partners.add(&groups[group], 1);
        self.fills[from] -= weights[group] / capacities[from];
        self.fills[to] += weights[group] / capacities[to];
        self.carried[from].retain(|other| *other != group);
        self.carried[to].push(group);
        let nodes = self.fills.len();
        for changed in [from, to] {
            for other in 0..nodes {
                self.tried[changed * nodes + other] = Tried::Nothing;
                self.tried[other * nodes + changed] = Tried::Nothing;
            }
        }
    }
}
