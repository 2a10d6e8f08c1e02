//! Consensus schedules. Each builds a state in which safety depends on one rule of docs/internals/consensus.md.

use haystack_core::broadcast::Limits;
use haystack_core::mutation::Mutations;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::election::HeartbeatBody;

use super::script::{Delivery, Script};
use crate::check::{Check, ensure};
use crate::harness::{Message, Packet};

/// Limits that allow one entry per message, and compact applied entries at once.
fn tiny() -> Limits {
    Limits { chunk: 1, tail_min: 1, tail_lagging: 1, ..Limits::default() }
}

/// Limits that allow one entry per message.
fn small() -> Limits {
    Limits { chunk: 1, ..Limits::default() }
}

fn broadcast(packet: &Packet) -> Option<&BroadcastMessage> {
    match &packet.message {
        Message::Broadcast(PeerMessage::Broadcast { message, .. }) => Some(message),
        _ => None,
    }
}

fn is_sync(packet: &Packet) -> bool {
    matches!(broadcast(packet), Some(BroadcastMessage::Sync { .. }))
}

fn is_pull_reply(packet: &Packet) -> bool {
    matches!(broadcast(packet), Some(BroadcastMessage::PullReply { .. }))
}

fn is_accept(packet: &Packet) -> bool {
    matches!(broadcast(packet), Some(BroadcastMessage::Accept { .. }))
}

pub(super) fn is_heartbeat_reply(packet: &Packet) -> bool {
    matches!(&packet.message, Message::Heartbeat(heartbeat) if matches!(heartbeat.body, HeartbeatBody::Answer(_)))
}

pub(super) fn lose_if(lost: bool) -> Delivery {
    if lost { Delivery::Lost } else { Delivery::Arrive }
}

pub(super) fn hold_if(held: bool) -> Delivery {
    if held { Delivery::Held } else { Delivery::Arrive }
}

/// Rule 7: a former leader must not apply its stale undecided entries when it learns of a higher decided index before
/// the `Sync` that replaces those entries arrives.
pub(super) fn decided_before_the_sync(mutations: Mutations) -> Check {
    let mut script = Script::new(3, small(), mutations)?;
    script.link_only(&[]);
    script.write(0, 3)?;
    script.link_only(&[1, 2]);
    script.elect(1)?;
    script.write(1, 3)?;
    script.link_only(&[0, 1, 2]);
    script.filter(|packet| hold_if(packet.to == 0 && is_sync(packet)));
    script.run_until(|script| script.held() > 0)?;
    // The leader sends the `Accept` for this write at once, so it overtakes the delayed `Sync`.
    script.write(1, 1)?;
    script.release()?;
    script.end()
}

/// Rule 2: a candidate must prefer the log of the later round to an isolated leader's longer log.
pub(super) fn a_long_tail_of_an_old_leader(mutations: Mutations) -> Check {
    let mut script = Script::new(3, small(), mutations)?;
    script.link_only(&[]);
    script.write(0, 5)?;
    script.link_only(&[1, 2]);
    script.elect(1)?;
    script.write(1, 1)?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    // Only replica 1 knows that the write is decided.
    script.link_only(&[0, 2]);
    script.elect(2)?;
    script.write(2, 1)?;
    script.end()
}

/// Rule 4: a follower that received only the first chunk of a Sync must keep its old accepted round.
pub(super) fn a_sync_that_breaks_off(mutations: Mutations) -> Check {
    let mut script = Script::new(3, small(), mutations)?;
    script.link_only(&[0, 1]);
    script.write(0, 6)?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    script.depose(0)?;
    script.link_only(&[0, 2]);
    let mut pieces = 0;
    script.filter(move |packet| {
        let piece = is_sync(packet) || is_accept(packet);
        pieces += u32::from(piece);
        lose_if(piece && pieces > 1)
    });
    script.elect(0)?;
    script.clear_filter();
    script.link_only(&[1, 2]);
    script.elect(2)?;
    script.write(2, 2)?;
    script.end()
}

