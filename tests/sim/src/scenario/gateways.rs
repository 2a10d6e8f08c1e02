//! Adds Redis gateways to any scenario.

use std::time::Duration;

use haystack_kit::{Dice, Ppm};
use haystack_resp::limits::{Bulk, SCRIPT_TIMEOUT};
use haystack_wire::link;

use super::operations::{self, Mix, prepare_cluster, use_tiny_parts};
use super::{MILLIS, SECONDS, Scenario};

/// The databases and key prefixes that put collections into many partitions, under one hash tag, or into a pinned database.
pub(crate) const KEY_SPACES: [(u8, &str); 3] = [(0, "c/"), (0, "{c}/"), (3, "c/")];

/// The database whose eviction policy the clients change.
pub(crate) const POLICY_DATABASE: u8 = 5;

/// A group of keys with its own connections and checker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    Strings,
    Models,
    Dependencies,
    Queues,
    Wakeups,
    Messages,
    Groups,
    Caches,
    Listings,
    Fields,
}

impl Workload {
    /// All workloads, with the names that `--without` takes.
    pub(crate) const ALL: [(Self, &str); 10] = [
        (Self::Strings, "strings"),
        (Self::Models, "models"),
        (Self::Dependencies, "dependencies"),
        (Self::Queues, "queues"),
        (Self::Wakeups, "wakeups"),
        (Self::Messages, "messages"),
        (Self::Groups, "groups"),
        (Self::Caches, "caches"),
        (Self::Listings, "listings"),
        (Self::Fields, "fields"),
    ];
}

/// The names of the Redis workloads.
pub fn redis_workloads() -> impl Iterator<Item = &'static str> {
    Workload::ALL.into_iter().map(|(_, name)| name)
}

/// The gateway parameters of one run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Gateways {
    /// Which of [`Workload::ALL`] every gateway runs.
    pub(crate) workloads: [bool; Workload::ALL.len()],
    /// Connections per gateway for strings. The other workloads open fewer.
    pub(crate) connections: u64,
    pub(crate) timeout: Duration,
    /// A connection's mean think time, in nanoseconds.
    pub(crate) think: u64,
    /// The relative frequency of each kind of command on strings.
    pub(crate) weights: [u32; 5],
    /// The share of pipelines during which the gateway crashes, stalls or is cut off.
    pub(crate) interrupts: Ppm,
    /// Whether input arrives in pieces, clients disconnect, and scripts are slow or aborted.
    pub(crate) has_faults: bool,
    /// The most commands in one pipeline.
    pub(crate) pipeline_max: u64,
    /// Whether independent commands may share a request.
    pub(crate) batches: bool,
    /// How many of the first daemons have a gateway as their executor.
    pub(crate) executors: usize,
    /// The threads that serve connections, besides the first.
    pub(crate) further_threads: usize,
    /// If positive, the first thread stands still in every other period of this many nanoseconds.
    pub(crate) thread_stall: u64,
    /// Whether an isolated gateway closes its connections. If not, its clients keep meeting errors.
    pub(crate) withdraws: bool,
    /// Whether blocking pops store unacknowledged deliveries.
    pub(crate) redelivers: bool,
    /// Whether a client turns on keyspace notifications.
    pub(crate) notifies: bool,
    /// Whether clients use [`POLICY_DATABASE`] as a cache.
    pub(crate) sets_policies: bool,
    /// Whether clients must log in, and some of them flush.
    pub(crate) flushes: bool,
    /// Whether clients change and call functions.
    pub(crate) has_functions: bool,
    /// Whether clients keep copies of some keys with `HAYSTACK.CHANGES`.
    pub(crate) mirrors: bool,
    /// Whether a partition may drop changes that these clients have yet to read.
    pub(crate) loses_changes: bool,
    /// Whether the resend guard is off.
    pub(crate) is_unguarded: bool,
    /// The native clients, besides the first.
    pub(crate) further_clients: usize,
    /// Whether sessions expire so soon that the outcome of a write can become unknowable.
    pub(crate) forgets_outcomes: bool,
    /// Whether half of the pauses end at a multiple of the think time, so that commands often conflict or share an
    /// optimistic transaction.
    pub(crate) has_bursts: bool,
    /// One of [`KEY_SPACES`].
    pub(crate) key_space: (u8, &'static str),
    /// If set, only blocking commands may take more nanoseconds than this.
    pub(crate) latency_max: Option<u64>,
    /// If set, these limits of the lanes replace the defaults.
    pub(crate) bulk: Option<Bulk>,
    /// If set, the gateway and its bulk lane share a budget with this ceiling.
    pub(crate) memory_ceiling: Option<u64>,
    /// If set, this replaces the gateways' default limit on values.
    pub(crate) value_limit: Option<usize>,
}

impl Gateways {
    pub(crate) const fn runs(&self, workload: Workload) -> bool {
        self.workloads[workload as usize]
    }

    /// Whether clients send commands that get more time than the timeout, as do those that wait for their keys.
    pub(crate) const fn has_large_commands(&self) -> bool {
        self.bulk.is_some() || self.flushes || self.runs(Workload::Listings)
    }

    pub(crate) fn enabled(self) -> impl Iterator<Item = Workload> {
        Workload::ALL.into_iter().map(|(workload, _)| workload).filter(move |workload| self.runs(*workload))
    }
}

