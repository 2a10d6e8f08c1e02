//! The nodes that serve Redis clients.

use std::collections::BTreeMap;

use haystack_client::NodeId;
use haystack_wire::message::membership::{
    RESP_CLUSTER_TAG, RESP_SENTINEL_TAG, RESP_TAG, port_counter, primary_counter,
};

use crate::view::{View, counter};

/// The TCP port that a node announces under a tag.
fn port(view: &View, tag: &str, node: Option<NodeId>) -> Option<u64> {
    view.answers.iter().find_map(|(_, status)| counter(status, &port_counter(tag, node?)))
}

/// The name of the node to which Sentinel clients are sent.
fn primary(view: &View) -> Option<&str> {
    let is_named =
        |node| view.answers.iter().any(|(_, status)| counter(status, &primary_counter(node)).is_some());
    view.nodes.iter().find(|row| row.node.is_some_and(is_named)).map(|row| row.name.as_str())
}

/// One status line for each kind of Redis port that any node serves.
pub(crate) fn lines(view: &View) -> impl Iterator<Item = String> {
    let kinds = [
        ("Redis port", RESP_TAG),
        ("Redis Cluster port", RESP_CLUSTER_TAG),
        ("Sentinel port", RESP_SENTINEL_TAG),
    ];
    kinds.into_iter().filter_map(|(title, tag)| {
        let mut by_port: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
        for row in &view.nodes {
            port(view, tag, row.node)
                .into_iter()
                .for_each(|port| by_port.entry(port).or_default().push(&row.name));
        }
        let parts: Vec<String> =
            by_port.iter().map(|(port, names)| format!("{port} on {}", names.join(", "))).collect();
        let primary =
            primary(view).filter(|_| tag == RESP_SENTINEL_TAG).map(|name| format!("; the primary is {name}"));
        (!parts.is_empty()).then(|| format!("{title}: {}{}", parts.join("; "), primary.unwrap_or_default()))
    })
}
