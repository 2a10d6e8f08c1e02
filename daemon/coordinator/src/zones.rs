//! Where the preferred zones need replicas, and which replicas may be chosen to lead.
//!
//! Every group has a replica in the first preferred zone, so that its leader can be there. If the cluster has two zones, one
//! of them holds the majority anyway. That must be the preferred one, so that no write waits for the other.

use std::collections::BTreeSet;

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeInfo, NodeState, PartitionMap};
use haystack_wire::message::roles::zone_rank;

use crate::hosts::SEPARATED_MIN;

/// Outweighs a shared zone in [`nearness`](crate::placement::nearness), but not a shared host.
const QUOTA_PENALTY: u32 = 2;

/// The replicas that each group should have in the preferred zone. By default, there is no such zone.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quota<'a> {
    zone: Option<&'a str>,
    needs_majority: bool,
}

impl<'a> Quota<'a> {
    /// A zone counts while its nodes are down, so that an outage changes no goal.
    pub(super) fn new(map: &PartitionMap, preferred: &'a [String]) -> Self {
        let lasting =
            map.nodes.iter().filter(|row| !matches!(row.state, NodeState::Gone | NodeState::Draining));
        let zones: BTreeSet<&str> = lasting.map(|row| row.info.zone.as_str()).collect();
        let zone = preferred.iter().map(String::as_str).find(|zone| zones.contains(zone));
        Self { zone, needs_majority: zones.len() == 2 }
    }

    /// Whether these nodes meet the quota of a group with `degree` replicas.
    pub(super) fn is_met<'n>(self, nodes: impl Iterator<Item = &'n NodeInfo>, degree: usize) -> bool {
        // A majority of two replicas would leave the other zone without a copy.
        let wanted = if self.needs_majority && degree >= SEPARATED_MIN { degree / 2 + 1 } else { 1 };
        self.zone.is_none_or(|zone| nodes.filter(|node| node.zone == zone).count() >= wanted)
    }

    /// The cost of a replica on `node` beside the `others`, unless the quota needs it. The difference between two nodes'
    /// costs is the change of the group's shortfall, so moves that lower the cost come to an end.
    pub(super) fn penalty<'n>(
        self,
        node: &NodeInfo,
        others: impl Iterator<Item = &'n NodeInfo>,
        degree: usize,
    ) -> u32 {
        if self.zone.is_some_and(|zone| node.zone != zone || self.is_met(others, degree)) {
            QUOTA_PENALTY
        } else {
            0
        }
    }
}

/// Restricts the replicas among which leaders are balanced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Eligibility {
    /// The setting `preferred_zones`.
    pub(super) zones: Vec<String>,
    /// The partition that has most of the traffic, and the Sentinel primary, which that traffic passes through.
    pub(super) primary: Option<(GroupId, NodeId)>,
}

impl Eligibility {
    /// Those of a group's `replicas` that may be chosen, in their order. There is at least one, unless there are no replicas.
    pub(super) fn among(&self, map: &PartitionMap, group: GroupId, replicas: &[NodeId]) -> Vec<NodeId> {
        let rank = |node: &NodeId| {
            map.record(*node).map_or(self.zones.len(), |row| zone_rank(&self.zones, &row.info.zone))
        };
        let best = replicas.iter().map(rank).min();
        let eligible = Vec::from_iter(replicas.iter().copied().filter(|node| Some(rank(node)) == best));
        match self.primary {
            Some((main, primary)) if main == group && eligible.contains(&primary) => vec![primary],
            _ => eligible,
        }
    }
}
