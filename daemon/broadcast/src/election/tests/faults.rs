//! Recovery from faults. If at least one replica can reach a quorum, a working leader must emerge within four election
//! timeouts and then remain leader.

use haystack_kit::scaled;
use haystack_wire::time::Duration;

use super::harness::{ElectionSim, Harness, ms};

/// Asserts that a working leader emerges within four election timeouts, and that takeovers stop within five.
fn assert_recovers(sim: &mut ElectionSim, name: &str) -> Duration {
    let timeout = sim.timeout();
    let took = sim.run_until(4 * timeout, |sim| sim.active_leader().is_some());
    let took = took.unwrap_or_else(|| panic!("{name}: no leader in time, takeovers {:?}", sim.shared.leads));
    sim.run(5 * timeout);
    let leader = sim.active_leader();
    assert!(leader.is_some(), "{name}: the leader was lost again");
    let count = sim.shared.leads.len();
    sim.run(ms(10_000));
    assert_eq!(sim.shared.leads.len(), count, "{name}: churn, {:?}", sim.shared.leads);
    assert_eq!(sim.active_leader(), leader, "{name}");
    took
}

/// A star topology: only the links to and from `hub` work.
fn star(hub: usize) -> impl Fn(usize, usize) -> bool {
    move |a, b| a == hub || b == hub
}

#[test]
fn a_dead_leader_is_replaced() {
    let mut worst = Duration::ZERO;
    for count in [2, 3, 5] {
        for seed in 0..scaled(60) {
            let mut sim = ElectionSim::start(seed, count);
            let leader = sim.settle();
            sim.kill(leader);
            if count == 2 {
                sim.run(ms(10_000));
                assert_eq!(sim.shared.leads.len(), 1, "a minority must not elect a leader");
                continue;
            }
            let took = assert_recovers(&mut sim, &format!("{count} replicas, seed {seed}"));
            worst = worst.max(took);
        }
    }
    assert!(worst < ms(600), "{worst:?}");
}

#[test]
fn successive_leader_crashes_fail_over_while_majority_remains() {
    for seed in 0..60 {
        let mut sim = ElectionSim::start(seed, 5);
        for _ in 0..2 {
            let leader = sim.settle();
            sim.kill(leader);
            let pause = ms(sim.shared.rng.below(400));
            sim.run(pause);
        }
        assert_recovers(&mut sim, &format!("seed {seed}"));
    }
}

#[test]
fn star_topology_keeps_a_working_leader() {
    for count in [3, 5] {
        for seed in 0..scaled(60) {
            let mut sim = ElectionSim::start(seed, count);
            let leader = sim.settle();
            let hub = (leader + 1) % count;
            sim.connect(star(hub));
            // With three replicas, the old leader and the hub are still a majority. With five, the hub must take over.
            assert_recovers(&mut sim, &format!("{count} replicas, seed {seed}"));
            if count == 5 {
                assert_eq!(sim.active_leader(), Some(hub), "seed {seed}");
            } else {
                assert_eq!(sim.shared.leads.len(), 1);
            }
        }
    }
}

#[test]
fn star_hub_wins_election_with_outdated_log() {
    for seed in 0..scaled(60) {
        let mut sim = ElectionSim::start(seed, 5);
        let leader = sim.settle();
        let hub = (leader + 1) % 5;
        // The hub misses entries while isolated. Then the network becomes a star around the hub, with the old leader
        // cut off.
        sim.connect(|a, b| a != hub && b != hub);
        sim.run(ms(2000));
        for (index, replica) in sim.nodes.iter_mut().enumerate() {
            if index != hub {
                replica.state.len += 1000;
                replica.state.decided += 1000;
            } else {
                replica.adoption = ms(50);
            }
        }
        sim.connect(move |a, b| star(hub)(a, b) && a != leader && b != leader);
        assert_recovers(&mut sim, &format!("seed {seed}"));
        assert_eq!(sim.active_leader(), Some(hub), "seed {seed}");
    }
}

