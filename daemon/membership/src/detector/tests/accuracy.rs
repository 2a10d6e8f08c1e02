//! EPFD2, eventual strong accuracy: false suspicions are rare and eventually stop.

use haystack_kit::scaled;
use haystack_wire::time::Duration;

use super::harness::{DetectorSim, Kind, at, detectors, id, ms, suspects};

fn suspicions(sim: &DetectorSim, about: usize) -> usize {
    sim.shared.reports.iter().filter(|report| report.kind == Kind::Suspect && report.about == about).count()
}

#[test]
fn live_peer_is_not_suspected_under_random_loss() {
    // At full size, each loss rate runs for 27 link-hours after a one-minute warm-up. One false suspicion per link-year
    // is expected.
    for loss in [0.0, 0.01, 0.05, 0.1, 0.2, 0.3] {
        let mut sim = detectors(7, 10);
        sim.network.faults.loss = loss;
        sim.run(ms(60_000));
        sim.shared.reports.clear();
        sim.run(ms(scaled(1_080_000)));
        assert_eq!(sim.shared.reports, [], "at {loss}");
    }
}

#[test]
fn heavy_initial_loss_causes_few_false_suspicions() {
    let mut mistakes = 0;
    for seed in 0..20 {
        let mut sim = detectors(seed, 5);
        sim.network.faults.loss = 0.3;
        sim.run(ms(60_000));
        mistakes += sim.shared.reports.iter().filter(|report| report.kind == Kind::Suspect).count();
    }
    assert!(mistakes <= 4, "{mistakes} on 400 links");
}

#[test]
fn timeout_rises_and_falls_with_loss_rate() {
    let mut sim = detectors(3, 2);
    let mut last = ms(0);
    for (loss, low, high) in
        [(0.0, 500, 500), (0.05, 600, 900), (0.1, 800, 1_100), (0.2, 1_100, 1_400), (0.3, 1_400, 1_900)]
    {
        sim.network.faults.loss = loss;
        sim.run(ms(120_000));
        let timeout = sim.nodes[0].0.timeout(id(1));
        assert!((ms(low)..=ms(high)).contains(&timeout), "{timeout:?} at {loss}");
        assert!(timeout > last);
        assert!((f64::from(sim.nodes[0].0.loss_ppm(id(1))) / 1e6 - loss).abs() < 0.06);
        last = timeout;
    }
    let floor = ms(500) + ms(200) * suspicions(&sim, 1) as u32;
    sim.network.faults.loss = 0.0;
    sim.run(ms(120_000));
    assert_eq!(sim.nodes[0].0.timeout(id(1)), floor, "the timeout returns to the peer's minimum");
}

#[test]
fn false_suspicions_stop_and_minimum_timeout_never_falls() {
    // One direction repeatedly goes silent for 3 s.
    let mut sim = detectors(1, 2);
    sim.run(ms(5_000));
    let mut floor = Duration::ZERO;
    let mut quiet = 0;
    for turn in 0..40 {
        let before = suspicions(&sim, 1);
        sim.network.cut(1, 0);
        sim.run(ms(3_000));
        sim.network.heal();
        sim.run(ms(60_000));
        let timeout = sim.nodes[0].0.timeout(id(1));
        assert!(timeout >= floor, "turn {turn}");
        floor = timeout;
        quiet = if suspicions(&sim, 1) == before { quiet + 1 } else { 0 };
    }
    assert!(suspicions(&sim, 1) <= 13, "3 s are reached in 13 steps of 200 ms from 500 ms");
    assert!(quiet > 20, "false suspicions must stop: {quiet}");
    assert_eq!(suspicions(&sim, 0), 0, "the other direction was never silent");
    assert!(floor <= ms(3_200));
}

#[test]
fn minimum_timeout_is_capped_and_survives_peer_removal() {
    let mut sim = detectors(1, 2);
    sim.run(ms(5_000));
    for silence in (0..60).map(|turn| (600 + 200 * turn).min(9_900)) {
        sim.network.cut(1, 0);
        sim.run(ms(silence));
        sim.network.heal();
        sim.run(ms(2_000));
    }
    let raised = sim.nodes[0].0.timeout(id(1));
    assert!(raised > ms(9_000) && raised <= ms(10_000), "{raised:?}");
    let now = sim.now;
    sim.nodes[0].0.set_peers(now, std::iter::empty());
    assert_eq!(sim.nodes[0].0.poll_timeout(), None);
    sim.nodes[0].0.set_peers(now + ms(1), std::iter::once(id(1)));
    assert_eq!(sim.nodes[0].0.timeout(id(1)), raised);
}

