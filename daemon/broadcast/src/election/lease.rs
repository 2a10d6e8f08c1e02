//! The leader's side of read leases.

use std::collections::VecDeque;

use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, NodeId};
use haystack_wire::message::election::{Heartbeat, HeartbeatAck, HeartbeatBody};
use haystack_wire::time::Duration;

use super::peers::Seq;
use super::{Election, Output, State};

/// The number of recent requests whose send time is kept. A response to an older request does not count as a lease
/// grant.
const ASKED_MAX: usize = 64;
/// The leader uses only this many quarters of a lease, to allow for clock drift.
const USABLE_QUARTERS: u32 = 3;

/// Lease requests and releases.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When requests were first sent.
    asked: VecDeque<(Seq, Instant)>,
    /// The ballot in which this leader released its leases.
    released: Ballot,
    /// The ballot whose leader has told this replica that its lease is released.
    released_by_leader: Ballot,
}

impl Election {
    /// Whether this replica requests leases when it leads.
    pub const fn uses_leases(&self) -> bool {
        !self.config.lease.is_zero()
    }

    /// Changes the length of the leases that this replica requests. Zero disables them.
    pub fn set_lease(&mut self, length: Duration) {
        // A grant does not state its length, so those for earlier requests must not count with the new one.
        if std::mem::replace(&mut self.config.lease, length) != length
            && !mutated!(self.config, LeaseLengthened)
        {
            self.lease.asked.clear();
            self.peers.iter_mut().for_each(|peer| peer.lease_start = None);
        }
    }

    /// Whether this leader holds leases from a majority, so that reads need no round. No new leader can be elected
    /// meanwhile, since it would need a promise from a member of that majority. `now` must be sampled after the reads
    /// arrived.
    pub fn has_lease(&mut self, now: Instant, state: &State) -> bool {
        // This drops the grants of an earlier ballot.
        self.note(now, state);
        let Some(ballot) = state.leads() else { return false };
        // After the release, the followers may promise another candidate at any time.
        let released = self.lease.released == ballot && !mutated!(self.config, LeaseGivenBackKept);
        if self.config.lease == Duration::ZERO || released {
            return false;
        }
        // The leader's clock may run slower than a follower's, so it stops relying on a lease before its nominal end.
        let sure = self.config.lease / 4 * USABLE_QUARTERS;
        mutate!(self.config, LeaseWithoutDrift => let sure = self.config.lease);
        let has = self.peers.majority(|peer| peer.lease_start.is_some_and(|asked| now < asked + sure));
        self.stats.reads_leased += u64::from(has);
        has
    }

    /// Remembers when the newest request was sent.
    pub(super) fn note_asked(&mut self, now: Instant) {
        if self.config.lease > Duration::ZERO {
            if self.lease.asked.len() == ASKED_MAX {
                self.lease.asked.pop_front();
            }
            self.lease.asked.push_back((self.asked, now));
        }
    }

    /// The lease to request, in milliseconds. A candidate requests no lease: competing candidates could each hold
    /// leases from a minority, and block each other from reaching a majority.
    pub(super) fn wanted_lease(&self, state: &State) -> u16 {
        let may_ask = |ballot: &Ballot| {
            let kept = *ballot != self.lease.released || mutated!(self.config, LeaseGivenBackKept);
            // With a higher ballot known, renewing the leases would keep its candidate waiting forever.
            *ballot == self.highest && *ballot == state.accepted_round && kept
        };
        if state.leads().as_ref().is_some_and(may_ask) { self.config.lease.as_millis() as u16 } else { 0 }
    }

    /// Whether this replica grants the requested lease.
    pub(super) fn grants_lease(&self, from: NodeId, ask: &Heartbeat, state: &State) -> bool {
        // A lease is worth something only to the promised leader, and must not block a higher ballot's candidate.
        let leader = from == ask.ballot.node && ask.ballot == state.promised && ask.ballot == self.highest;
        // Grant nothing in a ballot whose lease was released, since the release may have overtaken this request.
        ask.lease > 0 && leader && self.takeover.is_none() && self.lease.released_by_leader != ask.ballot
    }

    /// Whether this leader has released the leases of `ballot` for a leadership transfer.
    pub(super) fn has_released(&self, ballot: Ballot) -> bool {
        self.config.lease > Duration::ZERO && self.lease.released == ballot
    }

    pub(super) fn count_for_lease(
        &mut self,
        now: Instant,
        from: NodeId,
        seq: Seq,
        ack: &HeartbeatAck,
        state: &State,
    ) {
        // A grant from a peer with another promise does not protect this ballot.
        if !ack.grants_lease || state.leads() != Some(ack.promised) {
            return;
        }
        // Count from the request's first transmission, which precedes the start of the follower's timer.
        let asked = self.lease.asked.iter().find(|(asked, _)| *asked == seq).map(|(_, at)| *at);
        mutate!(self.config, LeaseFromAnswer => let asked = Some(now));
        if let Some(peer) = self.peers.get_mut(from) {
            // A reordered answer must not shorten the lease, and one whose request is forgotten must not extend it.
            peer.lease_start = peer.lease_start.max(asked);
        }
    }

    /// Releases the leases of `ballot` and notifies all peers except `to`, which gets HandOver.
    pub(super) fn release_leases(&mut self, ballot: Ballot, to: NodeId) {
        // Even without leases, since they may be turned on before this ballot ends.
        self.lease.released = ballot;
        if self.config.lease == Duration::ZERO {
            return;
        }
        for peer in self.peers.iter().filter(|peer| peer.node != to) {
            let body = HeartbeatBody::ReleaseLease { ballot };
            self.outputs.push_back(Output::Send { to: peer.node, body, urgent: true });
        }
    }

    pub(super) fn take_back(&mut self, from: NodeId, ballot: Ballot) {
        // Only the holder knows that it has stopped serving reads under the lease.
        if ballot.node == from {
            self.lease.released_by_leader = ballot;
            self.outputs.push_back(Output::LeaseReleased { ballot });
        }
    }
}
