//! Rest: fewer rounds while nothing is wrong. See the module's documentation.

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::time::Duration;

use super::peers::Peer;
use super::rounds::next_close;
use super::{Election, State};

/// Rounds in a row in which all must have been well.
const CONTENT_ROUNDS: u8 = 3;
/// Between two rounds of a replica that rests.
const REST: Duration = Duration::from_secs(1);

impl Election {
    /// Another replica's node was not heard for longer than its heartbeats are apart: if this replica rests, it looks at
    /// once who leads, and takes nobody's word from before.
    pub fn doubt(&mut self, now: Instant, node: NodeId, state: &State) {
        self.note(now, state);
        self.end_rest(now, Some(node), state);
        self.tell_trust(state);
    }

    /// Ends the rest if something is wrong with this replica itself: to be called whenever that may be so.
    pub fn look(&mut self, now: Instant, state: &State) {
        let inputs = (state.promised, state.leading, state.progressing, state.may_lead);
        if self.looked != Some(inputs) {
            self.note(now, state);
            self.tell_trust(state);
            self.looked = Some(inputs);
        }
    }

    /// Whether rounds are left out.
    pub const fn rests(&self) -> bool {
        self.rests
    }

    /// Whether everybody answered the round that ends, and is happy with the leader that is followed here.
    pub(super) fn all_are_well(&self, state: &State) -> bool {
        let ballot = state.promised;
        let well = |peer: &Peer| {
            peer.answered >= self.round && peer.happy && peer.promised == ballot && peer.leader == ballot
        };
        self.is_well(state) && self.peers.iter().all(well)
    }

    /// Whether nothing is wrong with this replica itself.
    fn is_well(&self, state: &State) -> bool {
        state.may_lead && state.promised == self.highest && self.happy(self.fresh, state)
    }

    /// Leaves rounds out until the next second, if all is well.
    pub(super) fn begins_rest(&mut self, now: Instant) -> bool {
        // Slow times are forgotten by rounds.
        let quick = self.period < REST && self.learned.0 <= self.config.round;
        // A leader renews its lease with every round.
        let renews = self.leading.is_some() && !self.config.lease.is_zero();
        let begins = !self.rests && !renews && self.content >= CONTENT_ROUNDS && quick;
        if begins {
            self.stats.rests += 1;
            self.rests = true;
            // Reads may wait whose questions were lost.
            self.repeat = (!self.reads.is_empty()).then(|| now + self.period);
            self.closes = next_close(now, REST);
        }
        begins
    }

    /// Begins a round at once, if it rests. Until `doubted` has answered it, its word from before is told to nobody.
    pub(super) fn end_rest(&mut self, now: Instant, doubted: Option<NodeId>, state: &State) {
        if !self.rests {
            return;
        }
        let next = self.asked + 1;
        if let Some(peer) = doubted.and_then(|node| self.peers.get_mut(node)) {
            peer.doubted = next;
        }
        self.stats.rests_ended += 1;
        self.content = 0;
        self.open_round(now, state);
    }

    pub(super) fn end_rest_unless_well(&mut self, now: Instant, state: &State) {
        if self.rests && !self.is_well(state) {
            self.end_rest(now, None, state);
        }
    }

    /// Reads whose answers were lost wait for the next round: it comes now.
    pub(super) fn look_after_reads(&mut self, now: Instant, state: &State) {
        self.repeat = None;
        if !self.reads.is_empty() {
            self.open_round(now, state);
        }
    }
}
