//! Checks that no plan gives one host a majority of a group's replicas.

use std::collections::BTreeSet;

use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::plan::{Plan, Purpose};

use super::{Check, ensure};

/// Checks a new plan, if the replication factor is at least three and `map` has a labelled host for each replica. A
/// drain does not wait for nodes that are unreachable, so their hosts count only for other plans.
pub(super) fn check_plan(map: &PartitionMap, plan: &Plan) -> Check {
    let present = map.replicas_of(plan.group).unwrap_or_default();
    let drains =
        present.iter().filter_map(|node| map.record(*node)).any(|row| row.state == NodeState::Draining);
    if !drains && matches!(plan.purpose, Purpose::Drain | Purpose::Replace) {
        // The drain ended after the coordinator had proposed this plan.
        return Ok(());
    }
    let counts =
        |state| state == NodeState::Up || (!drains && matches!(state, NodeState::Suspect | NodeState::Down));
    let hosts: BTreeSet<_> =
        map.nodes.iter().filter(|row| counts(row.state)).map(|row| &row.info.host).collect();
    if !(3..=hosts.len()).contains(&(map.degree as usize)) {
        return Ok(());
    }
    for host in hosts {
        let has_majority = |replicas: &[NodeId]| {
            let own =
                replicas.iter().filter_map(|node| map.record(*node)).filter(|row| row.info.host == *host);
            2 * own.count() > replicas.len()
        };
        let is_new = has_majority(&plan.replicas) && !has_majority(present);
        ensure!(!is_new, Host, "{plan:?} gives host {host} a majority");
    }
    Ok(())
}
