//! Whether the cluster keeps its majorities while all daemons of one host restart.

use std::collections::BTreeSet;

use haystack_client::{GroupStatus, NodeId, NodeStatus};
use haystack_status::share_host;

use super::super::status::{View, names};

/// As in replica placement, nodes without a `host` share a host if they share an IP address.
fn host_of(row: &NodeStatus) -> String {
    if row.host.is_empty() { row.addr.ip().to_string() } else { row.host.clone() }
}

fn hosts(view: &View) -> BTreeSet<String> {
    view.members().map(host_of).collect()
}

/// The members that run on the host with this name or IP address.
fn members_on(view: &View, host: &str) -> BTreeSet<NodeId> {
    let named = || view.members().filter(|row| host == row.host || host.parse() == Ok(row.addr.ip()));
    view.members()
        .filter(|row| named().any(|other| share_host(row, other)))
        .filter_map(|row| row.node)
        .collect()
}

/// Describes the problem if no member runs on this host.
pub(crate) fn unknown_host(view: &View, host: &str) -> Option<String> {
    let known = Vec::from_iter(hosts(view)).join(", ");
    (view.founded().is_ok() && members_on(view, host).is_empty())
        .then(|| format!("no member is on host `{host}`; the hosts are {known}"))
}

/// Describes the groups that have no majority outside the `wanted` host, or outside any one host.
pub(super) fn dependent_groups(view: &View, wanted: Option<&str>) -> Vec<String> {
    let describe = |host: &str| {
        let stopping = members_on(view, host);
        let depends = |group: &&GroupStatus| {
            let others = group.replicas.iter().filter(|replica| !stopping.contains(&replica.node));
            2 * others.filter_map(|replica| view.row(replica.node)).count() <= group.replicas.len()
        };
        let groups = names(view.groups.iter().filter(depends))?;
        Some(format!(
            "{groups}: no majority without host {host}. Restart its daemons one at a time, or add hosts and run \
             `haystackctl rebalance`"
        ))
    };
    match wanted {
        Some(host) => Vec::from_iter(unknown_host(view, host).or_else(|| describe(host))),
        None => hosts(view).iter().filter_map(|host| describe(host)).collect(),
    }
}
