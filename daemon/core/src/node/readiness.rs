//! Decides whether the node is ready.
//!
//! Orchestrators stop the next daemon as soon as a restarted one is ready, and take unready daemons out of service. A node
//! therefore becomes ready for the first time only when every group in the cluster can lose another replica. From then on it
//! is unready only while it cannot serve: the failure of one peer must not take all survivors out of service.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::{NodeState, PartitionMap};

use crate::directory::placement::directory_degree;
use crate::group::Group;

/// How long a group with a reachable majority may lack a leader before the node is unready. Elections take under a second.
const ELECTION_GRACE: Duration = Duration::from_secs(5);

/// Why a node is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unready {
    /// The cluster has not admitted the node.
    NotMember,
    /// A local replica has no leader.
    NoLeader,
    /// The node holds no replica and cannot reach a majority of the directory.
    Isolated,
    /// Stopping another node could lose data.
    UnderReplicated,
}

impl fmt::Display for Unready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotMember => "this node has not joined the cluster yet",
            Self::NoLeader => "some partitions have no reachable leader",
            Self::Isolated => "this node cannot reach a majority of the directory's replicas",
            Self::UnderReplicated => {
                "some partitions are under-replicated, so it is not safe to stop another node; see `haystackctl status`"
            }
        })
    }
}

/// The readiness of one node.
#[derive(Debug)]
pub(super) struct Readiness {
    me: NodeId,
    state: Result<(), Unready>,
    was_ready: bool,
    /// Local voting replicas without a leader, and since when.
    leaderless: BTreeMap<GroupId, Instant>,
}

impl Readiness {
    pub(super) const fn new(me: NodeId) -> Self {
        Self { me, state: Err(Unready::NotMember), was_ready: false, leaderless: BTreeMap::new() }
    }

    pub(super) const fn state(&self) -> Result<(), Unready> {
        self.state
    }

    pub(super) fn set_leaderless(&mut self, now: Instant, group: GroupId, leaderless: bool) {
        if leaderless {
            self.leaderless.entry(group).or_insert(now);
        } else {
            self.leaderless.remove(&group);
        }
    }

    /// Stores the result of [`Self::evaluate`], and returns whether it differs from the previous one.
    pub(super) fn update(&mut self, state: Result<(), Unready>) -> bool {
        self.was_ready |= state.is_ok();
        std::mem::replace(&mut self.state, state) != state
    }

    /// The readiness of a cluster member with these local replicas.
    pub(super) fn evaluate(
        &self,
        now: Instant,
        map: &PartitionMap,
        groups: &BTreeMap<GroupId, Group>,
        is_live: impl Fn(NodeId) -> bool,
    ) -> Result<(), Unready> {
        let live = |voters: &[NodeId]| voters.iter().filter(|node| is_live(**node)).count();
        let has_majority = |voters: &[NodeId]| 2 * live(voters) > voters.len();
        let is_electing = |(id, since): (&GroupId, &Instant)| {
            self.state.is_ok()
                && now.saturating_since(*since) < ELECTION_GRACE
                && groups.get(id).is_some_and(|group| has_majority(group.replicas()))
        };
        if !self.leaderless.iter().all(is_electing) {
            return Err(Unready::NoLeader);
        }
        if !groups.values().any(Group::votes) && !has_majority(&map.directory.replicas) {
            return Err(Unready::Isolated);
        }
        if self.was_ready {
            return Ok(());
        }
        let is_usable = |state| matches!(state, NodeState::Joining | NodeState::Up);
        let nodes = map.nodes.iter().filter(|record| is_usable(record.state)).count();
        let is_replicated = |id: GroupId, voters: &[NodeId], target: usize| {
            let live = live(voters);
            let is_complete = live == voters.len() && live >= target;
            if !voters.contains(&self.me) {
                return is_complete;
            }
            // This node has done all that it can for the group. With five replicas, one that stays away is no obstacle.
            let survives_a_loss = 2 * live.saturating_sub(1) > voters.len();
            (is_complete || survives_a_loss) && groups.get(&id).is_some_and(|own| own.broadcast().can_lead())
        };
        let degree = nodes.min(map.degree as usize);
        let replicated = is_replicated(GroupId::DIRECTORY, &map.directory.replicas, directory_degree(nodes))
            && map.partitions.iter().all(|part| is_replicated(part.group, &part.replicas, degree));
        if replicated { Ok(()) } else { Err(Unready::UnderReplicated) }
    }
}
