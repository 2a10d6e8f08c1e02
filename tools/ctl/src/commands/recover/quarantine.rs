//! The replicas that nodes have quarantined as damaged or outdated. After a group loses its majority, they may be the
//! most complete copies left.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client::{AdminReply, Connection, GroupId, NodeId};
use haystack_wire::message::admin::ReplicaReport;

use super::target;
use crate::clock::{self, Limit};
use crate::commands::status::View;
use crate::context::say;

const POLL_PERIOD: Duration = Duration::from_millis(200);
/// The time limit for reading a quarantine. That takes as long as starting the node, so `--timeout` does not apply.
const READ_MAX: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Default)]
pub(super) struct Quarantine(BTreeMap<NodeId, Vec<ReplicaReport>>);

impl Quarantine {
    /// Fetches the list of quarantined replicas from every node that has any, and warns about each node that fails. The
    /// returned flag is true if every such node provided its list.
    pub(super) fn read(view: &View, connection: &mut Connection) -> (Self, bool) {
        let has_files =
            |node: &NodeId| view.condition(Some(*node)).is_some_and(|condition| condition.quarantined > 0);
        let mut found: BTreeMap<_, _> = view
            .nodes
            .iter()
            .filter_map(|row| row.node)
            .filter(has_files)
            .map(|node| (node, Vec::new()))
            .collect();
        if !found.is_empty() {
            let mut names: Vec<String> = found.keys().map(|node| view.name_of(*node)).collect();
            names.sort();
            say(&format!("reading the quarantined files of {}", names.join(", ")));
        }
        let limit = Limit::of(READ_MAX);
        let mut has_all = true;
        loop {
            let mut is_complete = true;
            // Nodes that have finished are asked again too, so that they keep the replicas in memory.
            found.retain(|node, reports| {
                let cause = match connection.read_quarantine(target(view, connection, *node)) {
                    Ok(AdminReply::Status(status)) => {
                        let replicas = status.groups.iter().flat_map(|group| &group.replicas);
                        *reports = replicas.filter_map(|replica| replica.report).collect();
                        return true;
                    }
                    Ok(AdminReply::Again(_)) if !limit.left().is_zero() => {
                        is_complete = false;
                        return true;
                    }
                    Ok(AdminReply::Again(cause) | AdminReply::Refused(cause)) => cause,
                    Ok(other) => format!("unexpected response {other:?}"),
                    Err(error) => error.to_string(),
                };
                say(&format!(
                    "warning: cannot use the quarantine of {} ({cause}). It may hold newer data, which `haystackd storage \
                     salvage` extracts",
                    view.name_of(*node)
                ));
                has_all = false;
                false
            });
            if is_complete {
                return (Self(found), has_all);
            }
            clock::pause(POLL_PERIOD);
        }
    }

    pub(super) fn replicas_of(&self, group: GroupId) -> impl Iterator<Item = (NodeId, ReplicaReport)> {
        self.0.iter().filter_map(move |(node, reports)| {
            Some((*node, *reports.iter().find(|report| report.group == group)?))
        })
    }
}