/// Rule 2: a candidate must keep its own log if the peer whose log it pulls stops responding.
pub(super) fn an_adoption_that_breaks_off(mutations: Mutations) -> Check {
    let mut script = Script::new(3, small(), mutations)?;
    script.link_only(&[0, 2]);
    script.write(0, 4)?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    // Replica 0 is re-elected, which raises its accepted round without changing its entries. Replica 1 promises, but
    // does not receive the log.
    script.depose(0)?;
    script.link_only(&[0, 1]);
    script.filter(|packet| lose_if(is_sync(packet)));
    script.elect(0)?;
    script.link_only(&[0, 2]);
    let mut pieces = 0;
    script.filter(move |packet| {
        pieces += u32::from(is_pull_reply(packet));
        lose_if(is_pull_reply(packet) && pieces > 1)
    });
    script.campaign(2)?;
    script.depose(2)?;
    script.clear_filter();
    script.link_only(&[1, 2]);
    script.elect(1)?;
    script.write(1, 6)?;
    script.end()
}

/// Rule 4: a follower must not install a snapshot before its Sync is complete, or it would lose accepted entries.
pub(super) fn a_snapshot_before_its_sync(mutations: Mutations) -> Check {
    let mut script = Script::new(5, tiny(), mutations)?;
    // Replica 2 accepts five entries and learns of no decision. Replica 1 learns that the first three are decided, and
    // only then accepts the other two.
    let first = script.group(0).broadcast().len();
    script.link_only(&[0, 1, 2]);
    script.only_awake(&[0]);
    let mut to_two = 0;
    script.filter(move |packet| {
        to_two += u32::from(packet.to == 2 && is_accept(packet));
        let late = matches!(broadcast(packet),
            Some(BroadcastMessage::Accept { first: at, .. }) if *at >= first + 3 && packet.to == 1);
        let is_decided = matches!(broadcast(packet), Some(BroadcastMessage::Decided { .. }));
        if late { Delivery::Held } else { lose_if(packet.to == 2 && (to_two > 5 || is_decided)) }
    });
    script.write(0, 5)?;
    script.run(30)?;
    script.release()?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    let decided = |script: &Script, replica: usize| script.group(replica).broadcast().decided() - first;
    ensure!(decided(&script, 1) == 3 && decided(&script, 2) == 0, Live, "unexpected decided indexes");
    // Replica 1 is elected twice, so that its accepted round differs from replica 2's, which forces a full `Sync`.
    for majority in [[1, 3, 4], [1, 2, 3]] {
        script.link_only(&majority);
        script.filter(move |packet| {
            lose_if(is_sync(packet) && (packet.to != 2 || is_later_sync_chunk(packet)))
        });
        script.elect(1)?;
        // Replica 2 needs its timers to request missing snapshot parts again.
        script.only_awake(&[1, 2]);
        script.run(300)?;
        if majority[1] == 3 {
            script.depose(1)?;
        }
    }
    script.clear_filter();
    script.link_only(&[2, 3, 4]);
    script.elect(3)?;
    script.write(3, 3)?;
    script.end()
}

/// Whether the message is a Sync chunk other than the first.
fn is_later_sync_chunk(packet: &Packet) -> bool {
    matches!(broadcast(packet), Some(BroadcastMessage::Sync { from, first, .. }) if first > from)
}

/// Rule 2: if a candidate fails to pull a peer's log, it must stop counting that peer's promise towards its majority.
pub(super) fn a_source_that_falls_silent(mutations: Mutations) -> Check {
    let mut script = Script::new(5, small(), mutations)?;
    script.link_only(&[0, 2, 3]);
    script.write(0, 3)?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    script.link_only(&[1, 2, 4]);
    script.filter(|packet| lose_if(is_pull_reply(packet)));
    script.campaign(1)?;
    script.run(600)?;
    script.clear_filter();
    script.link_only(&[1, 3, 4]);
    script.run(1_000)?;
    if script.group(1).leads() {
        script.write(1, 4)?;
    }
    script.end()
}

