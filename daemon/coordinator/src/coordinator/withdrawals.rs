//! Withdraws plans, so that the last order holds (docs/internals/membership.md#orders).
//!
//! Forgetting a plan cannot stop it: a request for it may be on its way, or wait at a leader that is paused. But a view has
//! only one stop-sign. The coordinator therefore asks the group for a next view with the *same* voters, and the plan stays
//! open until the directory records the next view, whichever request has won. After that, every request for the plan names
//! a view that has ended.
//!
//! The set of withdrawn plans is not replicated. No order is acknowledged while it waits for one, so a successor that
//! resumes such a plan breaks no promise.

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::{Plan, PlanId};
use haystack_wire::message::view::{Change, Division};

use crate::machine::{DirectoryCommand, DirectoryMachine};

/// The open plans that would act against an administrator's command.
pub(super) fn contradicted(directory: &DirectoryMachine, command: &DirectoryCommand) -> Vec<PlanId> {
    // Keeping a node does not stop its repair. The next review would only start the same copies again.
    if let DirectoryCommand::Keep { node } = command
        && directory.map().and_then(|map| map.record(*node)).is_none_or(|it| it.state == NodeState::Down)
    {
        return Vec::new();
    }
    let present =
        |plan: &Plan| directory.map().and_then(|map| map.replicas_of(plan.group)).unwrap_or_default();
    let plans = directory.plans().values().filter(|plan| contradicts(command, plan, present(plan)));
    plans.map(|plan| plan.id).collect()
}

fn contradicts(command: &DirectoryCommand, plan: &Plan, present: &[NodeId]) -> bool {
    let joins = |node| plan.replicas.contains(node) && !present.contains(node);
    let leaves = |node| present.contains(node) && !plan.replicas.contains(node);
    match command {
        DirectoryCommand::Drain { node, heir } | DirectoryCommand::DrainUntilKept { node, heir } => {
            joins(node) || leaves(node) && heir.is_some_and(|heir| !plan.replicas.contains(&heir))
        }
        DirectoryCommand::Keep { node } => leaves(node),
        // The directory's size does not follow the replication factor.
        DirectoryCommand::Degree { degree } if plan.group != GroupId::DIRECTORY => {
            let degree = *degree as usize;
            !(present.len().min(degree)..=present.len().max(degree)).contains(&plan.replicas.len())
        }
        _ => false,
    }
}

/// Whether a command needs a group to move, and so overrules an earlier abort of that group's plan.
pub(super) fn needs_move(directory: &DirectoryMachine, command: &DirectoryCommand, group: GroupId) -> bool {
    match command {
        DirectoryCommand::Drain { node, .. } | DirectoryCommand::DrainUntilKept { node, .. } => {
            directory.map().and_then(|map| map.replicas_of(group)).is_some_and(|all| all.contains(node))
        }
        DirectoryCommand::Degree { .. } => true,
        _ => false,
    }
}

/// The request that carries a plan out.
pub(super) fn request_for(plan: &Plan) -> Change {
    Change {
        plan: plan.id,
        group: plan.group,
        view: plan.view,
        replicas: plan.replicas.clone(),
        division: plan.split.as_ref().map(|new| Division { at: new.first, new: new.group }),
    }
}

/// The request that ends a plan's view, and keeps its `present` voters.
pub(super) fn request_against(plan: &Plan, present: &[NodeId]) -> Change {
    Change { replicas: present.to_vec(), division: None, ..request_for(plan) }
}
