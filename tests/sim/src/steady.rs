//! Steady seeds: five daemons to which nothing happens, under a hundred operations a second. They measure the simulator, and
//! what a cluster costs that has little to do.

use std::time::Duration;

use haystack_core::broadcast::Limits;
use haystack_core::faults::FaultRates;
use haystack_wire::link;

use crate::scenario::{Contacts, Load, Losses, MILLIS, SECONDS, Scenario};
use crate::shape::Shape;

/// How long a seed lasts.
const LASTS: u64 = 60 * SECONDS;
/// Clients, and nanoseconds between two operations of each.
const CLIENTS: usize = 4;
const THINK: u64 = 40 * MILLIS;

/// Makes a steady seed of the scenario.
pub(crate) fn calm(scenario: &mut Scenario) {
    scenario.shape =
        Shape { founders: 5, joiners: Vec::new(), partitions: 4, degree: 3, zones: 0, ..scenario.shape };
    scenario.founding_in_storm = false;
    scenario.limits = Limits::default();
    scenario.links = link::Limits::default();
    scenario.buggify = FaultRates::default();
    scenario.network = scenario.network.healthy();
    scenario.network.link_delay = (Duration::from_micros(50), Duration::from_micros(100));
    scenario.network.jitter = Duration::from_micros(20);
    scenario.faults.fill(0);
    scenario.losses = Losses::Minority;
    (scenario.later, scenario.early_wakeups) = (0, 0);
    scenario.timer_grid = MILLIS;
    scenario.storm = LASTS;
    scenario.load = Load {
        clients: CLIENTS,
        contacts: Contacts::Some,
        depth: (1, 1),
        keys: 100,
        mix: [5, 4, 0, 1, 0, 0],
        think: THINK,
        small: (8, 100),
        large: (0, 0),
        patience: (SECONDS, SECONDS),
        resolve: 0,
        close: 0,
    };
}
