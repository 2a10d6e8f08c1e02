//! Remedies for the problems whose messages do not include one.
//!
//! One rule holds for all advice in this crate: it names a step that cannot be undone, such as `remove`, `recover` or
//! `upgrade finalize`, only if the cluster will not reach the same result by itself.

#[cfg(test)]
mod tests;

use haystack_wire::message::admin::{GroupStatus, NodeStatus};
use haystack_wire::message::directory::{NodeState, Standing};

use crate::facts::Facts;
use crate::roster::Row;
use crate::view::View;
use crate::{changes, findings, promotion};

/// The maximum number of node names listed in a remedy.
const NAMES_MAX: usize = 5;

/// Whether the cluster will rebuild replicas of a silent node without an operator. Afterwards only `remove` can end the
/// complaint about a node that is permanently lost.
pub(crate) fn awaits_repair(view: &View, silent: &NodeStatus) -> bool {
    let holds =
        |group: &GroupStatus, row: &NodeStatus| group.replicas.iter().any(|it| Some(it.node) == row.node);
    let is_usable =
        |row: &&NodeStatus| row.up && matches!(row.state, Some(NodeState::Up | NodeState::Joining));
    let has_spare = |group: &GroupStatus| view.nodes.iter().filter(is_usable).any(|row| !holds(group, row));
    !changes::are_repairs_paused(view)
        && view.groups.iter().any(|group| holds(group, silent) && has_spare(group))
}

pub(crate) fn of(view: &View, rows: &[Row<'_>], has_cuts: bool) -> Vec<String> {
    let mut remedies = Vec::new();
    if view.base.standing != Standing::Member && !view.base.waits_for.is_empty() {
        let action = match view.base.standing {
            Standing::Founding if view.nodes.iter().all(|node| node.up) => "See why this node waits",
            Standing::Founding => {
                "Start the daemons that this node waits for, and check that it reaches them"
            }
            _ => "Check the members of the cluster",
        };
        remedies.push(format!("{action} ({}).", view.base.waits_for));
    }
    let nodes = || rows.iter().map(|row| row.current);
    let runs = |node: &NodeStatus| view.answered(node.node) || findings::is_cut_off(view, node);
    // Members refuse the links of a removed node, whatever the network does.
    if has_cuts || nodes().any(|node| !node.up && runs(node) && node.state != Some(NodeState::Gone)) {
        remedies.push("Check the firewalls and routes between the nodes: their UDP ports must be open in both directions.".to_owned());
    }
    let down = nodes().filter(|node| !node.up && !runs(node) && !view.has_other_key(node));
    let down = down.filter(|node| node.state.is_some_and(|state| state != NodeState::Gone));
    // The problem of a promotion says how to bring its nodes back.
    let (superseded, down): (Vec<_>, Vec<_>) = down.partition(|node| promotion::is_superseded(view, node));
    let mut names: Vec<&str> = down.iter().map(|node| &*node.name).collect();
    if names.len() > NAMES_MAX {
        names.splice(NAMES_MAX.., ["..."]);
    }
    let any = |is_such: fn(bool, Facts) -> bool| {
        view.groups.iter().any(|group| is_such(group.leader.is_some(), view.facts(group)))
    };
    if !names.is_empty() {
        remedies.push(format!(
            "On {}, check the network and `systemctl status haystackd`, and start the daemon if it has stopped.",
            names.join(", ")
        ));
    }
    if !names.is_empty() || !superseded.is_empty() {
        if any(|_, facts| !facts.has_majority()) {
            remedies
                .push("If they cannot return in time, or their data is lost, `haystackctl recover` shows what is left.".to_owned());
        } else if down.iter().chain(&superseded).all(|node| awaits_repair(view, node)) {
            remedies.push(
                "The replicas of a node that stays down are rebuilt on other nodes automatically. `haystackctl plans` \
                 shows when."
                    .to_owned(),
            );
        } else {
            remedies.push(
                "If a node is permanently lost, run `haystackctl remove NODE`. Its replicas are rebuilt on other nodes; add \
                 one if too few are left."
                    .to_owned(),
            );
        }
    } else if !has_cuts
        && !nodes().any(|node| view.has_other_key(node))
        && findings::problems(view).is_empty()
        && any(|_, facts| facts.is_degraded())
    {
        remedies.push(
            "Missing replicas are rebuilt automatically. If that makes no progress, `haystackctl plans` shows why.".to_owned(),
        );
    }
    if promotion::hold(view).is_none() && any(|is_led, facts| !is_led && facts.has_majority()) {
        remedies.push(
            "An election normally takes under a second. If it takes longer, check the links between the nodes."
                .to_owned(),
        );
    }
    remedies
}
