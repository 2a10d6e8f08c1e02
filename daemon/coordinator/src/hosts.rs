//! Host separation: no host may hold a majority of a group's replicas, provided that the cluster has enough hosts.
//!
//! No plan creates or enlarges such a majority if there are at least three hosts and three replicas, and the hosts have
//! enough nodes to avoid it. That count includes nodes that are down, and draining nodes that still hold replicas. A
//! memory-mode node that is gone counts until the membership has been stable for a minute, because its reboot looks like
//! a permanent exit. Separate zones, and separate hosts in smaller clusters, are only a preference.
//!
//! Drains and replacements are an exception: if the reachable nodes that remain cannot be separated, a group that needs
//! no repair moves anyway. The coordinator also accepts a replication factor that the hosts cannot separate.
//!
//! The directory has up to three replicas, or five if there are at least five nodes and the hosts can separate them.
//! It keeps three if only then the [preferred zone](crate::zones) can hold its majority.
//! Bootstrap does not check that separation, because every release must derive the same first voters. Later plans correct
//! it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::{NodeInfo, NodeState, PartitionMap};

/// The fewest hosts, and the fewest replicas, with which a group can survive the loss of any one host.
pub(super) const SEPARATED_MIN: usize = 3;

/// The machine that a node runs on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host<'a> {
    Label(&'a str),
    /// Nodes without a `host` label share a host if they share an IP address.
    Address(IpAddr),
    /// The node has not been seen since a forced recovery of the directory.
    Unknown(NodeId),
}

impl<'a> Host<'a> {
    pub(super) fn of(info: &'a NodeInfo) -> Self {
        if !info.host.is_empty() {
            Self::Label(&info.host)
        } else if info.is_located() {
            Self::Address(info.addr.ip())
        } else {
            Self::Unknown(info.node)
        }
    }
}

/// The map's nodes in order, where a node without a `host` label takes the label of another node at its IP address. If
/// that address has several labels, it takes the first in sort order.
///
/// Bootstrap must not use this, because every release has to derive the same first voters.
pub fn labelled(map: &PartitionMap) -> Vec<Cow<'_, NodeInfo>> {
    let mut labels: BTreeMap<IpAddr, &str> = BTreeMap::new();
    for row in map.nodes.iter().filter(|row| row.state != NodeState::Gone && !row.info.host.is_empty()) {
        let label = labels.entry(row.info.addr.ip()).or_insert(&row.info.host);
        *label = (*label).min(row.info.host.as_str());
    }
    let infos = map.nodes.iter().map(|row| &row.info);
    infos
        .map(|info| match labels.get(&info.addr.ip()) {
            Some(label) if info.host.is_empty() && info.is_located() => {
                Cow::Owned(NodeInfo { host: (*label).to_owned(), ..info.clone() })
            }
            _ => Cow::Borrowed(info),
        })
        .collect()
}

/// The number of nodes on each known host.
pub(super) struct Hosts<'a>(BTreeMap<Host<'a>, usize>);

impl<'a> Hosts<'a> {
    pub(super) fn of(nodes: impl IntoIterator<Item = &'a NodeInfo>) -> Self {
        let mut counts = BTreeMap::new();
        for host in nodes.into_iter().map(Host::of).filter(|host| !matches!(host, Host::Unknown(_))) {
            *counts.entry(host).or_default() += 1;
        }
        Self(counts)
    }

    /// Whether these hosts can hold `degree` replicas without a majority on one host. Always false for fewer than
    /// [`SEPARATED_MIN`] hosts or replicas.
    pub(super) fn can_separate(&self, degree: usize) -> bool {
        self.0.len().min(degree) >= SEPARATED_MIN
            && self.0.values().map(|nodes| (*nodes).min(degree / 2)).sum::<usize>() >= degree
    }
}

/// How many of `replicas`, which are indexes into `nodes`, must leave the host of the node at `at` so that this host
/// holds no majority of them.
pub(super) fn excess(nodes: &[&NodeInfo], replicas: &[usize], at: usize) -> usize {
    let own = replicas.iter().filter(|other| Host::of(nodes[**other]) == Host::of(nodes[at])).count();
    own.saturating_sub((replicas.len() / 2).max(1))
}

/// Whether host separation keeps `candidate` out of a group of `degree` replicas that already has the replicas `kept`.
pub fn excludes(map: &PartitionMap, kept: &[NodeId], candidate: NodeId, degree: usize) -> bool {
    let infos = labelled(map);
    let host_of = |node: NodeId| infos.iter().find(|info| info.node == node).map(|info| Host::of(info));
    let Some(host) = host_of(candidate) else { return false };
    let lasting = map.nodes.iter().zip(&infos).filter(|(row, _)| row.state != NodeState::Gone);
    kept.iter().filter(|node| host_of(**node) == Some(host)).count() >= degree / 2
        && Hosts::of(lasting.map(|(_, info)| &**info)).can_separate(degree)
}