/// Turns the clients into Redis gateways. One stays native and watches some of their keys. With native workloads, a second
/// one stays to contend with it.
pub(crate) fn add_gateways(seed: u64, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let dice = &mut Dice::new(seed, "redis");
    let (bulk, ceiling, is_tiny) = tiny_bulk(&mut Dice::new(seed, "lanes"));
    let lanes = (is_tiny && enabled("large")).then_some((bulk, ceiling));
    let further_clients = usize::from(scenario.operations.is_some());
    let further_threads =
        Dice::new(seed, "threads").pick(&[0, 0, 1, 3]).filter(|_| enabled("threads")).unwrap_or(0);
    let gateways = dice.range(2, 3);
    let connections = dice.range(2, 6);
    scenario.load.clients = 1 + further_clients + gateways as usize;
    scenario.load.think *= 4;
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
        withdraws: Dice::new(seed, "withdrawal").coin(),
        executors: Dice::new(seed, "executors").pick(&[1, 3, 3, 3]).unwrap_or(0),
        further_clients,
        further_threads,
        thread_stall: if further_threads > 0 && seed.is_multiple_of(2) { 2 * MILLIS } else { 0 },
        bulk: lanes.map(|(bulk, _)| bulk),
        memory_ceiling: lanes.and_then(|(_, ceiling)| ceiling),
        ..Gateways::default()
    });
    scenario.operations.get_or_insert(Mix {
        think: SECONDS,
        timeout: scenario.load.timeout,
        is_short_of_memory: scenario.memory_limit.is_some(),
        ..Mix::default()
    });
    prepare_cluster(dice, scenario, enabled);
    choose_workloads(seed, dice, scenario, enabled);
    // Commands change hundreds of rows.
    use_tiny_parts(seed, 4, scenario, enabled);
}

/// The limits of the lanes in a daemon with 4 GiB.
pub(crate) fn default_bulk() -> Bulk {
    Bulk::new(4 << 30, SCRIPT_TIMEOUT)
}

/// The highest number of keys that [`tiny_bulk`] draws as a threshold.
pub(crate) const TINY_KEYS_MAX: u64 = 16;

/// Draws thresholds at which the workloads' commands go to the bulk lane, maybe a ceiling under which they wait for
/// memory, and whether a seed without `--combined` uses them.
pub(super) fn tiny_bulk(dice: &mut Dice) -> (Bulk, Option<u64>, bool) {
    let mut bulk = default_bulk();
    let mut lower =
        |limit: usize, least, most| if dice.coin() { dice.magnitude(least, most) as usize } else { limit };
    let Bulk { small, requests, .. } = &mut bulk;
    small.keys = lower(small.keys, 2, TINY_KEYS_MAX);
    small.probed_keys = small.keys;
    small.read_rows = lower(small.read_rows as usize, 16, 256) as u64;
    small.edited_rows = lower(small.edited_rows as usize, 4, 256) as u64;
    small.result_bytes = lower(small.result_bytes, 1 << 10, 16 << 10);
    small.commit_bytes = lower(small.commit_bytes, 256, 8 << 10);
    requests.small_words = lower(requests.small_words, 8, 256);
    requests.small_bytes = lower(requests.small_bytes, 256, 4 << 10);
    // Such a ceiling leaves 41 to 66 MiB for commands, and each read reserves 32 MiB.
    let ceiling = dice.coin().then(|| (84 << 20) + 32 * dice.magnitude(1 << 10, 1 << 20));
    let is_tiny = dice.coin();
    if dice.coin() {
        bulk.large.entry_keys = bulk.small.keys;
    }
    (bulk, ceiling, is_tiny)
}

fn choose_workloads(seed: u64, dice: &mut Dice, scenario: &mut Scenario, enabled: &impl Fn(&str) -> bool) {
    let (Some(gateways), Some(mix)) = (&mut scenario.redis, &mut scenario.operations) else { return };
    // A full store can delay pushes, and the return of popped elements, for ever.
    let needs_room = |workload| matches!(workload, Workload::Queues | Workload::Wakeups | Workload::Groups);
    let is_drawn = Workload::ALL.map(|(workload, name)| {
        let is_drawn = match workload {
            // A separate random stream gives a seed the same scenario with and without this workload.
            Workload::Caches => Dice::new(seed, "client-side caching").chance(400_000),
            Workload::Listings => Dice::new(seed, "listings").coin(),
            Workload::Fields => Dice::new(seed, "fields").coin(),
            _ => dice.chance(600_000) || workload == Workload::Strings,
        };
        (is_drawn, enabled(name) && !(needs_room(workload) && scenario.memory_limit.is_some()))
    });
    let is_idle = !is_drawn.contains(&(true, true));
    gateways.workloads = is_drawn.map(|(is_drawn, is_enabled)| (is_drawn || is_idle) && is_enabled);
    gateways.redelivers = dice.coin();
    gateways.has_bursts = dice.coin();
    gateways.key_space = KEY_SPACES[dice.index(KEY_SPACES.len())];
    gateways.forgets_outcomes = scenario.session_ttl < Duration::from_secs(300);
    mix.workloads[operations::Workload::Backups as usize] = dice.coin() && enabled("backups");
    // The rows of a large collection do not fit in the small link windows of some seeds.
    if gateways.runs(Workload::Models) {
        scenario.links.classes = link::Limits::default().classes;
    }
}