#[test]
fn outage_over_ten_seconds_does_not_raise_minimum_timeout() {
    let mut sim = detectors(1, 3);
    sim.run(ms(5_000));
    sim.network.isolated.insert(0);
    sim.run(ms(11_000));
    assert!(suspects(&sim, 0, 1) && suspects(&sim, 1, 0) && suspects(&sim, 0, 2));
    assert!(!suspects(&sim, 1, 2));
    sim.network.heal();
    sim.run(ms(150));
    for (by, about) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        assert!(!suspects(&sim, by, about), "restored by the next heartbeat");
        assert_eq!(sim.nodes[by].0.timeout(id(about)), ms(500));
        assert_eq!(sim.nodes[by].0.loss_ppm(id(about)), 0, "an outage does not count as loss");
    }
    assert_eq!(sim.nodes[0].0.stats().cuts, 2);
    assert_eq!(sim.nodes[0].0.stats().mistakes, 0);
}

#[test]
fn heartbeats_missed_during_suspicion_do_not_count_as_loss() {
    let mut sim = detectors(1, 2);
    sim.run(ms(5_000));
    sim.network.cut(1, 0);
    sim.run(ms(4_000));
    sim.network.heal();
    sim.run(ms(2_000));
    assert_eq!(suspicions(&sim, 1), 1);
    assert_eq!(sim.nodes[0].0.loss_ppm(id(1)), 0);
    assert_eq!(sim.nodes[0].0.stats().gaps_excused, 1);
}

#[test]
fn local_pause_causes_no_suspicion() {
    for pause in [60, 400, 700, 2_000, 9_000, 45_000] {
        let mut sim = detectors(pause, 3);
        sim.network.faults.loss = 0.05;
        sim.run(ms(60_000));
        sim.shared.reports.clear();
        sim.pause(0, ms(pause));
        sim.run(ms(pause + 10_000));
        let blamed: Vec<_> = sim.shared.reports.iter().filter(|report| report.by == 0).collect();
        assert!(blamed.is_empty(), "after {pause} ms: {blamed:?}");
        assert!(
            pause < 900 || sim.shared.reports.iter().any(|report| report.about == 0),
            "others saw the pause"
        );
    }
}

#[test]
fn paused_node_that_misses_all_packets_suspects_no_peer() {
    let mut sim = detectors(1, 3);
    sim.run(ms(60_000));
    sim.pause(0, ms(2_000));
    sim.network.connect(3, |_, to| to != 0);
    sim.run(ms(1_990));
    sim.network.heal();
    sim.run(ms(30_000));
    assert_eq!(sim.shared.reports.iter().filter(|report| report.by == 0).count(), 0);
    assert_eq!(sim.nodes[0].0.loss_ppm(id(1)), 0, "socket buffer overflow does not count as path loss");
}

#[test]
fn a_one_way_cut_is_seen_from_both_ends() {
    for loss in [0.0, 0.3] {
        let mut sim = detectors(5, 3);
        sim.network.faults.loss = loss;
        sim.run(ms(60_000));
        sim.shared.reports.clear();
        let cut = sim.now;
        sim.network.cut(0, 1);
        sim.run(ms(5_000));
        let deaf: Vec<_> =
            sim.shared.reports.iter().filter(|report| matches!(report.kind, Kind::Deaf(_))).collect();
        assert_eq!(deaf.len(), 1, "{deaf:?}");
        assert_eq!((deaf[0].by, deaf[0].about, deaf[0].kind), (0, 1, Kind::Deaf(true)));
        assert!(deaf[0].at <= cut + ms(3_000), "the sender detects the cut");
        assert!(suspects(&sim, 1, 0) && !suspects(&sim, 0, 1), "only the receiver suspects its peer");
        assert_eq!(sim.shared.reports.iter().filter(|report| report.kind == Kind::Suspect).count(), 1);
        sim.shared.reports.clear();
        sim.network.heal();
        sim.run(ms(2_000));
        let told: Vec<_> =
            sim.shared.reports.iter().map(|report| (report.by, report.about, report.kind)).collect();
        assert_eq!(told, [(1, 0, Kind::Restore), (0, 1, Kind::Deaf(false))]);
    }
}

#[test]
fn startup_healed_cut_and_pause_are_not_reported_as_one_way_cuts() {
    let mut sim = detectors(5, 3);
    sim.network.faults.set_delay(ms(1), ms(150));
    sim.network.faults.loss = 0.2;
    sim.run(ms(30_000));
    sim.network.isolated.insert(0);
    sim.run(ms(70_000));
    sim.network.heal();
    sim.run(ms(30_000));
    sim.pause(0, ms(8_000));
    sim.run(ms(30_000));
    assert!(
        !sim.shared.reports.iter().any(|report| matches!(report.kind, Kind::Deaf(_))),
        "{:?}",
        sim.shared.reports
    );
    assert!(sim.now > at(0));
}
