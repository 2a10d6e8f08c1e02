//! Decides when the planner rebalances, and keeps the goal of a rebalance between the planner's runs.

use std::time::Duration;

use haystack_instrument::mutation::{Mutations, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::sorted::SortedMap;

use crate::loads::Loads;
use crate::machine::DirectoryMachine;
use crate::planner::{Balancing, Intent, Search};
use crate::weights::{Estimator, Usage};
use crate::zones::Eligibility;

/// How often the weights are renewed. Each change makes the planner run, so they do not follow every report.
const WEIGHING_PERIOD: Duration = Duration::from_secs(1);
/// How often a stable cluster is checked for imbalance.
const SEARCH_PERIOD: Duration = Duration::from_secs(10);
/// How long rebalancing waits for missing reports after the cluster has changed.
const REPORT_WAIT: Duration = Duration::from_secs(20);
/// How long rebalancing waits after a split. Splits come in series, and a move would delay its partition's next split.
const SPLIT_WAIT: Duration = Duration::from_secs(8);

/// The facts whose change invalidates a goal.
#[derive(Debug, PartialEq, Eq)]
struct Shape {
    nodes: Vec<(NodeId, NodeState)>,
    partitions: usize,
    degree: u32,
}

/// The coordinator's unreplicated state about rebalancing.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    balancing: Balancing,
    estimator: Estimator,
    shape: Option<Shape>,
    awaits_reports_until: Instant,
    awaits_splits_until: Instant,
    next_weighing: Instant,
    next_search: Instant,
    /// Whether counts and weights have replaced each other since a placement was last accepted.
    has_new_measure: bool,
    usage: Usage,
    /// The usage when a search last found nothing to improve.
    accepted: Option<Usage>,
    /// The node to which Sentinel clients are sent.
    pub(super) primary: Option<NodeId>,
}

impl Rebalancer {
    pub(super) const fn balancing(&self) -> &Balancing {
        &self.balancing
    }

    pub(super) const fn set_mutations(&mut self, mutations: Mutations) {
        self.balancing.mutations = mutations;
    }

    /// The instructions for a dry run, which also lists the moves that are only waiting.
    pub(super) fn for_preview(&self) -> Balancing {
        Balancing { search: self.wanted_search(), is_paused: false, ..self.balancing.clone() }
    }

    /// The search to run when one is due. An accepted placement is not searched again until its usage drifts, because
    /// noise would eventually carry some marginal move over the threshold.
    fn wanted_search(&self) -> Search {
        if self.has_new_measure {
            return Search::Thorough;
        }
        let is_accepted = self.accepted.as_ref().is_some_and(|accepted| !self.usage.has_drifted(accepted));
        let least = if is_accepted && !mutated!(self.balancing, NoHysteresis) {
            Search::Skip
        } else {
            Search::Routine
        };
        self.balancing.search.max(least)
    }

    /// Checks the balance at the next review.
    pub(super) const fn hurry(&mut self) {
        self.next_search = Instant::ZERO;
        self.awaits_splits_until = Instant::ZERO;
    }

    /// Updates the instructions. Call it before planning.
    pub(super) fn review(
        &mut self,
        now: Instant,
        directory: &DirectoryMachine,
        loads: &Loads,
        pinned: &SortedMap<GroupId, NodeId>,
        awaits_backup: bool,
    ) {
        let Some(map) = directory.map() else { return };
        let shape = Shape {
            nodes: map.nodes.iter().map(|row| (row.info.node, row.state)).collect(),
            partitions: map.partitions.len(),
            degree: map.degree,
        };
        if self.shape.as_ref() != Some(&shape) {
            if let Some(before) = &self.shape {
                self.balancing.search = Search::Thorough;
                if before.partitions != shape.partitions {
                    self.awaits_splits_until = now + SPLIT_WAIT;
                }
            }
            self.awaits_reports_until = now + REPORT_WAIT;
            self.balancing.goal.clear();
            self.shape = Some(shape);
            self.next_weighing = now;
        }
        if now >= self.next_weighing || now < self.awaits_reports_until {
            self.next_weighing = now + WEIGHING_PERIOD;
            let weights = self.estimator.update(now, map, loads);
            // A placement that was accepted by counts has no margin yet under the new weights.
            let before = &self.balancing.weights;
            if self.accepted.is_some()
                && (weights.bytes.len() != before.bytes.len()
                    || weights.operations.len() != before.operations.len())
            {
                self.has_new_measure = true;
            }
            self.balancing.weights = weights;
        }
        self.usage = Usage::new(map, &self.balancing.weights);
        if self.balancing.pinned != *pinned {
            self.balancing.pinned = pinned.clone();
            self.accepted = None;
        }
        let primary = self.primary.filter(|_| !mutated!(self.balancing, PrimaryIgnored));
        let zones = directory.shared().extension.preferred_zones.clone();
        let eligibility = Eligibility { zones, primary: self.main_partition(map).zip(primary) };
        if self.balancing.eligibility != eligibility {
            self.balancing.eligibility = eligibility;
            self.balancing.search = self.balancing.search.max(Search::Routine);
            self.accepted = None;
        }
        if now >= self.next_search {
            self.balancing.search = self.wanted_search();
        }
        self.balancing.is_paused = awaits_backup
            || now < self.awaits_splits_until
            || (now < self.awaits_reports_until && self.estimator.lacks_reports(map));
    }

    /// The only partition, or one with two thirds of the traffic. It keeps that title while it has half.
    fn main_partition(&self, map: &PartitionMap) -> Option<GroupId> {
        if let [only] = &map.partitions[..] {
            return Some(only.group);
        }
        let Balancing { weights, eligibility, .. } = &self.balancing;
        let total: f64 = weights.operations.values().map(|rate| *rate as f64).sum();
        let (group, rate) = weights.operations.iter().max_by_key(|(_, rate)| **rate)?;
        let share = if eligibility.primary.is_some_and(|(main, _)| main == *group) { 0.5 } else { 2.0 / 3.0 };
        (*rate as f64 > share * total).then_some(*group)
    }

    /// Records the planner's result. `were_all_free` says whether every group was free to move.
    pub(super) fn handle_intent(&mut self, now: Instant, intent: &Intent, were_all_free: bool) {
        if let Some(goal) = &intent.goal {
            self.balancing.goal.clone_from(goal);
        }
        if !intent.open.is_empty() {
            self.balancing.search = Search::Thorough;
        } else if intent.is_balanced {
            self.has_new_measure = false;
            self.accepted = were_all_free.then(|| self.usage.clone());
            self.balancing.search = Search::Skip;
            self.next_search = now + SEARCH_PERIOD;
        }
    }
}
