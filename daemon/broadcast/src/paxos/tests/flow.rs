//! Tests of batching, flow control, loss repair, compaction and snapshots.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::ids::Ballot;
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::{BroadcastMessage as Message, Entry, EntryKind};

use super::super::{ENTRY_OVERHEAD, Limits, Output, ProposeError, Role};
use super::harness::{ballot, entry, id, tiny};
use super::solo::{MINE, Solo, accept, accepted, at, big, carried, prepare, promise, sent_to, sync};

#[test]
fn single_replica_decides_on_flush() {
    let mut solo = Solo::new(1);
    assert!(solo.lead(1).is_empty());
    assert_eq!(solo.core.role(), Role::Leader { ballot: MINE, ready: true });
    assert!(solo.propose(&[1, 2]).is_empty());
    assert_eq!((solo.core.decided(), solo.core.applied()), (at(2), at(2)));
    assert!(solo.wait(Duration::from_secs(60)).is_empty());
}

#[test]
fn flush_sends_one_shared_accept_with_only_new_entries() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let said = solo.propose(&[1, 2, 3]);
    assert_eq!(said, [(vec![1, 2], accept(MINE, &[1, 2, 3], 0, 0))]);
    let said = solo.propose(&[4]);
    assert_eq!(said, [(vec![1, 2], accept(MINE, &[1, 2, 3, 4], 3, 0))], "pipelined");
    assert!(solo.say().is_empty(), "an idle flush sends nothing");
}

#[test]
fn accepts_carry_a_new_decided_index_once_per_batch() {
    let limits = Limits { announce_batch: 3 * ENTRY_OVERHEAD + 100, ..Limits::default() };
    let mut solo = Solo::leader(3, 1, limits);
    let mut carried = Vec::new();
    for len in 1..=9 {
        let said = solo.propose(&[1]);
        let [(_, Message::Accept { decided, .. })] = &said[..] else { panic!("{said:?}") };
        carried.push(decided.0);
        assert!([1, 2].into_iter().all(|follower| solo.hear(follower, accepted(MINE, len)).is_empty()));
    }
    assert_eq!(carried, [0, 0, 0, 3, 3, 3, 6, 6, 6], "the fourth entry fills a batch");
    assert!(solo.wait(limits.announce).is_empty(), "the group is busy");
    let said = solo.wait(limits.announce_busy);
    assert_eq!(said, [(vec![1, 2], Message::Decided { ballot: MINE, decided: at(9) })]);
}

#[test]
fn leader_decides_immediately_on_majority_ack() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    solo.propose(&[1]);
    solo.core.handle_message(solo.now, id(2), accepted(MINE, 1));
    assert_eq!(solo.core.decided(), at(1), "deciding needs no flush or timer");
    assert_matches!(solo.core.poll_output(), Some(Output::Decided { upto }) if upto == at(1));
}

#[test]
fn idle_leader_announces_decided_index() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    solo.propose(&[1]);
    assert!(solo.hear(1, accepted(MINE, 1)).is_empty());
    solo.hear(2, accepted(MINE, 1));
    let said = solo.wait(Limits::default().announce);
    let told = Message::Decided { ballot: MINE, decided: at(1) };
    assert_eq!(said, [(vec![1, 2], told.clone())]);
    assert!(solo.wait(Duration::from_secs(60)).is_empty(), "the index is announced only once");
    let mut follower = Solo::follower(3, &[1]);
    let told = |n| Message::Decided { ballot: ballot(n, 1), decided: at(1) };
    follower.hear(1, told(2));
    assert_eq!(follower.core.decided(), at(0), "Decided from another ballot is ignored");
    assert!(follower.hear(1, told(1)).is_empty(), "Decided gets no reply");
    assert_eq!(follower.core.decided(), at(1));
}

#[test]
fn full_window_blocks_only_the_slow_follower() {
    let mut solo = Solo::leader(3, 1, Limits { window: 10_000, chunk: 2000, ..Limits::default() });
    let mut slow = 0;
    for round in 1..=50 {
        solo.core.propose(big(936)).unwrap();
        slow += sent_to(2, &solo.say()).iter().sum::<usize>();
        slow += sent_to(2, &solo.hear(1, accepted(MINE, round))).iter().sum::<usize>();
        assert_eq!(solo.core.decided(), at(round), "the fast follower completes the majority");
    }
    assert_eq!(slow, 10);
    let said = solo.hear(2, accepted(MINE, 4));
    assert_eq!(sent_to(2, &said), [2, 2], "an acknowledgement reopens the window");
}