/// A read must not be confirmed by a heartbeat round that began before the read arrived.
pub(super) fn a_read_behind_an_old_answer(mutations: Mutations) -> Check {
    read_before_and_after_an_election(Script::new(3, small(), mutations)?)
}

/// The confirmation of a read round must not serve a later round that is also in flight.
pub(super) fn a_read_round_behind_an_old_answer(mutations: Mutations) -> Check {
    let mut script = Script::new(3, small(), mutations)?;
    script.overlap_read_rounds(0);
    read_before_and_after_an_election(script)
}

fn read_before_and_after_an_election(mut script: Script) -> Check {
    script.write(0, 1)?;
    script.filter(|packet| {
        hold_if(
            packet.to == 0
                && (is_heartbeat_reply(packet) || matches!(packet.message, Message::Confirmation(_))),
        )
    });
    script.read(0)?;
    ensure!(script.held() >= 2, Live, "no read round has begun");
    script.clear_filter();
    script.link_only(&[1, 2]);
    script.elect(1)?;
    script.write(1, 1)?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    script.read(0)?;
    script.release()?;
    script.end()
}

/// Voters that have elected a new leader must not confirm the checks of the previous leader.
pub(super) fn a_leader_check_after_an_election(mutations: Mutations) -> Check {
    let mut script = Script::new(3, small(), mutations)?;
    script.write(0, 1)?;
    script.link_only(&[1, 2]);
    script.elect(1)?;
    script.write(1, 1)?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    ensure!(script.group(0).leads(), Live, "the previous leader has already stepped down");
    script.link_only(&[0, 1, 2]);
    script.filter(|packet| lose_if(packet.to == 0 && !matches!(packet.message, Message::Confirmation(_))));
    script.read(0)?;
    script.end()
}

/// Rule 4: a late duplicate of a `Sync` must not truncate the entries accepted after the original arrived.
pub(super) fn a_sync_that_comes_again(mutations: Mutations) -> Check {
    let mut script = Script::new(3, small(), mutations)?;
    script.depose(0)?;
    script.link_only(&[0, 2]);
    script.filter(
        |packet| if packet.to == 2 && is_sync(packet) { Delivery::Repeated } else { Delivery::Arrive },
    );
    script.elect(0)?;
    script.clear_filter();
    script.write(0, 3)?;
    ensure!(
        script.is_answered() && script.held() > 0,
        Live,
        "the write was not decided despite a connected majority"
    );
    script.release()?;
    script.link_only(&[1, 2]);
    script.elect(2)?;
    script.write(2, 4)?;
    script.end()
}

/// Rule 6: a re-elected leader must ignore acknowledgements from its earlier ballot.
pub(super) fn an_acknowledgement_of_an_earlier_term(mutations: Mutations) -> Check {
    let mut script = Script::new(5, small(), mutations)?;
    script.link_only(&[0, 2]);
    script.filter(|packet| hold_if(matches!(broadcast(packet), Some(BroadcastMessage::Accepted { .. }))));
    script.write(0, 3)?;
    ensure!(script.held() > 0, Live, "nothing is acknowledged");
    script.clear_filter();
    // A new leader overwrites the acknowledged entries.
    script.link_only(&[1, 3, 4]);
    script.elect(1)?;
    script.write(1, 1)?;
    script.link_only(&[1, 2, 3]);
    script.run_until(|script| {
        let round = |replica: usize| script.group(replica).broadcast().accepted_round();
        round(2) == round(1)
    })?;
    // Replica 0 is re-elected, and replicates new entries to only one follower.
    script.depose(0)?;
    script.link_only(&[0, 3, 4]);
    script.filter(|packet| lose_if(packet.to == 4 && (is_sync(packet) || is_accept(packet))));
    script.elect(0)?;
    script.write(0, 2)?;
    script.release()?;
    script.link_only(&[1, 2, 4]);
    script.elect(4)?;
    script.write(4, 3)?;
    script.end()
}
