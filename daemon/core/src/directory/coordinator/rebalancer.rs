//! Decides when the planner rebalances, and keeps the goal of a rebalance between the planner's runs.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::maintenance::LEVEL_LIMITS;

use super::super::loads::Loads;
use super::super::machine::DirectoryMachine;
use super::super::planner::{Balancing, Intent, Search};
use super::super::weights::Estimator;
use crate::mutation::Mutations;

/// How often a stable cluster is checked for imbalance.
const SEARCH_PERIOD: Duration = Duration::from_secs(30);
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
    level: u32,
}

/// The coordinator's unreplicated state about rebalancing.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    balancing: Balancing,
    estimator: Estimator,
    shape: Option<Shape>,
    awaits_reports_until: Instant,
    awaits_splits_until: Instant,
    next_search: Instant,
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
        let search = self.balancing.search.max(Search::Routine);
        Balancing { search, is_paused: false, ..self.balancing.clone() }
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
        pinned: &BTreeMap<GroupId, NodeId>,
    ) {
        let Some(map) = directory.map() else { return };
        let shape = Shape {
            nodes: map.nodes.iter().map(|row| (row.info.node, row.state)).collect(),
            partitions: map.partitions.len(),
            degree: map.degree,
            level: directory.mode().level,
        };
        if self.shape.as_ref() != Some(&shape) {
            if let Some(before) = &self.shape {
                self.balancing.search = Search::Thorough;
                if before.partitions != shape.partitions {
                    self.awaits_splits_until = now + SPLIT_WAIT;
                }
            }
            if shape.level >= LEVEL_LIMITS {
                self.awaits_reports_until = now + REPORT_WAIT;
            }
            self.balancing.goal.clear();
            self.shape = Some(shape);
        }
        if now >= self.next_search {
            self.balancing.search = self.balancing.search.max(Search::Routine);
        }
        self.balancing.weights = self.estimator.update(now, map, loads);
        self.balancing.pinned.clone_from(pinned);
        self.balancing.is_paused = now < self.awaits_splits_until
            || (now < self.awaits_reports_until && self.estimator.lacks_reports(map));
    }

    /// Records the planner's result.
    pub(super) fn handle_intent(&mut self, now: Instant, intent: &Intent) {
        if let Some(goal) = &intent.goal {
            self.balancing.goal.clone_from(goal);
        }
        if !intent.open.is_empty() {
            self.balancing.search = Search::Thorough;
        } else if intent.is_balanced {
            (self.balancing.search, self.next_search) = (Search::Skip, now + SEARCH_PERIOD);
        }
    }
}
