//! Unit tests of one replica's election with scripted messages.

use haystack_instrument::Counter;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::election::{Heartbeat, HeartbeatAck, HeartbeatBody};
use haystack_wire::rng::Rng;
use haystack_wire::time::Duration;

use super::bench::{Bench, ack, ballot};
use super::harness::{ROUND, ms, node};
use crate::election::{N_LIMIT, Output};

#[test]
fn heartbeat_response_reports_current_state() {
    let mut bench = Bench::new(3).follows(3, 1);
    let answer = bench.answer_to(2, ballot(4, 2));
    let state = bench.state;
    assert_eq!((answer.nonce, answer.promised, answer.leader), (99, state.promised, ballot(4, 2)));
    assert_eq!(
        (answer.len, answer.decided, answer.accepted_round),
        (state.len, state.decided, Ballot::default())
    );
    assert!(!answer.happy && !answer.quorum_connected);
    bench.ack(1, ballot(3, 1), true);
    let answer = bench.answer_to(2, Ballot::default());
    assert!(answer.happy && answer.quorum_connected, "success is reported before the round ends");
}

#[test]
fn follower_is_happy_only_if_promised_leader_reports_happy() {
    for (promised, happy, expected) in
        [(ballot(3, 1), true, true), (ballot(3, 1), false, false), (ballot(4, 2), true, false)]
    {
        let mut bench = Bench::new(3).follows(3, 1);
        bench.ack(1, promised, happy);
        assert_eq!(bench.election.leader().is_some(), expected);
    }
    let mut bench = Bench::new(3).follows(3, 1);
    bench.ack(2, ballot(3, 1), true);
    assert_eq!(bench.election.leader(), None, "a happy follower does not prove a healthy leader");
}

#[test]
fn happy_peer_prevents_takeover() {
    let mut bench = Bench::new(3).follows(3, 1);
    for _ in 0..20 {
        bench.ack(2, ballot(3, 1), true);
        bench.end_round();
    }
    assert!(bench.led().is_empty());
}

#[test]
fn two_unhappy_rounds_trigger_takeover_with_highest_ballot() {
    let mut bench = Bench::new(3).follows(3, 1);
    let mut seen = ack(bench.nonce(), ballot(3, 1), false);
    seen.leader = ballot(9, 1);
    bench.handle(2, HeartbeatBody::Answer(seen));
    let learned = bench.now;
    for _ in 0..5 {
        bench.ack(2, ballot(3, 1), false);
        bench.end_round();
    }
    assert_eq!(bench.led()[0], Ballot { n: 10, priority: 5, node: node(0) });
    assert!(bench.now > learned + 2 * ROUND);
}

#[test]
fn next_ballot_exceeds_those_in_requests_promises_and_responses() {
    for which in 0..4 {
        let mut bench = Bench::new(3).follows(3, 1);
        let mut seen = ack(bench.nonce(), ballot(3, 1), false);
        match which {
            0 => _ = bench.answer_to(2, ballot(40, 2)),
            1 => bench.state.promised = ballot(40, 2),
            2 => seen.promised = ballot(40, 2),
            _ => seen.leader = ballot(40, 2),
        }
        bench.handle(2, HeartbeatBody::Answer(seen));
        for _ in 0..5 {
            bench.ack(2, bench.state.promised, false);
            bench.end_round();
        }
        assert_eq!(bench.led()[0].n, 41, "case {which}");
    }
}

#[test]
fn higher_ballot_restarts_takeover_wait() {
    let mut bench = Bench::new(3).follows(3, 1);
    for n in 4..40 {
        bench.ack(2, ballot(n, 2), false);
        bench.end_round();
    }
    assert!(bench.led().is_empty(), "each new leader gets its two rounds");
}

