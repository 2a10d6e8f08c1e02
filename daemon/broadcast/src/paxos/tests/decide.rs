//! Directed tests of replication rules 6 to 10.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use haystack_instrument::mutation::Mutations;
use haystack_wire::ids::Ballot;
use haystack_wire::message::broadcast::{BroadcastMessage as Message, Entry, EntryKind};

use super::super::{Limits, ProposeError, Role};
use super::harness::{BroadcastSim, ballot, entry, id, tiny};
use super::solo::{Said, Solo, accept, accepted, at, prepare, promise, sync};

const NEVER: Ballot = Ballot { n: 0, priority: 0, node: haystack_wire::ids::NodeId([0; 16]) };

#[test]
fn rule_6_follower_sends_one_cumulative_ack_per_flush() {
    let log = [1, 2, 3, 4];
    let one = ballot(1, 1);
    let mut solo = Solo::follower(3, &log[..1]);
    for index in 1..4 {
        let from = id(1);
        solo.core.handle_message(solo.now, from, accept(one, &log[..=index], index, 0));
    }
    let said = solo.say();
    assert_matches!(said[..], [(_, Message::Accepted { len, .. })] if len == at(4));
    assert!(solo.say().is_empty(), "an idle flush sends nothing");
}

#[test]
fn rule_6_heartbeat_does_not_count_as_ack() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let mine = ballot(1, 0);
    solo.propose(&[1, 2]);
    for _ in 0..5 {
        solo.wait(Duration::from_millis(100));
        solo.observe(1, mine, mine, 2);
        solo.observe(2, mine, mine, 2);
    }
    assert_eq!(solo.core.decided(), at(0));
    solo.hear(1, accepted(mine, 2));
    assert_eq!(solo.core.decided(), at(2));
}

/// Replica 0 leads a group of five, and replica 1's acknowledgement of three entries is delayed. Replica 2 takes over
/// and replaces those entries. The acknowledgement arrives once replica 0 leads again, with an equally long log.
fn an_old_acknowledgement_arrives(mutations: Mutations) -> BroadcastSim {
    let mut sim = BroadcastSim::new(1, 5, tiny(), mutations);
    let settle = Duration::from_millis(500);
    sim.lead(0);
    sim.run_for(settle);
    sim.network.connect(5, |from, to| from.max(to) <= 1);
    sim.hold = Some(|message| matches!(message, Message::Accepted { len, .. } if len.0 == 3));
    (1..=3).for_each(|value| assert!(sim.propose(0, value)));
    sim.run_for(settle);
    let old = sim.held.pop().expect("an acknowledgement of three entries");
    assert_eq!((old.0, old.1), (1, 0));
    // Replicas 2, 3 and 4 decide different entries, which then reach 0 and 1.
    sim.network.connect(5, |from, to| from.min(to) >= 2);
    sim.lead(2);
    sim.run_for(settle);
    assert!(sim.propose(2, 4));
    sim.run_for(settle);
    sim.network.heal();
    sim.run_for(Duration::from_secs(2));
    assert_eq!(sim.core(1).len(), at(1));
    // Replica 0 is re-elected, but its new entries reach only replica 3.
    sim.held.clear();
    sim.hold = None;
    sim.lead(0);
    sim.run_for(settle);
    sim.network.connect(5, |from, to| [0, 3].contains(&from) && [0, 3].contains(&to));
    (5..=6).for_each(|value| assert!(sim.propose(0, value)));
    sim.run_for(settle);
    sim.deliver(old.0, old.1, old.2);
    sim.run_for(settle);
    // The three replicas that lack the new entries form a majority of their own.
    sim.network.connect(5, |from, to| ![0, 3].contains(&from) && ![0, 3].contains(&to));
    sim.lead(1);
    sim.run_for(settle);
    assert!(sim.propose(1, 7));
    sim.run_for(settle);
    sim
}

#[test]
fn rule_6_an_acknowledgement_counts_in_its_own_ballot_only() {
    let sim = an_old_acknowledgement_arrives(Mutations::none());
    assert_eq!(sim.canonical, [4, 7]);
    assert_eq!(sim.core(0).counters().drop_not_leading, 1);
}

#[test]
#[should_panic(expected = "agreement at index 1")]
fn rule_6_without_the_ballot_check_a_decided_entry_is_lost() {
    an_old_acknowledgement_arrives(Mutations::only(
        haystack_instrument::mutation::Mutation::AckWithoutBallot,
    ));
}

#[test]
fn rule_7_entry_is_decided_once_majority_acks_in_current_ballot() {
    let mut solo = Solo::leader(5, 1, Limits::default());
    solo.propose(&[1, 2, 3]);
    let mut after = |from, len| {
        solo.hear(from, accepted(ballot(1, 0), len));
        solo.core.decided().0
    };
    assert_eq!(after(1, 3), 0);
    assert_eq!(after(1, 3), 0, "one replica counts once");
    assert_eq!(after(2, 1), 1);
    assert_eq!(after(3, 2), 2);
    assert_eq!(after(2, 0), 2, "a stale acknowledgement does not lower the decided index");
    assert_eq!(after(4, 3), 3);
}

