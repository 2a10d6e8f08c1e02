//! Derives a run's cluster, network, faults and workload from its seed.
//!
//! This is swarm testing (Groce et al., ISSTA 2012): each seed enables a random subset of the faults at random rates,
//! because one fault often masks the states that another would reach.

pub(crate) mod admins;
mod bootstrap;
mod churn;
mod combined;
pub(crate) mod faults;
pub(crate) mod gateways;
pub(crate) mod operations;
pub(crate) mod options;
pub(crate) mod shape;
mod steady;
pub(crate) mod storage;
mod storm;
pub(crate) mod wall_clocks;

use std::time::Duration;

use haystack_core::broadcast::Limits;
use haystack_core::config::{Busy, SplitLimits};
use haystack_core::directory::finalizer::FINALIZE_AFTER;
use haystack_core::faults::FaultRates;
use haystack_kit::{Bursts, Dice, Faults, Ppm};
use haystack_wire::frame::Class;
use haystack_wire::level::Level;
use haystack_wire::link;
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::election::{LEASE_MAX, LEASE_MIN};
use haystack_wire::message::maintenance::Mandate;

use crate::features::{self, Feature, Features};
use admins::Habits;
use faults::{Fault, Shortage};
use gateways::{Gateways, add_gateways};
use operations::{Mix, Parts, add_operations};
use options::Options;
use shape::Shape;
use storage::{Storage, add_disks};

pub(crate) const MICROS: u64 = 1_000;
pub(crate) const MILLIS: u64 = 1_000_000;
pub(crate) const SECONDS: u64 = 1_000_000_000;

/// The hosts' address family, which determines the maximum datagram size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Addressing {
    V4,
    V6,
    Loopback,
}

/// The initial members whose addresses a client is configured with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Contacts {
    /// A random subset.
    #[default]
    Some,
    All,
    /// Only the member with the same index as the client.
    Own,
}

/// The clients' workload.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    /// The number of clients, excluding the auditor (the client that makes the final reads).
    pub(crate) clients: usize,
    pub(crate) contacts: Contacts,
    /// The range of the number of concurrent operations per client.
    pub(crate) depth: (u64, u64),
    /// The number of keys, which all clients share.
    pub(crate) keys: usize,
    /// The relative weights of get, put, delete, CAS, stale get and scan, in this order.
    pub(crate) mix: [u32; 6],
    /// Mean nanoseconds between two operations of one worker.
    pub(crate) think: u64,
    /// The minimum and maximum length of ordinary values, in bytes.
    pub(crate) small: (u64, u64),
    /// The share of values that are large, and their maximum length in bytes.
    pub(crate) large: (Ppm, u64),
    /// The range of operation timeouts, in nanoseconds.
    pub(crate) timeout: (u64, u64),
    /// The share of writes with an unknown outcome that the client tries to resolve immediately.
    pub(crate) resolve: Ppm,
    /// Share of operations before which the client closes its sessions.
    pub(crate) close: Ppm,
}

/// The CPU time that a process uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cpu {
    /// Nanoseconds per event-loop iteration.
    pub(crate) turn: u64,
    /// Nanoseconds per datagram in or out.
    pub(crate) datagram: u64,
}

/// The permanent node losses that a run allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Losses {
    /// No group loses more than a minority of its replicas.
    Minority,
    /// The directory keeps its majority, but partitions may lose theirs.
    Partitions,
    /// Any number of nodes may be lost.
    Any,
    /// A majority of the initial members crashes at once, and restarts without data.
    Majority,
    /// All daemons crash at once, and restart without data.
    All,
}

