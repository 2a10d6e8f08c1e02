//! The bootstrap profile (`--founding`): crashes, partitions and heavy loss while the cluster bootstraps. The initial
//! members must never form two clusters. They must form a cluster if all of them are running and no state directory was
//! lost.

use std::time::Duration;

use haystack_core::broadcast::Limits;
use haystack_core::faults::FaultRates;
use haystack_kit::{Dice, Ppm};
use haystack_wire::link;

use super::faults::Fault;
use super::{Load, Losses, MILLIS, SECONDS, Scenario};

/// The faults of this profile, each with its maximum weight.
const FAULTS: [(Fault, u32); 16] = [
    (Fault::Crash, 16),
    (Fault::Stop, 3),
    (Fault::CrashAndWipe, 4),
    (Fault::CutOneWay, 6),
    (Fault::CutBothWays, 6),
    (Fault::Deafen, 3),
    (Fault::Mute, 3),
    (Fault::Isolate, 4),
    (Fault::Split, 6),
    (Fault::Bridge, 3),
    (Fault::Star, 2),
    (Fault::RandomCuts, 6),
    (Fault::Pause, 4),
    (Fault::Slow, 3),
    (Fault::SlowDisk, 4),
    (Fault::Replay, 2),
];

/// Applies the bootstrap profile to a scenario.
pub(crate) fn apply(seed: u64, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let mut dice = Dice::new(seed, "founding");
    let dice = &mut dice;
    scenario.bootstrap_in_storm = true;
    scenario.bootstrap_only = true;
    scenario.consensus_storm = false;
    scenario.shape.partitions = dice.range(1, 2) as u32;
    scenario.shape.joiners.truncate(1);
    // Keep wipes rare, because they disable the liveness check.
    let wipes = dice.chance(150_000);
    scenario.draw_weights(dice, &FAULTS, Dice::coin, enabled);
    scenario.faults[Fault::CrashAndWipe as usize] *= u32::from(wipes);
    // With `Losses::Any` the cluster may become unavailable, but a second cluster must still never form.
    scenario.losses = if dice.coin() && enabled("losses") { Losses::Any } else { Losses::Minority };
    scenario.storm = dice.range(2 * SECONDS, 6 * SECONDS);
    scenario.strikes = dice.magnitude(40 * MILLIS, 600 * MILLIS);
    scenario.lasts = dice.magnitude(100 * MILLIS, 3 * SECONDS);
    // Shorter than the default delay, so that the bootstrap happens during the fault phase.
    scenario.bootstrap_delay = Duration::from_millis(if dice.coin() { 300 } else { 0 });
    scenario.at_leader = 0;
    let loss = if dice.coin() { 400_000 } else { dice.magnitude(1_000, 400_000) as Ppm };
    scenario.network.loss = if enabled("loss") { f64::from(loss) / 1e6 } else { 0.0 };
    scenario.network.bursts = None;
    scenario.limits = Limits::default();
    scenario.links = link::Limits::default();
    scenario.buggify = FaultRates::default();
    scenario.load = Load {
        clients: 1,
        depth: (1, 1),
        keys: 2,
        mix: [1, 1, 0, 0, 0, 0],
        think: 200 * MILLIS,
        small: (8, 16),
        timeout: (SECONDS, SECONDS),
        ..Load::default()
    };
}
