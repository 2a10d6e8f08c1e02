//! How nodes are and what they carry, and what a group's next view is by that.

use std::collections::{BTreeMap, BTreeSet};

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeInfo, NodeState, PartitionMap};
use haystack_wire::message::plan::{Plan, Purpose};

use super::super::health::Health;
use super::super::placement::{closeness, nearness, shuffle};
use super::{Calm, Situation};

/// How a node is.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standing {
    pub(super) state: NodeState,
    /// It answers.
    pub(super) answers: bool,
    /// The members take it for dead, or it is.
    pub(super) silent: bool,
    /// Its replicas are to be replaced without it.
    pub(super) lost: bool,
    /// Its replicas are to be moved away, with its help.
    pub(super) leaves: bool,
}

impl Standing {
    fn new(state: NodeState, health: Health, paused: bool) -> Self {
        let gone = state == NodeState::Gone;
        let silent = gone || matches!(health, Health::Silent | Health::Ended);
        let lost = gone
            || (state == NodeState::Down && !paused)
            // An administrator has given it up already.
            || (state == NodeState::Draining && silent);
        Self {
            state,
            answers: !gone && health == Health::Alive,
            silent,
            lost,
            leaves: state == NodeState::Draining && !lost,
        }
    }

    /// It may be given replicas.
    pub(super) fn fit(&self) -> bool {
        self.state == NodeState::Up && self.answers
    }

    /// It keeps what it has.
    pub(super) const fn stays(&self) -> bool {
        !self.lost && !self.leaves
    }

    /// What it was given it may still take.
    pub(super) const fn may_come(&self) -> bool {
        self.stays() && !self.silent
    }
}

/// What comes next for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// It is as it should be, or what is missing will come by itself.
    Fine,
    /// There is no node to take what has to be taken.
    NoSpare,
    /// Another view.
    Change { replicas: Vec<usize>, purpose: Purpose },
}

/// One step from a set of replicas to a better one.
#[derive(Clone, Copy, Debug)]
enum Step {
    Swap(usize, usize),
    Add(usize),
    Drop(usize),
    /// Somebody has to come, and nobody is there.
    Short,
}

/// All nodes, by their places in the table of the map.
pub(super) struct Survey<'a> {
    pub(super) map: &'a PartitionMap,
    pub(super) infos: Vec<&'a NodeInfo>,
    pub(super) nodes: Vec<Standing>,
    /// Nobody who is missing is expected back soon.
    pub(super) settled: bool,
    pub(super) avoided: &'a BTreeMap<GroupId, BTreeSet<NodeId>>,
    heirs: &'a BTreeMap<NodeId, NodeId>,
    /// Replicas of partitions, as they will be with the open plans.
    pub(super) loads: Vec<usize>,
    /// First places in partitions.
    leads: Vec<usize>,
}

impl<'a> Survey<'a> {
    pub(super) fn new(situation: &Situation<'a>, map: &'a PartitionMap) -> Self {
        let health = |node| situation.health.get(node).copied().unwrap_or(Health::Silent);
        let paused = map.settings.pause_repairs;
        let standing = map.nodes.iter().map(|row| Standing::new(row.state, health(&row.info.node), paused));
        Self {
            map,
            infos: map.nodes.iter().map(|row| &row.info).collect(),
            nodes: standing.collect(),
            settled: situation.calm == Calm::Long,
            avoided: situation.avoided,
            heirs: situation.directory.heirs(),
            loads: vec![0; map.nodes.len()],
            leads: vec![0; map.nodes.len()],
        }
    }

    /// Counts what every node carries, or will once the open plans are done.
    pub(super) fn count(&mut self, open: &BTreeMap<GroupId, &Plan>) {
        for partition in &self.map.partitions {
            let plan = open.get(&partition.group);
            let replicas = plan.map_or(&partition.replicas, |plan| &plan.replicas);
            let places: Vec<usize> = replicas.iter().filter_map(|node| self.at(*node)).collect();
            places.iter().for_each(|at| self.loads[*at] += 1);
            if let Some(first) = places.first() {
                self.leads[*first] += 1;
            }
        }
    }

