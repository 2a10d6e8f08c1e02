//! Plans replica moves, as a pure function of the directory's state, node health and the partitions' weights.
//!
//! Repairs come first: the directory, then the groups closest to losing their quorum. Drains, replacements and
//! replication factor changes follow, and rebalancing is last. Each plan is one minimal view change of one group, and
//! the planner's next run continues from its result. Only rebalancing carries a [`Goal`] from run to run, and a new
//! coordinator can do without its predecessor's.
//!
//! Live replicas that are in both the old and the new view must form a majority of the new one, so that the group
//! survives even if every learner fails. Groups of one or two replicas therefore grow before they shrink. If half of the
//! nodes are silent without proof that they have exited, the coordinator suspects its own network and moves nothing.
//!
//! A group has at most one plan, and a repair aborts the group's split. The directory records whichever view the group
//! decides, planned or not. If a learner fails or its copy stalls for 30 s, the plan is aborted and another node is
//! tried. A learner that has finished its copy gets longer to catch up. `coordinator/withdrawals.rs` aborts the plans.

mod balance;
mod balancing;
mod goal;
mod layout;
mod status;
mod survey;

use std::collections::BTreeMap;

use haystack_wire::ids::{GroupId, NodeId, ViewId};
use haystack_wire::message::plan::{Plan, PlanId, Purpose};
use haystack_wire::sorted::{SortedMap, SortedSet};

use crate::health::Health;
use crate::hosts::{Host, SEPARATED_MIN, excess, labelled};
use crate::machine::{DirectoryMachine, Proposal};
use crate::placement::{directory_degree, separated_directory_degree};
pub use balancing::{Balancing, Goal, Search};
use status::Blocked;
pub(super) use status::groups;
use survey::{Next, Survey};

/// The planner's inputs.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The directory's state.
    pub directory: &'a DirectoryMachine,
    /// Node health. A node without an entry counts as silent.
    pub health: &'a SortedMap<NodeId, Health>,
    /// Open plans that make no progress, or are withdrawn.
    pub stuck: &'a SortedSet<PlanId>,
    /// The target nodes of each group's recently stuck plans. These groups are planned last.
    pub avoided: &'a SortedMap<GroupId, SortedSet<NodeId>>,
    /// How long membership has been stable.
    pub calm: Calm,
    /// The weights, and the state of rebalancing.
    pub balancing: &'a Balancing,
}

/// How long membership has been stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Calm {
    /// Too briefly to rebalance.
    None,
    /// Long enough to rebalance.
    Short,
    /// So long that missing nodes are not expected to restart, and their groups may shrink.
    Long,
}

/// The planner's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Intent {
    /// Plans to abort first.
    pub abort: Vec<PlanId>,
    /// Plans to open after the aborts.
    pub open: Vec<Proposal>,
    /// Why needed changes are blocked, with the remedy. Empty if nothing is blocked.
    pub held_up: String,
    /// The goal for the next run, or `None` to keep the present one.
    pub goal: Option<Goal>,
    /// Whether a search for a goal has found nothing to improve.
    pub is_balanced: bool,
}

/// A group's current placement.
struct Present {
    group: GroupId,
    view: ViewId,
    replicas: Vec<usize>,
    degree: usize,
}

/// Computes the plans to open and abort. Takes a few milliseconds in the largest cluster.
pub fn plan(situation: &Situation<'_>) -> Intent {
    let Some(map) = situation.directory.map() else { return Intent::default() };
    let infos = labelled(map);
    let mut survey = Survey::new(situation, map, &infos);
    let mut intent = Intent::default();
    if let Some(why) = survey.own_network() {
        intent.held_up = why;
        return intent;
    }
    let groups = present(&survey);
    let mut open: SortedMap<GroupId, &Plan> = SortedMap::new();
    for (group, plan) in situation.directory.plans() {
        let now = groups.iter().find(|now| now.group == *group);
        if now.is_none_or(|now| is_over(situation, &survey, now, plan)) {
            intent.abort.push(plan.id);
        } else {
            open.insert(*group, plan);
        }
    }
    survey.count(&open);
    let mut planner = Planner { situation, survey, open, intent, blocked: Blocked::default() };
    let busy = planner.plan_required(&groups);
    if !busy && situation.calm >= Calm::Short {
        planner.rebalance(&groups);
    }
    planner.intent.held_up = planner.survey.held_up(&planner.blocked);
    planner.intent
}

