//! What an administrator has the coordinator do: `drain`, `keep`, `remove`, `replace`, `rebalance`, `set replicas`,
//! `split`, `transfer-leader`, `abort`.

use haystack_client::{Connection, GroupId, GroupStatus, NodeId};
use haystack_status::plans;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::Order;
use serde_json::json;

use super::ask::{self, Denial, Taken};
use super::node::{find_node, find_replaced_node, find_silent_node};
use super::status;
use super::status::{View, look};
use super::until::{Goal, wait};
use crate::cli::{
    Abort, How, Keep, Leave, Rebalance, Remove, Replace, Set, SetCommand, Split, TransferLeader,
};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// A cluster that orders are given to, and how it stood before.
struct Desk<'a> {
    context: &'a Context,
    connection: Connection,
    view: View,
}

/// Moves everything off a node.
///
/// # Errors
/// If there is no such node, or the order is not known to be taken; likewise below.
pub(crate) fn drain(asked: &Leave, context: &Context) -> Result<Exit, Failure> {
    let desk = Desk::open(context)?;
    let node = find_node(&desk.view, &asked.node)?;
    let goal = desk.without(node);
    desk.order(Order::Drain { node }, asked.how, &goal)
}

/// Keeps a node that is being drained.
///
/// # Errors
/// As [`drain`].
pub(crate) fn keep(asked: &Keep, context: &Context) -> Result<Exit, Failure> {
    let desk = Desk::open(context)?;
    let node = find_node(&desk.view, &asked.node)?;
    desk.order_at_once(Order::Keep { node })
}

/// Gives up a node that does not answer.
///
/// # Errors
/// As [`drain`].
pub(crate) fn remove(asked: &Remove, context: &Context) -> Result<Exit, Failure> {
    let desk = Desk::open(context)?;
    let node = find_silent_node(&desk.view, &asked.node)?;
    let goal = desk.without(node);
    if status::can_return(&desk.view, node) {
        say(&format!(
            "{} is durable: if it is started after its removal, it sets its data aside and joins as a new, empty node",
            desk.view.name_of(node)
        ));
    }
    let order = Order::Remove { node, accept_data_loss: asked.accept_data_loss };
    desk.order(order, asked.how, &goal)
}

/// Gives everything that a node has to another.
///
/// # Errors
/// As [`drain`].
pub(crate) fn replace(asked: &Replace, context: &Context) -> Result<Exit, Failure> {
    let desk = Desk::open(context)?;
    // A dead node and the one in its place may bear the same name.
    let new = find_node(&desk.view, &asked.new)?;
    let old = find_replaced_node(&desk.view, &asked.old, new)?;
    if old == new {
        let who = desk.view.row(old).map_or_else(|| old.short(), status::who);
        return Err(Failure::usage(format!("{who} cannot replace itself: specify two different nodes")));
    }
    let goal = desk.without(old);
    desk.order(Order::Replace { old, new }, asked.how, &goal)
}

/// Levels replicas and leaders.
///
/// # Errors
/// As [`drain`].
pub(crate) fn rebalance(asked: &Rebalance, context: &Context) -> Result<Exit, Failure> {
    Desk::open(context)?.order(Order::Rebalance, asked.how, &Goal::Level)
}

/// Changes how many replicas partitions have.
///
/// # Errors
/// As [`drain`].
pub(crate) fn set(asked: &Set, context: &Context) -> Result<Exit, Failure> {
    let SetCommand::Replicas(asked) = &asked.command;
    let degree = asked.replicas;
    if degree < 3 {
        let lost = if degree == 1 { "loses data" } else { "makes partitions unavailable" };
        say(&format!("with fewer than 3 replicas the loss of one node {lost}"));
    }
    Desk::open(context)?.order(Order::Degree { degree }, asked.how, &Goal::Degree(degree))
}

/// Divides a partition.
///
/// # Errors
/// As [`drain`].
pub(crate) fn split(asked: &Split, context: &Context) -> Result<Exit, Failure> {
    let desk = Desk::open(context)?;
    let group = desk.group(asked.partition)?;
    let goal = Goal::Divided(group.group, group.slots);
    desk.order(Order::Split { group: asked.partition }, asked.how, &goal)
}

/// Lets a group be led by another replica.
///
/// # Errors
/// As [`drain`].
pub(crate) fn transfer_leader(asked: &TransferLeader, context: &Context) -> Result<Exit, Failure> {
    let desk = Desk::open(context)?;
    let group = desk.group(asked.group)?.group;
    let node = find_node(&desk.view, &asked.node)?;
    desk.order_at_once(Order::Lead { group, node })
}

/// Lets go of a plan.
///
/// # Errors
/// As [`drain`].
pub(crate) fn abort(asked: &Abort, context: &Context) -> Result<Exit, Failure> {
    Desk::open(context)?.order_at_once(Order::Abort { plan: asked.plan })
}

impl<'a> Desk<'a> {
    fn open(context: &'a Context) -> Result<Self, Failure> {
        let mut connection = context.open_for_status()?;
        let view = look(&mut connection, context.timeout).map_err(|error| context.failure(&error, false))?;
        view.founded()?;
        connection.set_timeout(context.timeout);
        Ok(Self { context, connection, view })
    }

    /// The goal that a node has nothing any more.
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

    /// Whether the same was ordered before.
    fn is_so(&self, order: &Order) -> bool {
        let has_state = |node, state| self.view.row(node).is_some_and(|row| row.state == Some(state));
        match order {
            Order::Drain { node } => has_state(*node, NodeState::Draining),
            Order::Keep { node } => has_state(*node, NodeState::Up),
            Order::Remove { node, .. } => has_state(*node, NodeState::Gone),
            Order::Degree { degree } => self.view.base.degree == *degree,
            _ => false,
        }
    }

    fn order_at_once(self, order: Order) -> Result<Exit, Failure> {
        // Without `--wait` no goal is looked at.
        self.order(order, How::default(), &Goal::Calm)
    }

    /// Gives an order, or shows what it would come to, or also waits until it is carried out.
    fn order(mut self, order: Order, how: How, goal: &Goal) -> Result<Exit, Failure> {
        let context = self.context;
        // Without a coordinator nobody knows what was ordered since.
        let is_so = self.is_so(&order) && self.view.coordinator().is_some_and(|known| known.answers);
        let taken = ask::order(&mut self.connection, self.view.adviser(), order, how.plan);
        let next = match taken {
            Ok(Taken::Done(next)) => next,
            // Who orders or waits for the same again is not to be sent away.
            Err(Denial::Refused(why)) if is_so && !how.plan => why,
            Ok(Taken::Would(plans)) if context.json => {
                output::json(&plans::shape(&self.view, &plans, true))?;
                return Ok(Exit::Done);
            }
            Ok(Taken::Would(plans)) => {
                output::line(&plans::text(&self.view, &plans, true))?;
                return Ok(Exit::Done);
            }
            Err(denial) if how.plan => return Err(denial.failure(context)),
            Err(denial) => return Err(denial.failure_of_order(context)),
        };
        say(&next);
        let waited = how.wait.then(|| wait(goal, &mut self.connection, context)).transpose()?;
        if context.json {
            let mut shape = waited
                .as_ref()
                .map_or_else(|| json!({ "complete": null, "missing": [] }), |waited| waited.to_json());
            shape["message"] = next.into();
            output::json(&shape)?;
        }
        Ok(waited.map_or(Exit::Done, |waited| waited.exit()))
    }
}
