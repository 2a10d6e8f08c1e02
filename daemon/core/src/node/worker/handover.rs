//! Moves leaderships away from this node while it is impaired or its disk is unusable.
//!
//! The coordinator is the directory's leader, so it moves in the same way, and no move depends on it.
//!
//! The successor must have caught up, have a healthy disk, and be neither impaired nor unstable. Without such a replica,
//! the node keeps leading. `transfer-leader` also refuses an impaired or unstable target.

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::health::Fitness;
use haystack_wire::message::maintenance::DiskState;
use haystack_wire::sorted::SortedMap;

use super::Worker;
use crate::broadcast::Shortage;
use crate::group::Group;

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
    /// Asks other replicas to take over. A request that is lost is repeated at the next tick.
    pub(super) fn hand_over_to_healthy(&mut self, now: Instant) {
        let must_leave = self.has_unusable_disk(now);
        if !must_leave && !self.fitness.of(self.me).is_avoided() {
            return;
        }
        let mut led: SortedMap<NodeId, usize> = SortedMap::new();
        for leader in self.groups().filter(|group| group.id() != GroupId::DIRECTORY).filter_map(Group::leader)
        {
            *led.entry(leader.node).or_default() += 1;
        }
        let mut moves = Vec::new();
        for group in self.groups().filter(|group| group.leads() && !self.may_fail_election(group)) {
            // An impaired leader still serves, so its successor must be better, and able to serve at once.
            let log = group.broadcast();
            let is_better = |node: &NodeId| {
                !self.fitness.of(*node).is_avoided()
                    && (log.accepted_by(*node) >= Some(log.decided()) || group.is_caught_up(now, *node))
            };
            let candidates = self
                .successors(group)
                .filter(|node| (must_leave || is_better(node)) && !group.is_held_up_by_disks(now, *node));
            if let Some(to) = candidates.min_by_key(|node| (self.fitness.of(*node), led.get(node).copied())) {
                *led.entry(to).or_default() += usize::from(group.id() != GroupId::DIRECTORY);
                moves.push((group.id(), to));
            }
        }
        for (id, to) in moves {
            if self.groups.get_mut(&id).is_some_and(|group| group.hand_over_to(now, to, &mut self.outputs)) {
                self.dirty.insert(id);
            }
        }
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