/// The kind of scenario that a seed generates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// A random mix of faults. Some seeds use the `Storm` or `Churn` profile instead.
    #[default]
    Swarm,
    /// Rapid leader changes while logs differ.
    Storm,
    /// Faults during bootstrap.
    Founding,
    /// Nodes join and leave while administrators send requests.
    Churn,
    /// A light load without faults.
    Steady,
    /// Like `Swarm`, with memory limits that the workload reaches. Only safety is checked, as writes are refused.
    Memory,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    /// What a `--combined` seed has drawn from the table. Empty in other runs.
    pub(crate) features: Features,
    pub(crate) shape: Shape,
    /// Whether the consensus storm profile applies.
    pub(crate) consensus_storm: bool,
    /// Whether the churn profile applies.
    pub(crate) churn: bool,
    /// Whether the steady profile applies, which injects no faults.
    pub(crate) is_steady: bool,
    pub(crate) admins: Habits,
    /// Nanoseconds between two restarts, if all daemons are restarted one after the other.
    pub(crate) rolling: Option<u64>,
    pub(crate) addressing: Addressing,
    pub(crate) sealed: bool,
    pub(crate) limits: Limits,
    pub(crate) links: link::Limits,
    /// The ceiling of every daemon's memory budget, if it has one.
    pub(crate) memory_ceiling: Option<u64>,
    /// The rates at which daemons drop, duplicate and delay group messages internally.
    pub(crate) buggify: FaultRates,
    pub(crate) session_ttl: Duration,
    /// The smallest of the daemons' memory limits, or `None` if they use the default limit.
    pub(crate) memory_limit: Option<u64>,
    /// Like `memory_limit`, but only until the fault phase ends.
    pub(crate) storm_memory_limit: Option<u64>,
    /// Whether all daemons offer Sentinel ports, and the preferred zones change during the fault phase.
    pub(crate) has_roles: bool,
    /// The cache rules in the daemons' config.
    pub(crate) caches: CacheRules,
    pub(crate) shortages: Vec<Shortage>,
    /// The grounds on which the initial members bootstrap the cluster.
    pub(crate) mandate: Mandate,
    /// The hosts whose daemons have no room for a second copy of a replica, as a bit set.
    pub(crate) crowded_hosts: u64,
    /// The network's behaviour during the fault phase.
    pub(crate) network: Faults,
    /// Whether the fault phase starts before bootstrap.
    pub(crate) bootstrap_in_storm: bool,
    /// Whether the run checks only the bootstrap.
    pub(crate) bootstrap_only: bool,
    /// How long initial members listen for an existing cluster.
    pub(crate) bootstrap_delay: Duration,
    /// The hosts that initial members have as seeds.
    pub(crate) founder_seeds: Vec<usize>,
    /// The length of the fault phase, in nanoseconds.
    pub(crate) storm: u64,
    /// Weights of [`Fault::ALL`].
    pub(crate) faults: Vec<u32>,
    /// Mean nanoseconds between two faults.
    pub(crate) strikes: u64,
    /// The maximum duration of a fault, in nanoseconds.
    pub(crate) lasts: u64,
    /// The share of daemon faults that target a leader.
    pub(crate) at_leader: Ppm,
    pub(crate) losses: Losses,
    /// Whether a majority is lost as soon as a replica has freed its state, so that this replica alone survives.
    pub(crate) strands_emptied: bool,
    pub(crate) cpu: Cpu,
    /// Sleeps are rounded up to a multiple of this, as the poller does.
    pub(crate) timer_grid: u64,
    /// Largest clock drift.
    pub(crate) drift: Ppm,
    /// `None` if the daemons have no wall clocks.
    pub(crate) wall_clocks: Option<wall_clocks::WallClocks>,
    /// The read lease in the daemons' config. If zero, leaders confirm each read with a majority.
    pub(crate) lease: Duration,
    /// The share of daemons that simulate a newer release with one more wire version.
    pub(crate) later: Ppm,
    /// Hosts whose daemons have only the oldest feature level and never raise the cluster's, until the storm upgrades them.
    pub(crate) previous_release: Vec<usize>,
    /// Hosts whose daemons report another highest feature level than this release's.
    pub(crate) supported_levels: std::collections::BTreeMap<usize, Level>,
    /// The feature level of a cluster that was never finalized.
    pub(crate) first_level: Option<Level>,
    /// The wait before the cluster raises its feature level by itself.
    pub(crate) finalize_after: Duration,
    /// The share of loop iterations in which a daemon's timeout handler is called before it is due.
    pub(crate) early_wakeups: Ppm,
    /// The minimum and maximum duration of a disk write, in nanoseconds.
    pub(crate) disk: (u64, u64),
    /// `None` if all daemons run in memory mode.
    pub(crate) storage: Option<Storage>,
    /// Bytes of a socket's buffer.
    pub(crate) buffer: u64,
    pub(crate) load: Load,
    /// The `--operations` workloads, if enabled.
    pub(crate) operations: Option<Mix>,
    /// `None` if large commits use the default sizes.
    pub(crate) parts: Option<Parts>,
    /// The `--redis` gateways, if enabled.
    pub(crate) redis: Option<Gateways>,
    /// The thresholds of automatic splits. If set, `auto` replaces the shape's number of partitions.
    pub(crate) splits: Option<SplitLimits>,
}

