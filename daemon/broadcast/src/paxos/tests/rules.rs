//! Directed tests of replication rules 1 to 5.

use std::assert_matches;

use haystack_wire::ids::Ballot;
use haystack_wire::message::broadcast::BroadcastMessage as Message;

use super::super::{Limits, Output, Role};
use super::harness::{ballot, entry, id, tiny};
use super::solo::{
    Said, Solo, accept, accepted, at, carried, chain_of, prepare, promise, sync, sync_on_snapshot,
};

const NEVER: Ballot = Ballot { n: 0, priority: 0, node: haystack_wire::ids::NodeId([0; 16]) };

#[test]
fn rule_1_lower_prepare_is_nacked_and_duplicate_gets_same_promise() {
    let mut solo = Solo::follower(3, &[10, 11]);
    let high = ballot(5, 2);
    let low = ballot(4, 1);
    let first = solo.hear(2, prepare(high));
    assert_eq!(first, [(vec![2], promise(high, ballot(1, 1), 2, 0))]);
    assert_eq!(solo.hear(2, prepare(high)), first, "a duplicate Prepare gets the same Promise");
    assert_eq!(solo.hear(1, prepare(low)), [(vec![1], Message::Nack { promised: high })]);
    assert_eq!(solo.core.promised(), high);
    assert!(solo.hear(1, prepare(ballot(9, 2))).is_empty(), "the sender must own the ballot");
    assert_eq!(solo.core.promised(), high);
}

#[test]
fn rule_1_candidate_promises_its_own_ballot_and_nacks_lower_prepares() {
    let mut solo = Solo::new(3);
    solo.lead(3);
    assert_eq!(solo.core.promised(), ballot(3, 0));
    assert_eq!(solo.hear(1, prepare(ballot(2, 1))), [(vec![1], Message::Nack { promised: ballot(3, 0) })]);
    assert_eq!(solo.core.role(), Role::Leader { ballot: ballot(3, 0), ready: false });
    solo.hear(1, prepare(ballot(4, 1)));
    assert_eq!(solo.core.role(), Role::Follower { leader: ballot(4, 1) });
}

#[test]
fn rule_1_late_prepare_or_promise_resets_no_state() {
    let mut solo = Solo::follower(3, &[10, 11]);
    assert_eq!(solo.hear(1, prepare(ballot(1, 1))).len(), 1);
    let said = solo.hear(1, prepare(ballot(1, 1)));
    assert_matches!(&said[..], [(to, Message::Accepted { len, .. })] if to == &[1] && *len == at(2));
    let mut leader = Solo::leader(3, 1, Limits::default());
    leader.propose(&[1, 2]);
    leader.hear(1, accepted(ballot(1, 0), 2));
    assert!(leader.hear(1, promise(ballot(1, 0), NEVER, 0, 0)).is_empty(), "a late Promise is ignored");
    assert_eq!(leader.core.decided(), at(2));
}

#[test]
fn rule_2_adoption_prefers_higher_round_over_longer_log() {
    let mut solo = Solo::new(5);
    solo.lead(9);
    solo.hear(1, promise(ballot(9, 0), ballot(2, 1), 7, 0));
    let said = solo.hear(2, promise(ballot(9, 0), ballot(3, 2), 2, 0));
    assert_eq!(said, [(vec![2], Message::Pull { ballot: ballot(9, 0), from: at(0) })]);
}

#[test]
fn rule_2_local_log_is_unchanged_until_adoption_completes() {
    let mut solo = Solo::follower(3, &[1, 2, 3]);
    solo.lead(9);
    let log = [1, 20, 30, 40];
    let said = solo.hear(2, promise(ballot(9, 0), ballot(3, 2), 4, 0));
    assert_eq!(said, [(vec![2], Message::Pull { ballot: ballot(9, 0), from: at(0) })]);
    let reply = |from: usize, to: usize| Message::PullReply {
        ballot: ballot(9, 0),
        from: at(from as u64),
        snapshot: None,
        chain: chain_of(&log[..from]),
        entries: log[from..to].iter().map(|value| entry(*value)).collect(),
    };
    assert!(solo.hear(1, reply(0, 4)).is_empty(), "chunks from another peer are ignored");
    assert!(solo.hear(2, reply(2, 4)).is_empty(), "a chunk after a gap is ignored");
    let said = solo.hear(2, reply(0, 2));
    assert_eq!(said, [(vec![2], Message::Pull { ballot: ballot(9, 0), from: at(2) })]);
    assert_eq!(solo.core.accepted_round(), ballot(1, 1));
    assert_eq!(solo.core.chain(at(3)), Some(chain_of(&[1, 2, 3])), "the local log is still unchanged");
    solo.hear(2, reply(0, 2));
    solo.hear(2, reply(2, 4));
    assert_eq!(solo.core.role(), Role::Leader { ballot: ballot(9, 0), ready: true });
    assert_eq!(solo.core.chain(at(4)), Some(chain_of(&log)));
    assert_eq!((solo.core.accepted_round(), solo.core.read_floor()), (ballot(9, 0), Some(at(4))));
}

