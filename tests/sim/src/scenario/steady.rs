//! The steady profile: five daemons, no faults, and 100 operations per second. The checkers then excuse no error,
//! reset or exit. It also measures the simulator's speed and the cost of a lightly loaded cluster.

use std::time::Duration;

use haystack_core::broadcast::Limits;
use haystack_core::faults::FaultRates;
use haystack_wire::link;

use super::shape::Shape;
use super::{Load, Losses, MILLIS, SECONDS, Scenario};

/// The duration of the workload.
const LASTS: u64 = 60 * SECONDS;
/// The number of clients. Each waits `THINK` nanoseconds between operations, on average.
const CLIENTS: usize = 4;
const THINK: u64 = 40 * MILLIS;

/// Applies the steady profile to a scenario.
pub(crate) fn calm(scenario: &mut Scenario) {
    scenario.shape =
        Shape { founders: 5, joiners: Vec::new(), partitions: 4, degree: 3, zones: 0, ..scenario.shape };
    scenario.bootstrap_in_storm = false;
    scenario.limits = Limits::default();
    scenario.links = link::Limits::default();
    scenario.buggify = FaultRates::default();
    scenario.network = scenario.network.healthy();
    scenario.network.link_delay = (Duration::from_micros(50), Duration::from_micros(100));
    scenario.network.jitter = Duration::from_micros(20);
    scenario.faults.fill(0);
    scenario.losses = Losses::Minority;
    scenario.later = 0;
    scenario.early_wakeups = 0;
    scenario.timer_grid = MILLIS;
    scenario.storm = LASTS;
    scenario.load = Load {
        clients: CLIENTS,
        depth: (1, 1),
        keys: 100,
        mix: [5, 4, 0, 1, 0, 0],
        think: THINK,
        small: (8, 100),
        timeout: (SECONDS, SECONDS),
        ..Load::default()
    };
}

/// Removes the faults that workloads, disks and features have added since [`calm`].
pub(super) fn remove_faults(scenario: &mut Scenario) {
    scenario.is_steady = true;
    scenario.faults.fill(0);
    scenario.shortages.clear();
    scenario.buggify = FaultRates::default();
    scenario.crowded_hosts = 0;
    scenario.drift = 0;
    scenario.buffer = 4 << 20;
    scenario.session_ttl = Duration::from_secs(900);
    scenario.network.bandwidth = 1_000_000_000;
    if let Some(mix) = &mut scenario.operations {
        mix.interrupts = 0;
    }
    if let Some(gateways) = &mut scenario.redis {
        gateways.has_faults = false;
        gateways.interrupts = 0;
        gateways.thread_stall = 0;
        gateways.memory_ceiling = None;
        gateways.forgets_outcomes = false;
        gateways.timeout = haystack_resp::Config::default().timeout;
    }
}
