//! The churn profile: nodes join, leave and restart, administrators send requests, and faults interrupt
//! reconfigurations.

use std::time::Duration;

use haystack_kit::{Bursts, Dice, Ppm};

use super::admins::{AdminAction, Habits};
use super::faults::Fault;
use super::shape::{Joiner, Provisioning};
use super::{Losses, MILLIS, SECONDS, Scenario, buggify};

/// The share of seeds that use this profile when no profile is requested.
const SHARE: Ppm = 200_000;
const DAEMONS_MAX: usize = 9;

/// The faults of this profile, each with its maximum weight.
const FAULTS: [(Fault, u32); 23] = [
    (Fault::Turnover, 12),
    (Fault::Meddle, 12),
    (Fault::CrashLearner, 6),
    (Fault::CrashCoordinator, 3),
    (Fault::CrashLeader, 3),
    (Fault::ClockJump, 2),
    (Fault::Crash, 8),
    (Fault::Stop, 6),
    (Fault::Pause, 5),
    (Fault::IsolatePeers, 5),
    (Fault::Isolate, 3),
    (Fault::CutOneWay, 4),
    (Fault::CutBothWays, 4),
    (Fault::Split, 3),
    (Fault::Bridge, 2),
    (Fault::RandomCuts, 3),
    (Fault::Depose, 3),
    (Fault::Ambush, 3),
    (Fault::SlowNews, 3),
    (Fault::Slow, 3),
    (Fault::SlowHost, 2),
    (Fault::CrashClient, 2),
    (Fault::CrashAndWipe, 2),
];

/// Applies the profile if the seed selects it or `always` is set. Uses a separate random stream.
pub(crate) fn apply(seed: u64, always: bool, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let mut dice = Dice::new(seed, "churn");
    let dice = &mut dice;
    if (!dice.chance(SHARE) && !always) || scenario.consensus_storm {
        return;
    }
    scenario.churn = true;
    scenario.draw_weights(dice, &FAULTS, |dice| dice.chance(600_000), enabled);
    scenario.losses = Losses::Minority;
    scenario.bootstrap_in_storm = false;
    scenario.storm = dice.range(8, 40) * SECONDS;
    scenario.strikes = dice.magnitude(300 * MILLIS, 5 * SECONDS);
    scenario.lasts = dice.magnitude(300 * MILLIS, 6 * SECONDS);
    let shape = &mut scenario.shape;
    let founders = dice.pick(&[1, 3, 3, 3, 4, 5]).unwrap_or(3);
    shape.founders = founders;
    shape.degree = dice.pick(&[1, 2, 3, 3, 3, 3, 5]).unwrap_or(3).min(founders as u32);
    shape.partitions = dice.magnitude(1, 8) as u32;
    shape.repair_after = Duration::from_millis(dice.magnitude(500, 8_000));
    let joiners = dice.range(0, (DAEMONS_MAX - founders) as u64) as usize;
    let joins = |dice: &mut Dice| Joiner {
        starts: dice.range(MILLIS, scenario.storm),
        provisioning: Provisioning::Own,
        // Use every host as a seed, because all initial members may have left by the time this node joins.
        seeds: (0..founders + joiners).collect(),
    };
    shape.joiners = (0..if enabled("joiners") { joiners } else { 0 }).map(|_| joins(dice)).collect();
    scenario.network.loss = scenario.network.loss.min(0.05);
    if let Some(Bursts::PerMessage(start, _)) = &mut scenario.network.bursts {
        *start = start.min(0.001);
    }
    if enabled("buggify") && dice.coin() {
        scenario.buggify = buggify(dice);
    }
    if enabled("orders") {
        scenario.admins = Habits {
            administrators: dice.pick(&[0, 1, 1, 2, 2]).unwrap_or(1),
            think: dice.magnitude(300 * MILLIS, 6 * SECONDS),
            actions: AdminAction::ALL.map(|_| if dice.chance(600_000) { dice.range(1, 8) as u32 } else { 0 }),
            dry: dice.pick(&[0, 0, 100_000]).unwrap_or(0),
            ..Habits::default()
        };
    }
    scenario.rolling = if dice.chance(300_000) && enabled("rolling") {
        Some(dice.magnitude(500 * MILLIS, 8 * SECONDS))
    } else {
        None
    };
}
