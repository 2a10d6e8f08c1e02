//! Leader stability, bootstrap and round timing.

use haystack_wire::message::election::HeartbeatBody;
use haystack_wire::time::Duration;

use super::bench::{Bench, ack, ballot};
use super::harness::{ElectionSim, Harness, ms, node};
use crate::election::Output;

fn minutes(count: u64) -> Duration {
    Duration::from_secs(60 * count)
}

/// Asserts that no takeover or step-down occurs for ten minutes after bootstrap.
fn assert_no_churn(mut sim: ElectionSim, name: &str) {
    let leader = sim.settle();
    sim.run(minutes(10));
    assert_eq!(sim.shared.leads.len(), 1, "{name}: {:?}", sim.shared.leads);
    assert!(sim.shared.step_downs.is_empty(), "{name}: {:?}", sim.shared.step_downs);
    assert_eq!(sim.active_leader(), Some(leader), "{name}");
}

#[test]
fn leader_does_not_change_in_ten_minutes_on_healthy_network() {
    for count in [1, 2, 3, 5] {
        assert_no_churn(ElectionSim::start(count as u64, count), &format!("{count} replicas"));
    }
}

#[test]
fn leader_does_not_change_in_ten_minutes_with_five_percent_loss() {
    for count in [2, 3, 5] {
        for seed in 0..3 {
            let mut sim = ElectionSim::start(seed, count);
            sim.network.faults.loss = 0.05;
            assert_no_churn(sim, &format!("{count} replicas, seed {seed}"));
        }
    }
}

#[test]
fn duplicated_and_reordered_heartbeats_cause_no_leader_change() {
    for count in [2, 3, 5] {
        let mut sim = ElectionSim::start(count as u64, count);
        sim.network.faults.duplication = 0.3;
        sim.network.faults.loss = 0.02;
        sim.network.faults.set_delay(Duration::from_micros(50), ms(20));
        assert_no_churn(sim, &format!("{count} replicas"));
    }
}

#[test]
fn leader_is_stable_on_high_latency_links_when_round_trip_time_is_known() {
    for (count, half) in [(3, 40), (5, 120)] {
        let mut sim = ElectionSim::start(half, count);
        sim.network.faults.set_delay(ms(half), ms(half + half / 8));
        sim.network.faults.loss = 0.02;
        for replica in &mut sim.nodes {
            replica.election.set_rtt(ms(2 * half + half / 4));
        }
        sim.run(ms(10_000));
        let leader = sim.active_leader().expect("a leader over long links");
        let leads = sim.shared.leads.len();
        let step_downs = sim.shared.step_downs.len();
        sim.run(minutes(10));
        assert_eq!((sim.shared.leads.len(), sim.shared.step_downs.len()), (leads, step_downs), "{half} ms");
        assert_eq!(sim.active_leader(), Some(leader));
    }
}

#[test]
fn period_is_maximum_of_four_round_trips_and_configured_round() {
    let timeout = |rtt| {
        let mut bench = Bench::new(3);
        bench.election.set_rtt(rtt);
        bench.end_round();
        bench.election.election_timeout()
    };
    assert_eq!(timeout(Duration::ZERO), ms(250));
    assert_eq!(timeout(ms(25)), ms(250));
    assert_eq!(timeout(ms(30)), 5 * ms(125) / 2);
    assert_eq!(timeout(ms(100)), ms(1000));
    assert_eq!(timeout(Duration::MAX), ms(25_000));
}

#[test]
fn lengthened_round_ends_early_when_latency_drops() {
    let mut bench = Bench::new(3).follows(3, 1);
    bench.election.set_rtt(ms(2500));
    bench.end_round();
    assert_eq!(bench.election.election_timeout(), ms(25_000));
    let began = bench.now;
    bench.election.set_rtt(ms(1));
    while bench.election.election_timeout() > ms(250) {
        bench.now = bench.election.poll_timeout().unwrap();
        bench.tick();
    }
    assert!(bench.now <= began + ms(1000), "{:?}", bench.now - began);
}