#[test]
fn higher_ballot_during_jitter_postpones_takeover() {
    let mut bench = Bench::new(3).follows(3, 1);
    while bench.election.takeover.is_none() {
        bench.ack(2, ballot(3, 1), false);
        bench.end_round();
    }
    assert!(bench.led().is_empty());
    // A new leader appears during the jitter, so a takeover needs two more rounds plus jitter.
    bench.answer_to(2, ballot(4, 2));
    let risen = bench.now;
    while bench.led().is_empty() {
        bench.ack(2, ballot(4, 2), false);
        let at = bench.election.poll_timeout().unwrap();
        bench.now = at;
        bench.tick();
    }
    assert!(bench.now >= risen + 2 * ROUND, "{:?}", bench.now - risen);
}

/// A replica in a group of three that has scheduled a takeover and is waiting out its jitter.
fn about_to_take_over() -> Bench {
    let mut bench = Bench::new(3).follows(3, 1);
    while bench.election.takeover.is_none() {
        bench.ack(2, ballot(3, 1), false);
        bench.end_round();
    }
    bench
}

#[test]
fn scheduled_takeover_is_cancelled_by_happy_response_or_loss_of_eligibility() {
    let finish = |mut bench: Bench| {
        bench.now = bench.election.takeover.unwrap();
        bench.tick();
        bench.led().len()
    };
    assert_eq!(finish(about_to_take_over()), 1);

    let mut neighbour = about_to_take_over();
    neighbour.ack(2, ballot(3, 1), true);
    assert_eq!(finish(neighbour), 0);

    let mut leader = about_to_take_over();
    let mut word = ack(leader.nonce(), ballot(3, 1), true);
    word.leader = Ballot::default();
    leader.handle(1, HeartbeatBody::Answer(word));
    assert_eq!(finish(leader), 0);

    let mut standing_down = about_to_take_over();
    standing_down.state.may_lead = false;
    assert_eq!(finish(standing_down), 0);
}

#[test]
fn peer_happy_with_old_leader_does_not_block_takeover() {
    let mut bench = Bench::new(3).follows(9, 1);
    for _ in 0..5 {
        bench.ack(2, ballot(3, 2), true);
        bench.end_round();
    }
    assert_eq!(bench.led()[0].n, 10);
}

#[test]
fn takeover_immediately_sends_heartbeats_to_all_peers() {
    let mut bench = about_to_take_over();
    bench.outputs.clear();
    bench.now = bench.election.takeover.unwrap();
    bench.tick();
    let ballot = bench.led()[0];
    let asks = |output: &&Output| matches!(output, Output::Send { body: HeartbeatBody::Ask(ask), .. } if ask.ballot == ballot);
    assert_eq!(bench.outputs[0], Output::Lead { ballot });
    assert_eq!(bench.election.opened, bench.now, "a takeover starts a new round");
    assert_eq!(bench.outputs.iter().filter(asks).count(), 2);
}

#[test]
fn takeover_never_exceeds_ballot_limit() {
    let mut bench = Bench::new(3).follows(N_LIMIT, 1);
    for _ in 0..10 {
        bench.ack(2, bench.state.promised, false);
        bench.end_round();
    }
    assert!(bench.led().is_empty());
}

#[test]
fn ineligible_replica_does_not_lead_at_bootstrap() {
    let mut bench = Bench::new(3);
    bench.state.may_lead = false;
    for _ in 0..10 {
        bench.ack(1, Ballot::default(), false);
        bench.ack(2, Ballot::default(), false);
        bench.end_round();
    }
    assert!(bench.led().is_empty());
    bench.state.may_lead = true;
    bench.ack(1, Ballot::default(), false);
    bench.ack(2, Ballot::default(), false);
    assert_eq!(bench.led().len(), 1);
}