/// Picks no host, all hosts or a random half of them.
fn draw_crowded_hosts(seed: u64) -> u64 {
    let mut dice = Dice::new(seed, "crowded hosts");
    [0, u64::MAX, dice.u64()][dice.index(3)]
}

impl Scenario {
    /// Whether the cluster begins at the latest feature level. Valid until the storm upgrades its hosts.
    pub(crate) fn is_finalized(&self) -> bool {
        self.previous_release.is_empty() && self.first_level.is_none_or(|level| level == Level::LATEST)
    }

    /// See [`Excuses::handover_loss`](crate::check::excuses::Excuses::handover_loss). In the previous release, a replica counts
    /// from when it learns of a decision.
    pub(crate) fn handover_loss(&self) -> u64 {
        let notice = if self.is_finalized() { 0 } else { 100 * MILLIS };
        2 * self.network.link_delay.1.as_nanos() as u64 + notice
    }

    /// Replaces all fault weights. Each fault in `kinds` that passes `is_picked` and `enabled` gets a random weight up
    /// to its listed maximum. All other faults get 0.
    fn draw_weights(
        &mut self,
        dice: &mut Dice,
        kinds: &[(Fault, u32)],
        is_picked: fn(&mut Dice) -> bool,
        enabled: &impl Fn(&str) -> bool,
    ) {
        for (fault, weight) in Fault::ALL.iter().zip(&mut self.faults) {
            let max = kinds.iter().find(|(kind, _)| kind == fault).map_or(0, |(_, max)| *max);
            let drawn = if is_picked(dice) { dice.range(0, u64::from(max)) as u32 } else { 0 };
            *weight = if enabled(fault.name()) { drawn } else { 0 };
        }
    }

    pub(crate) fn storage(&self) -> Storage {
        self.storage.unwrap_or_default()
    }

    pub(crate) const fn is_crowded(&self, host: usize) -> bool {
        (self.crowded_hosts >> (host % 64)) & 1 == 1
    }

    pub(crate) const fn loses_majorities(&self) -> bool {
        matches!(self.losses, Losses::Majority | Losses::All)
    }

    /// The read lease of a daemon that knows this setting of the cluster.
    pub(crate) fn lease_under(&self, setting: Option<u16>) -> Duration {
        setting.map_or(self.lease, |millis| Duration::from_millis(millis.into()))
    }

    pub(crate) fn weight(&self, fault: Fault) -> Ppm {
        self.faults[fault as usize]
    }

    /// Draws a scenario from `seed`, restricted by `options`.
    pub(crate) fn draw(seed: u64, options: &Options) -> Self {
        let mut drawn;
        if options.combined {
            let features = features::draw(seed, options.required(), &|name| options.allows(name));
            drawn = Self::of_flags(seed, &combined::flags(seed, &features, options));
            combined::apply(seed, features, &mut drawn, &|name| options.allows(name));
        } else {
            drawn = Self::of_flags(seed, options);
        }
        if options.profile == Profile::Steady || drawn.features.contains(&Feature::Steady) {
            steady::remove_faults(&mut drawn);
        }
        for at_most in &options.at_most {
            at_most.apply(&mut drawn);
        }
        drawn
    }

