//! How many host failures the cluster survives.

use haystack_wire::message::admin::{GroupStatus, NodeStatus};

use crate::names;
use crate::service::spare_replicas;
use crate::text::count;
use crate::view::View;

/// Whether two nodes run on one host. Their labels decide if both have one, and otherwise their IP addresses.
pub fn share_host(a: &NodeStatus, b: &NodeStatus) -> bool {
    if a.host.is_empty() || b.host.is_empty() { a.addr.ip() == b.addr.ip() } else { a.host == b.host }
}

/// How many hosts can fail, whichever they are, so that every group still takes writes. `None` if one has no majority.
pub(crate) fn tolerated_failures(view: &View) -> Option<usize> {
    let of_group = |group: &GroupStatus| {
        let mut spare = spare_replicas(view, group)?;
        let reporting = group.replicas.iter().filter(|replica| replica.report.is_some());
        let mut hosts: Vec<(&NodeStatus, usize)> = Vec::new();
        for row in reporting.filter_map(|replica| view.row(replica.node)) {
            match hosts.iter_mut().find(|(other, _)| share_host(row, other)) {
                Some((_, replicas)) => *replicas += 1,
                None => hosts.push((row, 1)),
            }
        }
        // In the worst case, the hosts with the most replicas fail.
        hosts.sort_by_key(|(_, replicas)| std::cmp::Reverse(*replicas));
        let mut tolerated = 0;
        for (_, replicas) in hosts {
            let Some(left) = spare.checked_sub(replicas) else { break };
            spare = left;
            tolerated += 1;
        }
        Some(tolerated)
    };
    view.groups.iter().map(of_group).min().flatten()
}

/// The line that says how many failures the cluster survives.
pub(crate) fn line(view: &View) -> Option<String> {
    let hosts = tolerated_failures(view)?;
    let nodes = view.groups.iter().filter_map(|group| spare_replicas(view, group)).min()?;
    let failures = |number: usize, what: &str| count(number as u64, &format!("{what} failure"));
    let reason = if nodes > hosts {
        format!(", since nodes share a host; it can survive {}", failures(nodes, "node"))
    } else if hosts > 0 {
        format!(
            "; {} can stop it, with {} per partition",
            hosts + 1,
            count(view.replicas_wanted().into(), "replica")
        )
    } else {
        String::new()
    };
    Some(format!("the cluster can survive {}{reason}", failures(hosts, "host")))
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
    use super::*;
    use crate::fixtures::{status_of, view_of, without};
    use crate::show::warnings;

    #[test]
    fn the_weakest_group_decides_how_many_hosts_can_fail() {
        let said = |status| line(&view_of([status])).map(|it| it.replace("the cluster can survive ", ""));
        assert_eq!(
            said(status_of(1)).unwrap(),
            "1 host failure; 2 can stop it, with 3 replicas per partition"
        );
        assert_eq!(said(without(status_of(1), 3)).unwrap(), "0 host failures");
        assert_eq!(said(without(without(status_of(1), 3), 2)), None);
        let mut shared = status_of(1);
        shared.nodes.iter_mut().zip("aab".chars()).for_each(|(row, host)| row.host = host.to_string());
        assert_eq!(
            said(shared).unwrap(),
            "0 host failures, since nodes share a host; it can survive 1 node failure"
        );
    }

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
