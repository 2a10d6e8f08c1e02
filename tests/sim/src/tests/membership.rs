//! Checks the detection times, false positives and traffic of the failure detector and SWIM in short simulations.

use crate::membership::{Condition, Outcome, Plan, gossip, watch};

fn plan(nodes: usize, network: Condition, crashes: bool, minutes: f64) -> Plan {
    Plan { seed: 1, nodes, network, crashes, seconds: minutes * 60.0 }
}

fn p95(samples: &crate::membership::Samples) -> f64 {
    assert!(samples.len() > 10, "{} samples are too few", samples.len());
    samples.percentile(95).expect("there are some")
}

#[test]
#[ignore = "tests/run simulations"]
fn failure_detector_suspects_a_crashed_node_in_time() {
    for nodes in [3, 5] {
        for (percent, most) in [(0, 0.7), (1, 0.7), (5, 0.9), (10, 1.1), (20, 1.5), (30, 1.8)] {
            let seen = watch(&plan(nodes, Condition::Loss(percent * 10_000), true, 60.0));
            assert!(
                p95(&seen.suspected) <= most,
                "{nodes} nodes, {percent} %: {:?}",
                seen.suspected.percentile(95)
            );
            assert_eq!(seen.missed, 0);
        }
    }
    let ring = watch(&plan(32, Condition::Loss(300_000), true, 12.0));
    assert!(p95(&ring.suspected) <= 1.8 && ring.missed == 0);
}

#[test]
#[ignore = "tests/run simulations"]
fn failure_detector_has_no_false_suspicions_under_random_loss_or_one_way_cuts() {
    let networks = [0, 10_000, 50_000, 100_000, 200_000, 300_000].map(Condition::Loss);
    for network in networks.into_iter().chain([Condition::OneWayCuts]) {
        let calm = watch(&plan(5, network, false, 120.0));
        assert_eq!((calm.false_suspicions, calm.false_one_way), (0, 0), "{network:?}");
        if network == Condition::OneWayCuts {
            assert!(p95(&calm.one_way) < 2.5, "{:?}", calm.one_way.percentile(95));
        }
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn false_suspicions_from_bursts_and_pauses_subside() {
    for (network, late) in [(Condition::Bursts, 20), (Condition::Pauses, 4)] {
        let calm = watch(&plan(5, network, false, 240.0));
        // Each of the 20 links needs at most nine timeout increases of 200 ms to tolerate a pause.
        assert!((20..=9 * 20).contains(&calm.false_suspicions), "{network:?}: {}", calm.false_suspicions);
        assert!(calm.late_suspicions <= late, "{network:?}: {} in the last hour", calm.late_suspicions);
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn swim_detects_a_crash_faster_than_memberlist() {
    // For comparison, the median time to first detection of memberlist 0.5 with 5 nodes is 5.0 s without loss and 6.0 s
    // at 30 % loss.
    for (nodes, percent, suspected, dead) in [(5, 0, 2.5, 9.0), (5, 30, 2.5, 15.0), (32, 0, 2.5, 12.0)] {
        let seen = gossip(&plan(nodes, Condition::Loss(percent * 10_000), true, 60.0));
        assert!(seen.first.percentile(50) <= Some(suspected), "{:?}", seen.first.percentile(50));
        assert!(p95(&seen.dead) <= dead, "{nodes} nodes, {percent} %: {:?}", seen.dead.percentile(95));
        assert_eq!((seen.missed, seen.conflicts), (0, 0));
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn swim_declares_no_live_node_dead_under_loss_one_way_cuts_or_pauses() {
    let networks = [
        Condition::Loss(0),
        Condition::Loss(300_000),
        Condition::Bursts,
        Condition::OneWayCuts,
        Condition::Pauses,
    ];
    for network in networks {
        for (nodes, minutes) in [(3, 120.0), (5, 240.0), (32, 10.0)] {
            let calm = gossip(&plan(nodes, network, false, minutes));
            assert_eq!(calm.deaths, [], "{nodes} nodes, {network:?}");
            assert_eq!((calm.false_deaths, calm.conflicts), (0, 0));
        }
    }
}

/// These seeds are regression cases. In each, either a join request is lost, or the joining node receives a false death
/// report from a node that had no peer for indirect probes.
#[test]
#[ignore = "tests/run simulations"]
fn no_live_node_is_declared_dead_while_others_crash_and_restart() {
    let loss = Condition::Loss(300_000);
    let cuts = Condition::OneWayCuts;
    for (nodes, network, seeds) in
        [(3, loss, [3, 5, 11].as_slice()), (5, loss, &[19, 39]), (3, cuts, &[3, 7, 26])]
    {
        for seed in seeds {
            let outcome = gossip(&Plan { seed: *seed, ..plan(nodes, network, true, 240.0) });
            assert_eq!(outcome.deaths, [], "{nodes} nodes, {network:?}, seed {seed}");
            assert_eq!((outcome.missed, outcome.conflicts), (0, 0));
        }
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn traffic_per_node_does_not_grow_with_the_cluster() {
    let rest = |nodes| gossip(&plan(nodes, Condition::Loss(0), false, 1.0));
    let small = rest(32);
    let rates = |outcome: &Outcome| {
        (outcome.per_node_second(outcome.messages), outcome.per_node_second(outcome.bytes))
    };
    let (messages, bytes) = rates(&small);
    assert!(messages < 5.0 && bytes < 1_000.0, "{messages} messages, {bytes} bytes");
    for nodes in [64, 128, 256] {
        let large = rest(nodes);
        let (more, heavier) = rates(&large);
        assert!(
            more <= 1.1 * messages && heavier <= 1.1 * bytes,
            "{nodes} nodes: {more} messages, {heavier} bytes"
        );
        assert!(large.busiest as f64 <= 1.5 * more * large.seconds, "one node sends far more than the mean");
        assert!(large.converged < 90.0, "{nodes} nodes know each other after {} s", large.converged);
    }
    let beats = |nodes| watch(&plan(nodes, Condition::Loss(0), false, 0.2));
    for nodes in [17, 64, 128] {
        let sent = beats(nodes);
        assert!((sent.per_node_second(sent.messages) - 160.0).abs() < 2.0);
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn same_seed_gives_the_same_measurements() {
    let told = |outcome: Outcome| format!("{outcome:?}");
    let run = |seed| {
        let plan = Plan { seed, ..plan(5, Condition::Loss(300_000), true, 30.0) };
        (told(gossip(&plan)), told(watch(&plan)))
    };
    let once = run(3);
    let again = run(3);
    let other = run(4);
    assert!(once == again && once.0 != other.0 && once.1 != other.1);
}
