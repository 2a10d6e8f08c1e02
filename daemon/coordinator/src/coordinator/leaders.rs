//! Rebalances leaders after a failure or a replica move, once the cluster is stable again.
//!
//! The planner records each intended leader as the first replica. After each disturbance (a change of node health, of a
//! view or of the eligible replicas), it requests the intended leaders in a few rounds and then stops. A stable cluster thus
//! has no rebalancing traffic, and manual transfers are not undone.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId, ViewId};
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::health::Fitness;
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::{Health, MemberStatus};
use crate::loads::Loads;
use crate::placement::{balanced_leaders, preferred_leaders};
use crate::zones::Eligibility;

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
    eligibility: Eligibility,
    /// The reported leader of the partition that follows the Sentinel primary.
    main_leader: Option<NodeId>,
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

    /// Follows the eligible replicas. An election that takes a leadership from the Sentinel primary is a disturbance too.
    pub(super) fn follow(&mut self, now: Instant, eligibility: &Eligibility, loads: &Loads) {
        let main_leader = eligibility.primary.and_then(|(group, _)| Some(loads.partition(group)?.leader));
        if self.eligibility.zones != eligibility.zones {
            self.unpin_all();
        }
        if self.eligibility != *eligibility || self.main_leader != main_leader && self.rounds > 0 {
            self.eligibility.clone_from(eligibility);
            self.stable_since = now;
            self.rounds = 0;
        }
        self.main_leader = main_leader;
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
        if self.rounds == ROUNDS || now < due {
            return Vec::new();
        }
        self.rounds += 1;
        let intended = if is_by_load {
            preferred_leaders(map, &self.eligibility)
        } else {
            balanced_leaders(map, &self.healthy, &self.eligibility)
        };
        let mut leaders = SortedMap::from_iter(intended);
        leaders.retain(|_, leader| !self.unfit.contains(leader));
        leaders.extend(self.pinned.clone());
        // A degraded group may not tolerate another failure during the election, so mere balance waits until all replicas are
        // healthy. A leader that is apart from the primary doubles the latency of most requests, and does not wait.
        let mut replicas = map.partitions.iter().flat_map(|partition| &partition.replicas);
        if replicas.any(|node| self.healthy.binary_search(node).is_err()) {
            leaders.retain(|group, leader| self.eligibility.primary == Some((*group, *leader)));
        }
        leaders.into_iter().collect()
    }
}
