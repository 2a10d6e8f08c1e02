//! Checks that the last order holds: once it is acknowledged, no earlier plan can act against it.

use std::collections::{BTreeMap, BTreeSet};

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::plan::{Order, Plan, PlanId};
use haystack_wire::message::view::StopSign;

use super::{Check, ensure};

/// The plans that can still change their groups, whether or not the directory lists them.
#[derive(Debug, Default)]
pub(crate) struct Orders {
    /// The plans whose view is still in the map, each with that view's voters.
    pending: BTreeMap<PlanId, (Plan, Vec<NodeId>)>,
    /// The plans for which a group has decided to move a replica, or to split.
    carried_out: BTreeSet<PlanId>,
    latest: PlanId,
}

impl Orders {
    pub(super) fn note_plan(&mut self, map: &PartitionMap, plan: &Plan) {
        let voters = map.replicas_of(plan.group).unwrap_or_default().to_vec();
        self.pending.insert(plan.id, (plan.clone(), voters));
        self.latest = plan.id;
    }

    pub(super) fn note_map(&mut self, map: &PartitionMap) {
        self.pending
            .retain(|_, (plan, _)| map.view_of(plan.group).is_some_and(|(_, view)| view == plan.view));
    }

    pub(super) fn note_stop_sign(&mut self, sign: &StopSign) {
        let Some((_, voters)) = self.pending.get(&sign.plan) else { return };
        if sign.division.is_some() || BTreeSet::from_iter(voters) != BTreeSet::from_iter(&sign.replicas) {
            self.carried_out.insert(sign.plan);
        }
    }

    /// The plan that was opened last.
    pub(crate) const fn latest(&self) -> PlanId {
        self.latest
    }

    /// Checks the acknowledgement of an order, which was sent when `latest` was the last plan.
    pub(crate) fn check_done(&self, order: &Order, latest: PlanId) -> Check {
        if let Order::Abort { plan } = order {
            ensure!(
                !self.carried_out.contains(plan),
                Definite,
                "plan {plan} is aborted, but was carried out"
            );
        }
        for (plan, voters) in self.pending.range(..=latest).map(|(_, pending)| pending) {
            ensure!(
                !acts_against(order, plan, voters),
                Definite,
                "{order:?} is acknowledged while {plan:?} can still replace {voters:?}"
            );
        }
        Ok(())
    }
}

fn acts_against(order: &Order, plan: &Plan, voters: &[NodeId]) -> bool {
    match order {
        Order::Abort { plan: aborted } => plan.id == *aborted,
        Order::Keep { node } => voters.contains(node) && !plan.replicas.contains(node),
        Order::Drain { node } | Order::Replace { old: node, .. } => {
            !voters.contains(node) && plan.replicas.contains(node)
        }
        Order::Degree { degree } => {
            plan.group != GroupId::DIRECTORY && plan.replicas.len() < voters.len().min(*degree as usize)
        }
        _ => false,
    }
}