    fn of_flags(seed: u64, options: &Options) -> Self {
        let mut dice = Dice::new(seed, "scenario");
        let dice = &mut dice;
        let enabled = |name: &str| options.allows(name);
        let mut faults: Vec<u32> = Fault::ALL
            .iter()
            .map(|fault| if !fault.is_special() && dice.coin() { dice.range(1, 8) as u32 } else { 0 })
            .collect();
        for (fault, weight) in Fault::ALL.iter().zip(&mut faults) {
            *weight *= u32::from(enabled(fault.name()));
        }
        let losses = match dice.below(20) {
            0 => Losses::Majority,
            1 => Losses::All,
            2..=4 => Losses::Partitions,
            _ => Losses::Minority,
        };
        let mut drawn = Self {
            features: Features::new(),
            storm_memory_limit: None,
            has_roles: false,
            caches: CacheRules::default(),
            shortages: Vec::new(),
            mandate: Mandate::Presumed,
            shape: Shape::draw(seed, &enabled),
            consensus_storm: false,
            churn: false,
            is_steady: false,
            admins: Habits::default(),
            rolling: None,
            memory_limit: (options.profile == Profile::Memory)
                .then(|| Dice::new(seed, "memory").magnitude(1 << 10, 16 << 10)),
            addressing: dice
                .pick(&[Addressing::V4, Addressing::V4, Addressing::V6, Addressing::Loopback])
                .unwrap_or(Addressing::V4),
            sealed: dice.chance(300_000),
            limits: limits(dice),
            links: links(dice),
            buggify: if enabled("buggify") { buggify(dice) } else { FaultRates::default() },
            session_ttl: Duration::from_millis(if dice.chance(150_000) {
                dice.range(1_500, 6_000)
            } else {
                900_000
            }),
            network: network(dice, &enabled),
            bootstrap_in_storm: dice.chance(400_000) && enabled("founding_in_storm"),
            bootstrap_only: false,
            bootstrap_delay: Duration::ZERO,
            founder_seeds: Vec::new(),
            storm: dice.range(47, 57) * SECONDS,
            faults,
            strikes: dice.magnitude(150 * MILLIS, 3 * SECONDS),
            lasts: dice.magnitude(300 * MILLIS, 6 * SECONDS),
            at_leader: dice.pick(&[0, 300_000, 600_000, 900_000]).unwrap_or(0),
            losses: if enabled("losses") { losses } else { Losses::Minority },
            strands_emptied: false,
            cpu: Cpu { turn: dice.range(2, 20) * MICROS, datagram: dice.range(500, 5_000) },
            timer_grid: if dice.chance(800_000) { MILLIS } else { 1 },
            drift: if dice.coin() && enabled("drift") { dice.magnitude(50, 20_000) as Ppm } else { 0 },
            wall_clocks: None,
            lease: lease(seed, &enabled),
            later: if enabled("versions") { dice.pick(&[0, 0, 300_000, 700_000]).unwrap_or(0) } else { 0 },
            early_wakeups: if dice.chance(200_000) && enabled("early_wakeups") { 100_000 } else { 0 },
            disk: (50 * MICROS, dice.magnitude(100 * MICROS, 30 * MILLIS)),
            storage: None,
            previous_release: Vec::new(),
            supported_levels: [].into(),
            first_level: None,
            finalize_after: FINALIZE_AFTER,
            crowded_hosts: draw_crowded_hosts(seed),
            buffer: dice.magnitude(32 << 10, 4 << 20),
            load: load(dice),
            operations: None,
            memory_ceiling: None,
            parts: None,
            redis: None,
            splits: options.auto.then(|| split_limits(seed)),
        };
        if drawn.addressing == Addressing::Loopback {
            drawn.network.mtu = usize::MAX;
        }
        match options.profile {
            Profile::Founding => bootstrap::apply(seed, &mut drawn, &enabled),
            Profile::Churn => churn::apply(seed, true, &mut drawn, &enabled),
            Profile::Storm => storm::apply(seed, true, &mut drawn, &enabled),
            Profile::Steady => steady::calm(&mut drawn),
            Profile::Swarm | Profile::Memory => {
                if enabled("consensus_storm") {
                    storm::apply(seed, false, &mut drawn, &enabled);
                }
                if enabled("churn") {
                    churn::apply(seed, false, &mut drawn, &enabled);
                }
            }
        }
        if options.operations {
            add_operations(seed, &mut drawn, &enabled);
        }
        if options.redis {
            add_gateways(seed, &mut drawn, &enabled);
        }
        if options.durable {
            add_disks(seed, &mut drawn, &enabled);
        }
        if options.operations && enabled("wall_clocks") {
            let has_outages = options.durable && enabled("outages");
            drawn.wall_clocks = Some(wall_clocks::WallClocks::draw(seed, &drawn, has_outages));
        }
        let is_fixed = matches!(options.profile, Profile::Founding | Profile::Steady);
        if !is_fixed && enabled("leases") && enabled("lease_changes") {
            drawn.admins.add_lease_changes(seed);
        }

        drawn
    }
}

