//! Dry runs: carries out a command and all its plans on a copy of the directory.

use haystack_wire::ids::{GroupId, NodeId, ViewId};
use haystack_wire::message::plan::{PLANS_LIMIT, Plan, PlanId, PlanStatus, Plans, Settings};
use haystack_wire::message::view::GroupReport;
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::withdrawals::{contradicted, needs_move};
use crate::health::Health;
use crate::machine::{DirectoryCommand, DirectoryMachine, News, Rejection};
use crate::planner::{self, Balancing, Calm, Search, Situation};

/// Each round moves every group by one step. Moving all replicas of the largest group takes about ten.
const ROUNDS_MAX: usize = 32;

/// What the coordinator knows apart from the directory.
pub(super) struct Preview<'a> {
    pub(super) health: &'a SortedMap<NodeId, Health>,
    pub(super) avoided: SortedMap<GroupId, SortedSet<NodeId>>,
    pub(super) withdrawn: SortedSet<PlanId>,
    pub(super) balancing: Balancing,
}

impl Preview<'_> {
    /// The plans that follow from `command` or else from a rebalance, in order, if membership stays as it is.
    pub(super) fn run(
        mut self,
        mut directory: DirectoryMachine,
        command: Option<&DirectoryCommand>,
    ) -> Result<Plans, Rejection> {
        let mut result = Plans::default();
        if let Some(command) = command {
            carry_out(&mut directory, vec![command.clone()], &mut result)?;
            self.withdrawn.extend(contradicted(&directory, command));
        }
        self.avoided.retain(|group, _| command.is_some_and(|it| !needs_move(&directory, it, *group)));
        // Without the limit of concurrent plans, a round has one for every group.
        if let Some(map) = directory.map() {
            let unlimited = Settings { max_concurrent_repairs: u32::MAX, ..map.settings };
            directory.execute(&DirectoryCommand::Set(unlimited).to_bytes());
        }
        for _ in 0..ROUNDS_MAX {
            let intent = planner::plan(&Situation {
                directory: &directory,
                health: self.health,
                stuck: &self.withdrawn,
                avoided: &self.avoided,
                calm: Calm::Short,
                balancing: &self.balancing,
            });
            result.held_up = intent.held_up;
            if let Some(goal) = intent.goal {
                self.balancing.goal = goal;
            }
            if !intent.open.is_empty() {
                self.balancing.search = Search::Thorough;
            }
            let has_aborts = !intent.abort.is_empty();
            let aborts = intent.abort.into_iter().map(|plan| DirectoryCommand::Abort { plan });
            let steps = aborts.chain(intent.open.into_iter().map(DirectoryCommand::Open)).collect();
            carry_out(&mut directory, steps, &mut result)?;
            let ends =
                Vec::from_iter(directory.plans().values().filter_map(|plan| completion(&directory, plan)));
            if ends.is_empty() && !has_aborts || result.plans.len() >= PLANS_LIMIT {
                break;
            }
            carry_out(&mut directory, ends, &mut result)?;
        }
        Ok(result)
    }
}

/// Applies commands, and lists the plans that they open.
fn carry_out(
    directory: &mut DirectoryMachine,
    commands: Vec<DirectoryCommand>,
    result: &mut Plans,
) -> Result<(), Rejection> {
    for entry in DirectoryCommand::together(commands) {
        let effect = directory.execute(&entry.to_bytes());
        effect.verdict?;
        for news in effect.news {
            let News::Opened(plan) = news else { continue };
            let before =
                directory.map().and_then(|map| map.replicas_of(plan.group)).unwrap_or_default().to_vec();
            let plan = Plan { id: PlanId::default(), ..plan };
            result.plans.push(PlanStatus { plan, before, age_ms: 0, copied: 0, total: 0 });
        }
    }
    Ok(())
}

/// The command that records a plan as done. A split stays open, since the sizes of its halves are unknown.
fn completion(directory: &DirectoryMachine, plan: &Plan) -> Option<DirectoryCommand> {
    let map = directory.map().filter(|_| plan.split.is_none())?;
    Some(DirectoryCommand::Record(GroupReport {
        group: plan.group,
        history: map.view_of(plan.group)?.0,
        view: ViewId(plan.view.0 + 1),
        replicas: plan.replicas.clone(),
        slots: map.partition(plan.group).map(|partition| partition.slots()),
        progress: None,
    }))
}
