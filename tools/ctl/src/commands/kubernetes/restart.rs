//! Decides whether a pod that will return may stop now. It does no I/O.
//!
//! With parallel pods, a rolling update ignores failed pods with lower ordinals, and the disruption budget. The budget
//! itself counts a pod as soon as it serves clients, which is before its replicas have caught up.

use std::collections::BTreeMap;

use haystack_client::{GroupId, GroupStatus, LogIndex, NodeId};

use super::scaling::Target;
use crate::commands::status::View;

/// For how many consecutive rounds waiting must look futile. A daemon that stalls briefly is missing from one status.
const FUTILE_ROUNDS: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Restart {
    /// Whether a rolling update replaces this pod. A rollback does not end that.
    pub(super) is_update: bool,
    /// Each group's decided index at the previous round. A replica that has applied it has caught up.
    decided: Option<BTreeMap<GroupId, LogIndex>>,
    futile_rounds: u32,
}

impl Restart {
    /// Takes one round's status. The first never allows the stop, so that a pod that is just stopping is seen to be gone.
    pub(super) fn may_stop(&mut self, view: &View, target: Target<'_>) -> bool {
        let decided =
            view.groups.iter().filter_map(|group| Some((group.group, view.facts(group).best?.decided)));
        let Some(before) = self.decided.replace(decided.collect()) else { return false };
        let node_of = |ordinal: u32| -> Option<NodeId> {
            view.nodes.iter().find(|row| row.up && target.pod.ordinal_of(&row.name) == Some(ordinal))?.node
        };
        let own = node_of(target.pod.ordinal);
        let depends_on_pod = |group: &GroupStatus| {
            let facts = view.facts(group);
            let reached = before.get(&group.group).copied().unwrap_or_default();
            let others = group.replicas.iter().filter(|replica| Some(replica.node) != own);
            let current =
                others.filter(|replica| replica.report.is_some_and(|report| report.applied >= reached));
            // No wait can give a group of under three replicas a majority without this pod.
            facts.replicas >= 3
                && group.replicas.iter().any(|replica| Some(replica.node) == own)
                && current.count() < facts.majority
        };
        let dependents: Vec<_> = view.groups.iter().filter(|group| depends_on_pod(group)).collect();
        // A deletion while another pod is down is deliberate, so only an update waits for that pod.
        let is_meant = !self.is_update && (0..target.count).any(|ordinal| node_of(ordinal).is_none());
        let is_futile = is_meant || dependents.iter().all(|group| !view.facts(group).has_majority());
        self.futile_rounds = if is_futile { self.futile_rounds + 1 } else { 0 };
        dependents.is_empty() || self.futile_rounds >= FUTILE_ROUNDS
    }
}

#[cfg(test)]
mod tests {
    use haystack_client::Status;

    use super::*;
    use crate::cli::Pod;
    use crate::fixtures::{status_of, view_of, without};

    /// The round in which pod 0 of three may stop, if there is one.
    fn stops_in(mut status: Status, is_update: bool) -> Option<u32> {
        status.nodes.iter_mut().zip(0..).for_each(|(row, ordinal)| row.name = format!("kv-{ordinal}"));
        let view = view_of([status]);
        let target = Target { pod: &Pod { set: "kv".to_owned(), ordinal: 0 }, count: 3, replicas: 3 };
        let mut restart = Restart { is_update, ..Restart::default() };
        (0..20).find(|_| restart.may_stop(&view, target))
    }

    #[test]
    fn only_an_update_waits_for_a_pod_that_is_down() {
        assert_eq!(stops_in(status_of(1), true), Some(1));
        assert_eq!(stops_in(without(status_of(1), 3), true), None);
        assert_eq!(stops_in(without(status_of(1), 3), false), Some(FUTILE_ROUNDS));
    }

    #[test]
    fn every_stop_waits_for_a_replica_that_is_catching_up() {
        let mut status = status_of(1);
        status.groups[1].replicas[2].report.iter_mut().for_each(|report| report.applied = LogIndex(3));
        assert_eq!(stops_in(status, false), None);
    }

    #[test]
    fn nothing_waits_where_that_cannot_help() {
        assert_eq!(stops_in(without(without(status_of(1), 3), 2), true), Some(FUTILE_ROUNDS));
        let mut status = status_of(1);
        status.groups.iter_mut().for_each(|group| group.replicas.truncate(2));
        assert_eq!(stops_in(status, true), Some(1));
    }
}
