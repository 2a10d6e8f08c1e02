//! Decides whether the node is ready.
//!
//! Orchestrators stop the next daemon as soon as a restarted one is ready, and take unready daemons out of service. A node
//! therefore becomes ready for the first time only when every group in the cluster can lose another replica. From then on it
//! is unready only while it cannot serve: the failure of one peer must not take all survivors out of service.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Epoch, GroupId, NodeId};
use haystack_wire::message::directory::{NodeState, Standing};
use haystack_wire::sorted::SortedMap;

use super::Context;
use super::cluster::Cluster;
use crate::directory::hosts::labelled;
use crate::directory::placement::separated_directory_degree;
use crate::group::Group;
use crate::node::types::Unready;

/// How long a group with a reachable majority may lack a leader before the node is unready. Elections take under a second.
const ELECTION_GRACE: Duration = Duration::from_secs(5);

/// How often readiness is re-evaluated to follow peer health. The refresh sets no timer, and runs when any other
/// control timer fires.
const REFRESH_PERIOD: Duration = Duration::from_millis(200);

/// The readiness of one node.
#[derive(Debug)]
pub(super) struct Readiness {
    state: Result<(), Unready>,
    was_ready: bool,
    /// When to evaluate readiness after a change. An evaluation may visit every partition, so it runs once for all
    /// changes of a loop iteration.
    deadline: Option<Instant>,
    next_refresh: Instant,
    observed: (Epoch, Standing, bool),
    /// Local voting replicas without a leader, and since when.
    leaderless: SortedMap<GroupId, Instant>,
}

impl Default for Readiness {
    fn default() -> Self {
        Self {
            state: Err(Unready::NotMember),
            was_ready: false,
            deadline: None,
            next_refresh: Instant::ZERO,
            observed: (Epoch(0), Standing::Founding, false),
            leaderless: SortedMap::new(),
        }
    }
}

impl Readiness {
    pub(super) const fn state(&self) -> Result<(), Unready> {
        self.state
    }

    pub(super) fn set_leaderless(&mut self, now: Instant, group: GroupId, leaderless: bool) {
        self.deadline = Some(now);
        if leaderless {
            self.leaderless.entry(group).or_insert(now);
        } else {
            self.leaderless.remove(&group);
        }
    }

    /// Schedules an evaluation if the map, the node's phase or the hold on its site has changed.
    pub(super) fn observe(&mut self, now: Instant, cluster: &Cluster) {
        let current = (cluster.epoch(), cluster.phase(), cluster.awaits_site());
        if std::mem::replace(&mut self.observed, current) != current {
            self.deadline = Some(now);
        }
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }

    /// Evaluates readiness if that is due, and returns it if it has changed.
    pub(super) fn handle_timeout(
        &mut self,
        cx: &Context<'_>,
        cluster: &Cluster,
    ) -> Option<Result<(), Unready>> {
        if self.deadline.take().is_none() && cx.now < self.next_refresh {
            return None;
        }
        self.next_refresh = cx.now + REFRESH_PERIOD;
        let state = self.evaluate(cx, cluster);
        self.was_ready |= state.is_ok();
        (std::mem::replace(&mut self.state, state) != state).then_some(state)
    }

    fn evaluate(&self, cx: &Context<'_>, cluster: &Cluster) -> Result<(), Unready> {
        let map = cluster
            .map()
            .filter(|_| {
                cluster.phase() == Standing::Member
                    && !cx.worker.durability.is_held()
                    && !cluster.is_removed()
            })
            .ok_or(Unready::NotMember)?;
        if cluster.is_fenced() {
            return Err(Unready::Fenced);
        }
        if cluster.awaits_site() {
            return Err(Unready::AwaitsSite);
        }
        let peers = cluster.liveness(cx.now, cx.transport);
        let live = |voters: &[NodeId]| voters.iter().filter(|node| peers.is_live(**node)).count();
        let has_majority = |voters: &[NodeId]| 2 * live(voters) > voters.len();
        let is_electing = |(id, since): (&GroupId, &Instant)| {
            self.state.is_ok()
                && cx.now.saturating_since(*since) < ELECTION_GRACE
                && cx.worker.group(*id).is_some_and(|group| has_majority(group.replicas()))
        };
        if !self.leaderless.iter().all(is_electing) {
            return Err(Unready::NoLeader);
        }
        if !cx.worker.groups().any(Group::votes) && !has_majority(&map.directory.replicas) {
            return Err(Unready::Isolated);
        }
        let level = cluster.profiles().level().ok_or(Unready::NotMember)?;
        if !level.is_served() {
            return Err(Unready::LevelTooLow(level));
        }
        if self.was_ready {
            return Ok(());
        }
        // In an all-durable cluster, a restarted node is ready as soon as it has caught up, so that a majority can
        // resume service after a power cut without the other nodes. This is safe because stopping a durable node loses
        // no data.
        if cx.worker.durability.has_resumed() && map.nodes.iter().all(|record| record.info.node.is_durable())
        {
            let is_current = cx.worker.vacancies().next().is_none()
                && cx.worker.groups().filter(|own| own.votes()).all(Group::is_current);
            return if is_current { Ok(()) } else { Err(Unready::CatchingUp) };
        }
        let is_usable = |state| matches!(state, NodeState::Joining | NodeState::Up);
        let infos = labelled(map);
        let usable = map.nodes.iter().zip(&infos).filter(|(record, _)| is_usable(record.state));
        let nodes: Vec<_> = usable.map(|(_, info)| &**info).collect();
        let is_replicated = |id: GroupId, voters: &[NodeId], target: usize| {
            let live = live(voters);
            let is_complete = live == voters.len() && live >= target;
            if !voters.contains(&cluster.me()) {
                return is_complete;
            }
            // A missing replica does not block readiness if the group can still lose another, for example with four of
            // five replicas live.
            let survives_a_loss = 2 * live.saturating_sub(1) > voters.len();
            (is_complete || survives_a_loss)
                && cx.worker.group(id).is_some_and(|own| {
                    own.leader().is_some() && own.broadcast().can_lead() && own.broadcast().is_backed()
                })
        };
        let degree = nodes.len().min(map.degree as usize);
        let replicated =
            is_replicated(GroupId::DIRECTORY, &map.directory.replicas, separated_directory_degree(&nodes))
                && map.partitions.iter().all(|part| is_replicated(part.group, &part.replicas, degree));
        if replicated { Ok(()) } else { Err(Unready::UnderReplicated) }
    }
}
