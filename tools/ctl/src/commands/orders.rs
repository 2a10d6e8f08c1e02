//! Admin requests to the coordinator: `drain`, `keep`, `remove`, `replace`, `rebalance`, `set replicas`, `split`,
//! `transfer-leader` and `abort`.

mod drain;

use haystack_client::{Connection, GroupId, GroupStatus, NodeId};
use haystack_status::{plans, zones};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::{Order, Plans};
use schemars::JsonSchema;
use serde::Serialize;

use super::addresses::warn_of_departure;
use super::ask::{self, Accepted, Denial};
use super::node::{find_node, find_replaced_node, find_silent_node};
use super::status;
use super::status::{View, connect_founded};
use super::until::{Goal, Waited, wait};
use crate::cli::{Abort, How, Keep, Remove, Replace, SetCommand, Split, TransferLeader};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;
pub(crate) use drain::drain;

/// A connection for admin requests, with the cluster's status before the request.
struct Admin<'a> {
    context: &'a Context,
    connection: Connection,
    view: View,
}

/// Cancels the drain of a node.
///
/// # Errors
/// If there is no such node, the request is refused, or its outcome is unknown.
pub(crate) fn keep(asked: &Keep, context: &Context) -> Result<Exit, Failure> {
    let admin = Admin::open(context)?;
    let node = find_node(&admin.view, &asked.node)?;
    admin.order_at_once(Order::Keep { node })
}

/// Permanently removes an unreachable node.
///
/// # Errors
/// As [`keep`].
pub(crate) fn remove(asked: &Remove, context: &Context) -> Result<Exit, Failure> {
    let admin = Admin::open(context)?;
    let node = find_silent_node(&admin.view, &asked.node)?;
    let goal = admin.without(node);
    if status::can_return(&admin.view, node) {
        say(&format!(
            "{} is durable: if it is started after its removal, it sets its data aside and joins as a new, empty node",
            admin.view.name_of(node)
        ));
    }
    let order = Order::Remove { node, accept_data_loss: asked.accept_data_loss };
    admin.order(order, asked.how, &goal)
}

/// Moves all replicas of a node to another node.
///
/// # Errors
/// As [`keep`].
pub(crate) fn replace(asked: &Replace, context: &Context) -> Result<Exit, Failure> {
    let admin = Admin::open(context)?;
    // A dead node and its replacement may have the same name.
    let new = find_node(&admin.view, &asked.new)?;
    let old = find_replaced_node(&admin.view, &asked.old, new)?;
    if old == new {
        let who = admin.view.row(old).map_or_else(|| old.short(), status::who);
        return Err(Failure::usage(format!("{who} cannot replace itself: specify two different nodes")));
    }
    let goal = admin.without(old);
    admin.order(Order::Replace { old, new }, asked.how, &goal)
}

/// Spreads replicas and leaders evenly.
///
/// # Errors
/// As [`keep`].
pub(crate) fn rebalance(how: How, context: &Context) -> Result<Exit, Failure> {
    Admin::open(context)?.order(Order::Rebalance, how, &Goal::Balanced)
}

/// Changes how many replicas partitions have.
///
/// # Errors
/// As [`keep`].
pub(crate) fn set(asked: &SetCommand, context: &Context) -> Result<Exit, Failure> {
    let SetCommand::Replicas(asked) = asked;
    let degree = asked.replicas;
    warn_of_few_replicas(degree);
    Admin::open(context)?.order(Order::Degree { degree }, asked.how, &Goal::Degree(degree))
}

/// Warns of a replication factor that tolerates no failure.
pub(super) fn warn_of_few_replicas(degree: u32) {
    if degree < 3 {
        let lost = if degree == 1 { "loses data" } else { "makes partitions unavailable" };
        say(&format!("with fewer than 3 replicas the loss of one node {lost}"));
    }
}

/// Splits a partition.
///
/// # Errors
/// As [`keep`].
pub(crate) fn split(asked: &Split, context: &Context) -> Result<Exit, Failure> {
    let admin = Admin::open(context)?;
    let group = admin.group(asked.partition)?;
    let goal = Goal::Split(group.group, group.slots);
    admin.order(Order::Split { group: asked.partition }, asked.how, &goal)
}

/// Transfers a group's leadership to another replica.
///
/// # Errors
/// As [`keep`].
pub(crate) fn transfer_leader(asked: &TransferLeader, context: &Context) -> Result<Exit, Failure> {
    let admin = Admin::open(context)?;
    let group = admin.group(asked.group)?.group;
    let node = find_node(&admin.view, &asked.node)?;
    admin.order_at_once(Order::Lead { group, node })
}

