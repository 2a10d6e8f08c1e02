//! Warns if the loss of one host would cost a group its majority.

use haystack_wire::message::admin::{GroupStatus, NodeStatus};

use crate::names;
use crate::view::View;

/// Whether two nodes run on one host. Their labels decide if both have one, and otherwise their IP addresses.
pub fn share_host(a: &NodeStatus, b: &NodeStatus) -> bool {
    if a.host.is_empty() || b.host.is_empty() { a.addr.ip() == b.addr.ip() } else { a.host == b.host }
}

/// A cluster on a single host and a group of under three replicas get no warning, since no placement could help them.
pub(crate) fn warning(view: &View) -> Option<String> {
    let is_crowded = |group: &&GroupStatus| {
        let rows = group.replicas.iter().filter_map(|replica| view.row(replica.node));
        let rows: Vec<_> = rows.filter(|row| !row.addr.ip().is_unspecified()).collect();
        group.replicas.len() >= 3
            && rows.iter().any(|row| {
                2 * rows.iter().filter(|other| share_host(row, other)).count() > group.replicas.len()
                    && view.members().any(|other| !share_host(row, other))
            })
    };
    Some(format!(
        "{}: one host holds a majority of the replicas, so losing that host can lose acknowledged writes. Add nodes \
         on other hosts, for at least three hosts in all",
        names(view.groups.iter().filter(is_crowded))?
    ))
}

#[cfg(test)]
mod tests {
    use crate::fixtures::{status_of, view_of};
    use crate::show::warnings;

    #[test]
    fn majority_on_one_of_several_hosts_causes_a_warning() {
        for (hosts, warns) in [("abc", false), ("aab", true), ("aaa", false)] {
            let mut status = status_of(1);
            status.nodes.iter_mut().zip(hosts.chars()).for_each(|(row, host)| row.host = host.to_string());
            assert_eq!(
                warnings(&view_of([status])).concat().contains("one host holds a majority"),
                warns,
                "{hosts}"
            );
        }
    }
}
