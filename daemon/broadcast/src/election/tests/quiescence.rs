//! Entering and leaving quiescence.

use haystack_wire::ids::LogIndex;
use haystack_wire::message::election::{Heartbeat, HeartbeatAck, HeartbeatBody};

use super::bench::{Bench, ballot};
use super::harness::{ms, node};
use crate::election::Output;

/// A replica in a group of three, after three healthy rounds under `leader`.
fn quiescent(leader: usize) -> Bench {
    quiescent_among(3, leader)
}

fn quiescent_among(count: usize, leader: usize) -> Bench {
    let mut bench = Bench::new(count).follows(3, leader);
    bench.state.leading = (leader == 0).then_some(bench.state.promised);
    for _ in 0..3 {
        assert!(!bench.election.is_quiescent());
        (1..count).for_each(|from| bench.ack(from, ballot(3, leader), true));
        bench.end_round();
    }
    assert!(bench.election.is_quiescent());
    bench.outputs.clear();
    bench
}

/// The number of requests sent since the outputs were last drained.
fn asked(bench: &mut Bench, urgently: bool) -> usize {
    let outputs = std::mem::take(&mut bench.outputs);
    let asks = |output: &&Output| match output {
        Output::Send { body: HeartbeatBody::Ask(_), urgent, .. } => *urgent == urgently,
        _ => false,
    };
    outputs.iter().filter(asks).count()
}

#[test]
fn quiescent_replica_runs_one_round_per_second() {
    let mut bench = quiescent(1);
    let next = bench.election.poll_timeout().unwrap();
    assert!(next >= bench.now + ms(500) && next.as_nanos().is_multiple_of(1_000_000_000));
    bench.now = next;
    bench.tick();
    assert_eq!((asked(&mut bench, false), bench.election.is_quiescent()), (2, false));
    (1..3).for_each(|from| bench.ack(from, ballot(3, 1), true));
    bench.end_round();
    assert!(bench.election.is_quiescent());
}

#[test]
fn follower_polls_suspected_leader_and_reports_unhappy_until_it_responds() {
    let mut bench = quiescent(1);
    bench.election.doubt(bench.now, node(1), &bench.state);
    bench.drain();
    assert_eq!(asked(&mut bench, false), 2);
    assert_eq!(bench.election.leader(), Some(ballot(3, 1)), "the leader is still trusted");
    assert!(!bench.answer_to(2, ballot(3, 1)).happy);
    bench.ack(1, ballot(3, 1), true);
    assert!(bench.answer_to(2, ballot(3, 1)).happy);
}

#[test]
fn heartbeat_request_ends_quiescence_only_if_its_sender_reports_a_failed_round() {
    for (nonce, is_quiescent) in [(0b100, true), (0b110, false)] {
        let mut bench = quiescent(1);
        let ask =
            Heartbeat { nonce, ballot: ballot(3, 1), len: LogIndex::ZERO, decided: LogIndex::ZERO, lease: 0 };
        bench.handle(2, HeartbeatBody::Ask(ask));
        assert_eq!(bench.election.is_quiescent(), is_quiescent);
    }
}

#[test]
fn leader_leaves_quiescence_when_it_stops_making_progress() {
    let mut bench = quiescent(0);
    bench.state.progressing = false;
    bench.election.look(bench.now, &bench.state);
    bench.drain();
    assert_eq!((asked(&mut bench, false), bench.election.is_quiescent()), (2, false));
}

#[test]
fn read_with_lost_responses_is_retried_during_quiescence() {
    let mut bench = quiescent(0);
    let nonce = bench.election.read_round(bench.now, &bench.state);
    bench.drain();
    assert_eq!(asked(&mut bench, true), 2);
    let next = bench.election.poll_timeout().unwrap();
    assert!(next <= bench.now + ms(100));
    bench.now = next;
    bench.tick();
    assert_eq!(asked(&mut bench, false), 2);
    bench.ack(1, ballot(3, 0), true);
    assert!(bench.outputs.contains(&Output::Confirmed { nonce }));
}

#[test]
fn unconfirmed_read_is_still_retried_after_quiescence_begins() {
    let mut bench = quiescent(0);
    bench.now = bench.election.poll_timeout().unwrap();
    bench.tick();
    (1..3).for_each(|from| bench.ack(from, ballot(3, 0), true));
    let nonce = bench.election.read_round(bench.now, &bench.state);
    bench.end_round();
    assert!(bench.election.is_quiescent());
    let next = bench.election.poll_timeout().unwrap();
    assert!(next <= bench.now + ms(100));
    bench.now = next;
    bench.tick();
    bench.ack(1, ballot(3, 0), true);
    assert!(bench.outputs.contains(&Output::Confirmed { nonce }));
}

#[test]
fn quiescent_leader_keeps_read_retry_timer_if_only_a_minority_responded() {
    let mut bench = quiescent_among(5, 0);
    let nonce = bench.election.read_round(bench.now, &bench.state);
    let ack = HeartbeatAck {
        nonce,
        promised: ballot(3, 0),
        accepted_round: ballot(3, 0),
        len: LogIndex::ZERO,
        decided: LogIndex::ZERO,
        leader: ballot(3, 0),
        quorum_connected: true,
        happy: true,
        grants_lease: false,
        is_disk_slow: false,
    };
    bench.handle(1, HeartbeatBody::Answer(ack));
    assert!(bench.election.poll_timeout().unwrap() <= bench.now + ms(100));
}
