//! Crashes are detected in time, and live members are not declared dead.

use core::time::Duration;

use haystack_kit::scaled;
use haystack_wire::message::membership::MemberState;

use super::super::Timing;
use super::harness::{Harness, SECOND, SwimSim, addr, seconds};

/// Worst-case time until all survivors detect a crash: a probe round, the probe, the longest suspicion and
/// dissemination.
fn bound(nodes: usize) -> Duration {
    let timing = Timing::default();
    let round = if nodes <= 8 { seconds(nodes as u64) } else { 4 * SECOND };
    round + 2 * SECOND + timing.suspicion_for(nodes, 0) + 2 * SECOND
}

#[test]
fn all_members_detect_crash_within_worst_case_bound() {
    for nodes in [2, 3, 5, 32] {
        for seed in 0..4 {
            let mut sim = SwimSim::formed(seed, nodes);
            sim.crash(nodes - 1);
            let took = sim.until(seconds(120), |sim| sim.declared_dead(nodes - 1));
            let took = took.expect("the crash was not detected");
            println!("{nodes} nodes: a crash is known everywhere after {took:?}");
            assert!(took <= bound(nodes), "{nodes} nodes took {took:?}");
            let dead = sim.id(nodes - 1);
            assert!(sim.deaths().iter().all(|(_, who)| *who == dead));
        }
    }
}

#[test]
fn confirmations_from_several_members_speed_up_crash_detection() {
    let mut sim = SwimSim::formed(1, 5);
    sim.crash(4);
    let took = sim.until(seconds(120), |sim| sim.declared_dead(4)).unwrap();
    assert!(took < seconds(14), "{took:?}");
}

#[test]
fn address_lookup_matches_live_and_dead_members() {
    let mut sim = SwimSim::formed(3, 5);
    let known = |sim: &SwimSim| {
        let swim = &sim.nodes[0].swim;
        let at = |node: &super::harness::Node| swim.is_member_at(node.addr);
        sim.nodes.iter().all(at) && !swim.is_member_at(addr(77))
    };
    assert!(known(&sim));
    sim.crash(4);
    sim.until(seconds(120), |sim| sim.declared_dead(4)).unwrap();
    assert!(known(&sim));
}

#[test]
fn all_survivors_declare_a_crashed_node_dead_despite_packet_loss() {
    for loss in [0.1, 0.3] {
        for seed in 0..20 {
            let mut sim = lossy(seed, loss, 5);
            sim.network.faults.duplication = 0.05;
            sim.run(seconds(60));
            sim.crash(4);
            let took = sim.until(2 * bound(5), |sim| sim.declared_dead(4));
            assert!(took.is_some(), "loss {loss}, seed {seed}: the crash was not detected in time");
        }
    }
}

/// With three nodes, a suspicion lasts 24 s unless each survivor receives the other's accusation as a confirmation.
#[test]
fn survivors_confirm_each_others_suspicion_under_loss() {
    for seed in 0..scaled(300) {
        let mut sim = lossy(seed, 0.3, 3);
        sim.run(seconds(20));
        sim.crash(2);
        let took = sim.until(seconds(60), |sim| sim.declared_dead(2)).expect("nobody sees the crash");
        assert!(took < seconds(16), "{seed}: the survivors did not hear each other's accusations, {took:?}");
    }
}

fn lossy(seed: u64, loss: f64, nodes: usize) -> SwimSim {
    let mut sim = SwimSim::formed(seed, nodes);
    sim.shared.check_codec = false;
    sim.network.faults.loss = loss;
    sim.network.faults.duplication = 0.02;
    sim.network.faults.set_delay(Duration::from_millis(1), Duration::from_millis(40));
    sim
}

#[test]
#[ignore = "tests/run full-size"]
fn packet_loss_causes_no_false_deaths() {
    for seed in 0..2 {
        let mut sim = lossy(seed, 0.3, 5);
        sim.run(seconds(2 * 3600));
        assert_eq!(sim.deaths(), []);
        assert!((0..5).any(|node| sim.counter(node, "refuted") > 0), "no suspicion was refuted");
    }
}

#[test]
#[ignore = "tests/run models"]
fn days_of_packet_loss_cause_no_false_deaths() {
    for (seed, nodes) in [(1, 5), (2, 5), (3, 5), (4, 3), (5, 2), (6, 9)] {
        let mut sim = lossy(seed, 0.3, nodes);
        sim.run(seconds(24 * 3600));
        let refuted: u64 = (0..nodes).map(|node| sim.counter(node, "refuted")).sum();
        println!("{nodes} nodes: {refuted} refuted, deaths {:?}", sim.deaths());
        assert_eq!(sim.deaths(), []);
    }
}

#[test]
fn live_suspect_refutes_and_all_members_see_it_alive() {
    let mut sim = SwimSim::formed(3, 5);
    sim.network.isolated.insert(4);
    sim.run(seconds(4));
    assert!((0..4).any(|node| sim.counter(node, "suspected") > 0));
    sim.network.heal();
    assert!(sim.until(seconds(10), SwimSim::complete).is_some());
    sim.run(seconds(60));
    assert!(sim.complete());
    assert_eq!(sim.deaths(), []);
    assert!(sim.nodes[4].swim.me().incarnation > 0);
    // Indirect probes bypass a one-way cut between two nodes.
    sim.network.cut(4, 0);
    sim.run(seconds(600));
    assert_eq!(sim.deaths(), []);
}

#[test]
fn death_reports_from_a_node_that_receives_no_packets_are_ignored() {
    for seed in 0..4 {
        let mut sim = SwimSim::formed(10 + seed, 5);
        let deaf = sim.id(4);
        sim.network.connect(5, |_, to| to != 4);
        sim.run(seconds(600));
        assert!((0..4).all(|node| sim.sees(node, 4) == Some(MemberState::Dead)));
        assert!(sim.deaths().iter().all(|(by, dead)| *by == 4 || *dead == deaf));
        assert!((0..4).any(|node| sim.counter(node, "drop_accuser") > 0));
        sim.network.heal();
        assert!(sim.until(seconds(40), SwimSim::complete).is_some());
    }
}

#[test]
fn node_that_cannot_send_is_declared_dead_and_rejoins_when_the_network_heals() {
    let mut sim = SwimSim::formed(15, 5);
    sim.network.connect(5, |from, _| from != 4);
    assert!(
        sim.until(seconds(40), |sim| (0..4).all(|node| sim.sees(node, 4) == Some(MemberState::Dead)))
            .is_some()
    );
    sim.run(seconds(600));
    sim.network.heal();
    assert!(sim.until(seconds(40), SwimSim::complete).is_some());
}

#[test]
fn paused_node_declares_no_deaths_and_rejoins() {
    let mut sim = SwimSim::formed(4, 5);
    for pause in [3, 20, 90] {
        sim.reset();
        sim.pause(4, seconds(pause));
        sim.run(seconds(pause));
        assert!(sim.until(seconds(40), SwimSim::complete).is_some(), "after {pause} s");
        assert!(sim.deaths().iter().all(|(by, _)| *by != 4), "after {pause} s");
    }
}