#[test]
fn chain_topology_does_not_depose_working_leader() {
    for seed in 0..scaled(60) {
        // In the chain A - B - C, A leads. B is happy with A, so C must not take over.
        let mut sim = ElectionSim::start(seed, 3);
        let leader = sim.settle();
        let middle = (leader + 1) % 3;
        sim.connect(star(middle));
        sim.run(ms(60_000));
        assert_eq!(sim.shared.leads.len(), 1, "seed {seed}");
        assert_eq!(sim.active_leader(), Some(leader), "seed {seed}");
    }
}

#[test]
fn chain_topology_elects_one_leader_at_bootstrap() {
    for middle in 0..3 {
        for seed in 0..scaled(60) {
            let mut sim = ElectionSim::start(seed, 3);
            sim.connect(star(middle));
            assert_recovers(&mut sim, &format!("middle {middle}, seed {seed}"));
        }
    }
}

#[test]
fn five_replica_chain_elects_one_leader() {
    for seed in 0..scaled(60) {
        let mut sim = ElectionSim::start(seed, 5);
        let leader = sim.settle();
        // In the chain 0 - 1 - 2 - 3 - 4, only the three inner replicas are quorum-connected.
        sim.connect(|a, b| a.abs_diff(b) == 1);
        let took = assert_recovers(&mut sim, &format!("seed {seed}, leader {leader}"));
        assert!(took <= 4 * sim.timeout());
    }
}

#[test]
fn bridge_between_network_partitions_takes_over_only_if_no_other_replica_has_quorum() {
    for seed in 0..scaled(40) {
        // Three isolated pairs, each connected to one bridge replica. Only the bridge reaches a majority of the seven.
        let mut sim = ElectionSim::start(seed, 7);
        let leader = sim.settle();
        let bridge = (leader + 3) % 7;
        let side = |index: usize| ((index + 7 - bridge) % 7).div_ceil(2);
        sim.connect(move |a, b| a == bridge || b == bridge || side(a) == side(b));
        assert_recovers(&mut sim, &format!("seven, seed {seed}"));
        assert_eq!(sim.active_leader(), Some(bridge), "seed {seed}");
        // With two pairs and a bridge, every replica reaches three of five, so the leader stays.
        let mut sim = ElectionSim::start(seed, 5);
        let leader = sim.settle();
        let bridge = (leader + 1 + seed as usize % 4) % 5;
        let side = move |index: usize| ((index + 5 - bridge) % 5).div_ceil(2);
        sim.connect(move |a, b| a == bridge || b == bridge || side(a) == side(b));
        sim.run(ms(30_000));
        assert_eq!(sim.shared.leads.len(), 1, "five, seed {seed}");
    }
}

#[test]
fn leader_that_can_only_send_or_only_receive_is_replaced() {
    for outgoing in [true, false] {
        for count in [3, 5] {
            for seed in 0..scaled(60) {
                let mut sim = ElectionSim::start(seed, count);
                let leader = sim.settle();
                sim.connect(|from, to| if outgoing { from != leader } else { to != leader });
                let name = format!("{count} replicas, seed {seed}, outgoing {outgoing}");
                assert_recovers(&mut sim, &name);
                assert_ne!(sim.active_leader(), Some(leader), "{name}");
            }
        }
    }
}

#[test]
fn one_way_cut_of_follower_causes_no_takeover() {
    for outgoing in [true, false] {
        for seed in 0..scaled(40) {
            let mut sim = ElectionSim::start(seed, 3);
            let leader = sim.settle();
            let follower = (leader + 1) % 3;
            sim.connect(|from, to| if outgoing { from != follower } else { to != follower });
            sim.run(ms(20_000));
            sim.connect(|_, _| true);
            sim.run(ms(20_000));
            assert_eq!(sim.shared.leads.len(), 1, "seed {seed}, outgoing {outgoing}");
        }
    }
}