/// Cancels a plan.
///
/// # Errors
/// As [`keep`].
pub(crate) fn abort(asked: &Abort, context: &Context) -> Result<Exit, Failure> {
    Admin::open(context)?.order_at_once(Order::Abort { plan: asked.plan })
}

/// Says which zones the cluster could no longer lose after a request. Call this before sending it.
pub(super) fn warn_of_zones(view: &View, order: &Order) {
    zones::warnings_before(view, order).iter().for_each(|warning| say(&format!("warning: {warning}")));
}

impl<'a> Admin<'a> {
    fn open(context: &'a Context) -> Result<Self, Failure> {
        let (connection, view) = connect_founded(context)?;
        Ok(Self { context, connection, view })
    }

    /// Returns the `--wait` goal that is reached once `node` holds no replicas.
    fn without(&self, node: NodeId) -> Goal {
        Goal::Empty(node, self.view.name_of(node))
    }

    fn group(&self, group: GroupId) -> Result<&GroupStatus, Failure> {
        let found = self.view.groups.iter().find(|known| known.group == group);
        found.ok_or_else(|| {
            let all = status::names(self.view.partitions()).unwrap_or_default();
            Failure::usage(format!("unknown partition {group}: the cluster has {all}"))
        })
    }

    /// Whether the status shows the request as in effect. Only the coordinator knows whether a later one has undone it.
    fn is_in_effect(&self, order: &Order) -> bool {
        let has_state = |node, state| self.view.row(node).is_some_and(|row| row.state == Some(state));
        match order {
            Order::Drain { node } => has_state(*node, NodeState::Draining),
            Order::Remove { node, .. } => has_state(*node, NodeState::Gone),
            _ => false,
        }
    }

    fn order_at_once(self, order: Order) -> Result<Exit, Failure> {
        // The goal is unused without `--wait`.
        self.order(order, How::default(), &Goal::NoPlans)
    }

    /// Sends an admin request. With `--plan` it is a dry run, and with `--wait` this waits for `goal`.
    fn order(mut self, order: Order, how: How, goal: &Goal) -> Result<Exit, Failure> {
        let leaving = match order {
            Order::Drain { node } | Order::Remove { node, .. } | Order::Replace { old: node, .. } => {
                Some(node)
            }
            _ => None,
        };
        let leaving = leaving.filter(|_| !self.is_in_effect(&order));
        warn_of_zones(&self.view, &order);
        let accepted = self.send(order, how.plan)?;
        if let Some(node) = leaving {
            warn_of_departure(&self.view, node, self.context);
        }
        match accepted {
            Accepted::Would(plans) => self.preview(&plans),
            Accepted::Done(next) => self.finish(next, how, goal),
        }
    }

    /// Sends one request to the coordinator. With `dry`, it changes nothing.
    fn send(&mut self, order: Order, dry: bool) -> Result<Accepted, Failure> {
        // No later request can undo a removal.
        let is_removed = matches!(order, Order::Remove { .. }) && self.is_in_effect(&order);
        match ask::order(&mut self.connection, self.view.admin_target(), order, dry) {
            Ok(accepted) => Ok(accepted),
            Err(denial) if dry => Err(denial.failure(self.context)),
            // Repeating it succeeds, so that a wait can be resumed.
            Err(Denial::Refused(why)) if is_removed => Ok(Accepted::Done(why)),
            Err(denial) => Err(denial.failure_of_order(self.context)),
        }
    }

    /// Prints the result of a dry run.
    fn preview(&self, plans: &Plans) -> Result<Exit, Failure> {
        self.print_moves(plans)?;
        if !self.context.json && !plans.plans.is_empty() {
            say("these moves follow in this order, unless nodes or loads change meanwhile");
        }
        Ok(Exit::Done)
    }

    fn print_moves(&self, plans: &Plans) -> Result<(), Failure> {
        self.context.print(&plans::text(&self.view, plans, true), &plans::shape(&self.view, plans, true))
    }

    /// Prints the coordinator's reply and, with `--wait`, waits for `goal`.
    fn finish(mut self, next: String, how: How, goal: &Goal) -> Result<Exit, Failure> {
        next.lines().for_each(say);
        let waited = how.wait.then(|| wait(goal, &mut self.connection, self.context)).transpose()?;
        if self.context.json {
            let complete = waited.as_ref().map(|waited| *waited == Waited::Reached);
            let missing = waited.as_ref().map(Waited::missing).unwrap_or_default();
            output::json(&OrderJson { complete, missing, message: next })?;
        }
        Ok(waited.map_or(Exit::Done, |waited| waited.exit()))
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct OrderJson<'a> {
    /// Whether the change is complete, or null without `--wait`.
    complete: Option<bool>,
    /// With `--wait`, the conditions that are still unmet.
    missing: &'a [String],
    /// The coordinator's reply.
    message: String,
}