#[test]
fn rule_2_candidate_stops_pulling_when_only_snapshot_is_missing() {
    let mut solo = Solo::new(3);
    solo.lead(9);
    solo.hear(2, promise(ballot(9, 0), ballot(3, 2), 4, 3));
    let log = [1, 2, 3, 4];
    let id = sync_on_snapshot(ballot(9, 0), &log, 3).0;
    let chain = chain_of(&log[..3]);
    let reply = Message::PullReply {
        ballot: ballot(9, 0),
        from: at(3),
        snapshot: Some(id),
        chain,
        entries: [entry(4)].into_iter().collect(),
    };
    assert!(solo.hear(2, reply).is_empty());
    assert_eq!(solo.core.role(), Role::Leader { ballot: ballot(9, 0), ready: false });
}

#[test]
fn rule_2_promise_of_stalled_adoption_source_is_disregarded() {
    let mut solo = Solo::new(5);
    solo.lead(9);
    solo.hear(1, promise(ballot(9, 0), ballot(3, 1), 4, 0));
    solo.hear(2, promise(ballot(9, 0), ballot(2, 2), 4, 0));
    let stall = Limits::default().stall;
    let said = solo.wait(stall);
    assert_eq!(solo.core.counters().promises_disregarded, 1);
    assert!(
        !said.iter().any(|(to, message)| to.contains(&2) && matches!(message, Message::Pull { .. })),
        "without the stalled source there is no majority, so no other log may be adopted"
    );
    // Another peer's promise restores the majority.
    let said = solo.hear(3, promise(ballot(9, 0), ballot(2, 2), 5, 0));
    assert_eq!(said, [(vec![3], Message::Pull { ballot: ballot(9, 0), from: at(0) })]);
    // The candidate steps down if that source also stalls and no other peer promises.
    solo.wait(stall * 4);
    assert_eq!(solo.core.role(), Role::Follower { leader: ballot(9, 0) });
}

#[test]
fn rule_2_candidate_pulls_again_from_a_stalled_peer_that_repeats_its_promise() {
    let mut solo = Solo::new(3);
    solo.lead(9);
    solo.hear(1, promise(ballot(9, 0), ballot(3, 1), 4, 0));
    let said = solo.wait(Limits::default().stall);
    assert!(said.iter().any(|(to, message)| to.contains(&1) && matches!(message, Message::Prepare { .. })));
    let said = solo.hear(1, promise(ballot(9, 0), ballot(3, 1), 4, 0));
    assert_eq!(said, [(vec![1], Message::Pull { ballot: ballot(9, 0), from: at(0) })]);
    // The timeout doubles, since the source may be sending a large entry over a slow link.
    solo.wait(Limits::default().stall * 3 / 2);
    assert_eq!(solo.core.counters().promises_disregarded, 1);
    solo.wait(Limits::default().stall / 2);
    assert_eq!(solo.core.counters().promises_disregarded, 2);
}

#[test]
fn rule_2_pull_is_served_only_between_promise_and_sync_of_its_ballot() {
    let log = [1, 2, 3];
    let mut solo = Solo::follower(3, &log);
    let pull = |ballot| Message::Pull { ballot, from: at(1) };
    assert_eq!(solo.hear(1, pull(ballot(1, 1))), [(vec![1], Message::Nack { promised: ballot(1, 1) })]);
    assert_eq!(solo.hear(2, pull(ballot(5, 2))), [(vec![2], Message::Nack { promised: ballot(1, 1) })]);
    solo.hear(2, prepare(ballot(5, 2)));
    let said = solo.hear(2, pull(ballot(5, 2)));
    assert_eq!(carried(&said[0].1), 2);
    solo.hear(1, prepare(ballot(6, 1)));
    assert_eq!(solo.hear(2, pull(ballot(5, 2))), [(vec![2], Message::Nack { promised: ballot(6, 1) })]);
}

