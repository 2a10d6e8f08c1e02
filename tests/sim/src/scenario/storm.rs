//! The consensus storm profile: rapid leader changes while logs differ. Independent random faults produce this only
//! once in thousands of seeds.

use std::time::Duration;

use haystack_core::faults::FaultRates;
use haystack_kit::{Dice, Ppm};

use super::faults::Fault;
use super::{Load, Losses, MICROS, MILLIS, SECONDS, Scenario};

/// The share of seeds that use this profile when no profile is requested.
const SHARE: Ppm = 200_000;

/// Faults that change leaders while logs differ, each with its maximum weight.
const DIVERGING: [(Fault, u32); 13] = [
    (Fault::Carousel, 24),
    (Fault::IsolatePeers, 12),
    (Fault::Depose, 12),
    (Fault::Ambush, 8),
    (Fault::StallSource, 8),
    (Fault::CutOneWay, 6),
    (Fault::CutBothWays, 6),
    (Fault::RandomCuts, 8),
    (Fault::Pause, 4),
    (Fault::SlowNews, 4),
    (Fault::Chain, 2),
    (Fault::Constrained, 4),
    (Fault::Clog, 4),
];

/// Faults that could make a deposed leader serve stale reads, each with its maximum weight.
const OUTLIVING: [(Fault, u32); 4] =
    [(Fault::Zombie, 12), (Fault::SlowNews, 4), (Fault::Depose, 2), (Fault::Pause, 2)];

/// Applies the profile if the seed selects it or `always` is set. Uses a separate random stream.
pub(crate) fn apply(seed: u64, always: bool, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let mut dice = Dice::new(seed, "consensus storm");
    let dice = &mut dice;
    if !dice.chance(SHARE) && !always {
        return;
    }
    scenario.consensus_storm = true;
    let make_zombie = dice.chance(250_000);
    let kinds: &[(Fault, u32)] = if make_zombie { &OUTLIVING } else { &DIVERGING };
    scenario.draw_weights(dice, kinds, |dice| dice.chance(750_000), enabled);
    scenario.losses = Losses::Minority;
    // In most seeds, let every node replicate every group, so that each fault affects all groups.
    if dice.chance(800_000) {
        let founders = dice.pick(&[3, 3, 3, 5, 5]).unwrap_or(3);
        scenario.shape.founders = founders;
        scenario.shape.degree = founders as u32;
        scenario.shape.joiners.clear();
        scenario.shape.partitions = dice.range(1, 2) as u32;
    }
    scenario.bootstrap_in_storm = false;
    scenario.strikes = dice.magnitude(100 * MILLIS, SECONDS);
    scenario.lasts = dice.magnitude(300 * MILLIS, 2 * SECONDS);
    scenario.at_leader = 900_000;
    scenario.network.link_delay =
        (Duration::from_micros(50), Duration::from_nanos(dice.magnitude(100 * MICROS, 2 * MILLIS)));
    scenario.network.jitter = Duration::from_nanos(dice.below(MILLIS));
    scenario.network.loss = scenario.network.loss.min(0.03);
    scenario.network.bursts = None;
    limits(dice, scenario);
    if enabled("buggify") {
        // At 90 % loss, a candidate is often superseded before its peers see its ballot.
        let lost = if dice.chance(150_000) { 900_000 } else { 400_000 };
        let mut rate = |most: u64| if dice.chance(700_000) { dice.magnitude(10_000, most) as Ppm } else { 0 };
        scenario.buggify = FaultRates {
            lose: rate(lost),
            repeat: rate(300_000),
            hold: rate(400_000),
            release: 200_000,
            ..scenario.buggify
        };
    }
    load(dice, make_zombie, &mut scenario.load);
}

/// Adds the profile's faults to those of a scenario that keeps its own nodes, network and load.
pub(super) fn add_faults(seed: u64, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let mut stormy = scenario.clone();
    apply(seed, true, &mut stormy, enabled);
    scenario.faults.iter_mut().zip(stormy.faults).for_each(|(own, added)| *own += added);
    scenario.strikes = stormy.strikes;
    scenario.at_leader = stormy.at_leader;
}

/// Sets tiny sync chunks, early compaction and short stall timeouts.
fn limits(dice: &mut Dice, scenario: &mut Scenario) {
    let limits = &mut scenario.limits;
    // A chunk carries either one entry or a few.
    let single = dice.coin();
    limits.chunk = if single { 1 } else { dice.magnitude(300, 2 << 10) };
    limits.window = dice.magnitude(1 << 10, 16 << 10);
    limits.gap = dice.magnitude(1 << 10, 16 << 10);
    limits.inflight = 256 << 10;
    // A short retained log forces lagging replicas to fetch snapshots; a long one produces long Syncs.
    (limits.tail_min, limits.tail_lagging) = if dice.coin() {
        (dice.magnitude(128, 1 << 10), dice.magnitude(256, 4 << 10))
    } else {
        (4 << 10, if single { 16 << 10 } else { 64 << 10 })
    };
    limits.tail_scale = 1;
    limits.tail_transfer = 1 << 20;
    limits.stage = 8 << 20;
    limits.stall = Duration::from_millis(dice.range(150, 500));
}

/// Sets many concurrent operations on few keys, so that an isolated leader accumulates undecided entries.
fn load(dice: &mut Dice, reads: bool, load: &mut Load) {
    load.clients = load.clients.max(3);
    load.keys = dice.range(1, 4) as usize;
    load.depth = (1, dice.range(2, 24));
    load.mix = if reads { [10, 6, 0, 0, 0, 0] } else { [dice.range(0, 4) as u32, 10, 1, 2, 0, 0] };
    let rate = dice.magnitude(80, 800);
    load.think = (load.clients as u64 * (load.depth.0 + load.depth.1)) * SECONDS / (2 * rate);
    load.small = (8, dice.magnitude(16, 200));
    load.large = (0, 0);
}