/// Draws replication limits. Small ones exercise chunking, flow control, compaction and snapshots within seconds.
fn limits(dice: &mut Dice) -> Limits {
    let product = Limits::default();
    match dice.below(4) {
        0 => product,
        1 => Limits {
            tail_min: 8 << 10,
            tail_lagging: 64 << 10,
            tail_scale: 2,
            tail_transfer: 4 << 20,
            ..product
        },
        _ => {
            let inflight = dice.magnitude(16 << 10, 1 << 20);
            let tail_transfer = dice.magnitude(64 << 10, 2 << 20);
            Limits {
                chunk: dice.magnitude(256, 16 << 10),
                window: dice.magnitude(2 << 10, 64 << 10),
                gap: dice.magnitude(1 << 10, 64 << 10),
                inflight,
                tail_min: dice.magnitude(128, 8 << 10),
                tail_lagging: dice.magnitude(256, 32 << 10),
                tail_scale: 4,
                tail_transfer,
                // Leave room for one oversized entry, which may exceed the in-flight limit.
                stage: (tail_transfer + inflight) * 2 + (4 << 20),
                timeout: Duration::from_millis(dice.range(1_000, 10_000)),
                ..product
            }
        }
    }
}

/// Draws thresholds at which the workloads cause splits throughout the fault phase.
fn split_limits(seed: u64) -> SplitLimits {
    let mut dice = Dice::new(seed, "splits");
    let [stable_for, balance_after, lasting] =
        [(); 3].map(|()| Duration::from_millis(dice.range(1_000, 8_000)));
    let report_period = Duration::from_millis(dice.range(300, 2_000));
    let size = dice.magnitude(128, 8 << 10);
    SplitLimits {
        report_period,
        size,
        // In half of the seeds, the size applies even if no data can move. In the others it does so only later.
        unsplit_max: if dice.coin() { size } else { 4 * size },
        data_min: 128,
        stable_for,
        balance_after,
        // Simulated daemons report no processor use, so these values make every node both busy and idle.
        busy: Busy { percent: 0, lasting },
        saturated: Busy { percent: 0, lasting },
        idle_percent: 1,
        operations_min: 1,
        watchers: 2,
        partitions_max: 16,
    }
}

/// Draws link limits. Some seeds get small windows to cause backpressure, or short key lifetimes to cause rekeying.
fn links(dice: &mut Dice) -> link::Limits {
    let mut limits = link::Limits::default();
    if dice.chance(300_000) {
        limits.packets_per_key = 2048;
        // The smallest window that a link allows, which still fits the largest entry.
        for class in [Class::Broadcast, Class::Client] {
            let class = &mut limits.classes[class.index()];
            class.bytes = 512 << 10;
            class.messages = 1024;
            class.message_bytes = 512 << 10;
        }
    }
    limits
}

/// Draws the read lease duration from a separate random stream. Leases are enabled in 40 % of the seeds.
pub(crate) fn lease(seed: u64, enabled: &impl Fn(&str) -> bool) -> Duration {
    let mut dice = Dice::new(seed, "lease");
    let millis = dice.range(u64::from(LEASE_MIN), u64::from(LEASE_MAX));
    Duration::from_millis(if dice.chance(400_000) && enabled("leases") { millis } else { 0 })
}

