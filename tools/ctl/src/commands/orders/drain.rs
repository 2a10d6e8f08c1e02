//! `drain`. The coordinator takes one node per request, so this module checks a set of nodes as a whole first.

use haystack_client::NodeId;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::{Order, Plans};

use super::super::addresses::warn_of_departure;
use super::super::ask::{Accepted, refused};
use super::super::node::find_node;
use super::super::status::View;
use super::super::until::Goal;
use super::{Admin, warn_of_zones};
use crate::cli::Leave;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output::count;

/// Moves all replicas off some nodes.
///
/// # Errors
/// If a node is unknown, a request is refused, or its outcome is unknown.
pub(crate) fn drain(asked: &Leave, context: &Context) -> Result<Exit, Failure> {
    let mut admin = Admin::open(context)?;
    let nodes = find_nodes(&admin.view, &asked.nodes)?;
    if let [node] = nodes[..] {
        let goal = admin.without(node);
        return admin.order(Order::Drain { node }, asked.how, &goal);
    }
    check_remaining(&admin.view, &nodes)?;
    let plans = dry_run(&mut admin, &nodes)?;
    warn(&admin.view, &nodes, context);
    if asked.how.plan {
        return preview(&admin, &nodes, &plans);
    }
    let replies = send_all(&mut admin, &nodes)?;
    let goal = Goal::All(nodes.iter().map(|node| admin.without(*node)).collect());
    admin.finish(replies.join("\n"), asked.how, &goal)
}

/// The distinct nodes, in the order in which to drain them.
///
/// Between two requests, the coordinator may plan a move to a node whose request is still to come. It aborts such a plan
/// when that request arrives. The emptiest nodes are its likeliest targets, so they go first.
fn find_nodes(view: &View, texts: &[String]) -> Result<Vec<NodeId>, Failure> {
    let mut nodes = texts.iter().map(|text| find_node(view, text)).collect::<Result<Vec<_>, _>>()?;
    nodes.sort_by_cached_key(|node| (view.replicas_on(*node), view.name_of(*node), *node));
    nodes.dedup();
    Ok(nodes)
}

fn names(view: &View, nodes: &[NodeId]) -> String {
    Vec::from_iter(nodes.iter().map(|node| view.name_of(*node))).join(", ")
}

/// The other nodes that can take replicas.
fn remaining(view: &View, leaving: &[NodeId]) -> Vec<NodeId> {
    let fit = view.members().filter(|row| row.up && row.state == Some(NodeState::Up));
    fit.filter_map(|row| row.node).filter(|node| !leaving.contains(node)).collect()
}

fn replicas_on(view: &View, nodes: &[NodeId]) -> usize {
    nodes.iter().map(|node| view.replicas_on(*node)).sum()
}

/// Applies the coordinator's rule for one node to the set. Otherwise it would accept the first nodes, and refuse the last.
fn check_remaining(view: &View, nodes: &[NodeId]) -> Result<(), Failure> {
    let others = remaining(view, nodes).len();
    let degree = view.base.degree;
    if others >= degree as usize || replicas_on(view, nodes) == 0 {
        return Ok(());
    }
    Err(refused(&format!(
        "without {}, too few nodes ({others}) would remain for {degree} replicas per partition: drain fewer nodes, add \
         nodes first, or set fewer replicas",
        names(view, nodes)
    )))
}

/// Lets the coordinator check each node, and returns the moves that also suit the whole set: one per group, and none to a
/// node of the set.
fn dry_run(admin: &mut Admin<'_>, nodes: &[NodeId]) -> Result<Plans, Failure> {
    let mut all = Plans::default();
    for &node in nodes {
        let order = Order::Drain { node };
        if admin.is_in_effect(&order) {
            continue;
        }
        let accepted = admin.send(order, true).map_err(|failure| Failure {
            message: format!("{}: {}. No node was drained", admin.view.name_of(node), failure.message),
            ..failure
        })?;
        let Accepted::Would(Plans { plans, held_up }) = accepted else { continue };
        for status in plans {
            let is_new = all.plans.iter().all(|other| other.plan.group != status.plan.group);
            if is_new && !haystack_status::plans::learners(&status).any(|to| nodes.contains(&to)) {
                all.plans.push(status);
            }
        }
        if all.held_up.is_empty() {
            all.held_up = held_up;
        }
    }
    Ok(all)
}

/// Prints the warnings of a single drain, as they apply once the whole set has left.
fn warn(view: &View, nodes: &[NodeId], context: &Context) {
    let mut later = view.clone();
    for row in later.nodes.iter_mut().filter(|row| row.node.is_some_and(|node| nodes.contains(&node))) {
        row.state = Some(NodeState::Draining);
    }
    // The forecast empties every draining node, so any one request stands for all of them.
    warn_of_zones(&later, &Order::Drain { node: nodes[0] });
    nodes.iter().for_each(|node| warn_of_departure(&later, *node, context));
}

fn preview(admin: &Admin<'_>, nodes: &[NodeId], plans: &Plans) -> Result<Exit, Failure> {
    let replicas = replicas_on(&admin.view, nodes);
    if replicas == 0 {
        return admin.preview(plans);
    }
    say(&format!(
        "{} in all must leave {}; the remaining nodes are {}. The coordinator previews one node at a time, so \
         only some first moves are shown, and the final targets may differ",
        count(replicas as u64, "replica"),
        names(&admin.view, nodes),
        names(&admin.view, &remaining(&admin.view, nodes))
    ));
    // The text of an empty preview says that no replica would be moved.
    if !plans.plans.is_empty() || admin.context.json {
        admin.print_moves(plans)?;
    }
    Ok(Exit::Done)
}

/// Sends the requests without a pause between them, and returns the replies.
fn send_all(admin: &mut Admin<'_>, nodes: &[NodeId]) -> Result<Vec<String>, Failure> {
    let mut replies = Vec::new();
    for (done, &node) in nodes.iter().enumerate() {
        let order = Order::Drain { node };
        let is_repeated = admin.is_in_effect(&order);
        let name = admin.view.name_of(node);
        match admin.send(order, false) {
            // The coordinator's reply to a repeated request does not name the node.
            Ok(Accepted::Done(reply)) if is_repeated => replies.push(format!("{name}: {reply}")),
            Ok(Accepted::Done(reply)) => replies.push(reply),
            Ok(Accepted::Would(_)) => {}
            Err(failure) if done == 0 => return Err(failure),
            // The exit statuses of a refusal and of an unreachable cluster both promise that nothing was changed.
            Err(failure) => {
                let message = format!(
                    "{name}: {}. The drain of {} has begun: repeat this command to drain the rest, or cancel it with \
                     `haystackctl keep`",
                    failure.message,
                    names(&admin.view, &nodes[..done])
                );
                return Err(Failure::new(Exit::Unknown, message));
            }
        }
    }
    Ok(replies)
}