#[test]
fn leader_raises_ballot_two_rounds_after_peer_promised_higher_unless_ineligible() {
    for may_lead in [true, false] {
        let mut bench = Bench::new(3).follows(3, 0);
        bench.state.leading = Some(ballot(3, 0));
        bench.state.may_lead = may_lead;
        for round in 0..4 {
            assert_eq!(bench.led().len(), usize::from(may_lead && round >= 2), "round {round}");
            if bench.led().is_empty() {
                bench.ack(1, ballot(3, 0), true);
                bench.ack(2, ballot(6, 2), false);
            }
            bench.end_round();
        }
    }
}

#[test]
fn leader_that_promised_a_higher_ballot_confirms_no_reads() {
    let mut bench = Bench::new(3).follows(5, 1);
    bench.state.leading = Some(ballot(3, 0));
    let nonce = bench.election.read_round(bench.now, &bench.state);
    bench.handle(1, HeartbeatBody::Answer(ack(nonce, ballot(3, 0), true)));
    bench.handle(2, HeartbeatBody::Answer(ack(nonce, ballot(3, 0), true)));
    assert!(!bench.outputs.contains(&Output::Confirmed { nonce }));
    assert_eq!(bench.election.leader(), None);
}

#[test]
fn replica_does_not_take_over_without_quorum_or_while_ineligible() {
    let mut alone = Bench::new(5).follows(3, 1);
    let mut standing_down = Bench::new(3).follows(3, 1);
    standing_down.state.may_lead = false;
    for _ in 0..10 {
        alone.ack(2, ballot(3, 1), false);
        alone.ack(2, ballot(3, 1), false);
        standing_down.ack(2, ballot(3, 1), false);
        alone.end_round();
        standing_down.end_round();
    }
    assert!(alone.led().is_empty() && standing_down.led().is_empty());
}

#[test]
fn duplicate_responses_from_one_peer_do_not_keep_leader_from_stepping_down() {
    let mut bench = Bench::new(5).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    for _ in 0..10 {
        // One of four links works, and everything on it arrives four times.
        for _ in 0..4 {
            bench.ack(2, ballot(3, 0), true);
        }
        bench.end_round();
    }
    assert_eq!(bench.election.live(), 2);
    assert!(bench.stepped_down());
    assert_eq!(bench.election.leader(), None);
    assert_eq!(bench.election.stats().drop_duplicate, 30);
}

#[test]
fn a_leader_counts_only_promises_to_its_own_ballot() {
    let mut bench = Bench::new(5).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    for from in 1..5 {
        bench.ack(from, ballot(2, 4), true);
    }
    assert_eq!(bench.election.leader(), None);
    for _ in 0..5 {
        for from in 1..5 {
            bench.ack(from, ballot(2, 4), true);
        }
        bench.end_round();
    }
    assert!(!bench.stepped_down(), "connected, and no higher ballot: Prepare will be sent again");
    assert!(bench.led().is_empty());
    bench.ack(1, ballot(3, 0), true);
    bench.ack(2, ballot(3, 0), true);
    assert_eq!(bench.election.leader(), Some(ballot(3, 0)));
}

#[test]
fn an_unhappy_leader_steps_down_after_two_rounds_when_it_knows_a_higher_ballot() {
    let mut bench = Bench::new(3).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    bench.ack(1, ballot(3, 0), true);
    bench.end_round();
    for round in 0..2 {
        assert!(!bench.stepped_down(), "round {round}");
        bench.ack(1, ballot(6, 2), false);
        bench.ack(2, ballot(6, 2), false);
        bench.end_round();
    }
    assert!(bench.stepped_down());
}

#[test]
fn stalled_leader_with_quorum_does_not_raise_its_ballot() {
    let mut bench = Bench::new(3).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    bench.state.progressing = false;
    for _ in 0..20 {
        bench.ack(1, ballot(3, 0), false);
        bench.ack(2, ballot(3, 0), false);
        bench.end_round();
    }
    assert!(bench.led().is_empty() && !bench.stepped_down());
    assert!(!bench.answer_to(1, Ballot::default()).happy);
}