#[test]
fn rule_3_a_sync_starts_where_the_logs_may_differ() {
    let start = |round: Ballot, len, decided| {
        let mut solo = Solo::follower(5, &[1, 2, 3, 4]);
        solo.lead(9);
        solo.hear(1, promise(ballot(9, 0), NEVER, 0, 0));
        solo.hear(2, promise(ballot(9, 0), NEVER, 0, 0));
        let said = solo.hear(3, promise(ballot(9, 0), round, len, decided));
        match &said[..] {
            [(_, Message::Sync { from, end, .. })] => {
                assert_eq!(*end, at(4));
                from.0
            }
            _ => panic!("{said:?}"),
        }
    };
    assert_eq!(start(ballot(1, 1), 2, 1), 2, "same round, shorter log: starts at the follower's end");
    assert_eq!(start(ballot(1, 1), 9, 1), 4, "same round, longer log: starts at the adopted log's end");
    assert_eq!(start(ballot(0, 3), 4, 1), 1, "earlier round: starts at the decided index");
    assert_eq!(start(ballot(2, 1), 9, 1), 1, "later, unadopted round: starts at the decided index");
}

#[test]
fn rule_3_leader_steps_down_if_follower_decided_beyond_its_log() {
    let mut solo = Solo::leader(5, 3, Limits::default());
    let mut fresh = Solo::new(5);
    fresh.lead(3);
    fresh.hear(1, promise(ballot(3, 0), NEVER, 0, 0));
    fresh.hear(2, promise(ballot(3, 0), NEVER, 0, 0));
    assert_eq!(fresh.core.role(), solo.core.role());
    fresh.hear(3, promise(ballot(3, 0), NEVER, 2, 2));
    assert_eq!(fresh.core.role(), Role::Follower { leader: ballot(3, 0) });
    solo.hear(1, promise(ballot(3, 0), NEVER, 2, 2));
    assert_eq!(
        solo.core.role(),
        Role::Leader { ballot: ballot(3, 0), ready: true },
        "a synced follower's late Promise is ignored"
    );
}

#[test]
fn rule_4_sync_is_applied_atomically() {
    let mut solo = Solo::follower(3, &[1, 2, 3]);
    let log = [1, 20, 30, 40, 50];
    let two = ballot(2, 2);
    assert!(solo.hear(2, sync(two, &log, 0, 0, 5)).is_empty(), "a Sync of an unpromised ballot is ignored");
    solo.hear(2, prepare(two));
    let said = solo.hear(2, sync(two, &log, 0, 0, 2));
    assert_eq!(said, [(vec![2], Message::Pull { ballot: two, from: at(2) })], "Pull reports staged length");
    let said = solo.hear(2, sync(two, &log, 0, 4, 5));
    assert_eq!(said, [(vec![2], Message::Pull { ballot: two, from: at(2) })], "a gap is not staged");
    assert_eq!(solo.core.accepted_round(), ballot(1, 1));
    assert_eq!(solo.core.chain(at(3)), Some(chain_of(&[1, 2, 3])));
    solo.hear(2, sync(two, &log, 0, 1, 3));
    let said = solo.hear(2, sync(two, &log, 0, 3, 5));
    assert_matches!(said[..], [(_, Message::Accepted { ballot, len, missing: None, .. })]
        if ballot == two && len == at(5));
    assert_eq!((solo.core.accepted_round(), solo.core.chain(at(5))), (two, Some(chain_of(&log))));
}

#[test]
fn rule_4_late_reply_to_earlier_sync_does_not_stall_current_sync() {
    let first = |said: &Said| match said[..] {
        [(ref to, Message::Sync { first, .. })] if to[..] == [2] => first.0,
        _ => panic!("{said:?}"),
    };
    let mut solo = Solo::follower(3, &[1, 2, 3, 4]);
    solo.lead(9);
    solo.hear(1, promise(ballot(9, 0), ballot(1, 1), 4, 0));
    let said = solo.hear(2, promise(ballot(9, 0), NEVER, 0, 0));
    assert_eq!(first(&said), 0);
    solo.hear(1, accepted(ballot(9, 0), 4));
    // A delayed progress report for a superseded Sync.
    solo.hear(2, Message::Pull { ballot: ballot(9, 0), from: at(3) });
    let probe: Said = solo
        .wait(Limits::default().retry_min * 2)
        .into_iter()
        .filter(|(to, _)| to.contains(&2))
        .take(1)
        .collect();
    assert_eq!(first(&probe), 4);
    let said = solo.hear(2, Message::Pull { ballot: ballot(9, 0), from: at(0) });
    assert_eq!(first(&said), 0, "the Sync resumes at the index in the probe reply");
}

