//! EPFD1, strong completeness: who crashed is suspected, soon, and for ever.

use super::world::{What, detectors, ms, suspects};
use crate::membership::detector::DetectorTiming;

#[test]
fn who_crashed_is_suspected_by_everyone_for_ever() {
    for (loss, most) in [(0.0, 700), (0.01, 700), (0.05, 900), (0.1, 1_200), (0.2, 1_500), (0.3, 1_900)] {
        for seed in 0..5 {
            let mut world = detectors(seed, 5);
            world.network.faults.loss = loss;
            world.run(ms(60_000 + seed * 37));
            world.shared.told.clear();
            let crashed = world.now;
            world.crash(2);
            world.run(ms(most));
            assert!(
                (0..5).filter(|by| *by != 2).all(|by| suspects(&world, by, 2)),
                "{most} ms at {loss}, seed {seed}"
            );
            world.run(ms(600_000));
            assert!((0..5).filter(|by| *by != 2).all(|by| suspects(&world, by, 2)));
            let restored = world
                .shared
                .told
                .iter()
                .any(|told| told.about == 2 && told.what == What::Restore && told.at > crashed + ms(100));
            assert!(!restored, "nobody takes it back");
        }
    }
}

#[test]
fn a_detection_is_bounded_whatever_was_measured_before() {
    // Total loss for a while, twenty mistakes, the longest delays: the timeout has a bound all the same.
    let limit = DetectorTiming::default().floor_limit;
    for seed in 0..5 {
        let mut world = detectors(seed, 2);
        world.network.faults.loss = 0.9;
        world.run(ms(600_000));
        world.network.faults.loss = 0.0;
        world.run(ms(1_000));
        assert!(world.nodes[0].0.timeout(super::world::id(1)) <= limit);
        world.crash(1);
        world.run(limit + ms(100));
        assert!(suspects(&world, 0, 1));
    }
}

#[test]
fn silence_never_puts_off_its_own_detection() {
    let mut world = detectors(1, 2);
    world.network.faults.loss = 0.3;
    world.run(ms(60_000));
    let before = world.nodes[0].0.timeout(super::world::id(1));
    world.crash(1);
    world.run(ms(60_000));
    assert!(world.nodes[0].0.timeout(super::world::id(1)) <= before.max(ms(2_000)));
    let suspicion = world.shared.told.iter().rfind(|told| told.what == What::Suspect).unwrap();
    assert!(suspicion.at <= super::world::at(60_000) + before + ms(1));
}

#[test]
fn a_process_that_is_always_late_still_suspects() {
    let mut world = detectors(1, 2);
    world.run(ms(10_000));
    world.crash(1);
    for _ in 0..40 {
        world.pause(0, ms(170));
        world.run(ms(170));
    }
    assert!(suspects(&world, 0, 1), "its own time passes slower, but it passes");
}