#[test]
fn stalled_leader_is_happy_only_if_no_prompt_majority_can_exist() {
    // Whether the disk is slow, for each peer that answers. The others are not heard.
    let cases: [(usize, &[bool], bool); 5] = [
        (3, &[true, true], true),
        (3, &[true, false], false),
        (3, &[true], true),
        (5, &[true, true], true),
        (5, &[true, false], false),
    ];
    for (count, disks, expected) in cases {
        let mut bench = Bench::new(count).follows(3, 0);
        bench.state.leading = Some(ballot(3, 0));
        bench.state.progressing = false;
        for (at, &is_disk_slow) in disks.iter().enumerate() {
            let answer = HeartbeatAck { is_disk_slow, ..ack(bench.nonce(), ballot(3, 0), true) };
            bench.handle(at + 1, HeartbeatBody::Answer(answer));
        }
        bench.end_round();
        assert_eq!(bench.answer_to(1, Ballot::default()).happy, expected, "{count} replicas, {disks:?}");
    }
}

#[test]
fn replica_with_overdue_round_does_not_report_happy() {
    let mut bench = Bench::new(3).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    bench.ack(1, ballot(3, 0), true);
    bench.end_round();
    assert!(bench.answer_to(1, Ballot::default()).happy);
    // Simulate a process stall: the replica answers a request before it handles its overdue timer.
    bench.now = bench.election.closes + ROUND;
    let answer = bench.answer_to(1, Ballot::default());
    assert!(!answer.happy && !answer.quorum_connected);
    bench.tick();
    assert_eq!(bench.election.stats().rounds_void, 1);
    assert!(!bench.answer_to(1, Ballot::default()).happy, "being happy needs a new response");
    bench.ack(1, ballot(3, 0), true);
    assert!(bench.answer_to(1, Ballot::default()).happy);
}

#[test]
fn replica_does_not_report_happy_based_on_responses_from_before_a_long_stall() {
    let mut bench = Bench::new(3).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    bench.ack(1, ballot(3, 0), true);
    bench.now = bench.election.closes + ROUND;
    assert!(bench.answer_to(1, Ballot::default()).happy, "two periods old at most");
    bench.now += ms(1);
    let answer = bench.answer_to(1, Ballot::default());
    assert!(!answer.happy && !answer.quorum_connected);
}

#[test]
fn leader_without_quorum_steps_down_even_if_every_round_ends_late() {
    let mut bench = Bench::new(3).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    for _ in 0..8 {
        bench.now = bench.election.closes + ms(60);
        bench.tick();
    }
    assert!(bench.stepped_down());
}

#[test]
fn leadership_transfer_is_accepted_only_from_current_leader() {
    let ready = |count| {
        let mut bench = Bench::new(count).follows(3, 1);
        bench.ack(1, ballot(3, 1), true);
        bench
    };
    let mut bench = ready(3);
    bench.handle(1, HeartbeatBody::HandOver { ballot: ballot(3, 1) });
    assert_eq!(bench.led(), [Ballot { n: 4, priority: 5, node: node(0) }]);
    // A duplicate HandOver arrives before the takeover is carried out.
    bench.handle(1, HeartbeatBody::HandOver { ballot: ballot(3, 1) });
    assert_eq!(bench.led().len(), 1);

    let refused = |prepare: &dyn Fn(&mut Bench), from: usize, word: Ballot, count: usize| {
        let mut bench = ready(count);
        prepare(&mut bench);
        bench.handle(from, HeartbeatBody::HandOver { ballot: word });
        assert!(bench.led().is_empty());
        assert_eq!(bench.election.stats().drop_hand_over, 1);
    };
    refused(&|_| {}, 2, ballot(3, 1), 3);
    refused(&|_| {}, 1, ballot(2, 1), 3);
    refused(&|_| {}, 1, ballot(4, 1), 3);
    refused(&|bench| _ = bench.answer_to(1, ballot(4, 1)), 1, ballot(4, 1), 3);
    refused(&|bench| _ = bench.answer_to(1, ballot(4, 1)), 1, ballot(3, 1), 3);
    refused(&|bench| bench.state.may_lead = false, 1, ballot(3, 1), 3);
    refused(&|bench| bench.state.is_lease_foreign = true, 1, ballot(3, 1), 3);
    refused(&|bench| bench.state.promised = ballot(5, 2), 1, ballot(3, 1), 3);
    // One response is not a majority of five.
    refused(&|_| {}, 1, ballot(3, 1), 5);
}