/// Draws the rates of message faults inside daemons. Each is enabled in half of the seeds.
pub(crate) fn buggify(dice: &mut Dice) -> FaultRates {
    let mut rate = |most: u64| if dice.coin() { dice.magnitude(1_000, most) as Ppm } else { 0 };
    FaultRates {
        lose: rate(100_000),
        repeat: rate(200_000),
        hold: rate(200_000),
        release: 300_000,
        forget: rate(500_000),
        lose_piece: rate(100_000),
        repeat_piece: rate(200_000),
        refuse_large: 0,
    }
}

fn network(dice: &mut Dice, enabled: &impl Fn(&str) -> bool) -> Faults {
    let far = dice.pick(&[100 * MICROS, 500 * MICROS, 5 * MILLIS, 30 * MILLIS]).unwrap_or(MILLIS);
    let mut rate = |name: &str, most: u64| {
        let ppm = dice.magnitude(100, most);
        if dice.coin() && enabled(name) { ppm as f64 / 1e6 } else { 0.0 }
    };
    let loss = rate("loss", 300_000);
    let burst_begins = rate("burst", 20_000);
    let duplication = rate("duplication", 300_000);
    let reordering = rate("reordering", 300_000);
    let corruption = rate("corruption", 50_000);
    let truncation = rate("truncation", 20_000);
    let jitter = dice.below(far);
    Faults {
        link_delay: (Duration::from_nanos(far / 20), Duration::from_nanos(far)),
        jitter: Duration::from_nanos(jitter),
        fifo: true,
        // The MTUs of tunnels, Ethernet and jumbo frames. The choice is derived from the jitter, because drawing
        // another random number would change the scenario of every existing seed.
        mtu: [1252, 1452, 1472, 8972][(jitter % 4) as usize],
        bandwidth: dice.magnitude(2_000_000, 1_000_000_000),
        queue_max: Duration::from_millis(dice.magnitude(2, 100)),
        loss,
        bursts: Some(Bursts::PerMessage(burst_begins, dice.magnitude(10_000, 500_000) as f64 / 1e6)),
        burst_loss: dice.range(300_000, 1_000_000) as f64 / 1e6,
        duplication,
        reordering,
        reorder_window: Duration::from_nanos(dice.magnitude(100 * MICROS, 300 * MILLIS)),
        corruption,
        truncation,
        ..Faults::NONE
    }
}

fn load(dice: &mut Dice) -> Load {
    let clients = dice.range(1, 6) as usize;
    let wide = dice.chance(200_000);
    let mut mix = [0; 6];
    let most = [10, 10, 4, 8, 1, 1];
    for (weight, most) in mix.iter_mut().zip(most) {
        *weight = dice.range(0, most) as u32;
    }
    if mix[..4].iter().all(|weight| *weight == 0) {
        mix[0] = 1;
        mix[1] = 1;
    }
    let depth = if dice.chance(100_000) { (1, 64) } else { (1, dice.range(1, 6)) };
    // Total operations per second across all clients.
    let rate = dice.magnitude(10, 150);
    Load {
        clients,
        contacts: Contacts::Some,
        depth,
        keys: if wide { dice.range(50, 400) } else { dice.range(1, 8) } as usize,
        mix,
        think: (clients as u64 * (depth.0 + depth.1)) * SECONDS / (2 * rate),
        small: (8, dice.magnitude(16, 400)),
        large: if dice.chance(250_000) {
            (dice.magnitude(500, 30_000) as Ppm, dice.magnitude(4 << 10, 300 << 10))
        } else {
            (0, 0)
        },
        timeout: (dice.range(100, 800) * MILLIS, dice.range(1_000, 5_000) * MILLIS),
        resolve: dice.pick(&[0, 500_000, 1_000_000]).unwrap_or(0),
        close: if dice.coin() { dice.magnitude(1_000, 200_000) as Ppm } else { 0 },
    }
}