#[test]
fn leader_steps_down_if_responses_take_longer_than_the_maximum_period() {
    let mut bench = Bench::new(3).follows(3, 0);
    bench.state.leading = Some(ballot(3, 0));
    for round in 0..12 {
        assert!(round > 8 || !bench.stepped_down(), "the round was too short: it is not counted");
        let late = bench.nonce();
        bench.end_round();
        bench.handle(1, HeartbeatBody::Answer(ack(late, ballot(3, 0), true)));
    }
    assert_eq!(bench.election.election_timeout(), ms(25_000));
    assert!(bench.stepped_down());
}

#[test]
fn period_grows_when_all_responses_are_late() {
    for count in [2, 3, 5] {
        let mut sim = ElectionSim::start(count as u64, count);
        sim.settle();
        let short = sim.timeout();
        // The round trip jumps to 300 ms, three times the period, without a call to `set_rtt`.
        sim.network.faults.set_delay(ms(150), ms(160));
        sim.run(ms(6000));
        let leader = sim.active_leader().expect("a leader in spite of late answers");
        let leads = sim.shared.leads.len();
        sim.run(minutes(10));
        assert_eq!((sim.active_leader(), sim.shared.leads.len()), (Some(leader), leads), "{count} replicas");
        // The period shrinks again once latency drops.
        sim.network.faults.set_delay(ms(1), ms(2));
        sim.run(minutes(5));
        assert_eq!(sim.timeout(), short);
        assert_eq!((sim.active_leader(), sim.shared.leads.len()), (Some(leader), leads), "{count} replicas");
    }
}

#[test]
fn the_preferred_replica_leads_first() {
    for count in [1, 2, 3, 5] {
        for seed in 0..50 {
            let mut sim = ElectionSim::start(seed, count);
            sim.network.faults.loss = 0.05 * (seed % 3) as f64;
            let took = sim.run_until(ms(1000), |sim| sim.active_leader().is_some());
            assert!(took.is_some(), "{count} replicas, seed {seed}");
            assert_eq!(sim.shared.leads.len(), 1, "{count} replicas, seed {seed}");
            assert_eq!(sim.active_leader(), Some(count - 1), "{count} replicas, seed {seed}");
        }
    }
}

#[test]
fn bootstrap_takes_few_round_trips_if_all_replicas_respond() {
    for seed in 0..50 {
        let mut sim = ElectionSim::start(seed, 3);
        let took = sim.run_until(ms(1000), |sim| sim.active_leader().is_some()).unwrap();
        assert!(took <= ms(40), "seed {seed}: {took:?}");
    }
}

#[test]
fn replica_with_next_highest_priority_leads_when_preferred_replica_is_down() {
    for seed in 0..50 {
        let mut sim = ElectionSim::start(seed, 3);
        sim.kill(2);
        let took = sim.run_until(4 * sim.timeout(), |sim| sim.active_leader().is_some());
        assert!(took.is_some(), "seed {seed}");
        assert_eq!(sim.active_leader(), Some(1), "seed {seed}: the next by priority");
    }
}

#[test]
fn leader_is_elected_once_a_majority_has_started_and_late_replicas_follow_it() {
    for seed in 0..50 {
        let mut sim = ElectionSim::with_starts(seed, &[ms(0), ms(700 + seed), ms(3000), ms(3900), ms(9000)]);
        sim.run(ms(2900));
        assert!(sim.shared.leads.is_empty(), "a minority must not elect a leader");
        let took = sim.run_until(ms(100) + 4 * sim.timeout(), |sim| sim.active_leader().is_some());
        assert!(took.is_some(), "seed {seed}");
        sim.run(ms(1000));
        let leader = sim.active_leader().unwrap();
        sim.run(ms(20_000));
        assert_eq!(sim.active_leader(), Some(leader), "seed {seed}");
        let ballot = sim.nodes[leader].state.promised;
        let follows =
            |sim: &ElectionSim| sim.nodes.iter().all(|replica| replica.state.accepted_round == ballot);
        assert!(follows(&sim), "seed {seed}: late replicas must follow");
    }
}

#[test]
fn all_replicas_report_leader_and_live_count() {
    let mut sim = ElectionSim::start(7, 5);
    let leader = sim.settle();
    let ballot = sim.nodes[leader].state.promised;
    sim.kill((leader + 1) % 5);
    sim.run(ms(500));
    for replica in sim.alive().map(|index| &sim.nodes[index]) {
        assert_eq!(replica.election.leader(), Some(ballot));
        assert_eq!(replica.election.live(), 4);
        assert!(!replica.election.answers(node((leader + 1) % 5)));
        assert!(replica.election.answers(node(leader)));
    }
}