#[test]
fn rule_4_sync_in_current_round_never_truncates() {
    let log = [1, 2, 3, 4];
    let one = ballot(1, 1);
    let mut solo = Solo::follower(3, &log);
    for (base, first, last) in [(0, 0, 2), (1, 1, 1), (0, 0, 4), (2, 3, 4)] {
        let said = solo.hear(1, sync(one, &log, base, first, last));
        assert_matches!(said[..], [(_, Message::Accepted { len, .. })] if len == at(4));
    }
    let (_, message) = sync_on_snapshot(one, &log, 3);
    solo.hear(1, message);
    assert_eq!(solo.core.chain(at(4)), Some(chain_of(&log)));
    assert!(
        solo.other.iter().all(|output| !matches!(output, Output::Fetch { .. })),
        "a snapshot that the log already covers is not fetched"
    );
    solo.hear(1, sync(one, &[1, 2, 3, 4, 5], 2, 2, 5));
    assert_eq!(solo.core.len(), at(5));
}

#[test]
fn rule_4_new_promise_drops_staged_entries_but_keeps_snapshot() {
    let mut solo = Solo::follower(3, &[1]);
    let log = [1, 2, 3, 4, 5, 6];
    solo.hear(2, prepare(ballot(2, 2)));
    let node = id(2);
    let (id, message) = sync_on_snapshot(ballot(2, 2), &log, 4);
    solo.hear(2, message);
    assert!(solo.other.contains(&Output::Fetch { from: node, snapshot: id }));
    solo.hear(1, prepare(ballot(3, 1)));
    solo.other.clear();
    solo.core.snapshot_fetched(solo.now, id);
    assert_eq!(solo.say(), []);
    assert_eq!(
        (solo.core.len(), solo.core.accepted_round()),
        (at(1), ballot(1, 1)),
        "only a Sync installs a fetched snapshot"
    );
    let (_, message) = sync_on_snapshot(ballot(3, 1), &log, 4);
    let said = solo.hear(1, message);
    assert_matches!(said[..], [(_, Message::Accepted { len, .. })] if len == at(6));
    assert!(solo.other.contains(&Output::Install { snapshot: id }));
    assert!(solo.other.iter().all(|output| !matches!(output, Output::Fetch { .. })), "no second fetch");
    assert_eq!((solo.core.applied(), solo.core.decided(), solo.core.compacted()), (at(4), at(4), at(4)));
    solo.core.snapshot_fetched(solo.now, id);
    assert_eq!(solo.core.counters().drop_repeated, 1, "a duplicate snapshot is dropped");
}

#[test]
fn replica_whose_log_holds_the_snapshot_keeps_its_state_and_fetches_nothing() {
    let log = [1, 2, 3, 4];
    let two = ballot(2, 2);
    let mut solo = Solo::follower(3, &log[..3]);
    solo.hear(2, prepare(two));
    let (id, message) = sync_on_snapshot(two, &log, 3);
    solo.hear(2, message.clone());
    assert!(!solo.core.free_state(solo.now, id));
    assert_eq!(solo.core.decided(), at(3));
    solo.hear(2, message);
    assert_eq!((solo.core.accepted_round(), solo.core.len()), (two, at(4)));
}

#[test]
fn rule_4_sync_below_decided_index_is_rejected() {
    let log = [1, 2, 3, 4];
    let two = ballot(2, 2);
    let mut solo = Solo::follower(3, &log[..3]);
    solo.hear(1, accept(ballot(1, 1), &log[..3], 3, 3));
    assert_eq!(solo.core.decided(), at(3));
    solo.hear(2, prepare(two));
    assert!(solo.hear(2, sync(two, &log, 1, 1, 4)).is_empty());
    assert!(solo.hear(2, sync_on_snapshot(two, &log, 2).1).is_empty(), "a stale snapshot is ignored");
    assert_eq!(solo.core.counters().drop_sync_below_decided, 2);
    solo.hear(2, sync(two, &log, 3, 3, 4));
    assert_eq!(solo.core.accepted_round(), two);
}

