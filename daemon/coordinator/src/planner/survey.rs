//! Summarizes node health and load, and derives each group's next view from them.

use std::borrow::Cow;
use std::cmp::Reverse;

use haystack_instrument::mutation::mutated;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeInfo, NodeState, PartitionMap};
use haystack_wire::message::plan::{Plan, Purpose};
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::{Balancing, Calm, Situation};
use crate::health::Health;
use crate::hosts::{Hosts, SEPARATED_MIN, excess};
use crate::machine::named;
use crate::placement::{Partners, closeness, keeps_sets, nearness, shuffle};
use crate::zones::Quota;

/// A fill of 100 %, in the fixed-point unit of [`Survey::fill`].
const FULL: u128 = 1 << 48;
/// A leader does not copy a replica for a repair to a node that would exceed this fill.
const REPAIR_FILL_MAX: u128 = FULL + FULL / 4;

/// A node's availability for placement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Availability {
    pub(super) state: NodeState,
    pub(super) answers: bool,
    /// Declared dead by gossip, or proven to have ended.
    pub(super) silent: bool,
    /// Whether the node's replicas must be rebuilt from other nodes.
    pub(super) lost: bool,
    /// Whether the node is draining: its replicas still work, but must move.
    pub(super) leaves: bool,
}

impl Availability {
    fn new(state: NodeState, health: Health, paused: bool) -> Self {
        let gone = state == NodeState::Gone;
        let silent = gone || matches!(health, Health::Silent | Health::Ended);
        let lost = gone
            || (state == NodeState::Down && !paused)
            // A silent draining node counts as lost without a hold-down, since an administrator is already removing it.
            || (state == NodeState::Draining && silent);
        Self {
            state,
            answers: !gone && health == Health::Alive,
            silent,
            lost,
            leaves: state == NodeState::Draining && !lost,
        }
    }

    /// Whether the node may receive new replicas.
    pub(super) fn fit(&self) -> bool {
        self.state == NodeState::Up && self.answers
    }

    /// Whether the node keeps its replicas.
    pub(super) const fn stays(&self) -> bool {
        !self.lost && !self.leaves
    }

    /// Whether the node remains a valid target of an open plan.
    pub(super) const fn may_come(&self) -> bool {
        self.stays() && !self.silent
    }
}

/// The change that a group needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// No change is needed now.
    Fine,
    /// A new replica is needed, but no node can take it.
    NoSpare,
    /// The needed change would give one host a majority.
    NoHost,
    /// Move to a view with these voters.
    Change { replicas: Vec<usize>, purpose: Purpose },
}

/// One step from a set of replicas to a better one.
#[derive(Debug)]
enum Step {
    Swap(usize, usize),
    Add(usize),
    Drop(usize),
    /// A new replica is needed, but no node can take it, or every free node would give its host a majority.
    Blocked(Next),
}

/// The health and load of all nodes, indexed like the map's node table.
pub(super) struct Survey<'a> {
    pub(super) map: &'a PartitionMap,
    pub(super) infos: Vec<&'a NodeInfo>,
    pub(super) nodes: Vec<Availability>,
    /// Whether missing nodes are no longer expected back.
    pub(super) settled: bool,
    pub(super) avoided: &'a SortedMap<GroupId, SortedSet<NodeId>>,
    heirs: &'a SortedMap<NodeId, NodeId>,
    pub(super) balancing: &'a Balancing,
    /// The hosts that decide whether separation is enforced.
    hosts: Hosts<'a>,
    pub(super) quota: Quota<'a>,
    /// Whether existing replica sets are preferred.
    pub(super) keeps_sets: bool,
    partners: Partners,
    /// Each node's memory limit, if replicas are weighed by bytes.
    pub(super) limits: Vec<Option<u64>>,
    /// The weight of each node's replicas once the open plans complete.
    pub(super) used: Vec<u128>,
    /// The weight of the replicas that each node still holds until the open plans complete.
    departing: Vec<u128>,
    /// Preferred leaderships per node.
    leads: Vec<usize>,
}

