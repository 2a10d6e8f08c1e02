//! Decides how the cluster follows the number of pods. It does no I/O.
//!
//! The steps follow from the current state, so they may be lost, repeated, or taken by several pods at once.

use haystack_client::{GroupStatus, NodeId, NodeStatus};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::Order;

use crate::cli::Pod;
use crate::commands::status::View;

/// For how many consecutive rounds a group must lack a majority before pods are recalled. Pods that start together do
/// not answer at the same moment.
const STRANDED_ROUNDS: u32 = 5;

/// A change to the cluster or to the StatefulSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Order(Order),
    Scale { from: u32, to: u32 },
}

impl Step {
    pub(super) fn describe(&self, view: &View) -> String {
        match self {
            Self::Order(Order::Drain { node }) => format!("draining {}", view.name_of(*node)),
            Self::Order(Order::Keep { node }) => format!("cancelling the drain of {}", view.name_of(*node)),
            Self::Order(Order::Remove { node, .. }) => format!("removing {}", view.name_of(*node)),
            Self::Order(Order::Degree { degree }) => format!("setting the replication factor to {degree}"),
            Self::Order(order) => format!("{order:?}"),
            Self::Scale { from, to } if from < to => {
                format!(
                    "scaling from {from} to {to} pods for a while, to drain those that were stopped with data"
                )
            }
            Self::Scale { to, .. } => format!("scaling back to {to}, because the other pods are drained"),
        }
    }
}

/// The size that the cluster should have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target<'a> {
    /// Any pod of the StatefulSet.
    pub(super) pod: &'a Pod,
    /// The desired number of pods.
    pub(super) count: u32,
    /// The replication factor, if there are enough pods.
    pub(super) replicas: u32,
}

/// A member that runs in a pod of the StatefulSet, or once did.
struct Member<'a> {
    node: NodeId,
    ordinal: u32,
    row: &'a NodeStatus,
}

impl Target<'_> {
    /// Whether a pod must leave the cluster. A count of 0 only stops the pods.
    pub(super) const fn is_surplus(self, ordinal: u32) -> bool {
        self.count > 0 && ordinal >= self.count
    }

    /// The admin requests that bring the cluster closer to this size.
    pub(super) fn orders(self, view: &View) -> Vec<Step> {
        if self.count == 0 || !view.coordinator().is_some_and(|known| known.answers) {
            return Vec::new();
        }
        let (surplus, staying): (Vec<_>, Vec<_>) =
            self.members(view).partition(|member| self.is_surplus(member.ordinal));
        let running =
            |state| staying.iter().filter(move |member| member.row.up && member.row.state == Some(state));
        let mut orders: Vec<_> =
            running(NodeState::Draining).map(|member| Order::Keep { node: member.node }).collect();
        // A pod that has lost its volume may return on a Kubernetes node that holds another. Until its predecessor is
        // removed, repairs wait for that one's host. The coordinator refuses while a partition needs it for a majority.
        let is_replaced = |old: &&Member<'_>| {
            old.row.state == Some(NodeState::Down)
                && running(NodeState::Up).any(|new| new.ordinal == old.ordinal)
        };
        orders.extend(
            staying
                .iter()
                .filter(is_replaced)
                .map(|old| Order::Remove { node: old.node, accept_data_loss: false }),
        );
        // A lower factor waits for the staying pods too, or the only copy could end up on a surplus one.
        let degree = self.replicas.min(self.count);
        if degree != view.base.degree && running(NodeState::Up).count() >= degree as usize {
            orders.push(Order::Degree { degree });
        }
        for Member { node, row, .. } in surplus {
            // Removal is final, so it waits until no group can need the node's volume.
            if !row.up && view.replicas_on(node) == 0 {
                orders.push(Order::Remove { node, accept_data_loss: false });
            } else if row.state != Some(NodeState::Draining) {
                orders.push(Order::Drain { node });
            }
        }
        orders.into_iter().map(Step::Order).collect()
    }

    /// The number of pods that includes every stopped surplus pod with a replica of a group that has no majority.
    fn needed(self, view: &View) -> Option<u32> {
        let is_up = |node| view.row(node).is_some_and(|row| row.up);
        let is_stranded = |group: &&GroupStatus| {
            2 * group.replicas.iter().filter(|replica| is_up(replica.node)).count() <= group.replicas.len()
        };
        let stranded = || view.groups.iter().filter(is_stranded).flat_map(|group| &group.replicas);
        let stopped = self.members(view).filter(|member| self.is_surplus(member.ordinal) && !member.row.up);
        let needed = stopped.filter(|member| stranded().any(|replica| replica.node == member.node));
        needed.map(|member| member.ordinal.saturating_add(1)).max()
    }

    fn is_drained(self, view: &View) -> bool {
        // A daemon without a map lists no members.
        !view.groups.is_empty()
            && self.members(view).filter(|member| self.is_surplus(member.ordinal)).all(|member| {
                member.row.state == Some(NodeState::Draining) && view.replicas_on(member.node) == 0
            })
    }

    fn members(self, view: &View) -> impl Iterator<Item = Member<'_>> {
        view.members().filter_map(move |row| {
            Some(Member { node: row.node?, ordinal: self.pod.ordinal_of(&row.name)?, row })
        })
    }
}

/// A temporary increase of the count, to drain pods that were stopped with data.
#[derive(Clone, Copy, Debug)]
struct Recall {
    raised: u32,
    wanted: u32,
}

/// Follows the count, and recalls surplus pods that a group needs. If this state is lost, those pods stay.
#[derive(Debug, Default)]
pub(super) struct Scaler {
    recall: Option<Recall>,
    stranded_rounds: u32,
}

impl Scaler {
    /// The steps of one round. `actual` has the StatefulSet's current count.
    pub(super) fn steps(&mut self, view: &View, actual: Target<'_>) -> Vec<Step> {
        // Any other count means that the increase failed, is over, or was overruled by the user.
        self.recall = self.recall.filter(|recall| recall.raised == actual.count);
        let target = Target { count: self.recall.map_or(actual.count, |recall| recall.wanted), ..actual };
        let needed = actual.needed(view);
        self.stranded_rounds = needed.map_or(0, |_| self.stranded_rounds.saturating_add(1));
        if let Some(raised) = needed.filter(|_| self.stranded_rounds >= STRANDED_ROUNDS) {
            self.recall = Some(Recall { raised, wanted: target.count });
            return vec![Step::Scale { from: actual.count, to: raised }];
        }
        if self.recall.is_some() && target.is_drained(view) {
            return vec![Step::Scale { from: actual.count, to: target.count }];
        }
        target.orders(view)
    }
}

#[cfg(test)]
mod tests;
