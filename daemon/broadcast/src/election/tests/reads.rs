//! A read round is confirmed only by answers sent after the read arrived, from a majority that still follows the
//! leader.

use std::collections::BTreeMap;

use haystack_wire::ids::{Ballot, NodeId};
use haystack_wire::message::election::{HeartbeatAck, HeartbeatBody};
use haystack_wire::time::Duration;

use super::bench::{Bench, ack, ballot};
use super::harness::{ElectionSim, Harness, ms, node};
use crate::election::reads::READ_ROUNDS_LIMIT;
use crate::election::{Election, Output};

fn read(sim: &mut ElectionSim, index: usize) -> u64 {
    let now = sim.now;
    let replica = &mut sim.nodes[index];
    let nonce = replica.election.read_round(now, &replica.state);
    sim.flush(index);
    nonce
}

#[test]
fn a_read_round_is_confirmed_within_one_round_trip() {
    for count in [1, 2, 3, 5] {
        let mut sim = ElectionSim::start(count as u64, count);
        let leader = sim.settle();
        let nonce = read(&mut sim, leader);
        sim.run_until(ms(1), |sim| sim.nodes[leader].confirmed.contains(&nonce)).unwrap();
    }
}

#[test]
fn many_read_rounds_are_confirmed_once_each_and_in_order() {
    let mut sim = ElectionSim::start(4, 3);
    sim.network.faults.loss = 0.2;
    sim.network.faults.duplication = 0.2;
    let leader = sim.settle();
    let mut nonces = Vec::new();
    for _ in 0..1000 {
        nonces.push(read(&mut sim, leader));
        sim.run(Duration::from_micros(300));
    }
    sim.run(ms(500));
    assert_eq!(sim.nodes[leader].confirmed, nonces);
    nonces.sort_unstable();
    nonces.dedup();
    assert_eq!(nonces.len(), 1000);
}

/// The read's request is lost, as after a link reset, while high latency has lengthened the round to 10 s.
#[test]
fn lost_read_request_is_retransmitted_before_round_ends() {
    let mut bench = Bench::new(3).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    bench.election.set_rtt(ms(2500));
    bench.end_round();
    for from in [1, 2] {
        bench.ack(from, ballot(3, 0), true);
    }
    let read = bench.election.read_round(bench.now, &bench.state);
    bench.drain();
    bench.outputs.clear();
    let closes = bench.election.closes;
    let asked = |bench: &Bench| {
        bench.outputs.iter().find_map(|output| match output {
            Output::Send { body: HeartbeatBody::Ask(ask), .. } => Some(ask.nonce),
            _ => None,
        })
    };
    while asked(&bench).is_none() {
        bench.now = bench.election.poll_timeout().unwrap();
        bench.tick();
    }
    assert!(bench.now + ms(5000) < closes);
    let nonce = asked(&bench).unwrap();
    bench.handle(1, HeartbeatBody::Answer(ack(nonce, ballot(3, 0), true)));
    assert!(bench.outputs.contains(&Output::Confirmed { nonce: read }));
}

#[test]
fn non_leader_read_is_never_confirmed() {
    let mut sim = ElectionSim::start(4, 3);
    let leader = sim.settle();
    let follower = (leader + 1) % 3;
    read(&mut sim, follower);
    sim.run(ms(1000));
    assert!(sim.nodes[follower].confirmed.is_empty());
    assert_eq!(sim.nodes[follower].election.stats().reads_abandoned, 1);
}

/// Every replica that considers itself leader keeps starting read rounds, while network faults and stalls force
/// elections. A read must not be confirmed if a majority had promised a higher ballot before it arrived.
#[test]
fn deposed_leader_never_confirms_read_under_random_faults() {
    let mut confirmed = 0;
    let mut overtaken = 0;
    for seed in 0..60 {
        let count = [3, 5][seed as usize % 2];
        let mut sim = ElectionSim::start(seed, count);
        sim.network.faults.loss = 0.1;
        sim.network.faults.duplication = 0.3;
        sim.network.faults.set_delay(Duration::from_micros(50), ms(30));
        let mut begun: BTreeMap<(usize, u64), (Ballot, Ballot)> = BTreeMap::new();
        for _ in 0..400 {
            if sim.shared.rng.chance(0.05) {
                let cuts: Vec<bool> = (0..count * count).map(|_| sim.shared.rng.chance(0.25)).collect();
                sim.connect(|a, b| !cuts[a * count + b]);
            }
            if sim.shared.rng.chance(0.03) {
                let who = sim.shared.rng.below(count as u64) as usize;
                let long = ms(sim.shared.rng.below(1500));
                sim.stall(who, long);
            }
            for index in 0..count {
                let replica = &sim.nodes[index];
                if let Some(ballot) = replica.state.leading
                    && sim.is_running(index)
                {
                    let established = sim.shared.established;
                    let nonce = read(&mut sim, index);
                    begun.insert((index, nonce), (ballot, established));
                }
            }
            let pause = ms(1 + sim.shared.rng.below(30));
            sim.run(pause);
        }
        for (index, replica) in sim.nodes.iter().enumerate() {
            for nonce in &replica.confirmed {
                let (ballot, established) = begun.remove(&(index, *nonce)).expect("confirmed twice");
                assert!(ballot >= established, "seed {seed}: a stale leader's read was confirmed");
                confirmed += 1;
            }
        }
        overtaken += begun.values().filter(|(ballot, established)| ballot < established).count();
    }
    assert!(confirmed > 5000 && overtaken > 50, "{confirmed} confirmed, {overtaken} by overtaken leaders");
}

