//! Moves leaderships away from this node while it is impaired, its disk is unusable or another zone is preferred.
//!
//! The coordinator is the directory's leader, so it moves in the same way, and no move depends on it.
//!
//! The successor must have caught up, have a healthy disk, and be neither impaired nor unstable. Without such a replica,
//! the node keeps leading. `transfer-leader` also refuses a target that would hand over again.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::health::Fitness;
use haystack_wire::message::maintenance::DiskState;
use haystack_wire::message::roles::{Suitability, zone_rank};
use haystack_wire::sorted::SortedMap;

use super::Worker;
use crate::broadcast::Shortage;
use crate::group::Group;
use crate::mutation::mutate;

/// How long a preferred replica must be ready before it gets a leadership. The time doubles with each attempt, so that a
/// replica that cannot keep its leadership causes few elections.
const RETURN_DELAY: Duration = Duration::from_secs(1);
const DOUBLINGS_MAX: u32 = 4;
/// The attempts are forgotten after this long without one.
const ATTEMPT_MEMORY: Duration = Duration::from_secs(60);

/// The preferred zones, and the pace at which leaderships return to them.
#[derive(Debug, Default)]
pub(super) struct Preference {
    zones: Vec<String>,
    /// Since when some leadership could move.
    ready_since: Option<Instant>,
    attempts: u32,
    last_attempt: Instant,
}

impl Preference {
    /// Whether to hand over now, given whether any successor is ready.
    fn is_due(&mut self, now: Instant, is_ready: bool) -> bool {
        if now >= self.last_attempt + ATTEMPT_MEMORY {
            self.attempts = 0;
        }
        self.ready_since = is_ready.then(|| self.ready_since.unwrap_or(now));
        let delay = RETURN_DELAY * (1 << self.attempts);
        let is_due = self.ready_since.take_if(|since| now >= *since + delay).is_some();
        if is_due {
            self.attempts = DOUBLINGS_MAX.min(self.attempts + 1);
            self.last_attempt = now;
        }
        is_due
    }
}

/// The fitness of this node and its peers, as the control component has judged it. Those that are missing are fit.
#[derive(Debug, Default)]
pub(in crate::node) struct Verdicts(SortedMap<NodeId, Fitness>);

impl Verdicts {
    pub(in crate::node) fn set(&mut self, verdicts: impl Iterator<Item = (NodeId, Fitness)>) {
        self.0 = verdicts.filter(|(_, fitness)| *fitness != Fitness::Fit).collect();
    }

    pub(super) fn of(&self, node: NodeId) -> Fitness {
        self.0.get(&node).copied().unwrap_or_default()
    }
}

impl Worker {
    pub(in crate::node) fn set_preferred_zones(&mut self, zones: &[String]) {
        if self.preference.zones != zones {
            self.preference = Preference { zones: zones.to_vec(), ..Preference::default() };
            self.rank_holders();
        }
    }

    /// The rank of a node's zone. A node that is being drained attracts no roles.
    pub(in crate::node) fn zone_rank(&self, node: NodeId) -> usize {
        let zones = &self.preference.zones;
        let record =
            self.map.as_ref().and_then(|map| map.record(node)).filter(|row| row.state != NodeState::Draining);
        record.map_or(zones.len(), |row| zone_rank(zones, &row.info.zone))
    }

    fn suitability(&self, node: NodeId) -> Suitability {
        Suitability { fitness: self.fitness.of(node), rank: self.zone_rank(node) }
    }

    /// Whether `from` should hand its roles to `to`.
    pub(in crate::node) fn should_yield(&self, from: NodeId, to: NodeId) -> bool {
        self.suitability(from).yields_to(self.suitability(to))
    }

    /// Tells each replica the ranks of its peers, by which it paces writes.
    fn rank_holders(&mut self) {
        let ranks = |group: &Group| {
            group.holders().map(|node| (node, self.zone_rank(node))).filter(|(_, rank)| *rank > 0).collect()
        };
        let all = Vec::from_iter(self.groups().map(ranks));
        self.groups.values_mut().zip(all).for_each(|(group, ranks)| group.set_zone_ranks(ranks));
    }

    /// Transfers the leadership of all groups before a shutdown. Each attempt picks the next most suitable successor, in case
    /// the previous one is unable to lead.
    pub(in crate::node) fn hand_over(&mut self, now: Instant, attempt: usize) {
        self.exchange.hurry(now);
        let peers: SortedMap<_, _> =
            self.groups().flat_map(Group::holders).map(|node| (node, self.suitability(node))).collect();
        for (id, group) in self.groups.iter_mut() {
            group.hand_over(now, attempt, &peers, &mut self.outputs);
            self.dirty.insert(*id);
        }
    }

    /// Asks more suitable replicas to take over. A request that is lost is repeated.
    pub(super) fn review_roles(&mut self, now: Instant) {
        if !self.preference.zones.is_empty() {
            self.rank_holders();
        }
        let must_leave = self.has_unusable_disk(now);
        let is_urgent = must_leave || self.fitness.of(self.me).is_avoided();
        let is_distant = self.zone_rank(self.me) > 0;
        mutate!(self.config, LeaderStaysDistant => let is_distant = false);
        let moves =
            if is_urgent || is_distant { self.choose_successors(now, must_leave) } else { Vec::new() };
        if !is_urgent && !self.preference.is_due(now, !moves.is_empty()) {
            return;
        }
        for (id, to) in moves {
            if self.groups.get_mut(&id).is_some_and(|group| group.hand_over_to(now, to, &mut self.outputs)) {
                self.dirty.insert(id);
            }
        }
    }

    fn choose_successors(&self, now: Instant, must_leave: bool) -> Vec<(GroupId, NodeId)> {
        let mut led: SortedMap<NodeId, usize> = SortedMap::new();
        for leader in self.groups().filter(|group| group.id() != GroupId::DIRECTORY).filter_map(Group::leader)
        {
            *led.entry(leader.node).or_default() += 1;
        }
        let mut moves = Vec::new();
        for group in self.groups().filter(|group| group.leads() && !self.may_fail_election(group)) {
            // A leader with a working disk still serves, so its successor must be better, and able to serve at once.
            let log = group.broadcast();
            let is_better = |node: &NodeId| {
                self.should_yield(self.me, *node)
                    && (log.accepted_by(*node) >= Some(log.decided()) || group.is_caught_up(now, *node))
            };
            let candidates = self
                .successors(group)
                .filter(|node| (must_leave || is_better(node)) && !group.is_held_up_by_disks(now, *node));
            if let Some(to) = candidates.min_by_key(|node| (self.suitability(*node), led.get(node).copied()))
            {
                *led.entry(to).or_default() += usize::from(group.id() != GroupId::DIRECTORY);
                moves.push((group.id(), to));
            }
        }
        moves
    }

    /// The other voters that answer, follow this leader, and have a healthy disk.
    pub(super) fn successors(&self, group: &Group) -> impl Iterator<Item = NodeId> {
        group.replicas().iter().copied().filter(|node| {
            *node != self.me
                && self.disk_of(*node) == DiskState::Healthy
                && group.election().is_some_and(|election| election.answers(*node))
                && group.broadcast().accepted_by(*node).is_some()
        })
    }

    /// A new leader needs promises from a majority, and a nearly full disk may have no room to log one.
    fn may_fail_election(&self, group: &Group) -> bool {
        let Shortage { is_blocked, lacks_quorum, .. } = group.broadcast().shortage();
        lacks_quorum || (is_blocked || self.disk_of(self.me) == DiskState::Low) && self.is_short(group)
    }
}