#[test]
fn an_isolated_replica_returns_without_deposing_the_leader() {
    for seed in 0..40 {
        let mut sim = ElectionSim::start(seed, 3);
        let leader = sim.settle();
        for turn in 0..5 {
            let away = (leader + 1 + turn % 2) % 3;
            sim.connect(|a, b| a != away && b != away);
            let gone = ms(50 + sim.shared.rng.below(3000));
            sim.run(gone);
            sim.connect(|_, _| true);
            sim.run(ms(2000));
        }
        assert_eq!(sim.shared.leads.len(), 1, "seed {seed}");
    }
}

#[test]
fn leader_raises_ballot_to_regain_replica_with_higher_promise() {
    for seed in 0..40 {
        let mut sim = ElectionSim::start(seed, 3);
        let leader = sim.settle();
        let stranded = (leader + 1) % 3;
        // The follower promised a failed candidate's higher ballot, so it rejects the leader's current one.
        let mut ballot = sim.nodes[leader].state.promised;
        ballot.n += 5;
        ballot.node = super::harness::node((leader + 2) % 3);
        sim.nodes[stranded].state.promised = ballot;
        sim.flush(stranded);
        sim.run(ms(1000));
        assert_eq!(sim.active_leader(), Some(leader), "seed {seed}");
        let (_, who, now) = *sim.shared.leads.last().unwrap();
        assert_eq!((sim.shared.leads.len(), who), (2, leader), "seed {seed}");
        assert!(sim.nodes.iter().all(|replica| replica.state.accepted_round == now), "seed {seed}");
        assert_eq!(sim.nodes[leader].election.stats().reballots, 1);
    }
}

#[test]
fn a_stuck_leader_is_replaced_and_stays_a_follower() {
    for seed in 0..40 {
        let mut sim = ElectionSim::start(seed, 3);
        let leader = sim.settle();
        sim.nodes[leader].state.progressing = false;
        sim.flush(leader);
        let took = sim.run_until(4 * sim.timeout(), |sim| sim.shared.leads.len() == 2);
        assert!(took.is_some(), "seed {seed}");
        sim.run(ms(10_000));
        assert_eq!(sim.shared.leads.len(), 2, "seed {seed}: {:?}", sim.shared.leads);
        assert!(sim.active_leader().is_some_and(|active| active != leader), "seed {seed}");
    }
}

#[test]
fn a_leader_paused_for_long_returns_as_a_follower() {
    for seed in 0..40 {
        let mut sim = ElectionSim::start(seed, 3);
        let leader = sim.settle();
        let pause = ms(2000 + sim.shared.rng.below(5000));
        sim.stall(leader, pause);
        assert_recovers(&mut sim, &format!("seed {seed}"));
        sim.run(pause);
        assert!(sim.active_leader().is_some_and(|active| active != leader), "seed {seed}");
        assert!(sim.shared.leads[1..].iter().all(|(_, who, _)| *who != leader), "seed {seed}");
        assert_eq!(sim.nodes[leader].state.leading, None);
    }
}

#[test]
fn leader_without_quorum_steps_down_until_network_heals() {
    for count in [2, 3, 5] {
        for seed in 0..20 {
            let mut sim = ElectionSim::start(seed, count);
            let leader = sim.settle();
            sim.connect(|_, _| false);
            sim.run(ms(5000));
            assert_eq!(sim.nodes[leader].state.leading, None);
            assert!(sim.nodes.iter().all(|replica| replica.election.leader().is_none()));
            assert_eq!(sim.shared.leads.len(), 1, "nobody leads without a quorum");
            sim.connect(|_, _| true);
            assert_recovers(&mut sim, &format!("{count} replicas, seed {seed}"));
        }
    }
}

#[test]
fn leadership_transfer_completes_within_two_round_trips() {
    for count in [2, 3, 5] {
        for seed in 0..scaled(40) {
            let mut sim = ElectionSim::start(seed, count);
            let leader = sim.settle();
            let to = (leader + 1) % count;
            sim.nodes[leader].state.may_lead = false;
            let now = sim.now;
            let replica = &mut sim.nodes[leader];
            replica.election.hand_over(now, &replica.state, super::harness::node(to));
            sim.flush(leader);
            let took = sim.run_until(ms(100), |sim| sim.active_leader() == Some(to)).expect("no hand-over");
            // HandOver, Prepare, Promise, Sync: two round trips of at most 1 ms.
            assert!(took <= ms(2), "{count} replicas, seed {seed}: {took:?}");
            sim.run(ms(10_000));
            assert_eq!(sim.shared.leads.len(), 2, "{count} replicas, seed {seed}");
        }
    }
}

