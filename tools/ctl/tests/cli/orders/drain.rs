//! `drain` with several nodes.

use haystack_fake::Daemon;
use haystack_wire::message::admin::{AdminRequest, NodeStatus};
use haystack_wire::message::plan::Order;

use super::cluster::Cluster;
use super::{cluster, ctl, json, words};
use crate::fixtures::node;

/// A cluster in which n1, n2 and n3 hold two partitions, and n4 and n5 are empty.
fn five_nodes() -> Daemon<Cluster> {
    let daemon = cluster();
    daemon.script(|cluster| {
        let addr = ([127, 0, 0, 5], 7400).into();
        let row = cluster.status.nodes[0].clone();
        cluster.status.nodes.push(NodeStatus { node: Some(node(5)), name: "n5".to_owned(), addr, ..row });
    });
    daemon
}

fn drain(number: u8) -> Order {
    Order::Drain { node: node(number) }
}

#[test]
fn the_emptiest_node_is_drained_first_and_the_wait_covers_all() {
    let daemon = five_nodes();
    // The script never moves the directory.
    daemon.script(|cluster| cluster.status.groups.remove(0));
    let (status, _, said) = ctl(&daemon, "drain n3 n4 127.0.0.3 --wait");
    assert_eq!(status, 0, "{said}");
    assert!(said.contains("n4 has no replicas left; n3 has no replicas left (waited"), "{said}");
    assert_eq!(said.matches("nodes are 127.0.0.1:7400,127.0.0.2:7400,127.0.0.5:7400;").count(), 2, "{said}");
    daemon.script(|cluster| {
        assert_eq!(cluster.orders, [drain(4), drain(3)]);
        assert!(cluster.status.groups.iter().all(|group| group.replicas[2].node == node(5)));
    });
}

#[test]
fn no_node_is_drained_unless_all_can_be() {
    let daemon = five_nodes();
    daemon.script(|cluster| cluster.refused.push(AdminRequest::Order { order: drain(2), dry: true }));
    for (line, exit, told) in [
        ("drain n4 n9", 2, "unknown node `n9`"),
        ("drain n3 n4 n5", 3, "without n4, n5, n3, too few nodes (2) would remain for 3 replicas"),
        ("drain n3 n4 n5 --plan", 3, "too few nodes (2)"),
        ("drain n4 n2", 3, "n2: refused: not this one. No node was drained"),
    ] {
        let (status, _, said) = ctl(&daemon, line);
        assert!(status == exit && said.contains(told), "{line}: {status}: {said}");
    }
    assert!(daemon.script(|cluster| cluster.orders.is_empty()));
}

#[test]
fn a_late_refusal_says_which_drains_have_begun_and_the_command_can_be_repeated() {
    let daemon = five_nodes();
    daemon.script(|cluster| cluster.refused.push(AdminRequest::Order { order: drain(3), dry: false }));
    let (status, _, said) = ctl(&daemon, "drain n3 n4");
    assert!(status == 4 && said.contains("n3: refused: not this one. The drain of n4 has begun"), "{said}");
    // The coordinator refuses to preview the drain of a draining node.
    daemon.script(|cluster| cluster.refused = vec![AdminRequest::Order { order: drain(4), dry: true }]);
    assert_eq!(ctl(&daemon, "drain n3 n4").0, 0);
    assert_eq!(daemon.script(|cluster| cluster.orders.clone()), [drain(4), drain(4), drain(3)]);
}

#[test]
fn the_preview_shows_no_move_to_a_node_of_the_set() {
    let daemon = five_nodes();
    let (status, out, _) = ctl(&daemon, "drain n3 n5 --plan");
    assert_eq!(
        (status, words(out.lines().nth(1).unwrap())[..3].to_vec()),
        (0, vec!["1", "n3", "n4"]),
        "{out}"
    );
    let (status, out, said) = ctl(&daemon, "drain n3 n4 --plan");
    assert_eq!((status, &*out), (0, ""));
    assert!(
        said.contains("3 replicas in all must leave n4, n3; the remaining nodes are n1, n2, n5"),
        "{said}"
    );
    assert_eq!(json(&daemon, "drain n2 n3 --plan").1["plans"].as_array().unwrap().len(), 2);
    assert!(daemon.script(|cluster| cluster.orders.is_empty()));
}

#[test]
fn the_warning_about_zones_considers_the_whole_set() {
    let daemon = five_nodes();
    daemon.script(|cluster| {
        for (row, zone) in cluster.status.nodes.iter_mut().zip(["a", "b", "c", "c", "a"]) {
            row.zone = zone.to_owned();
        }
    });
    for (nodes, warns) in [("n3", false), ("n4", false), ("n3 n5", false), ("n3 n4", true)] {
        let (status, _, said) = ctl(&daemon, &format!("drain {nodes} --plan"));
        assert_eq!((status, said.contains("the loss of zone a")), (0, warns), "{nodes}: {said}");
    }
}
