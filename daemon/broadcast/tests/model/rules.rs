//! The replication rules that a single step can break (docs/internals/consensus.md#replication-rules).
//!
//! A broken rule often needs one or two more ballots to damage a decided log. Checking the step itself finds it within
//! smaller bounds.

use haystack_broadcast::paxos::{Broadcast, Vote};
use haystack_wire::ids::{LogIndex, NodeId};
use haystack_wire::message::broadcast::BroadcastMessage;

use crate::packet::{Body, Packet};

/// A replica's state before a step.
pub(crate) struct Before {
    vote: Vote,
    decided: LogIndex,
    /// The chain hash of the whole log.
    chain: Option<u64>,
}

impl Before {
    pub(crate) fn new(core: &Broadcast) -> Self {
        Self { vote: core.vote(), decided: core.decided(), chain: core.chain(core.len()) }
    }

    /// Checks a step that is neither a restart nor a view change.
    pub(crate) fn check_step(&self, core: &Broadcast, received: Option<&Packet>) {
        let vote = core.vote();
        let is_same_round = vote.accepted_round == self.vote.accepted_round;
        if core.chain(vote.len) != self.chain {
            assert!(vote.accepted_round == vote.promised, "rules 2 and 4: a promised log has changed");
        }
        if is_same_round {
            let is_extended = core.compacted() > self.vote.len || core.chain(self.vote.len) == self.chain;
            assert!(is_extended, "rules 4 and 5: a log has lost entries within one ballot");
        }
        let Some(packet) = received else { return };
        if let Body::Broadcast(BroadcastMessage::Sync { end, .. }) = packet.body {
            assert!(is_same_round || vote.len >= end, "rule 4: a part of a Sync has changed the round");
        }
        if packet.is_stale(self.vote.promised.n as u8) {
            let is_ignored = vote == self.vote && core.decided() == self.decided;
            assert!(is_ignored, "rules 1 and 6: a message of a ballot below the promise has had an effect");
        }
    }
}

/// Checks that a replica reports only what it holds. `held` is its vote on disk, or in memory if it has no disk.
pub(crate) fn check_sent(packet: &Packet, held: Vote) {
    match packet.body {
        Body::Broadcast(
            BroadcastMessage::Prepare { ballot, .. } | BroadcastMessage::Promise { ballot, .. },
        ) => {
            assert!(held.promised == ballot, "rule 8: a ballot is used before its promise is stored");
        }
        Body::Broadcast(BroadcastMessage::Accepted { ballot, len, .. }) => {
            let is_held = held.accepted_round == ballot && held.len >= len;
            assert!(is_held, "rule 6: a replica acknowledges a log that it has not stored");
        }
        _ => {}
    }
}

/// Checks the length of its own log that a leader counts towards closing a view.
pub(crate) fn check_own_copy(core: &Broadcast, me: NodeId, held: Vote) {
    if let Some(len) = core.accepted_by(me) {
        let is_held = held.accepted_round == core.accepted_round() && held.len >= len;
        assert!(is_held, "rule 6: a leader counts a log that it has not stored");
    }
}
