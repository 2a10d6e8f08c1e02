//! Rebalances leaders after a failure or a replica move, once the cluster is stable again.
//!
//! The planner records each intended leader as the first replica. After each disturbance (a change of node health or
//! of a view), it requests the intended leaders in a few rounds and then stops. A stable cluster thus has no
//! rebalancing traffic, and manual transfers are not undone.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId, ViewId};
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::health::Fitness;
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::{Health, MemberStatus};
use crate::placement::{balanced_leaders, preferred_leaders};

/// How long the cluster must be stable before the first round. Each further round waits twice as long.
const FIRST_ROUND_AFTER: Duration = Duration::from_secs(3);
/// The number of rounds of transfer requests after a disturbance. The repeats cover lost messages and replicas that
/// were still catching up.
const ROUNDS: u32 = 6;

/// Schedules leader transfers.
#[derive(Debug, Default)]
pub(super) struct LeaderBalancer {
    healthy: Vec<NodeId>,
    /// The nodes that are impaired or recovering. They keep what they lead, but are given nothing.
    unfit: SortedSet<NodeId>,
    views: Vec<ViewId>,
    voters: Vec<SortedSet<NodeId>>,
    stable_since: Instant,
    rounds: u32,
    /// Leaders that an administrator chose since the last disturbance.
    pinned: SortedMap<GroupId, NodeId>,
}

impl LeaderBalancer {
    /// Keeps an administrator's choice of leader until the next disturbance. Also restarts the rounds so that the
    /// request is repeated, because a leader ignores a transfer to a replica that is still catching up.
    pub(super) fn pin(&mut self, now: Instant, group: GroupId, leader: NodeId) {
        self.pinned.insert(group, leader);
        self.stable_since = now;
        self.rounds = 0;
    }

    pub(super) const fn pinned(&self) -> &SortedMap<GroupId, NodeId> {
        &self.pinned
    }

    pub(super) fn unpin_all(&mut self) {
        self.pinned.clear();
    }

    /// The leaders to request now. Unless `is_by_load`, the counts are evened out without waiting for the planner.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        map: &PartitionMap,
        members: &SortedMap<NodeId, MemberStatus>,
        is_by_load: bool,
    ) -> Vec<(GroupId, NodeId)> {
        let responds = |node: &NodeId| {
            members.get(node).is_some_and(|member| member.health == Health::Alive && member.silence.is_zero())
        };
        let up = map.nodes.iter().filter(|record| record.state == NodeState::Up);
        let healthy: Vec<NodeId> = up.map(|record| record.info.node).filter(responds).collect();
        let views: Vec<ViewId> = map.partitions.iter().map(|partition| partition.view).collect();
        // An impaired node would only hand a pinned leadership over again.
        self.pinned.retain(|_, node| !members.get(node).is_some_and(|member| member.fitness.is_avoided()));
        let unfit = members.iter().filter(|(_, member)| member.fitness != Fitness::Fit);
        let unfit: SortedSet<NodeId> = unfit.map(|(node, _)| *node).collect();
        let has_recovered = !self.unfit.is_subset(&unfit);
        self.unfit = unfit;
        if healthy != self.healthy || views != self.views || has_recovered {
            let voters: Vec<SortedSet<NodeId>> =
                map.partitions.iter().map(|partition| partition.replicas.iter().copied().collect()).collect();
            // A view that only reorders its voters does not end an administrator's choice.
            if healthy != self.healthy || voters != self.voters {
                self.unpin_all();
            }
            self.healthy = healthy;
            self.views = views;
            self.voters = voters;
            self.stable_since = now;
            self.rounds = 0;
        }
        let due = self.stable_since + FIRST_ROUND_AFTER * (1 << self.rounds);
        let mut replicas = map.partitions.iter().flat_map(|partition| &partition.replicas);
        // Transfer nothing while any replica is unhealthy, since a degraded group may not tolerate another failure
        // during the election.
        if self.rounds == ROUNDS
            || now < due
            || replicas.any(|node| self.healthy.binary_search(node).is_err())
        {
            return Vec::new();
        }
        self.rounds += 1;
        let intended = if is_by_load { preferred_leaders(map) } else { balanced_leaders(map, &self.healthy) };
        let mut leaders = SortedMap::from_iter(intended);
        leaders.retain(|_, leader| !self.unfit.contains(leader));
        leaders.extend(self.pinned.clone());
        leaders.into_iter().collect()
    }
}