    /// A group is to have these replicas instead of those.
    pub(super) fn shift(&mut self, group: GroupId, before: &[usize], after: &[usize]) {
        if group == GroupId::DIRECTORY {
            return;
        }
        before.iter().for_each(|at| self.loads[*at] -= 1);
        after.iter().for_each(|at| self.loads[*at] += 1);
        if let (Some(old), Some(new)) = (before.first(), after.first()) {
            self.leads[*old] -= 1;
            self.leads[*new] += 1;
        }
    }

    /// A plan that was counted is let go of.
    pub(super) fn take_back(&mut self, plan: &Plan) {
        let places =
            |nodes: &[NodeId]| -> Vec<usize> { nodes.iter().filter_map(|node| self.at(*node)).collect() };
        let present = self.map.replicas_of(plan.group).unwrap_or_default();
        let (planned, present) = (places(&plan.replicas), places(present));
        self.shift(plan.group, &planned, &present);
    }

    /// The place of a node in the table.
    pub(super) fn at(&self, node: NodeId) -> Option<usize> {
        self.infos.binary_search_by_key(&node, |info| info.node).ok()
    }

    /// How many nodes can be counted on for the directory, now or soon. One that is down while repairs are paused keeps
    /// what it has, and can take nothing.
    pub(super) fn partners(&self, directory: &[usize]) -> usize {
        let counts = |at: &usize| {
            let node = &self.nodes[*at];
            node.stays() && (node.state != NodeState::Down || directory.contains(at))
        };
        (0..self.nodes.len()).filter(counts).count()
    }