#[test]
fn leader_outbids_a_ballot_that_nobody_has_promised() {
    for (known, expected) in [(ballot(3, 0), None), (ballot(4, 2), Some(5))] {
        let mut bench = Bench::new(3).follows(3, 0);
        bench.state.leading = Some(ballot(3, 0));
        bench.state.progressing = true;
        bench.answer_to(2, known);
        for _ in 0..3 {
            assert!(bench.led().is_empty(), "the candidate gets two whole rounds");
            bench.ack(1, ballot(3, 0), true);
            bench.ack(2, ballot(3, 0), true);
            bench.end_round();
        }
        assert_eq!(bench.led().first().map(|ballot| ballot.n), expected);
    }
}

#[test]
fn leadership_transfer_is_sent_only_by_leader_to_group_member() {
    let mut bench = Bench::new(3).follows(3, 0);
    bench.outputs.clear();
    bench.election.hand_over(bench.now, &bench.state, node(1));
    bench.state.leading = Some(ballot(3, 0));
    bench.election.hand_over(bench.now, &bench.state, node(0));
    bench.election.hand_over(bench.now, &bench.state, node(9));
    bench.drain();
    assert!(bench.outputs.is_empty());
    bench.election.hand_over(bench.now, &bench.state, node(2));
    bench.drain();
    let body = HeartbeatBody::HandOver { ballot: ballot(3, 0) };
    assert_eq!(bench.outputs, [Output::Send { to: node(2), body, urgent: true }]);
}

#[test]
fn invalid_messages_are_dropped_and_counted() {
    let mut bench = Bench::new(3).follows(3, 1);
    let nonce = bench.nonce();
    let good = ballot(3, 1);
    bench.handle(7, HeartbeatBody::Answer(ack(nonce, good, true)));
    bench.handle(0, HeartbeatBody::Answer(ack(nonce, good, true)));
    bench.handle(1, HeartbeatBody::Answer(ack(nonce.wrapping_add(4), good, true)));
    bench.handle(1, HeartbeatBody::Answer(ack(nonce.wrapping_sub(4), good, true)));
    bench.handle(1, HeartbeatBody::Answer(ack(nonce, ballot(N_LIMIT + 1, 1), true)));
    bench.handle(1, HeartbeatBody::Answer(ack(nonce, ballot(u64::MAX, 1), true)));
    bench.handle(1, HeartbeatBody::Answer(ack(nonce, ballot(4, 8), true)));
    let ask =
        Heartbeat { nonce: 1, ballot: ballot(4, 8), len: LogIndex::ZERO, decided: LogIndex::ZERO, lease: 0 };
    bench.outputs.clear();
    bench.handle(1, HeartbeatBody::Ask(ask));
    assert!(bench.outputs.is_empty());
    let stats = bench.election.stats();
    assert_eq!((stats.drop_not_replica, stats.drop_unknown_nonce, stats.drop_bad_ballot), (2, 2, 4));
    assert_eq!(bench.election.leader(), None);
    assert_eq!(bench.election.highest, good);
}

#[test]
fn stale_response_updates_highest_ballot_but_not_liveness() {
    let mut bench = Bench::new(3).follows(3, 1);
    let nonce = bench.nonce();
    bench.end_round();
    bench.end_round();
    bench.handle(1, HeartbeatBody::Answer(ack(nonce, ballot(5, 1), true)));
    assert_eq!(bench.election.stats().drop_stale_nonce, 1);
    assert_eq!(bench.election.live(), 1);
    assert_eq!(bench.election.highest, ballot(5, 1));
}