#[test]
fn leader_sends_no_more_entries_once_follower_credit_is_used_up() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    solo.hear(2, Message::Accepted { ballot: MINE, len: at(0), missing: None, credit: 2200 });
    (0..10).for_each(|_| assert!(solo.core.propose(big(936)).is_ok()));
    let said = solo.say();
    assert_eq!(sent_to(1, &said).iter().sum::<usize>(), 10);
    assert!(sent_to(2, &said).iter().sum::<usize>() <= 10);
    (0..10).for_each(|_| assert!(solo.core.propose(big(936)).is_ok()));
    assert_eq!(sent_to(2, &solo.say()), [], "a follower without credit gets no entries");
}

#[test]
fn proposal_over_inflight_limit_is_refused_without_appending() {
    let mut solo = Solo::leader(3, 1, Limits { inflight: 3 * (100 + ENTRY_OVERHEAD), ..Limits::default() });
    (0..3).for_each(|_| assert!(solo.core.propose(big(100)).is_ok()));
    assert_eq!(solo.core.propose(big(0)), Err(ProposeError::Overloaded));
    assert_eq!(solo.core.len(), at(3));
    solo.say();
    solo.hear(1, accepted(MINE, 3));
    assert!(solo.core.propose(big(100_000)).is_ok(), "a lone proposal may exceed the limit");
    assert_eq!(solo.core.propose(big(0)), Err(ProposeError::Overloaded));
    assert_eq!(Solo::new(3).core.propose(big(0)), Err(ProposeError::NotLeader));
}

#[test]
fn high_latency_causes_no_entry_retransmission() {
    // Nothing is lost, but replies take 450 ms.
    let mut solo = Solo::leader(3, 1, Limits { announce: Duration::from_secs(60), ..Limits::default() });
    let mut total = 0;
    let mut sent = Vec::new();
    for step in 0..200u64 {
        sent.extend(sent_to(2, &solo.propose(&[step])));
        if step >= 45 {
            sent.extend(sent_to(2, &solo.hear(2, accepted(MINE, step - 44))));
        }
        total += 1;
        sent.extend(sent_to(2, &solo.wait(Duration::from_millis(10))));
    }
    assert_eq!(sent.iter().sum::<usize>(), total);
    assert!(sent.len() < total + 20, "too many probes: {}", sent.len() - total);
}

#[test]
fn probe_detects_lost_entries_and_leader_resends_them_once() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    solo.propose(&[1, 2, 3]);
    let said = solo.wait(Limits::default().retry_min);
    assert_eq!(said, [(vec![1, 2], accept(MINE, &[1, 2, 3], 3, 0))], "the probe is an empty Accept");
    let missing = Message::Accepted { ballot: MINE, len: at(1), missing: Some(at(1)), credit: u64::MAX };
    let said = solo.hear(1, missing.clone());
    assert_eq!(said, [(vec![1], accept(MINE, &[1, 2, 3], 1, 0))]);
    assert_eq!(carried(&said[0].1), 2);
    assert!(solo.hear(1, missing).is_empty(), "a duplicate gap report causes no retransmission");
}

#[test]
fn follower_resends_ack_only_after_drop_on_link_to_leader() {
    let mut solo = Solo::follower(3, &[1, 2]);
    solo.core.dropped(solo.now, id(2));
    assert!(solo.say().is_empty());
    solo.core.dropped(solo.now, id(1));
    let said = solo.say();
    assert_matches!(&said[..], [(to, Message::Accepted { len, .. })] if to == &[1] && *len == at(2));
}

#[test]
fn heartbeat_triggers_retransmission_after_lost_promise_sync_or_last_accept() {
    let mut solo = Solo::new(3);
    solo.lead(1);
    let pause = Duration::from_millis(150);
    // The candidate's Prepare or the Promise was lost.
    solo.now += pause;
    let said = solo.observe(1, ballot(0, 1), Ballot::default(), 0);
    assert!(said.iter().any(|(to, message)| to.contains(&1) && matches!(message, Message::Prepare { .. })));
    solo.hear(1, promise(MINE, Ballot::default(), 0, 0));
    // The Sync was lost.
    solo.now += pause;
    let said = solo.observe(1, MINE, Ballot::default(), 0);
    assert!(said.contains(&(vec![1], sync(MINE, &[], 0, 0, 0))));
    solo.hear(1, accepted(MINE, 0));
    // The last Accept was lost.
    solo.propose(&[1]);
    assert!(solo.observe(1, MINE, MINE, 0).is_empty(), "the Accept may still be in flight");
    solo.now += pause;
    let said = solo.observe(1, MINE, MINE, 0);
    assert!(said.iter().any(|(to, message)| to.contains(&1) && matches!(message, Message::Accept { .. })));
}