    pub(super) fn all_fit<'b>(&self, mut replicas: impl Iterator<Item = &'b usize>) -> bool {
        replicas.all(|at| self.nodes[*at].fit())
    }

    fn answering(&self, replicas: &[usize]) -> usize {
        replicas.iter().filter(|at| self.nodes[**at].answers).count()
    }

    /// Whether a group can decide anything.
    pub(super) fn has_majority(&self, replicas: &[usize]) -> bool {
        2 * self.answering(replicas) > replicas.len()
    }

    /// How soon a group needs help, least first: those that lost a replica by how many more they can lose, then those
    /// with one that leaves, then the others.
    pub(super) fn urgency(&self, replicas: &[usize]) -> (u8, usize) {
        if replicas.iter().any(|at| self.nodes[*at].lost) {
            return (0, self.answering(replicas).saturating_sub(replicas.len() / 2 + 1));
        }
        (if replicas.iter().any(|at| self.nodes[*at].leaves) { 1 } else { 2 }, 0)
    }

    /// Whether most of a next view were in the present one and answer: then it goes on if all newcomers fail.
    fn is_sound(&self, current: &[usize], next: &[usize]) -> bool {
        let known = next.iter().filter(|at| current.contains(at) && self.nodes[**at].answers).count();
        2 * known > next.len()
    }

    /// The next view of a group that is to have `degree` replicas.
    pub(super) fn next_view(&self, group: GroupId, current: &[usize], degree: usize) -> Next {
        let mut next = current.to_vec();
        let mut short = false;
        while let Some(step) = self.step(group, &next, degree) {
            let trial = match step {
                Step::Short => {
                    short = true;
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
            // Too few know each other for that: first one more, then one less.
            if let (Step::Swap(_, new) | Step::Add(new), true) = (step, next == current) {
                let grown = put(&next, None, Some(new));
                if current.len() == 1 || self.is_sound(current, &grown) {
                    next = grown;
                }
            }
            break;
        }
        if next != current {
            // A new view never names who is gone.
            next.retain(|at| self.nodes[*at].state != NodeState::Gone);
            return Next::Change { purpose: self.purpose(current), replicas: next };
        }
        if short { Next::NoSpare } else { Next::Fine }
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

    fn step(&self, group: GroupId, next: &[usize], degree: usize) -> Option<Step> {
        let lost = next.iter().copied().find(|at| self.nodes[*at].lost);
        let leaver = next.iter().copied().find(|at| self.nodes[*at].leaves);
        let staying = next.iter().filter(|at| self.nodes[**at].stays()).count();
        if staying < degree {
            let out = lost.or(leaver);
            return Some(match (self.newcomer(group, next, out), out) {
                (Some(new), Some(out)) if lost.is_some() || next.len() >= degree => Step::Swap(out, new),
                (Some(new), _) => Step::Add(new),
                (None, _) => match lost.filter(|at| self.is_better_without(next, *at)) {
                    Some(lost) => Step::Drop(lost),
                    None => Step::Short,
                },
            });
        }
        if next.len() > degree {
            let out = lost.or(leaver).or_else(|| self.surplus(group, next))?;
            // As long as another one is silent, one that answers is not spare.
            let spare = !self.nodes[out].answers || self.answering(next) > degree;
            return spare.then_some(Step::Drop(out));
        }
        None
    }

    /// Whether a lost replica that nobody replaces is better let go of: it never comes back, or the group can lose more
    /// of the others then. Else it may be back before anybody else is there.
    fn is_better_without(&self, next: &[usize], at: usize) -> bool {
        let lost = next.iter().filter(|at| self.nodes[**at].lost).count();
        let majority = |count: usize| count / 2 + 1;
        self.settled
            && next.len() > 1
            && (self.nodes[at].state == NodeState::Gone || majority(next.len() - lost) < majority(next.len()))
    }

    /// Who is to join a group, in the place of `out`: its heir, else the farthest from the others, of those the one
    /// that carries least.
    fn newcomer(&self, group: GroupId, next: &[usize], out: Option<usize>) -> Option<usize> {
        let avoided = self.avoided.get(&group);
        let may = |at: &usize| {
            let shunned = avoided.is_some_and(|nodes| nodes.contains(&self.infos[*at].node));
            !shunned && !next.contains(at)
        };
        let heir = out.and_then(|out| self.heirs.get(&self.infos[out].node));
        if let Some(heir) = heir.and_then(|heir| self.at(*heir)).filter(may) {
            if self.nodes[heir].fit() {
                return Some(heir);
            }
            // It is worth waiting for, as long as nothing is missing.
            if self.nodes[heir].stays() && out.is_some_and(|out| self.nodes[out].answers) {
                return None;
            }
        }
        let others = || next.iter().filter(|at| self.nodes[**at].stays());
        let near =
            |at: usize| others().map(|other| closeness(self.infos[at], self.infos[*other])).sum::<u32>();
        let load = |at: usize| if group == GroupId::DIRECTORY { 0 } else { self.loads[at] };
        (0..self.nodes.len())
            .filter(|at| self.nodes[*at].fit() && may(at))
            .min_by_key(|at| (near(*at), load(*at), shuffle(group.0 as usize, self.infos[*at])))
    }

    /// Who is to leave a group that has too many: one that does not answer, else the one closest to the others, of those
    /// the one that carries most.
    fn surplus(&self, group: GroupId, next: &[usize]) -> Option<usize> {
        let near = |at: usize| nearness(&self.infos, next, at, at);
        let load = |at: usize| if group == GroupId::DIRECTORY { 0 } else { self.loads[at] };
        let places = next.iter().copied().enumerate();
        places
            .max_by_key(|(place, at)| (!self.nodes[*at].answers, near(*at), load(*at), *place))
            .map(|(_, at)| at)
    }

    /// The view in which `to` takes the place of `from`, or comes first if too few would know each other.
    pub(super) fn swap(&self, current: &[usize], from: usize, to: usize) -> Vec<usize> {
        let swapped = put(current, Some(from), Some(to));
        if self.is_sound(current, &swapped) { swapped } else { put(current, None, Some(to)) }
    }

    /// The replicas in order of preference for leading: who stays before who comes, and the first place to whoever has
    /// the fewest.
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
        let able = order.iter().enumerate().filter(|(_, at)| self.nodes[**at].may_come());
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