#[test]
fn delayed_response_with_lower_promise_does_not_override_higher_promise() {
    let led = || {
        let mut bench = Bench::new(3).follows(3, 0);
        bench.state.leading = Some(ballot(3, 0));
        bench
    };
    let mut bench = led();
    bench.ack(1, ballot(2, 1), false);
    assert_eq!(bench.election.leader(), None);
    bench.ack(1, ballot(3, 0), false);
    assert_eq!(bench.election.leader(), Some(ballot(3, 0)));
    bench.ack(1, ballot(2, 1), true);
    assert_eq!(bench.election.leader(), Some(ballot(3, 0)), "a stale promise is ignored");
}

#[test]
fn unhappy_response_does_not_override_happy_response_in_the_same_round() {
    let mut bench = Bench::new(3).follows(3, 1);
    bench.ack(1, ballot(3, 1), true);
    let mut later = ack(bench.nonce(), ballot(3, 1), false);
    later.len += 1;
    bench.handle(1, HeartbeatBody::Answer(later));
    assert_eq!(bench.election.leader(), Some(ballot(3, 1)));
    let observed = bench.outputs.iter().filter(|output| matches!(output, Output::Observed { .. })).count();
    assert_eq!(observed, 2, "the peer's log state is still reported");
    bench.end_round();
    bench.ack(1, ballot(3, 1), false);
    assert_eq!(bench.election.leader(), None);
}

#[test]
fn random_input_causes_no_panic_or_unbounded_growth() {
    let mut rng = Rng::from_u64(5);
    let mut bench = Bench::new(5).follows(3, 1);
    for turn in 0..50_000u64 {
        let mut any = |bench: &Bench| Ballot {
            n: [0, 1, 3, N_LIMIT, u64::MAX, bench.election.highest.n][rng.below(6) as usize],
            priority: rng.below(3) as u32 * 1_000_000,
            node: [node(rng.below(7) as usize), NodeId::default()][usize::from(rng.chance(0.1))],
        };
        let one = any(&bench);
        let two = any(&bench);
        let nonce = [rng.u64(), bench.nonce(), bench.nonce() ^ 1, bench.nonce().wrapping_sub(4)]
            [rng.below(4) as usize];
        let body = match rng.below(3) {
            0 => HeartbeatBody::Ask(Heartbeat {
                nonce,
                ballot: one,
                len: LogIndex(u64::MAX),
                decided: LogIndex(1),
                lease: rng.below(1_001) as u16,
            }),
            1 => HeartbeatBody::Answer(HeartbeatAck { leader: two, ..ack(nonce, one, rng.chance(0.5)) }),
            _ => HeartbeatBody::HandOver { ballot: one },
        };
        bench.handle(rng.below(7) as usize, body);
        if turn % 5 == 0 {
            bench.now += Duration::from_micros(rng.below(60_000));
            bench.tick();
        }
        assert!(bench.outputs.len() < 64, "{} outputs in a turn", bench.outputs.len());
        for led in bench.led() {
            assert!(led > bench.state.promised && led.n <= N_LIMIT);
            bench.state.promised = led;
            bench.state.leading = Some(led);
        }
        bench.outputs.clear();
    }
    assert!(bench.election.stats().drop_bad_ballot > 1000);
    assert!(bench.election.outputs.capacity() <= 64);
}

#[test]
fn stats_list_round_counter_with_name_description_and_count() {
    let bench = Bench::new(3);
    let rounds = bench.election.stats().iter().find(|counter| counter.name == "rounds");
    assert_eq!(rounds, Some(Counter { name: "rounds", about: "Election rounds started.", count: 1 }));
}