#[test]
fn failover_works_on_high_latency_links() {
    for seed in 0..60 {
        let count = [3, 5][seed as usize % 2];
        let mut sim = ElectionSim::start(seed, count);
        sim.network.faults.set_delay(ms(30), ms(40));
        sim.network.faults.loss = 0.02;
        sim.nodes.iter_mut().for_each(|replica| replica.election.set_rtt(ms(80)));
        sim.run(ms(5000));
        let cuts: Vec<bool> = (0..count * count).map(|_| sim.shared.rng.chance(0.25)).collect();
        sim.connect(|a, b| !cuts[a * count + b]);
        if (0..count).any(|index| sim.quorum_connected(index)) {
            assert_recovers(&mut sim, &format!("seed {seed}"));
        }
    }
}

/// Applies random one-way cuts. If any replica is quorum-connected, a stable leader must emerge.
fn random_cuts(count: usize, seed: u64, density: f64) {
    let mut sim = ElectionSim::start(seed, count);
    sim.settle();
    let mut up = vec![vec![true; count]; count];
    loop {
        for row in &mut up {
            row.iter_mut().for_each(|up| *up = !sim.shared.rng.chance(density));
        }
        let matrix = up.clone();
        sim.connect(move |a, b| matrix[a][b]);
        if (0..count).any(|index| sim.quorum_connected(index)) {
            break;
        }
    }
    assert_recovers(&mut sim, &format!("{count} replicas, seed {seed}, density {density}, {up:?}"));
    sim.connect(|_, _| true);
    assert_recovers(&mut sim, &format!("{count} replicas, seed {seed}, density {density}, healed"));
}

#[test]
fn leader_emerges_under_random_cuts_if_any_replica_reaches_quorum() {
    for count in [3, 4, 5, 7] {
        for seed in 0..scaled(40) {
            for density in [0.1, 0.25, 0.4] {
                random_cuts(count, seed, density);
            }
        }
    }
}

#[test]
fn leader_emerges_after_random_cuts_stalls_and_crashes_end() {
    for seed in 0..scaled(80) {
        let count = [3, 5][seed as usize % 2];
        let mut sim = ElectionSim::start(seed, count);
        sim.network.faults.loss = 0.05;
        sim.network.faults.duplication = 0.05;
        for _ in 0..30 {
            let cuts: Vec<bool> = (0..count * count).map(|_| sim.shared.rng.chance(0.3)).collect();
            sim.connect(|a, b| !cuts[a * count + b]);
            let who = sim.shared.rng.below(count as u64) as usize;
            let long = ms(sim.shared.rng.below(400));
            sim.stall(who, long);
            let pause = ms(sim.shared.rng.below(1500));
            sim.run(pause);
        }
        if seed % 3 == 0 {
            let victim = sim.shared.rng.below(count as u64) as usize;
            sim.kill(victim);
        }
        sim.connect(|_, _| true);
        sim.network.faults.loss = 0.0;
        assert_recovers(&mut sim, &format!("seed {seed}"));
    }
}

#[test]
fn failover_is_fast_again_after_a_period_of_high_latency() {
    for seed in 0..20 {
        let mut sim = ElectionSim::start(seed, 3);
        sim.settle();
        let quick = sim.network.faults;
        // Delays typical of overloaded hosts.
        sim.network.faults.set_delay(ms(500), ms(2_000));
        sim.run(ms(60_000));
        sim.network.faults = quick;
        sim.run(ms(30_000));
        let leader = sim.settle();
        sim.kill(leader);
        let took = sim.run_until(ms(60_000), |sim| sim.active_leader().is_some());
        assert!(took.is_some_and(|took| took < ms(2_000)), "seed {seed}: a new leader after {took:?}");
    }
}
