//! Verifies a process's claim to have replaced the earlier processes (its predecessors) in its state directory.
//!
//! A process starts only after locking the directory, so its true predecessors have exited. An Ack to a ping sent after
//! the claim proves that the directory is a copy. The claim is then never trusted again, even if the original goes
//! silent.
//!
//! If the predecessors do not answer, a peer considers them dead. A peer that can reach a majority of the directory then
//! marks them as permanently gone.

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;

use super::config::{REFUTED_MAX, SUCCESSIONS_MAX};
use super::probe::{Flight, Purpose};
use super::{Conflict, Output, Swim};

impl Swim {
    /// Probes the claimed predecessors of `by`. A predecessor counts as exited if it answers no ping and a majority of
    /// the indirect probes reports failure.
    pub fn succeeded(&mut self, now: Instant, by: NodeId, predecessors: &[NodeId]) {
        for old in predecessors.iter().copied().filter(|old| *old != by) {
            if old == self.me.node {
                self.refute(old, by);
            } else if !self.is_claim_disproved(old, by, predecessors) {
                self.probe_predecessor(now, old, by);
            }
        }
    }

    /// Whether a claim to succeed `old` was disproved for `by` or one of its `predecessors`.
    fn is_claim_disproved(&mut self, old: NodeId, by: NodeId, predecessors: &[NodeId]) -> bool {
        let liar = |(answered, new): &(NodeId, NodeId)| {
            *answered == old && (*new == by || predecessors.contains(new))
        };
        if !self.refuted.iter().any(liar) {
            return false;
        }
        self.remember_refuted(old, by);
        true
    }

    fn remember_refuted(&mut self, old: NodeId, new: NodeId) {
        if self.refuted.contains(&(old, new)) {
            return;
        }
        if self.refuted.len() == REFUTED_MAX {
            self.refuted.pop_front();
        }
        self.refuted.push_back((old, new));
    }

    /// Records that `old` responded, which disproves the claim of `new`.
    pub(super) fn refute(&mut self, old: NodeId, new: NodeId) {
        self.remember_refuted(old, new);
        if new == self.me.node {
            self.succeeds.retain(|predecessor| *predecessor != old);
        }
        self.report(Conflict::StateDirectory { old, new });
    }

    /// Disproved succession claims: (live predecessor, claimant).
    pub fn refuted(&self) -> impl Iterator<Item = (NodeId, NodeId)> + '_ {
        self.refuted.iter().copied()
    }

    /// A predecessor of this process that is still listed as alive. It is probed before other members, because an Ack
    /// means that this process runs on a copied state directory and must drop its claim.
    pub(super) fn live_predecessor(&self) -> Option<NodeId> {
        let idle = |node: &&NodeId| {
            self.table.get(**node).is_some_and(|record| record.live() && record.flights.is_empty())
        };
        self.succeeds.iter().find(idle).copied()
    }

    /// Probes a predecessor of `by`. It is declared dead at once if it does not answer.
    fn probe_predecessor(&mut self, now: Instant, target: NodeId, by: NodeId) {
        let Some(record) = self.table.get(target) else { return };
        let running = record.flights.iter().filter_map(|id| self.flights.get(id));
        let mut purposes = running.map(|flight| &flight.purpose);
        if purposes.any(|purpose| matches!(purpose, Purpose::Succession { .. })) {
            return;
        }
        if self.successions >= SUCCESSIONS_MAX {
            self.counters.drop_relay += 1;
            return;
        }
        let addr = record.member.addr;
        self.successions += 1;
        // The verdict is permanent, so wait long enough to hear a live node on a lossy link.
        let wait = self.timing.try_ceiling * (self.health + 1);
        self.launch(now, target, addr, wait, Purpose::Succession { by });
    }

    /// Concludes an unanswered probe of a predecessor. The predecessor is declared dead only if most helpers sent a
    /// Nack, since silent helpers could mean that this node is isolated.
    pub(super) fn predecessor_silent(&mut self, now: Instant, id: u64) {
        let Some(Flight { target: old, helpers, nacks, purpose, .. }) = self.drop_flight(id) else { return };
        let Purpose::Succession { by } = purpose else { return };
        if nacks.len() * 2 < helpers.len() + usize::from(!helpers.is_empty()) {
            self.counters.successions_open += 1;
            return;
        }
        let Some(record) = self.table.get(old) else { return };
        let whom = record.accused();
        self.die(now, whom);
        self.outputs.push_back(Output::Succeeded { old, by });
    }
}