#[test]
fn rule_4_failed_snapshot_fetch_is_retried() {
    let mut solo = Solo::follower(3, &[1]);
    solo.hear(2, prepare(ballot(2, 2)));
    let (id, message) = sync_on_snapshot(ballot(2, 2), &[1, 2, 3], 2);
    let fetches =
        |solo: &Solo| solo.other.iter().filter(|other| matches!(other, Output::Fetch { .. })).count();
    solo.hear(2, message.clone());
    solo.hear(2, message.clone());
    assert_eq!(fetches(&solo), 1);
    solo.core.snapshot_lost(solo.now, id);
    solo.hear(2, message);
    assert_eq!(fetches(&solo), 2);
    solo.core.snapshot_fetched(solo.now, id);
    solo.say();
    assert_eq!(solo.core.len(), at(3));
}

#[test]
fn rule_5_follower_buffers_out_of_order_accepts_and_requests_missing_entries() {
    let log = [1, 2, 3, 4, 5, 6];
    let one = ballot(1, 1);
    let mut solo = Solo::follower(3, &log[..1]);
    let asks = |said: Said| match said[..] {
        [(_, Message::Accepted { len, missing, .. })] => (len.0, missing.map(|missing| missing.0)),
        _ => panic!("{said:?}"),
    };
    assert_eq!(
        asks(solo.hear(1, accept(one, &log[..4], 3, 4))),
        (1, Some(1)),
        "an acknowledgement never covers a gap (rule 6)"
    );
    assert_eq!(asks(solo.hear(1, accept(one, &log, 5, 4))), (1, Some(1)));
    assert_eq!(solo.core.decided(), at(1), "the decided index is capped at the log length (rule 7)");
    assert_eq!(asks(solo.hear(1, accept(one, &log[..3], 1, 4))), (4, Some(4)));
    assert_eq!(asks(solo.hear(1, accept(one, &log[..5], 2, 4))), (6, None));
    assert_eq!(solo.core.chain(at(6)), Some(chain_of(&log)));
    assert_eq!(solo.core.decided(), at(4));
}

#[test]
fn rule_5_full_gap_buffer_keeps_lowest_indexes() {
    let log: Vec<u64> = (0..40).collect();
    let mut solo = Solo::with(3, tiny());
    solo.follows(ballot(1, 1), &log[..1]);
    let mut credits = Vec::new();
    for index in (2..40).rev() {
        let said = solo.hear(1, accept(ballot(1, 1), &log[..=index], index, 0));
        let [(_, Message::Accepted { credit, .. })] = said[..] else { panic!("{said:?}") };
        credits.push(credit);
    }
    assert!(solo.core.counters().drop_gap_full == 0, "lower indexes evict higher ones");
    assert!(credits.iter().any(|credit| *credit < tiny().gap / 4));
    solo.hear(1, accept(ballot(1, 1), &log[..2], 1, 0));
    assert!(solo.core.len() > at(4), "the lowest indexes stayed buffered");
    let len = solo.core.len().0 as usize;
    solo.hear(1, accept(ballot(1, 1), &log, len, 0));
    assert_eq!(solo.core.chain(at(40)), Some(chain_of(&log)));
}

#[test]
fn rule_5_overlapping_accept_never_truncates() {
    let log = [1, 2, 3, 4];
    let one = ballot(1, 1);
    let mut solo = Solo::follower(3, &log);
    for (first, last) in [(0, 2), (1, 4), (3, 4), (0, 0)] {
        let said = solo.hear(1, accept(one, &log[..last], first, 0));
        assert_matches!(said[..], [(_, Message::Accepted { len, missing: None, .. })] if len == at(4));
    }
    assert_eq!(solo.core.chain(at(4)), Some(chain_of(&log)));
}

#[test]
#[should_panic(expected = "two logs of one ballot differ below 3")]
fn rule_5_conflicting_accept_in_same_ballot_panics() {
    let mut solo = Solo::follower(3, &[1, 2, 3, 4]);
    solo.hear(1, accept(ballot(1, 1), &[1, 2, 9], 2, 0));
}

#[test]
fn rule_5_accept_before_sync_completes_is_dropped() {
    let log = [1, 20, 30];
    let two = ballot(2, 2);
    let mut solo = Solo::follower(3, &[1, 2, 3]);
    solo.hear(2, prepare(two));
    assert!(solo.hear(2, accept(two, &log, 2, 3)).is_empty());
    assert_eq!((solo.core.decided(), solo.core.accepted_round()), (at(0), ballot(1, 1)), "rule 7");
    assert_eq!(solo.core.counters().drop_unsynced, 1);
}