/// All groups, the most urgent first.
fn present(survey: &Survey<'_>) -> Vec<Present> {
    let map = survey.map;
    let replicas = survey.places(&map.directory.replicas);
    let candidates = survey.directory_candidates(&replicas);
    let separated = separated_directory_degree(&candidates);
    // Two hosts of the preferred zone are a majority of three replicas, but not of five. The directory must still survive as
    // many failures as the partitions do.
    let hosts: BTreeMap<_, _> = candidates.iter().map(|info| (Host::of(info), *info)).collect();
    // With too few hosts to separate replicas, each node can take one.
    let places = if hosts.len() < SEPARATED_MIN { candidates.clone() } else { hosts.into_values().collect() };
    let meets_quota = |degree| survey.quota.is_met(places.iter().copied(), degree);
    let is_outvoted =
        map.degree as usize <= SEPARATED_MIN && !meets_quota(separated) && meets_quota(SEPARATED_MIN);
    let degree = if is_outvoted { SEPARATED_MIN } else { separated };
    let must_shrink = separated < directory_degree(candidates.len())
        && replicas.iter().any(|at| excess(&survey.infos, &replicas, *at) > 0)
        || is_outvoted && survey.all_fit(replicas.iter());
    let mut directory = Present { group: GroupId::DIRECTORY, view: map.directory.view, degree, replicas };
    if !survey.settled && !must_shrink {
        let kept = directory.replicas.iter().filter(|at| !survey.nodes[**at].leaves).count();
        directory.degree = directory.degree.max(kept);
    }
    let partitions = map.partitions.iter().map(|partition| Present {
        group: partition.group,
        view: partition.view,
        replicas: survey.places(&partition.replicas),
        degree: map.degree as usize,
    });
    let mut groups: Vec<Present> = core::iter::once(directory).chain(partitions).collect();
    groups.sort_by_cached_key(|now| {
        let tired = survey.avoided.contains_key(&now.group);
        (now.group != GroupId::DIRECTORY, tired, survey.urgency(&now.replicas), now.group)
    });
    groups
}

/// Whether a plan is obsolete.
fn is_over(situation: &Situation<'_>, survey: &Survey<'_>, now: &Present, plan: &Plan) -> bool {
    if situation.stuck.contains(&plan.id) {
        return true;
    }
    if plan.split.is_some() {
        // A group has only one plan and a split never times out, so the split must yield to a repair.
        let next = survey.next_view(now.group, &now.replicas, now.degree);
        return survey.has_majority(&now.replicas)
            && matches!(next, Next::Change { purpose: Purpose::Repair, .. });
    }
    let next = survey.places(&plan.replicas);
    let learners = next.iter().filter(|at| !now.replicas.contains(at));
    if next.len() < plan.replicas.len() || learners.clone().any(|at| !survey.nodes[*at].may_come()) {
        return true;
    }
    let mut leavers = now.replicas.iter().filter(|at| !next.contains(at)).peekable();
    // The replication factor has risen, and the coordinator that applied that order did not last.
    let is_short = now.group != GroupId::DIRECTORY && next.len() < now.replicas.len().min(now.degree);
    if is_short && leavers.clone().any(|at| survey.nodes[*at].stays()) {
        return true;
    }
    let returned = leavers.peek().is_some() && leavers.all(|at| survey.nodes[*at].stays());
    if returned && matches!(plan.purpose, Purpose::Repair | Purpose::Drain | Purpose::Replace) {
        return true;
    }
    // A plan whose target view includes a lost node is obsolete if a new plan would remove that node.
    let lost = next.iter().any(|at| survey.nodes[*at].lost);
    lost && match survey.next_view(now.group, &now.replicas, now.degree) {
        Next::Change { replicas, .. } => {
            next.iter().any(|at| survey.nodes[*at].lost && !replicas.contains(at))
        }
        _ => false,
    }
}

