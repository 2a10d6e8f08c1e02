//! Quiescence: a healthy group runs fewer rounds.

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::time::Duration;

use super::peers::Peer;
use super::rounds::next_close;
use super::{Election, State};

/// Consecutive healthy rounds before quiescence.
const HEALTHY_ROUNDS: u8 = 3;
/// Interval between rounds during quiescence.
const QUIESCENT_PERIOD: Duration = Duration::from_secs(1);

impl Election {
    /// Handles a missed node heartbeat: ends quiescence and distrusts the peer's earlier responses.
    pub fn doubt(&mut self, now: Instant, node: NodeId, state: &State) {
        self.note(now, state);
        self.end_quiescence(now, Some(node), state);
        self.tell_trust(state);
    }

    /// Ends quiescence if this replica is unhealthy. Call it after every state change.
    pub fn look(&mut self, now: Instant, state: &State) {
        let inputs = state.health();
        if self.looked != Some(inputs) {
            self.note(now, state);
            self.tell_trust(state);
            self.looked = Some(inputs);
        }
    }

    /// Whether the replica is quiescent.
    pub const fn is_quiescent(&self) -> bool {
        self.is_quiescent
    }

    /// Whether all peers answered the current round and all replicas are happy with the same leader.
    pub(super) fn all_are_healthy(&self, state: &State) -> bool {
        let ballot = state.promised;
        let well = |peer: &Peer| {
            peer.answered >= self.round && peer.happy && peer.promised == ballot && peer.leader == ballot
        };
        self.is_healthy(state) && self.peers.iter().all(well)
    }

    /// Whether this replica is happy, may lead and has promised the highest known ballot.
    fn is_healthy(&self, state: &State) -> bool {
        state.may_lead && state.promised == self.highest && self.happy(self.fresh, state)
    }

    /// Skips rounds for about a second if the group is healthy. Returns whether quiescence began.
    pub(super) fn try_quiesce(&mut self, now: Instant) -> bool {
        // Do not quiesce with a lengthened period, because the period shrinks again only while rounds run.
        let quick = self.period < QUIESCENT_PERIOD && self.learned.0 <= self.config.round;
        // A leader that uses leases never quiesces, because it needs the rounds to renew them.
        let renews = self.leading.is_some() && !self.config.lease.is_zero();
        let begins = !self.is_quiescent && !renews && self.content >= HEALTHY_ROUNDS && quick;
        if begins {
            self.stats.rests += 1;
            self.is_quiescent = true;
            // Pending reads may need a retransmission.
            self.repeat = (!self.reads.is_empty()).then(|| now + self.period);
            self.closes = next_close(now, QUIESCENT_PERIOD);
        }
        begins
    }

    /// Ends quiescence and starts a round. Until the peer `doubted` responds again, it does not count when this replica
    /// reports its health.
    pub(super) fn end_quiescence(&mut self, now: Instant, doubted: Option<NodeId>, state: &State) {
        if !self.is_quiescent {
            return;
        }
        // The peer's last answer may be a second old. Reporting its leader as happy on that basis would hold off the
        // other replicas' takeover.
        let next = self.asked + 1;
        if let Some(peer) = doubted.and_then(|node| self.peers.get_mut(node)) {
            peer.doubted = next;
        }
        self.stats.rests_ended += 1;
        self.content = 0;
        self.open_round(now, state);
    }

    pub(super) fn wake_unless_healthy(&mut self, now: Instant, state: &State) {
        if self.is_quiescent && !self.is_healthy(state) {
            self.end_quiescence(now, None, state);
        }
    }

    /// Starts the next round early for reads whose responses were lost.
    pub(super) fn retry_reads(&mut self, now: Instant, state: &State) {
        self.repeat = None;
        if !self.reads.is_empty() {
            self.open_round(now, state);
        }
    }
}
