//! Ongoing changes in `status`: joining and draining nodes, and open plans.

use haystack_wire::message::directory::NodeState;
use schemars::JsonSchema;
use serde::Serialize;

use crate::plans::{in_short, sum};
use crate::text::count;
use crate::view::{View, counter, who};

/// One line each for draining nodes, joining nodes, the open plans, and the reason why further plans are blocked.
pub(crate) fn lines(view: &View) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for row in view.nodes.iter().filter(|row| !view.is_superseded(row)) {
        match (row.state, row.node.map_or(0, |node| view.replicas_on(node))) {
            (Some(NodeState::Draining), 0) => {
                lines.push(format!("{} is drained: it has no replicas", who(row)))
            }
            (Some(NodeState::Draining), left) => {
                lines.push(format!("{} is being drained: {} left", who(row), count(left as u64, "replica")));
            }
            (Some(NodeState::Joining), _) => lines.push(format!("{} is joining", who(row))),
            _ => {}
        }
    }
    if let Some(plans) = &view.plans {
        lines.extend((!plans.plans.is_empty()).then(|| in_short(view, plans)));
        lines.extend(view.held_up().map(|why| format!("blocked: {why}")));
    }
    lines
}

pub(crate) fn are_repairs_paused(view: &View) -> bool {
    counter(&view.base, "cluster.repairs_paused") == Some(1)
}

/// A pause that is forgotten after maintenance would otherwise show only once a node has failed.
pub(crate) fn warning(view: &View) -> Option<String> {
    are_repairs_paused(view).then(|| {
        "repairs are paused, so the replicas of a failed node are not rebuilt. After the maintenance, run `haystackctl \
         config set pause_repairs no`"
            .to_owned()
    })
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct PlanTotalsJson {
    /// The number of open plans.
    open: usize,
    /// The bytes that have been copied so far.
    copied: u64,
    /// The bytes to copy.
    bytes: u64,
    /// Why progress is blocked.
    held_up: Option<String>,
}

/// The totals of the open plans, or null if they are unknown.
pub(crate) fn json(view: &View) -> Option<PlanTotalsJson> {
    let plans = view.plans.as_ref()?;
    let (copied, bytes) = sum(view, plans);
    Some(PlanTotalsJson {
        open: plans.plans.len(),
        copied,
        bytes,
        held_up: view.held_up().map(str::to_owned),
    })
}
