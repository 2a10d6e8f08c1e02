//! The report that several clusters answer under one name.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use haystack_wire::ids::ClusterId;

/// Several clusters with the same name and key, and the addresses at which each answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConflict(BTreeMap<ClusterId, BTreeSet<SocketAddr>>);

impl ClusterConflict {
    /// The conflict among these daemons, or `None` if they belong to one cluster.
    pub fn among(daemons: impl IntoIterator<Item = (ClusterId, SocketAddr)>) -> Option<Self> {
        let mut clusters: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (cluster, addr) in daemons {
            clusters.entry(cluster).or_default().insert(addr);
        }
        (clusters.len() > 1).then_some(Self(clusters))
    }

    /// The addresses of each cluster.
    pub const fn clusters(&self) -> &BTreeMap<ClusterId, BTreeSet<SocketAddr>> {
        &self.0
    }
}

impl fmt::Display for ClusterConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |(cluster, addrs): (&ClusterId, &BTreeSet<SocketAddr>)| {
            let addrs: Vec<_> = addrs.iter().map(SocketAddr::to_string).collect();
            format!("cluster {} at {}", cluster.short(), addrs.join(", "))
        };
        write!(
            f,
            "{} clusters answer under one name ({}). If they are meant to be separate, list the addresses of only one. \
             If one was created by mistake, connect to each to find your data, then stop all daemons of the other and \
             restart them with empty state directories",
            if self.0.len() == 2 { "two" } else { "several" },
            self.0.iter().map(describe).collect::<Vec<_>>().join("; ")
        )
    }
}
