//! Churn: in some seeds the cluster grows, shrinks and is restarted all the time, while administrators give orders, and
//! whoever takes part in a change fails in the middle of it.

use std::time::Duration;

use haystack_kit::{Bursts, Dice, Ppm};
use haystack_wire::ids::NodeId;

use crate::admin::{Deed, Habits};
use crate::cluster::{Cluster, Event};
use crate::faults::Fault;
use crate::scenario::{Losses, MILLIS, SECONDS, Scenario, buggify};
use crate::shape::{Joiner, Luggage};

/// Share of seeds that are churn.
const SHARE: Ppm = 200_000;
/// Daemons that there are at most.
const DAEMONS_MOST: usize = 9;

/// What makes changes fail halfway, with the greatest weight of each.
const TROUBLES: [(Fault, u32); 23] = [
    (Fault::Turnover, 12),
    (Fault::Meddle, 12),
    (Fault::CrashNewcomer, 6),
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

/// Makes churn of the scenario if its seed is one. The draws are a stream of their own: other seeds stay as they are.
pub(crate) fn stir(seed: u64, always: bool, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let mut dice = Dice::new(seed, "churn");
    let dice = &mut dice;
    if (!dice.chance(SHARE) && !always) || scenario.consensus_storm {
        return;
    }
    scenario.churn = true;
    for (fault, weight) in Fault::ALL.iter().zip(&mut scenario.faults) {
        let most = TROUBLES.iter().find(|(kind, _)| kind == fault).map_or(0, |(_, most)| *most);
        let drawn = if dice.chance(600_000) { dice.range(0, u64::from(most)) as u32 } else { 0 };
        *weight = if enabled(fault.name()) { drawn } else { 0 };
    }
    scenario.losses = Losses::Minority;
    scenario.founding_in_storm = false;
    scenario.storm = dice.range(8, 40) * SECONDS;
    scenario.strikes = dice.magnitude(300 * MILLIS, 5 * SECONDS);
    scenario.lasts = dice.magnitude(300 * MILLIS, 6 * SECONDS);
    let shape = &mut scenario.shape;
    let founders = dice.pick(&[1, 3, 3, 3, 4, 5]).unwrap_or(3);
    shape.founders = founders;
    shape.degree = dice.pick(&[1, 2, 3, 3, 3, 3, 5]).unwrap_or(3).min(founders as u32);
    shape.partitions = dice.magnitude(1, 8) as u32;
    shape.repair_after = Duration::from_millis(dice.magnitude(500, 8_000));
    let joiners = dice.range(0, (DAEMONS_MOST - founders) as u64) as usize;
    let joins = |dice: &mut Dice| Joiner {
        starts: dice.range(MILLIS, scenario.storm),
        luggage: Luggage::Own,
        // Founders may all have left.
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
            deeds: Deed::ALL.map(|_| if dice.chance(600_000) { dice.range(1, 8) as u32 } else { 0 }),
            dry: dice.pick(&[0, 0, 100_000]).unwrap_or(0),
            is_scripted: false,
        };
    }
    scenario.rolling = if dice.chance(300_000) && enabled("rolling") {
        Some(dice.magnitude(500 * MILLIS, 8 * SECONDS))
    } else {
        None
    };
}

impl Cluster {
    /// The next daemon is restarted, one after the other, as for a new version: as soon as the cluster can spare it.
    pub(crate) fn roll(&mut self, at: usize) {
        let Some(pace) = self.scenario.rolling.filter(|_| !self.nemesis.calm) else { return };
        let spared = self.hosts[at].daemon().is_none() || self.stop(at);
        let next = if spared { (at + 1) % self.scenario.shape.daemons() } else { at };
        self.coverage.add("churn", "rolled", u64::from(spared));
        let soon = self.queue.now() + if spared { pace } else { 300 * MILLIS };
        self.queue.push(soon, Event::Roll { host: next as u16 });
    }

    /// An administrator stops a node that has given everything away. Some come back one day, as new ones.
    pub(crate) fn retire(&mut self, node: NodeId) {
        let Some(at) = self.alive().get(&node).copied().filter(|_| self.is_free(node)) else { return };
        if self.stop(at) {
            self.coverage.add("churn", "retired", 1);
            if self.dice.coin() {
                self.retired.insert(at);
            }
        }
    }
}
