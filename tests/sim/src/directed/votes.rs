//! Schedules for reads that carry a voter's confirmation (docs/internals/consensus.md#votes).

use haystack_core::broadcast::Limits;
use haystack_core::mutation::Mutations;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;

use super::consensus::{hold_if, lose_if};
use super::leases::write_at_new_leader;
use super::script::Script;
use crate::check::{Check, ensure};
use crate::harness::{Message, Packet};

const fn is_voted(packet: &Packet) -> bool {
    matches!(packet.message, Message::Voted(..))
}

/// A vote needs no further message, but a voter that has elected a new leader has none for the previous one.
pub(super) fn a_vote_after_an_election(mutations: Mutations) -> Check {
    let mut script = Script::new(3, Limits::default(), mutations)?;
    script.write(0, 1)?;
    script.filter(|packet| lose_if(packet.to == 0 && !is_voted(packet)));
    script.read_through(2, 0)?;
    ensure!(script.is_answered(), Live, "the vote has not confirmed its read");
    write_at_new_leader(&mut script)?;
    script.read_through(2, 0)?;
    script.end()
}

/// Two of five replicas may both have missed an election.
pub(super) fn a_vote_among_five(mutations: Mutations) -> Check {
    let mut script = Script::new(5, Limits::default(), mutations)?;
    script.write(0, 1)?;
    script.link_only(&[1, 2, 3]);
    write_at_new_leader(&mut script)?;
    script.link_only(&[0, 4]);
    script.read_through(4, 0)?;
    script.end()
}

/// A node outside the view follows a deposed leader without standing in the way of an election.
pub(super) fn a_vote_of_a_learner(mutations: Mutations) -> Check {
    let mut script = Script::new(3, Limits::default(), mutations)?;
    script.write(0, 1)?;
    script.link_only(&[1, 2]);
    write_at_new_leader(&mut script)?;
    script.read_through_learner(0)?;
    script.end()
}

/// A delayed vote says nothing about the reads that began after it was taken.
pub(super) fn a_vote_that_comes_late(mutations: Mutations) -> Check {
    let mut script = Script::new(3, Limits::default(), mutations)?;
    script.write(0, 1)?;
    script.filter(|packet| hold_if(is_voted(packet)));
    script.read_through(2, 0)?;
    script.link_only(&[1, 2]);
    write_at_new_leader(&mut script)?;
    // The first read starts a round, and the second waits for the next.
    script.read(0)?;
    script.read(0)?;
    script.release()?;
    script.end()
}

/// A voter confirms a new leader from its promise on, when that leader may not have applied an acknowledged write yet.
pub(super) fn a_vote_for_an_unsettled_leader(mutations: Mutations) -> Check {
    let is_decision = |packet: &Packet| {
        use BroadcastMessage::{Accepted, Decided};
        let Message::Broadcast(PeerMessage::Broadcast { message, .. }) = &packet.message else {
            return false;
        };
        packet.to == 1 && matches!(message, Accepted { .. } | Decided { .. })
    };
    let mut script = Script::new(3, Limits::default(), mutations)?;
    script.link_only(&[0, 1]);
    script.filter(move |packet| lose_if(is_decision(packet)));
    script.write(0, 1)?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    script.link_only(&[1, 2]);
    script.elect(1)?;
    script.read_through(2, 1)?;
    script.end()
}
