//! Whether the cluster keeps its majorities while all daemons of one host restart.

use std::collections::BTreeSet;

use haystack_client::{GroupStatus, NodeStatus};

use super::super::status::{View, names};

/// As in replica placement, nodes without a `host` share a host if they share an IP address.
fn host_of(row: &NodeStatus) -> String {
    if row.host.is_empty() { row.addr.ip().to_string() } else { row.host.clone() }
}

/// The members' hosts: all of them, or those with the `wanted` name or IP address.
pub(crate) fn hosts(view: &View, wanted: Option<&str>) -> BTreeSet<String> {
    let is_wanted =
        |row: &&NodeStatus| wanted.is_none_or(|it| it == host_of(row) || it.parse() == Ok(row.addr.ip()));
    view.members().filter(is_wanted).map(host_of).collect()
}

/// Describes the groups that have no majority outside one of these hosts.
pub(super) fn dependent_groups(view: &View, wanted: Option<&str>) -> Vec<String> {
    let describe = |host: String| {
        let depends = |group: &&GroupStatus| {
            let rows = group.replicas.iter().filter_map(|replica| view.row(replica.node));
            2 * rows.filter(|row| host_of(row) != host).count() <= group.replicas.len()
        };
        let groups = names(view.groups.iter().filter(depends))?;
        Some(format!(
            "{groups}: no majority without host {host}. Restart its daemons one at a time, or add hosts and run \
             `haystackctl rebalance`"
        ))
    };
    hosts(view, wanted).into_iter().filter_map(describe).collect()
}
