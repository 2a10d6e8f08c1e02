//! EPFD1, strong completeness: a crashed process is soon suspected permanently.

use haystack_kit::scaled;

use super::harness::{Kind, detectors, ms, suspects};
use crate::detector::DetectorTiming;

#[test]
fn crashed_node_is_permanently_suspected_by_all_peers() {
    for (loss, most) in [(0.0, 700), (0.01, 700), (0.05, 900), (0.1, 1_200), (0.2, 1_500), (0.3, 1_900)] {
        for seed in 0..scaled(5) {
            let mut sim = detectors(seed, 5);
            sim.network.faults.loss = loss;
            sim.run(ms(60_000 + seed * 37));
            sim.shared.reports.clear();
            let crashed = sim.now;
            sim.crash(2);
            sim.run(ms(most));
            assert!(
                (0..5).filter(|by| *by != 2).all(|by| suspects(&sim, by, 2)),
                "{most} ms at {loss}, seed {seed}"
            );
            sim.run(ms(600_000));
            assert!((0..5).filter(|by| *by != 2).all(|by| suspects(&sim, by, 2)));
            let restored = sim.shared.reports.iter().any(|report| {
                report.about == 2 && report.kind == Kind::Restore && report.at > crashed + ms(100)
            });
            assert!(!restored, "the suspicion must not be withdrawn");
        }
    }
}

#[test]
fn crash_is_detected_within_the_timeout_limit_after_extreme_packet_loss() {
    // Ten minutes of 90 % loss drive up both the loss estimate and the minimum timeout. The timeout must stay within
    // its limit.
    let limit = DetectorTiming::default().floor_limit;
    for seed in 0..5 {
        let mut sim = detectors(seed, 2);
        sim.network.faults.loss = 0.9;
        sim.run(ms(600_000));
        sim.network.faults.loss = 0.0;
        sim.run(ms(1_000));
        assert!(sim.nodes[0].0.timeout(super::harness::id(1)) <= limit);
        sim.crash(1);
        sim.run(limit + ms(100));
        assert!(suspects(&sim, 0, 1));
    }
}

#[test]
fn peer_silence_does_not_extend_its_timeout() {
    let mut sim = detectors(1, 2);
    sim.network.faults.loss = 0.3;
    sim.run(ms(60_000));
    let before = sim.nodes[0].0.timeout(super::harness::id(1));
    sim.crash(1);
    sim.run(ms(60_000));
    assert!(sim.nodes[0].0.timeout(super::harness::id(1)) <= before.max(ms(2_000)));
    let suspicion = sim.shared.reports.iter().rfind(|report| report.kind == Kind::Suspect).unwrap();
    assert!(suspicion.at <= super::harness::at(60_000) + before + ms(1));
}

#[test]
fn repeatedly_stalled_detector_still_suspects_crashed_peer() {
    let mut sim = detectors(1, 2);
    sim.run(ms(10_000));
    sim.crash(1);
    for _ in 0..40 {
        sim.pause(0, ms(170));
        sim.run(ms(170));
    }
    assert!(suspects(&sim, 0, 1), "waking time must advance despite stalls");
}
