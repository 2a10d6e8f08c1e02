//! Adds the workloads of feature level 3 to any scenario.

use std::time::Duration;

use haystack_core::broadcast::Limits;
use haystack_kit::{Dice, Ppm};
use haystack_wire::link;

use super::admins::AdminAction;
use super::{Losses, MILLIS, SECONDS, Scenario};

/// A group of keys with its own tasks and checker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    Counters,
    Bank,
    Appends,
    Expiry,
    Listings,
    Locks,
    Mixed,
    Watches,
    Backups,
    Large,
}

impl Workload {
    /// All workloads, with the names that `--without` takes.
    pub(crate) const ALL: [(Self, &str); 10] = [
        (Self::Counters, "counters"),
        (Self::Bank, "bank"),
        (Self::Appends, "appends"),
        (Self::Expiry, "expiry"),
        (Self::Listings, "listings"),
        (Self::Locks, "locks"),
        (Self::Mixed, "mixed"),
        (Self::Watches, "watches"),
        (Self::Backups, "backups"),
        (Self::Large, "large"),
    ];
}

/// The names of the workloads.
pub fn workloads() -> impl Iterator<Item = &'static str> {
    Workload::ALL.into_iter().map(|(_, name)| name)
}

/// The parameters of the workloads of feature level 3.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mix {
    /// Which of [`Workload::ALL`] every client runs.
    pub(crate) workloads: [bool; Workload::ALL.len()],
    /// A task's mean think time, in nanoseconds.
    pub(crate) think: u64,
    /// The range of request timeouts.
    pub(crate) timeout: (u64, u64),
    /// The probability that a transaction is sent as its equivalent plain operation, if it has one.
    pub(crate) plain: Ppm,
    /// The share of appends that are sent as large commits.
    pub(crate) large: Ppm,
    /// The share of unknown outcomes that are resolved.
    pub(crate) resolve: Ppm,
    /// The share of transactions across partitions during which the client crashes, stalls or is cut off.
    pub(crate) interrupts: Ppm,
    /// Whether a client writes enough large values to overflow the change history that watches read.
    pub(crate) has_bulk: bool,
    /// Whether a store may reach its memory limit, at which it drops that history too.
    pub(crate) is_short_of_memory: bool,
    /// Whether the clients write more to a cache than fits.
    pub(crate) overflows: bool,
    /// Whether the clients keep copies of some keys, with watches that start from the current state.
    pub(crate) mirrors: bool,
    /// Whether answers are compared with the reference log. If not, only each workload's own checker runs.
    pub(crate) has_reference: bool,
}

/// Adds the `--operations` workloads to a scenario. Uses a separate random stream, so that a seed has the same faults
/// with and without them.
pub(crate) fn add_operations(seed: u64, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let dice = &mut Dice::new(seed, "operations");
    let is_drawn = Workload::ALL.map(|(_, name)| (dice.chance(600_000), enabled(name)));
    let is_idle = !is_drawn.contains(&(true, true));
    let workloads = is_drawn.map(|(is_drawn, is_enabled)| (is_drawn || is_idle) && is_enabled);
    let load = &mut scenario.load;
    load.clients = load.clients.clamp(2, 4);
    load.think *= 4;
    let tasks = (load.clients * workloads.iter().filter(|is_on| **is_on).count()) as u64;
    let mix = Mix {
        workloads,
        think: tasks.max(1) * SECONDS / dice.magnitude(20, 120),
        timeout: (load.timeout.0, load.timeout.1 * dice.range(1, 2)),
        plain: dice.pick(&[0, 500_000, 900_000]).unwrap_or(0),
        large: if workloads[Workload::Large as usize] { 200_000 } else { 0 },
        resolve: dice.pick(&[0, 500_000, 1_000_000]).unwrap_or(0),
        interrupts: if dice.chance(750_000) & enabled("interrupts") {
            dice.magnitude(3_000, 60_000) as Ppm
        } else {
            0
        },
        has_bulk: dice.chance(80_000) && enabled("bulk") && workloads[Workload::Watches as usize],
        is_short_of_memory: scenario.memory_limit.is_some(),
        overflows: false,
        mirrors: false,
        has_reference: enabled("reference"),
    };
    scenario.operations = Some(mix);
    if !mix.has_reference {
        // Disable scans, because they would compare the keys of all workloads with the reference log.
        load.mix[5] = 0;
    }
    if mix.has_bulk {
        // 16 partitions reduce each change history's limit to the 4 MiB minimum, so that large values overflow it.
        scenario.shape.partitions = 16;
        load.large = (1, 100 << 10);
        scenario.limits = Limits::default();
        scenario.network.bandwidth = 1_000_000_000;
        // Use the default link windows, because a full page of changes does not fit in the small windows of some seeds.
        scenario.links.classes = link::Limits::default().classes;
    }
    prepare_cluster(dice, scenario, enabled);
    use_tiny_parts(seed, 1, scenario, enabled);
}

/// The sizes of the steps of large commits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parts {
    /// The most pieces and rows in a part.
    pub(crate) work: usize,
    /// The most bytes in a part.
    pub(crate) bytes: usize,
    /// The most pieces and rows in a slice.
    pub(crate) slice_work: u32,
}

/// Makes a large commit of `scale` times a few dozen rows take many log entries. It must still end within seconds on a slow
/// network.
pub(crate) fn use_tiny_parts(
    seed: u64,
    scale: u64,
    scenario: &mut Scenario,
    enabled: &impl Fn(&str) -> bool,
) {
    let dice = &mut Dice::new(seed, "parts");
    let least = 1 + scenario.network.link_delay.1.as_millis() as u64 / 2;
    let [work, bytes, slice_work] = [(); 3].map(|()| scale * dice.magnitude(least, 32));
    scenario.parts =
        Some(Parts { work: work as usize, bytes: 64 * bytes as usize, slice_work: slice_work as u32 });
    if dice.chance(300_000) && enabled("buggify") {
        scenario.buggify.refuse_large = dice.magnitude(1_000, 50_000) as Ppm;
    }
}

/// Disables the faults under which feature level 3 gives no guarantees, and adds splits and short session timeouts.
pub(crate) fn prepare_cluster(dice: &mut Dice, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    // Losing a majority would require a forced recovery, after which the guarantees do not hold.
    scenario.losses = Losses::Minority;
    // Bootstrap without faults, because a cluster starts below feature level 3 if an initial member is unreachable
    // during the bootstrap.
    scenario.bootstrap_in_storm = false;
    scenario.storm = scenario.storm.min(dice.range(12, 30) * SECONDS);
    if dice.chance(300_000) {
        scenario.session_ttl = Duration::from_millis(dice.range(1_500, 6_000));
    }
    if dice.chance(700_000) & enabled("orders") {
        let admins = &mut scenario.admins;
        admins.administrators = admins.administrators.max(1);
        admins.think = dice.range(500, 5_000) * MILLIS;
        for (action, weight) in AdminAction::ALL.iter().zip(&mut admins.actions) {
            *weight += match action {
                AdminAction::Split => 6,
                AdminAction::Lead | AdminAction::Rebalance => 2,
                _ => 0,
            };
        }
    }
}