impl<'a> Survey<'a> {
    /// `infos` describes the map's nodes, in the map's order.
    pub(super) fn new(
        situation: &Situation<'a>,
        map: &'a PartitionMap,
        infos: &'a [Cow<'a, NodeInfo>],
    ) -> Self {
        let health = |node| situation.health.get(node).copied().unwrap_or(Health::Silent);
        let paused = map.settings.pause_repairs;
        let availability =
            map.nodes.iter().map(|row| Availability::new(row.state, health(&row.info.node), paused));
        let settled = situation.calm == Calm::Long;
        let counted = map.nodes.iter().zip(infos).filter(|(row, _)| match row.state {
            // In memory mode a node is gone as soon as it stops, although its host may only be rebooting.
            NodeState::Gone => !settled && !row.info.node.is_durable(),
            NodeState::Draining => named(map).any(|node| node == row.info.node),
            _ => true,
        });
        let limits = &situation.balancing.weights.limits;
        Self {
            map,
            infos: infos.iter().map(|info| &**info).collect(),
            nodes: availability.collect(),
            settled,
            avoided: situation.avoided,
            heirs: situation.directory.heirs(),
            balancing: situation.balancing,
            hosts: Hosts::of(counted.map(|(_, info)| &**info)),
            quota: Quota::new(map, &situation.balancing.eligibility.zones),
            keeps_sets: keeps_sets(map.partitions.len(), map.nodes.len()),
            partners: Partners::default(),
            limits: map.nodes.iter().map(|row| limits.get(&row.info.node).copied()).collect(),
            used: vec![0; map.nodes.len()],
            departing: vec![0; map.nodes.len()],
            leads: vec![0; map.nodes.len()],
        }
    }

    /// Computes each node's load as if the open plans were complete.
    pub(super) fn count(&mut self, open: &SortedMap<GroupId, &Plan>) {
        for partition in &self.map.partitions {
            let present = self.places(&partition.replicas);
            self.shift(partition.group, &[], &present);
            if let Some(plan) = open.get(&partition.group) {
                self.shift(partition.group, &present, &self.places(&plan.replicas));
            }
        }
    }

    /// Updates the loads for a group that moves from `before` to `after`.
    pub(super) fn shift(&mut self, group: GroupId, before: &[usize], after: &[usize]) {
        if group == GroupId::DIRECTORY {
            return;
        }
        let weight = self.weight(group);
        before.iter().for_each(|at| self.used[*at] -= weight);
        after.iter().for_each(|at| self.used[*at] += weight);
        before.iter().filter(|at| !after.contains(at)).for_each(|at| self.departing[*at] += weight);
        before.iter().take(1).for_each(|at| self.leads[*at] -= 1);
        after.iter().take(1).for_each(|at| self.leads[*at] += 1);
        if self.keeps_sets {
            self.partners.add(before, -1);
            self.partners.add(after, 1);
        }
    }

    /// Reverts the load changes of an aborted plan.
    pub(super) fn take_back(&mut self, plan: &Plan) {
        let present = self.map.replicas_of(plan.group).unwrap_or_default();
        self.shift(plan.group, &self.places(&plan.replicas), &self.places(present));
    }

    /// Whether replicas are weighed by bytes instead of counted.
    pub(super) fn is_by_bytes(&self) -> bool {
        !self.balancing.weights.bytes.is_empty()
    }

    /// The weight of one replica of a group: its bytes, or 1.
    pub(super) fn weight(&self, group: GroupId) -> u128 {
        self.balancing.weights.bytes.get(&group).copied().unwrap_or(1).into()
    }

    /// A node's weight plus `added`, relative to its memory limit.
    pub(super) fn fill(&self, at: usize, added: u128) -> u128 {
        (self.used[at] + added) * FULL / u128::from(self.limits[at].unwrap_or(1))
    }

    /// Whether a replica of `group` fits on a node before any replica has left that node.
    pub(super) fn has_room(&self, group: GroupId, at: usize) -> bool {
        group == GroupId::DIRECTORY
            || !self.is_by_bytes()
            || self.fill(at, self.departing[at] + self.weight(group)) <= FULL
    }

    /// The nodes that may receive new replicas.
    pub(super) fn fit(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].fit()).collect()
    }

    pub(super) fn places(&self, nodes: &[NodeId]) -> Vec<usize> {
        nodes.iter().filter_map(|node| self.at(*node)).collect()
    }

    /// Those of a group's `replicas` that may be chosen to lead.
    pub(super) fn eligible(&self, group: GroupId, replicas: &[usize]) -> Vec<usize> {
        let nodes = Vec::from_iter(replicas.iter().map(|at| self.infos[*at].node));
        self.places(&self.balancing.eligibility.among(self.map, group, &nodes))
    }

    /// A node's index in the node table.
    pub(super) fn at(&self, node: NodeId) -> Option<usize> {
        self.infos.binary_search_by_key(&node, |info| info.node).ok()
    }

    /// The nodes that can hold a directory replica now or soon. While repairs are paused, a down node counts
    /// only if it already holds such a replica.
    pub(super) fn directory_candidates(&self, directory: &[usize]) -> Vec<&'a NodeInfo> {
        let counts = |at: &usize| {
            let node = &self.nodes[*at];
            node.stays() && (node.state != NodeState::Down || directory.contains(at))
        };
        (0..self.nodes.len()).filter(counts).map(|at| self.infos[at]).collect()
    }

    pub(super) fn all_fit<'b>(&self, mut replicas: impl Iterator<Item = &'b usize>) -> bool {
        replicas.all(|at| self.nodes[*at].fit())
    }

    fn answering(&self, replicas: &[usize]) -> usize {
        replicas.iter().filter(|at| self.nodes[**at].answers).count()
    }

    /// Whether a majority of these replicas is reachable.
    pub(super) fn has_majority(&self, replicas: &[usize]) -> bool {
        2 * self.answering(replicas) > replicas.len()
    }

    /// A sort key, most urgent first: groups that lost a replica, by remaining fault tolerance; then draining groups;
    /// then the rest.
    pub(super) fn urgency(&self, replicas: &[usize]) -> (u8, usize) {
        if replicas.iter().any(|at| self.nodes[*at].lost) {
            return (0, self.answering(replicas).saturating_sub(replicas.len() / 2 + 1));
        }
        (if replicas.iter().any(|at| self.nodes[*at].leaves) { 1 } else { 2 }, 0)
    }

    /// Whether the reachable current voters form a majority of `next`, so that the new view keeps its quorum even if
    /// all new replicas fail.
    fn is_sound(&self, current: &[usize], next: &[usize]) -> bool {
        let known = next.iter().filter(|at| current.contains(at) && self.nodes[**at].answers).count();
        2 * known > next.len()
    }

    /// Whether a replica is on a draining node, and no other replica needs a repair.
    fn only_drains(&self, replicas: &[usize]) -> bool {
        let nodes = || replicas.iter().map(|at| &self.nodes[*at]);
        nodes().any(|node| node.state == NodeState::Draining)
            && nodes().all(|node| node.state == NodeState::Draining || !node.lost)
    }

    /// The hosts of the nodes that can take replicas now or in a moment.
    fn available_hosts(&self) -> Hosts<'a> {
        let is_available = |at: &usize| match self.nodes[*at].state {
            NodeState::Joining | NodeState::Up => true,
            NodeState::Draining => false,
            _ => self.nodes[*at].answers,
        };
        Hosts::of((0..self.nodes.len()).filter(is_available).map(|at| self.infos[at]))
    }

    /// Whether a change gives a host a majority, or enlarges one. A majority that already exists blocks no repair, but
    /// does not excuse one on another host.
    fn crowds(&self, current: &[usize], next: &[usize]) -> bool {
        next.iter().any(|at| excess(&self.infos, next, *at) > excess(&self.infos, current, *at))
    }

    /// The next view of a group that is to have `degree` replicas.
    pub(super) fn next_view(&self, group: GroupId, current: &[usize], degree: usize) -> Next {
        // The directory shrinks to three replicas if five cannot be separated.
        let fewest = if group == GroupId::DIRECTORY { degree.min(SEPARATED_MIN) } else { degree };
        let separates = self.hosts.can_separate(fewest) && !mutated!(self.balancing, RepairIgnoresHost);
        match self.find_view(group, current, degree, separates) {
            // An administrator requested the drain, so it does not wait for another host as a repair does.
            Next::NoHost if self.only_drains(current) && !self.available_hosts().can_separate(fewest) => {
                self.find_view(group, current, degree, false)
            }
            next => next,
        }
    }

    /// The next view of a group. `separates` says whether host separation is enforced.
    fn find_view(&self, group: GroupId, current: &[usize], degree: usize, separates: bool) -> Next {
        let mut next = current.to_vec();
        let mut unchanged = Next::Fine;
        while let Some(step) = self.step(group, &next, degree, separates) {
            let trial = match step {
                Step::Blocked(why) => {
                    unchanged = why;
                    break;
                }
                Step::Swap(old, new) => put(&next, Some(old), Some(new)),
                Step::Add(new) => put(&next, None, Some(new)),
                Step::Drop(old) => put(&next, Some(old), None),
            };
            if self.is_sound(current, &trial) {
                next = trial;
                continue;
            }
            // After this step, the reachable current voters would not be a majority. Try only adding the new voter, and
            // leave the removal to a later plan.
            if let (Step::Swap(_, new) | Step::Add(new), true) = (step, next == current) {
                let grown = put(&next, None, Some(new));
                if current.len() == 1 || self.is_sound(current, &grown) {
                    next = grown;
                }
            }
            break;
        }
        if next != current {
            // A new view must not include removed nodes.
            next.retain(|at| self.nodes[*at].state != NodeState::Gone);
            if separates && self.crowds(current, &next) {
                return Next::NoHost;
            }
            return Next::Change { purpose: self.purpose(current), replicas: next };
        }
        unchanged
    }

    fn purpose(&self, current: &[usize]) -> Purpose {
        let mut leavers = current.iter().filter(|at| self.nodes[**at].leaves).peekable();
        if current.iter().any(|at| self.nodes[*at].lost) {
            Purpose::Repair
        } else if leavers.peek().is_none() {
            Purpose::Degree
        } else if leavers.any(|at| self.heirs.contains_key(&self.infos[*at].node)) {
            Purpose::Replace
        } else {
            Purpose::Drain
        }
    }

    fn step(&self, group: GroupId, next: &[usize], degree: usize, separates: bool) -> Option<Step> {
        let lost = next.iter().copied().find(|at| self.nodes[*at].lost);
        let leaver = next.iter().copied().find(|at| self.nodes[*at].leaves);
        let staying = next.iter().filter(|at| self.nodes[**at].stays()).count();
        if staying < degree {
            let out = lost.or(leaver);
            let replaced = |out: Option<usize>| out.filter(|_| lost.is_some() || next.len() >= degree);
            // If no host can take over the first lost replica, one may still be able to take over another.
            let other_lost = next.iter().copied().filter(|at| self.nodes[*at].lost).skip(1);
            for out in core::iter::once(out).chain(other_lost.map(Some)) {
                let is_allowed = |new| !separates || !self.crowds(next, &put(next, replaced(out), Some(new)));
                if let Some(new) = self.pick_target(group, next, degree, out, is_allowed) {
                    return Some(replaced(out).map_or(Step::Add(new), |out| Step::Swap(out, new)));
                }
            }
            if self.pick_target(group, next, degree, out, |_| true).is_some() {
                return Some(Step::Blocked(Next::NoHost));
            }
            let dropped = lost.filter(|at| self.is_better_without(next, *at));
            return Some(dropped.map_or(Step::Blocked(Next::NoSpare), Step::Drop));
        }
        if next.len() > degree {
            let out = lost.or(leaver).or_else(|| self.surplus(group, next, degree))?;
            // Drop a reachable replica only if at least `degree` reachable replicas remain.
            let spare = !self.nodes[out].answers || self.answering(next) > degree;
            return spare.then_some(Step::Drop(out));
        }
        None
    }

    /// Whether to drop a lost replica that has no replacement: only if it cannot return, or dropping it improves fault
    /// tolerance.
    fn is_better_without(&self, next: &[usize], at: usize) -> bool {
        let lost = next.iter().filter(|at| self.nodes[**at].lost).count();
        let majority = |count: usize| count / 2 + 1;
        self.settled
            && next.len() > 1
            && (self.nodes[at].state == NodeState::Gone || majority(next.len() - lost) < majority(next.len()))
    }

    /// The node that replaces `out`. This is the administrator's choice, if any. Otherwise it is the node that shares
    /// the fewest failure domains with the other replicas, with ties going to the node that ends up least full. Nodes
    /// without room for the copy come last.
    fn pick_target(
        &self,
        group: GroupId,
        next: &[usize],
        degree: usize,
        out: Option<usize>,
        is_allowed: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let avoided = self.avoided.get(&group);
        let may = |at: &usize| {
            let shunned = avoided.is_some_and(|nodes| nodes.contains(&self.infos[*at].node));
            !shunned && !next.contains(at) && is_allowed(*at)
        };
        let chosen = out.and_then(|out| self.heirs.get(&self.infos[out].node));
        if let Some(chosen) = chosen.and_then(|chosen| self.at(*chosen)).filter(may) {
            if self.nodes[chosen].fit() {
                return Some(chosen);
            }
            // Wait for the chosen replacement while the outgoing replica still works.
            if self.nodes[chosen].stays() && out.is_some_and(|out| self.nodes[out].answers) {
                return None;
            }
        }
        let others = || next.iter().filter(|at| self.nodes[**at].stays());
        let near = |at: usize| {
            let others = || others().map(|other| self.infos[*other]);
            others().map(|other| closeness(self.infos[at], other)).sum::<u32>()
                + self.quota.penalty(self.infos[at], others(), degree)
        };
        let weight = self.weight(group);
        (0..self.nodes.len()).filter(|at| self.nodes[*at].fit() && may(at)).min_by_key(|at| {
            let fill = if group == GroupId::DIRECTORY { 0 } else { self.fill(*at, weight) };
            let overflows = self.is_by_bytes() && fill > REPAIR_FILL_MAX;
            let shared = Reverse(self.partners.shared(*at, others()));
            (overflows, near(*at), fill, shared, shuffle(group.0 as usize, self.infos[*at]))
        })
    }

    /// The replica to drop from an oversized group. Prefers an unreachable replica, then the replica that shares the
    /// most failure domains with the others, then one that rebalancing is moving away, then the fullest node.
    fn surplus(&self, group: GroupId, next: &[usize], degree: usize) -> Option<usize> {
        // The quota is that of the group's final size.
        let near = |at: usize| {
            let others = next.iter().filter(|other| **other != at).map(|other| self.infos[*other]);
            nearness(&self.infos, Quota::default(), next, at, at)
                + self.quota.penalty(self.infos[at], others, degree)
        };
        let load = |at: usize| if group == GroupId::DIRECTORY { 0 } else { self.fill(at, 0) };
        let wanted = self.balancing.goal.get(&group);
        let departs = |at: usize| wanted.is_some_and(|wanted| !wanted.contains(&self.infos[at].node));
        let places = next.iter().copied().enumerate();
        places
            .max_by_key(|(place, at)| (!self.nodes[*at].answers, near(*at), departs(*at), load(*at), *place))
            .map(|(_, at)| at)
    }

    /// The voters with `to` in place of `from`. Keeps `from` as well if the reachable current voters would otherwise
    /// not be a majority.
    pub(super) fn swap(&self, current: &[usize], from: usize, to: usize) -> Vec<usize> {
        let swapped = put(current, Some(from), Some(to));
        if self.is_sound(current, &swapped) { swapped } else { put(current, None, Some(to)) }
    }

    /// Orders voters by leader preference. For a partition, the eligible node with the fewest preferred leaderships
    /// comes first. The rest follow with healthy nodes first, and current voters before new voters.
    pub(super) fn arrange(&self, group: GroupId, current: &[usize], next: &[usize]) -> Vec<usize> {
        let mut order: Vec<usize> = next.to_vec();
        order.sort_by_key(|at| {
            let place = current.iter().position(|now| now == at).unwrap_or(current.len());
            (!self.nodes[*at].answers, self.nodes[*at].leaves, place)
        });
        if group == GroupId::DIRECTORY {
            return order;
        }
        let leads = |at: usize| self.leads[at] - usize::from(current.first() == Some(&at));
        let available = Vec::from_iter(order.iter().copied().filter(|at| self.nodes[*at].may_come()));
        let eligible = self.eligible(group, &available);
        let able = order.iter().enumerate().filter(|(_, at)| eligible.contains(at));
        if let Some((place, _)) = able.min_by_key(|(place, at)| (leads(**at), *place)) {
            order[..=place].rotate_right(1);
        }
        order
    }
}

/// The replicas with `new` instead of `old`.
fn put(replicas: &[usize], old: Option<usize>, new: Option<usize>) -> Vec<usize> {
    replicas.iter().copied().filter(|at| Some(*at) != old).chain(new).collect()
}