struct Planner<'a> {
    situation: &'a Situation<'a>,
    survey: Survey<'a>,
    open: SortedMap<GroupId, &'a Plan>,
    intent: Intent,
    blocked: Blocked,
}

impl Planner<'_> {
    /// How many more plans the concurrency limit allows. The directory's plan is exempt, because the directory is small
    /// and must never wait. Splits are exempt, because they copy nothing and may wait a long time for their group.
    fn room(&self) -> usize {
        let most = self.survey.map.settings.max_concurrent_repairs as usize;
        let opened = self.intent.open.iter().map(|proposal| &proposal.group);
        let open = self.open.values().filter(|plan| plan.split.is_none()).map(|plan| &plan.group);
        let busy = open.chain(opened).filter(|group| **group != GroupId::DIRECTORY);
        most.saturating_sub(busy.count())
    }

    /// Plans all changes other than rebalancing. Returns true if any is needed or in progress.
    fn plan_required(&mut self, groups: &[Present]) -> bool {
        let settled = |plan: &&Plan| matches!(plan.purpose, Purpose::Balance | Purpose::Split);
        let mut busy = !self.open.values().all(settled);
        for now in groups {
            if !self.survey.has_majority(&now.replicas) {
                self.blocked.lost.push(now.group);
                continue;
            }
            if self.open.contains_key(&now.group) {
                continue;
            }
            // A withdrawal may take long, and the group must not occupy another's place within the limit meanwhile.
            let plan = self.situation.directory.plans().get(&now.group);
            if plan.is_some_and(|plan| self.situation.stuck.contains(&plan.id)) {
                busy = true;
                continue;
            }
            match self.survey.next_view(now.group, &now.replicas, now.degree) {
                Next::Fine => {}
                Next::NoSpare => self.blocked.short.push(now.group),
                Next::NoHost => self.blocked.crowded.push(now.group),
                Next::Change { replicas, purpose } => {
                    busy = true;
                    let waits = now.group != GroupId::DIRECTORY && self.room() == 0;
                    if !waits || (purpose == Purpose::Repair && self.make_room(now.group)) {
                        self.propose(now, &replicas, purpose);
                    }
                }
            }
        }
        busy
    }

    /// Aborts the least urgent plan, or the newest if several tie, so that `group` can be repaired within the
    /// concurrency limit. Returns whether a plan was aborted.
    fn make_room(&mut self, group: GroupId) -> bool {
        if self.survey.avoided.contains_key(&group) {
            return false;
        }
        let waits = |plan: &&&Plan| {
            !matches!(plan.purpose, Purpose::Repair | Purpose::Split) && plan.group != GroupId::DIRECTORY
        };
        let Some(least) = self.open.values().filter(waits).max_by_key(|plan| (plan.purpose, plan.id)) else {
            return false;
        };
        let least = *least;
        self.open.remove(&least.group);
        self.survey.take_back(least);
        self.intent.abort.push(least.id);
        true
    }

    fn propose(&mut self, now: &Present, replicas: &[usize], purpose: Purpose) {
        let replicas = self.survey.arrange(now.group, &now.replicas, replicas);
        self.propose_in_order(now, &replicas, purpose);
    }

    fn propose_in_order(&mut self, now: &Present, replicas: &[usize], purpose: Purpose) {
        self.survey.shift(now.group, &now.replicas, replicas);
        self.intent.open.push(Proposal {
            group: now.group,
            view: now.view,
            replicas: replicas.iter().map(|at| self.survey.infos[*at].node).collect(),
            purpose,
            split: None,
        });
    }
}

#[cfg(test)]
mod tests;