/// A group of three with a leader, whose messages the test delivers manually.
fn led() -> (ElectionSim, usize, Vec<usize>) {
    let mut sim = ElectionSim::start(11, 3);
    let leader = sim.settle();
    let others = (0..3).filter(|index| *index != leader).collect();
    (sim, leader, others)
}

fn answer(sim: &mut ElectionSim, leader: usize, from: usize, nonce: u64, promised: Ballot) {
    let state = sim.nodes[leader].state;
    let ack = HeartbeatAck {
        nonce,
        promised,
        accepted_round: promised,
        len: state.len,
        decided: state.decided,
        leader: promised,
        quorum_connected: true,
        happy: true,
        grants_lease: false,
        is_disk_slow: false,
    };
    let now = sim.now;
    sim.nodes[leader].election.handle(now, node(from), HeartbeatBody::Answer(ack), &state);
}

fn confirmations(election: &mut Election) -> Vec<u64> {
    let outputs = std::iter::from_fn(|| election.poll_output());
    outputs
        .filter_map(|output| if let Output::Confirmed { nonce } = output { Some(nonce) } else { None })
        .collect()
}

#[test]
fn responses_to_earlier_read_round_do_not_confirm_a_later_round() {
    let (mut sim, leader, others) = led();
    let now = sim.now;
    let state = sim.nodes[leader].state;
    let ballot = state.promised;
    let first = sim.nodes[leader].election.read_round(now, &state);
    let second = sim.nodes[leader].election.read_round(now, &state);
    // Duplicate responses to the first round must not confirm the second.
    for from in [others[0], others[0], others[1], others[1]] {
        answer(&mut sim, leader, from, first, ballot);
    }
    assert_eq!(confirmations(&mut sim.nodes[leader].election), [first]);
    answer(&mut sim, leader, others[0], second, ballot);
    assert_eq!(confirmations(&mut sim.nodes[leader].election), [second]);
}

#[test]
fn response_to_later_read_round_confirms_earlier_rounds() {
    let (mut sim, leader, others) = led();
    let now = sim.now;
    let state = sim.nodes[leader].state;
    let nonces: Vec<u64> = (0..3).map(|_| sim.nodes[leader].election.read_round(now, &state)).collect();
    answer(&mut sim, leader, others[0], nonces[2], state.promised);
    assert_eq!(confirmations(&mut sim.nodes[leader].election), nonces);
}

#[test]
fn reordered_responses_still_confirm_reads() {
    let mut sim = ElectionSim::start(14, 5);
    let leader = sim.settle();
    let now = sim.now;
    let state = sim.nodes[leader].state;
    let nonces = [(); 2].map(|()| sim.nodes[leader].election.read_round(now, &state));
    answer(&mut sim, leader, (leader + 1) % 5, nonces[1], state.promised);
    answer(&mut sim, leader, (leader + 1) % 5, nonces[0], state.promised);
    answer(&mut sim, leader, (leader + 2) % 5, nonces[1], state.promised);
    assert_eq!(confirmations(&mut sim.nodes[leader].election), nonces);
}

#[test]
fn responses_promising_another_ballot_confirm_no_reads() {
    let (mut sim, leader, others) = led();
    let now = sim.now;
    let state = sim.nodes[leader].state;
    let nonce = sim.nodes[leader].election.read_round(now, &state);
    let mut lower = state.promised;
    lower.n -= 1;
    let higher = Ballot { n: lower.n + 2, ..lower };
    let before = sim.nodes[leader].election.stats().drop_other_ballot;
    answer(&mut sim, leader, others[0], nonce, lower);
    answer(&mut sim, leader, others[1], nonce, higher);
    assert!(confirmations(&mut sim.nodes[leader].election).is_empty());
    assert_eq!(sim.nodes[leader].election.stats().drop_other_ballot, before + 2);
}