#[test]
fn follower_reports_gap_or_resends_promise_after_two_heartbeats_without_progress() {
    let mut solo = Solo::follower(3, &[1, 2]);
    let one = ballot(1, 1);
    assert!(solo.observe(1, one, one, 4).is_empty(), "the entries may still be in flight");
    let said = solo.observe(1, one, one, 4);
    assert_matches!(said[..], [(_, Message::Accepted { missing: Some(missing), .. })] if missing == at(2));
    solo.hear(2, prepare(ballot(2, 2)));
    assert!(solo.observe(2, ballot(2, 2), one, 0).is_empty());
    let said = solo.observe(2, ballot(2, 2), one, 0);
    assert_eq!(said, [(vec![2], promise(ballot(2, 2), one, 2, 0))]);
}

#[test]
fn leader_probes_follower_at_once_when_full_link_becomes_writable() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    solo.propose(&[1, 2]);
    solo.hear(1, accepted(MINE, 2));
    solo.core.dropped(solo.now, id(2));
    let said = solo.say();
    assert_matches!(&said[..], [(to, Message::Accept { .. })] if to == &[2]);
}

#[test]
fn dead_follower_gets_about_one_probe_per_second() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let mut messages = 0;
    let mut entries = 0;
    for round in 1..=6000 {
        let said = solo.propose(&[round]);
        let more = solo.hear(1, accepted(MINE, round));
        let late = solo.wait(Duration::from_millis(10));
        for said in [said, more, late] {
            let sent = sent_to(2, &said);
            entries += sent.iter().sum::<usize>();
            messages += sent.iter().filter(|count| **count == 0).count();
        }
    }
    assert!(entries <= 6000, "nothing is sent twice");
    assert!(messages <= 70, "{messages} probes in a minute");
}

#[test]
fn compaction_keeps_bounded_tail_for_lagging_follower() {
    let limits = Limits { tail_min: 1000, tail_lagging: 5000, ..Limits::default() };
    let mut solo = Solo::leader(3, 1, limits);
    let kept = |solo: &Solo| solo.core.applied() - solo.core.compacted();
    let weight = 36 + ENTRY_OVERHEAD;
    let mut done = 0;
    let mut run = |solo: &mut Solo, both: bool, count: u64| {
        for _ in 0..count {
            done += 1;
            solo.core.propose(big(36)).unwrap();
            solo.say();
            solo.hear(1, accepted(MINE, done));
            if both {
                solo.hear(2, accepted(MINE, done));
            }
            solo.wait(Duration::from_millis(1));
        }
        assert_eq!(solo.core.applied(), at(done));
    };
    run(&mut solo, true, 100);
    assert_eq!(kept(&solo) * weight, 1000, "tail_min is kept when no follower lags");
    run(&mut solo, false, 30);
    assert!(kept(&solo) >= 30, "a lagging follower's entries are kept");
    run(&mut solo, false, 100);
    assert_eq!(kept(&solo) * weight, 5000, "the tail is capped at tail_lagging");
    solo.wait(limits.timeout * 2);
    run(&mut solo, false, 20);
    assert_eq!(kept(&solo) * weight, 1000, "no extra tail is kept for a silent follower");
}

#[test]
fn follower_behind_compaction_gets_snapshot_then_remaining_entries() {
    let limits = Limits { tail_min: 0, tail_lagging: 0, ..Limits::default() };
    let mut solo = Solo::leader(3, 1, limits);
    let frozen = |solo: &Solo| solo.other.iter().filter(|other| **other == Output::Freeze).count();
    // Replica 2 promises only after all entries are compacted.
    let mut fresh = Solo::with(3, limits);
    fresh.lead(1);
    fresh.hear(1, promise(MINE, Ballot::default(), 0, 0));
    fresh.hear(1, accepted(MINE, 0));
    fresh.propose(&[1, 2, 3]);
    fresh.hear(1, accepted(MINE, 3));
    assert_eq!(fresh.core.compacted(), at(3));
    assert!(fresh.hear(2, promise(MINE, Ballot::default(), 0, 0)).is_empty());
    assert_eq!(frozen(&fresh), 1);
    let id = SnapshotId { index: at(3), digest: 5, chain: fresh.core.chain(at(3)).unwrap() };
    fresh.core.snapshot_frozen(fresh.now, id);
    let said = fresh.say();
    let [(to, Message::Sync { from, end, snapshot, entries, .. })] = &said[..] else { panic!("{said:?}") };
    assert_eq!((&to[..], *from, *end, *snapshot, entries.len()), (&[2][..], at(3), at(3), Some(id), 0));
    // Entries written during the transfer are retained, and sent after the snapshot.
    fresh.propose(&[4, 5]);
    fresh.hear(1, accepted(MINE, 5));
    assert_eq!((fresh.core.applied(), fresh.core.compacted()), (at(5), at(3)));
    for _ in 0..30 {
        fresh.wait(Duration::from_secs(1));
        fresh.hear(2, Message::Pull { ballot: MINE, from: at(3) });
    }
    assert!(fresh.other.iter().all(|other| !matches!(other, Output::Thaw { .. })), "snapshot still in use");
    let said = fresh.hear(2, accepted(MINE, 3));
    assert_eq!(said, [(vec![2], accept(MINE, &[1, 2, 3, 4, 5], 3, 5))]);
    fresh.hear(2, accepted(MINE, 5));
    fresh.wait(limits.timeout);
    assert!(fresh.other.contains(&Output::Thaw { snapshot: id }), "an unused snapshot is released");
    assert_eq!(frozen(&fresh), 1, "only one snapshot is taken");
    assert_eq!(frozen(&solo), 0);
    solo.say();
}

