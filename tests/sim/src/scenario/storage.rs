//! Adds durable storage and disk faults to any scenario.

use std::time::Duration;

use haystack_core::config::StorageLimits;
use haystack_kit::{Dice, Ppm};

use super::faults::Fault;
use super::{Losses, MICROS, MILLIS, SECONDS, Scenario};

/// The faults of durable daemons, with the greatest weight of each.
const FAULTS: [(Fault, u32); 9] = [
    (Fault::PowerCut, 16),
    (Fault::Blackout, 8),
    (Fault::AimedCut, 12),
    (Fault::Crash, 8),
    (Fault::Stop, 4),
    (Fault::SlowDisk, 6),
    (Fault::FailedSync, 6),
    (Fault::FullDisk, 4),
    (Fault::Rot, 8),
];

/// The storage of a run's daemons.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Storage {
    pub(crate) limits: StorageLimits,
    /// The probability that a memory-mode host switches to durable mode when it starts.
    pub(crate) conversion: Ppm,
    /// Whether the wall clock is set.
    pub(crate) has_clock: bool,
    /// The share of routine writes, acknowledgements and decisions at which the checker replays the disk.
    pub(crate) replays: Ppm,
}

/// Makes the daemons durable. Uses a separate random stream, so the rest of the scenario matches memory mode.
pub(crate) fn add_disks(seed: u64, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let dice = &mut Dice::new(seed, "disks");
    let has_large_values = scenario.load.large.0 > 0;
    let segment =
        if has_large_values { 512 << 10 } else { dice.pick(&[32 << 10, 64 << 10, 128 << 10]).unwrap_or(0) };
    let limits = StorageLimits {
        segment,
        batch: if has_large_values {
            128 << 10
        } else {
            dice.pick(&[4 << 10, 4 << 10, 16 << 10]).unwrap_or(0)
        },
        log_min: 4 * segment,
        queue: dice.magnitude(segment, 4 << 20),
        piece: dice.magnitude(256, 16 << 10) as usize,
        retention: dice.magnitude(1 << 10, 4 << 20),
        refresh: Duration::from_secs(dice.pick(&[5, 20, 86_400]).unwrap_or(0)),
    };
    let converts = dice.chance(150_000) && enabled("conversion");
    scenario.storage = Some(Storage {
        limits,
        conversion: if converts { 500_000 } else { 1_000_000 },
        has_clock: dice.coin(),
        replays: dice.pick(&[2_000, 2_000, 10_000, 50_000]).unwrap_or(0),
    });
    scenario.disk = (50 * MICROS, dice.magnitude(200 * MICROS, 8 * MILLIS));
    scenario.storm = scenario.storm.min(dice.range(10, 30) * SECONDS);
    if scenario.losses == Losses::All {
        scenario.losses = Losses::Majority;
    }
    scenario.strands_emptied =
        scenario.loses_majorities() && scenario.crowded_hosts != 0 && Dice::new(seed, "eviction").coin();
    for (fault, weight) in Fault::ALL.iter().zip(&mut scenario.faults) {
        if let Some((_, most)) = FAULTS.iter().find(|(kind, _)| kind == fault) {
            let drawn = if dice.chance(650_000) { dice.range(1, u64::from(*most)) as u32 } else { 0 };
            *weight = if enabled(fault.name()) { drawn } else { 0 };
        }
    }
}