#[test]
fn duplicate_responses_from_one_replica_do_not_form_majority() {
    let mut sim = ElectionSim::start(12, 5);
    let leader = sim.settle();
    let now = sim.now;
    let state = sim.nodes[leader].state;
    let nonce = sim.nodes[leader].election.read_round(now, &state);
    let other = (leader + 1) % 5;
    for _ in 0..10 {
        answer(&mut sim, leader, other, nonce, state.promised);
    }
    assert!(confirmations(&mut sim.nodes[leader].election).is_empty());
    answer(&mut sim, leader, (leader + 2) % 5, nonce, state.promised);
    assert_eq!(confirmations(&mut sim.nodes[leader].election), [nonce]);
}

#[test]
fn responses_from_previous_leadership_confirm_no_reads() {
    let (mut sim, leader, others) = led();
    let now = sim.now;
    let old = sim.nodes[leader].state;
    let nonce = sim.nodes[leader].election.read_round(now, &old);
    let ballot = Ballot { n: old.promised.n + 2, ..old.promised };
    // The replica is re-elected before the responses from its first leadership arrive.
    let new = crate::election::State { promised: ballot, leading: Some(ballot), ..old };
    sim.nodes[leader].state = new;
    answer(&mut sim, leader, others[0], nonce, old.promised);
    answer(&mut sim, leader, others[1], nonce, old.promised);
    assert!(confirmations(&mut sim.nodes[leader].election).is_empty());
    let later = sim.nodes[leader].election.read_round(now, &new);
    answer(&mut sim, leader, others[0], later, ballot);
    assert_eq!(confirmations(&mut sim.nodes[leader].election), [later]);
}

#[test]
fn open_read_rounds_are_bounded() {
    let (mut sim, leader, others) = led();
    let now = sim.now;
    let state = sim.nodes[leader].state;
    let election = &mut sim.nodes[leader].election;
    let mut last = 0;
    for _ in 0..READ_ROUNDS_LIMIT + 10 {
        last = election.read_round(now, &state);
        while election.poll_output().is_some() {}
    }
    assert_eq!(election.stats().reads_abandoned, 10);
    answer(&mut sim, leader, others[0], last, state.promised);
    let confirmed = confirmations(&mut sim.nodes[leader].election);
    assert_eq!((confirmed.len(), confirmed.last()), (READ_ROUNDS_LIMIT, Some(&last)));
}

#[test]
fn read_requests_do_not_queue_up_for_dead_replica() {
    let (mut sim, leader, others) = led();
    sim.kill(others[0]);
    sim.run(ms(1000));
    let now = sim.now;
    let state = sim.nodes[leader].state;
    sim.nodes[leader].election.read_round(now, &state);
    assert_eq!(asked_urgently(&mut sim.nodes[leader].election), [node(others[1])]);
}

fn asked_urgently(election: &mut Election) -> Vec<NodeId> {
    let outputs = std::iter::from_fn(|| election.poll_output());
    let urgent = |output| if let Output::Send { to, urgent: true, .. } = output { Some(to) } else { None };
    outputs.filter_map(urgent).collect()
}

#[test]
fn recovered_peer_gets_reliable_requests_again() {
    let (mut sim, leader, others) = led();
    sim.connect(|a, b| a != others[0] && b != others[0]);
    sim.run(ms(2000));
    sim.connect(|_, _| true);
    sim.run(ms(150));
    let now = sim.now;
    let state = sim.nodes[leader].state;
    sim.nodes[leader].election.read_round(now, &state);
    let mut asked = asked_urgently(&mut sim.nodes[leader].election);
    asked.sort_unstable();
    assert_eq!(asked, [node(others[0]), node(others[1])]);
}

#[test]
fn read_rounds_complete_despite_packet_loss() {
    let mut sim = ElectionSim::start(13, 3);
    sim.network.faults.loss = 0.3;
    let leader = sim.settle();
    let mut worst = Duration::ZERO;
    for _ in 0..300 {
        let nonce = read(&mut sim, leader);
        let took = sim.run_until(ms(2000), |sim| sim.nodes[leader].confirmed.contains(&nonce));
        worst = worst.max(took.expect("a read round was lost"));
    }
    // Each retransmission on the simulated reliable link takes 50 ms. A regular heartbeat round may confirm the read
    // sooner.
    assert!(worst <= ms(250), "{worst:?}");
}
