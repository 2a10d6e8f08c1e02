//! Adds Redis gateways to any scenario.

use std::time::Duration;

use haystack_kit::{Dice, Ppm};

use super::operations::{Mix, prepare_cluster};
use super::{MILLIS, SECONDS, Scenario};

/// The gateway parameters of one run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Gateways {
    /// Connections per gateway.
    pub(crate) connections: u64,
    pub(crate) timeout: Duration,
    /// A connection's mean think time, in nanoseconds.
    pub(crate) think: u64,
    /// The relative frequency of each workload.
    pub(crate) weights: [u32; 5],
    /// The share of pipelines during which the gateway crashes, stalls or is cut off.
    pub(crate) interrupts: Ppm,
    /// Whether input arrives in pieces, clients disconnect, and scripts are slow or aborted.
    pub(crate) has_faults: bool,
    /// The most commands in one pipeline.
    pub(crate) pipeline_max: u64,
    /// Whether independent commands may share a request.
    pub(crate) batches: bool,
    /// Whether blocking pops store claims.
    pub(crate) redelivers: bool,
}

/// Turns all clients but the first into Redis gateways. The first one watches some of their keys.
pub(crate) fn add_gateways(seed: u64, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let dice = &mut Dice::new(seed, "redis");
    let (gateways, connections) = (dice.range(2, 3), dice.range(2, 6));
    (scenario.load.clients, scenario.load.think) = (1 + gateways as usize, 4 * scenario.load.think);
    // The timeout must allow for a transaction that locks its partitions one at a time.
    let least = 40 * scenario.network.link_delay.1;
    scenario.redis = Some(Gateways {
        connections,
        timeout: least.max(Duration::from_millis(dice.pick(&[300, 1_500, 1_500]).unwrap_or(1_500))),
        think: gateways * connections * SECONDS / dice.magnitude(30, 200),
        weights: [0; 5].map(|_| dice.magnitude(1, 16) as u32),
        interrupts: if dice.coin() & enabled("interrupts") {
            dice.magnitude(1_000, 10_000) as Ppm
        } else {
            0
        },
        has_faults: true,
        // A pipeline must end within seconds even if its commands run one by one.
        pipeline_max: 10 * SECONDS / (20 * MILLIS + 8 * scenario.network.link_delay.1.as_nanos() as u64),
        batches: true,
        redelivers: false,
    });
    scenario.operations = Some(Mix {
        patience: scenario.load.patience,
        // A store at its memory limit drops the change history, as bulk values make it do.
        has_bulk: scenario.memory_limit.is_some(),
        ..Mix::default()
    });
    prepare_cluster(dice, scenario, enabled);
}
