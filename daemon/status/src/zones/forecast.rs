//! Predicts where replicas end up after an admin request.
//!
//! The coordinator's dry run shows only the next few moves. This module follows the planner's rule for failure domains
//! instead, and takes the worst case wherever the planner decides by load. `tests/sim/src/lab/tolerance.rs` compares the two.

use std::collections::BTreeSet;

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::GroupStatus;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::Order;
use haystack_wire::unlisted_variant;

use crate::hosts::share_host;
use crate::view::View;

/// The directory shrinks to this size once there are too few nodes for its present one.
const SMALL_DIRECTORY: usize = 3;

/// What a request changes about placement.
pub(super) struct Change {
    pub(super) leaving: Option<NodeId>,
    heir: Option<NodeId>,
    /// The replication factor, or `None` if no replica moves.
    degree: Option<usize>,
}

/// The nodes that can take replicas.
pub(super) fn eligible(view: &View) -> impl Iterator<Item = NodeId> {
    view.members().filter(|row| row.up && row.state == Some(NodeState::Up)).filter_map(|row| row.node)
}

/// Scores the failure domains that a node shares with the other replicas. A host outweighs a zone.
fn closeness(view: &View, node: NodeId, replicas: &[NodeId]) -> usize {
    let Some(row) = view.row(node) else { return 0 };
    let others = replicas.iter().filter(|other| **other != node).filter_map(|other| view.row(*other));
    others
        .map(|it| {
            2 * usize::from(share_host(row, it)) + usize::from(!row.zone.is_empty() && row.zone == it.zone)
        })
        .sum()
}

/// The nodes that are to hold every majority: those of the preferred zone, if exactly two zones stay.
fn favored(view: &View, staying: &[NodeId]) -> Vec<NodeId> {
    let rows = || staying.iter().filter_map(|node| view.row(*node));
    let zones = BTreeSet::from_iter(rows().map(|row| &row.zone));
    let zone =
        view.base_details().preferred_zones.iter().find(|zone| zones.len() == 2 && zones.contains(zone));
    rows().filter(|row| Some(&row.zone) == zone).filter_map(|row| row.node).collect()
}

impl Change {
    /// `None` if the request cannot make a zone more important, or will be refused.
    pub(super) fn of(view: &View, order: &Order) -> Option<Self> {
        let present = view.base.degree as usize;
        let without = |node, heir| Self { leaving: Some(node), heir, degree: Some(present) };
        let has_spare = |node| eligible(view).filter(|other| *other != node).count() >= present;
        match *order {
            Order::Drain { node } | Order::Leave { node } => has_spare(node).then(|| without(node, None)),
            Order::Remove { node, .. } => (!view.row(node)?.up).then(|| without(node, None)),
            // The coordinator accepts a replacement even while another node does not answer.
            Order::Replace { old, new } => {
                (view.members().count() > present).then(|| without(old, Some(new)))
            }
            Order::Degree { degree } => (degree as usize <= present.max(eligible(view).count()))
                .then_some(Self { leaving: None, heir: None, degree: Some(degree as usize) }),
            Order::Set(_) => Some(Self { leaving: None, heir: None, degree: None }),
            // Rebalancing never reduces the separation of replicas.
            Order::Rebalance
            | Order::Keep { .. }
            | Order::Split { .. }
            | Order::Lead { .. }
            | Order::Abort { .. } => None,
            _ => unlisted_variant(),
        }
    }

    /// A group's final replicas, with as many on exposed nodes as the planner may put there.
    pub(super) fn placement(
        &self,
        view: &View,
        group: &GroupStatus,
        is_exposed: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let present = group.replicas.iter().map(|replica| replica.node);
        let Some(mut degree) = self.degree else { return present.collect() };
        let staying =
            view.members().filter(|row| row.state != Some(NodeState::Draining) && row.node != self.leaving);
        let is_useful = |node| group.replicas.iter().any(|replica| Some(replica.node) == node);
        let staying =
            Vec::from_iter(staying.filter(|row| row.up || is_useful(row.node)).filter_map(|row| row.node));
        let favored = favored(view, &staying);
        if group.group == GroupId::DIRECTORY {
            let size = group.replicas.len();
            let is_outvoted = degree <= SMALL_DIRECTORY && (2..=size / 2).contains(&favored.len());
            degree = if staying.len() < size || is_outvoted { SMALL_DIRECTORY } else { size };
        }
        let (mut next, departing): (Vec<_>, Vec<_>) = present.partition(|node| staying.contains(node));
        let heir = self.heir.filter(|_| departing.iter().any(|node| Some(*node) == self.leaving));
        while next.len() < degree {
            let free = eligible(view).filter(|node| staying.contains(node) && !next.contains(node));
            let best = free
                .min_by_key(|&node| (Some(node) != heir, closeness(view, node, &next), !is_exposed(node)));
            let Some(best) = best else { break };
            next.push(best);
        }
        while next.len() > degree {
            let is_down = |node| view.row(node).is_none_or(|row| !row.up);
            let surplus = next
                .iter()
                .copied()
                .max_by_key(|&node| (is_down(node), closeness(view, node, &next), !is_exposed(node)));
            next.retain(|node| Some(*node) != surplus);
        }
        for &node in favored.iter().filter(|_| degree > 2) {
            next.sort_by_key(|it| !favored.contains(it));
            // The favored replicas come first, so they are a majority once the middle one is among them.
            if !next.contains(&node)
                && let Some(middle) = next.get_mut(degree / 2).filter(|it| !favored.contains(it))
            {
                *middle = node;
            }
        }
        next
    }
}