#[test]
fn new_leader_can_reuse_shared_snapshot() {
    let limits = Limits { tail_min: 0, tail_lagging: 0, ..Limits::default() };
    let mut solo = Solo::with(3, limits);
    solo.lead(1);
    solo.hear(1, promise(MINE, Ballot::default(), 0, 0));
    solo.hear(1, accepted(MINE, 0));
    solo.propose(&[1, 2]);
    solo.hear(1, accepted(MINE, 2));
    let id = SnapshotId { index: at(2), digest: 5, chain: solo.core.chain(at(2)).unwrap() };
    solo.core.share(Some(id.index));
    solo.propose(&[3, 4]);
    solo.hear(1, accepted(MINE, 4));
    assert_eq!((solo.core.applied(), solo.core.compacted()), (at(4), at(2)));
    solo.hear(2, promise(MINE, Ballot::default(), 0, 0));
    solo.core.snapshot_frozen(solo.now, id);
    let said = solo.say();
    let [(to, Message::Sync { from, end, snapshot, entries, .. })] = &said[..] else { panic!("{said:?}") };
    assert_eq!((&to[..], *from, *end, *snapshot, entries.len()), (&[2][..], at(2), at(4), Some(id), 2));
}

#[test]
fn a_snapshot_that_the_state_machine_dropped_is_replaced_by_another() {
    let limits = Limits { tail_min: 0, tail_lagging: 0, ..Limits::default() };
    let mut solo = Solo::with(3, limits);
    solo.lead(1);
    solo.hear(1, promise(MINE, Ballot::default(), 0, 0));
    solo.propose(&[1, 2, 3]);
    solo.hear(1, accepted(MINE, 3));
    solo.hear(2, promise(MINE, Ballot::default(), 0, 0));
    let id = SnapshotId { index: at(3), digest: 5, chain: solo.core.chain(at(3)).unwrap() };
    solo.core.snapshot_frozen(solo.now, id);
    solo.say();
    solo.propose(&[4]);
    solo.hear(1, accepted(MINE, 4));
    solo.other.clear();
    solo.core.snapshot_dropped(solo.now, SnapshotId { digest: 6, ..id });
    solo.say();
    assert!(solo.other.is_empty(), "dropping an unrelated snapshot has no effect");
    solo.core.snapshot_dropped(solo.now, id);
    solo.say();
    assert_eq!(solo.other, [Output::Thaw { snapshot: id }]);
    solo.hear(2, Message::Pull { ballot: MINE, from: at(3) });
    assert_eq!(solo.other, [Output::Thaw { snapshot: id }, Output::Freeze]);
    let newer = SnapshotId { index: at(4), digest: 7, chain: solo.core.chain(at(4)).unwrap() };
    solo.core.snapshot_frozen(solo.now, newer);
    let said = solo.say();
    assert_matches!(&said[..], [(_, Message::Sync { snapshot: Some(offered), .. })] if *offered == newer);
}