#[test]
fn rule_7_entries_of_earlier_rounds_are_decided_only_by_acks_in_current_ballot() {
    // An old entry is decided only by acknowledgements in this ballot, even if a majority holds it.
    let mut solo = Solo::follower(3, &[1, 2]);
    solo.lead(5);
    solo.hear(1, promise(ballot(5, 0), ballot(1, 1), 2, 0));
    assert_eq!((solo.core.decided(), solo.core.read_floor()), (at(0), Some(at(2))));
    solo.hear(1, accepted(ballot(5, 0), 2));
    assert_eq!(solo.core.decided(), at(2));
}

#[test]
fn rule_8_replica_cannot_lead_with_reused_or_foreign_ballot() {
    let mut solo = Solo::leader(3, 4, Limits::default());
    solo.core.step_down(solo.now);
    for n in [4, 3] {
        solo.lead(n);
        assert_eq!(solo.core.role(), Role::Follower { leader: ballot(4, 0) });
    }
    solo.core.lead(solo.now, ballot(9, 1));
    assert_eq!(solo.core.promised(), ballot(4, 0));
    solo.lead(5);
    assert_eq!(solo.core.role(), Role::Leader { ballot: ballot(5, 0), ready: false });
}

#[test]
fn rule_9_proposals_after_a_stop_sign_are_rejected() {
    let stop = || Entry { kind: EntryKind::StopSign, body: Bytes::from_static(b"stop") };
    let mut solo = Solo::leader(3, 1, Limits::default());
    solo.core.propose(entry(1)).unwrap();
    assert_eq!(solo.core.propose(stop()), Ok(at(1)));
    assert_eq!(solo.core.propose(entry(2)), Err(ProposeError::Stopped));
    assert_eq!(solo.core.propose(stop()), Err(ProposeError::Stopped));
    assert!(solo.core.stopped());
    // A new leader that adopts a log ending in a stop-sign is stopped too.
    let mut heir = Solo::new(3);
    heir.hear(1, prepare(ballot(1, 1)));
    let Message::Sync { ballot: one, from, snapshot, first, chain, decided, .. } =
        sync(ballot(1, 1), &[], 0, 0, 0)
    else {
        unreachable!("a Sync was asked for")
    };
    let entries = [stop()].into_iter().collect();
    heir.hear(1, Message::Sync { ballot: one, from, end: at(1), snapshot, first, chain, entries, decided });
    heir.lead(2);
    heir.hear(1, promise(ballot(2, 0), NEVER, 0, 0));
    assert_eq!(heir.core.role(), Role::Leader { ballot: ballot(2, 0), ready: true });
    assert_eq!(heir.core.propose(entry(2)), Err(ProposeError::Stopped));
}

#[test]
fn rule_9_stop_sign_decision_is_resent_until_followers_know_it() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let mine = ballot(1, 0);
    solo.core.propose(Entry { kind: EntryKind::StopSign, body: Bytes::new() }).unwrap();
    solo.say();
    solo.hear(1, accepted(mine, 1));
    solo.hear(2, accepted(mine, 1));
    solo.wait(Duration::from_secs(1));
    let tells = |said: &Said| {
        said.iter().any(|(to, message)| {
            to.contains(&2) && matches!(message, Message::Accept { decided, .. } if *decided == at(1))
        })
    };
    for _ in 0..3 {
        let said = solo.observe(2, mine, mine, 1);
        assert!(tells(&said), "the leader resends the stop-sign's decision");
        solo.hear(2, accepted(mine, 1));
        assert!(solo.wait(Duration::from_secs(1)).is_empty());
    }
}

#[test]
fn rule_10_messages_are_bounded_unless_they_carry_one_entry() {
    let limits = Limits::default();
    let mut solo = Solo::leader(3, 1, limits);
    let sizes = [10, 400_000, 10, 60_000, 60_000, 60_000, 60_000, 60_000, 10, 100_000, 10, 300_000];
    for size in sizes {
        let body = Bytes::from(vec![0; size]);
        solo.core.propose(Entry { kind: EntryKind::Command, body }).unwrap();
    }
    let said = solo.say();
    let mut counts = Vec::new();
    for (to, message) in said {
        let Message::Accept { entries, .. } = message else { panic!("an Accept") };
        assert_eq!(to, [1, 2], "both followers share the message");
        let bytes: usize = entries.iter().map(|entry| entry.body.len()).sum();
        assert!(entries.len() == 1 || bytes <= 256 << 10);
        counts.push(entries.len());
    }
    assert_eq!(
        counts,
        [1, 1, 5, 2, 1, 1, 1],
        "long entries travel alone, and the others fill their messages"
    );
}