#[test]
fn follower_stalls_cause_no_takeover() {
    for seed in 0..20 {
        let mut sim = ElectionSim::start(seed, 3);
        let leader = sim.settle();
        for turn in 0..60 {
            let observer = (leader + 1 + turn % 2) % 3;
            let length = ms(20 + sim.shared.rng.below(1500));
            sim.stall(observer, length);
            sim.run(ms(2000));
        }
        assert_eq!(sim.shared.leads.len(), 1, "seed {seed}");
    }
}

#[test]
fn short_stalls_of_the_leader_do_not_depose_it() {
    for seed in 0..20 {
        let mut sim = ElectionSim::start(seed, 3);
        let leader = sim.settle();
        for _ in 0..60 {
            let length = ms(20 + sim.shared.rng.below(120));
            sim.stall(leader, length);
            sim.run(ms(1000));
        }
        assert_eq!(sim.shared.leads.len(), 1, "seed {seed}");
        assert!(sim.shared.step_downs.is_empty());
    }
}

#[test]
fn idle_replica_sends_each_peer_two_messages_per_second_without_memory_growth() {
    let mut sim = ElectionSim::start(1, 3);
    sim.settle();
    let capacities = |sim: &ElectionSim| -> Vec<usize> {
        sim.nodes.iter().map(|replica| replica.election.outputs.capacity()).collect()
    };
    let before = sim.shared.messages;
    let memory = capacities(&sim);
    sim.run(ms(100_000));
    let rate = (sim.shared.messages - before) as f64 / 100.0;
    assert!((11.9..=12.1).contains(&rate), "{rate} messages a second");
    assert_eq!(capacities(&sim), memory);
    assert!(sim.nodes.iter().all(|replica| replica.election.stats().asks_repeated < 20));
}

#[test]
fn heartbeat_retransmissions_stop_during_a_long_outage() {
    // Covers an outage with a quorum (one of three dead) and without one (three of five).
    for (count, dead) in [(3, 1), (5, 3)] {
        let mut sim = ElectionSim::start(1, count);
        let leader = sim.settle();
        (1..=dead).for_each(|away| sim.kill((leader + away) % count));
        sim.run(ms(3000));
        let repeated = |sim: &ElectionSim| -> u64 {
            let alive = sim.alive().map(|index| &sim.nodes[index]);
            alive.map(|replica| replica.election.stats().asks_repeated).sum()
        };
        let before = repeated(&sim);
        assert!(before > 0, "requests are retransmitted early in an outage");
        sim.run(ms(10_000));
        assert_eq!(repeated(&sim), before, "{count} replicas");
    }
}

#[test]
fn rounds_end_on_multiples_of_the_period() {
    let mut sim = ElectionSim::start(3, 3);
    sim.run(ms(1000));
    for replica in &sim.nodes {
        assert_eq!(replica.election.closes.as_nanos() % 100_000_000, 0);
    }
}

#[test]
fn spurious_timeouts_are_no_ops() {
    let mut sim = ElectionSim::start(9, 3);
    sim.settle();
    let now = sim.now;
    for replica in &mut sim.nodes {
        let before = (*replica.election.stats(), replica.election.poll_timeout());
        assert!(replica.election.poll_timeout() > Some(now));
        replica.election.handle_timeout(now, &replica.state);
        assert_eq!(replica.election.poll_output(), None::<Output>);
        assert_eq!((*replica.election.stats(), replica.election.poll_timeout()), before);
    }
}

#[test]
fn earlier_congestion_does_not_delay_failover() {
    for seed in 0..10 {
        let mut sim = ElectionSim::start(seed, 3);
        sim.settle();
        let quick = sim.network.faults;
        sim.network.faults.set_delay(ms(2000), ms(2010));
        sim.run(ms(20_000));
        sim.network.faults = quick;
        sim.run(ms(6000));
        let leader = sim.active_leader().expect("no leader after the congestion");
        sim.kill(leader);
        let took = sim.run_until(ms(1000), |sim| sim.active_leader().is_some());
        assert!(took.is_some(), "seed {seed}: {:?}", sim.timeout());
    }
}