#[test]
fn second_lagging_follower_shares_snapshot_in_transfer() {
    let limits = Limits { tail_min: 0, tail_lagging: 0, ..Limits::default() };
    let mut solo = Solo::with(5, limits);
    solo.lead(1);
    solo.hear(1, promise(MINE, Ballot::default(), 0, 0));
    solo.hear(2, promise(MINE, Ballot::default(), 0, 0));
    let decide = |solo: &mut Solo, values: &[u64]| {
        solo.propose(values);
        let len = solo.core.len().0;
        solo.hear(1, accepted(MINE, len));
        solo.hear(2, accepted(MINE, len));
    };
    decide(&mut solo, &[1, 2, 3]);
    solo.hear(3, promise(MINE, Ballot::default(), 0, 0));
    let id = SnapshotId { index: at(3), digest: 5, chain: solo.core.chain(at(3)).unwrap() };
    solo.core.snapshot_frozen(solo.now, id);
    solo.say();
    solo.other.clear();
    decide(&mut solo, &[4]);
    let said = solo.hear(4, promise(MINE, Ballot::default(), 0, 0));
    assert_matches!(&said[..], [(_, Message::Sync { snapshot: Some(same), .. })] if *same == id,
        "both followers get the same snapshot");
    assert!(solo.other.is_empty());
}

#[test]
fn snapshot_past_stop_sign_is_not_offered() {
    let limits = Limits { tail_min: 0, tail_lagging: 0, ..Limits::default() };
    let mut solo = Solo::with(3, limits);
    solo.lead(1);
    solo.hear(1, promise(MINE, Ballot::default(), 0, 0));
    solo.core.propose(entry(1)).unwrap();
    solo.core.propose(Entry { kind: EntryKind::StopSign, body: Bytes::new() }).unwrap();
    solo.say();
    solo.hear(1, accepted(MINE, 2));
    assert_eq!(solo.core.compacted(), at(1), "the stop-sign is not compacted");
    solo.hear(2, promise(MINE, Ballot::default(), 0, 0));
    assert!(solo.other.contains(&Output::Freeze));
    assert_eq!(solo.core.freezable(), at(1), "a snapshot must end before the stop-sign");
    assert!(solo.core.stopped());
}

#[test]
fn unknown_senders_and_invalid_messages_are_counted_and_ignored() {
    let mut solo = Solo::follower(3, &[1]);
    let stranger = haystack_wire::ids::NodeId([99; 16]);
    solo.core.handle_message(solo.now, stranger, prepare(Ballot { n: 9, priority: 0, node: stranger }));
    solo.hear(1, accept(ballot(7, 1), &[1, 2], 1, 2));
    solo.hear(2, accept(ballot(1, 1), &[1, 2], 1, 2));
    solo.hear(1, accepted(ballot(1, 0), 9));
    solo.hear(1, promise(ballot(1, 0), Ballot::default(), 0, 0));
    let counters = solo.core.counters();
    assert_eq!((counters.drop_stranger, counters.drop_unpromised, counters.drop_misrouted), (1, 1, 1));
    assert_eq!(counters.drop_not_leading, 2);
    assert_eq!((solo.core.len(), solo.core.promised()), (at(1), ballot(1, 1)));
}

#[test]
fn leader_steps_down_only_on_nack_with_higher_ballot_and_does_not_campaign_again() {
    let mut solo = Solo::leader(3, 5, Limits::default());
    solo.hear(1, Message::Nack { promised: ballot(4, 1) });
    solo.hear(1, Message::Nack { promised: ballot(5, 0) });
    assert_eq!(solo.core.role(), Role::Leader { ballot: ballot(5, 0), ready: true });
    assert!(solo.hear(1, Message::Nack { promised: ballot(6, 1) }).is_empty());
    assert_eq!(solo.core.role(), Role::Follower { leader: ballot(5, 0) });
    assert!(solo.wait(Duration::from_secs(10)).is_empty());
}

#[test]
fn preset_limits_make_staging_and_gap_buffers_large_enough() {
    let limits = tiny();
    assert!(limits.stage > limits.tail_transfer + limits.inflight);
    let limits = Limits::default();
    assert!(limits.stage > limits.tail_transfer + limits.inflight + limits.chunk);
    assert!(limits.gap >= limits.window, "the gap buffer must hold a full window");
}

#[test]
fn leader_is_stalled_after_election_timeout_without_decision() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let stall = Limits::default().stall;
    solo.wait(stall * 10);
    assert!(solo.core.progressing(solo.now), "an idle leader is not stalled");
    solo.core.propose(entry(1)).unwrap();
    assert!(solo.core.progressing(solo.now), "an unsent proposal does not start the timeout");
    solo.say();
    solo.wait(stall / 2);
    assert!(solo.core.progressing(solo.now));
    solo.propose(&[2]);
    solo.wait(stall / 2 + Duration::from_millis(1));
    assert!(!solo.core.progressing(solo.now), "later proposals do not restart the timeout");
    solo.hear(1, accepted(MINE, 1));
    assert!(solo.core.progressing(solo.now));
    solo.wait(stall + Duration::from_millis(1));
    assert!(!solo.core.progressing(solo.now));
    assert!(!Solo::follower(3, &[]).core.progressing(solo.now));
}
