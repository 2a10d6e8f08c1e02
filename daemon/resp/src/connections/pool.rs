//! The state that makes several gateways appear as one server (docs/internals/redis.md#threads).
//!
//! Whatever a client can carry from one connection to another is here, such as scripts, cursors and tickets. The limits
//! on connections and memory apply to the pool's totals.

mod allowances;
mod load;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use haystack_commands::locked::Locked;
use haystack_commands::protocol::Limit;
use haystack_memory::Budget;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::level::Level;
use haystack_wire::message::actions::Action;
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::inspection::KeyRate;

pub use self::allowances::{Allowances, Loan};
pub use self::load::LoadMeter;
use super::clients::Registry;
use super::cluster::Primaries;
use super::config::{Capacity, ConnectionLimit};
use super::failover::Names;
use super::idle::IdleSettings;
use super::login::{Attempt, Verdict, Verifier};
use super::monitor::Monitors;
use super::resends::{Marks, Overdue};
use super::scripts::Scripts;
use super::statistics::{CommandStats, LATENCY_BUCKETS, Latencies, Latency, Recent, SlowLog, Stats};
use crate::execution::audience::SharedAudience;
use crate::execution::backend::{ConnectionId, Tickets};
use crate::execution::changes::Places;
use crate::execution::cursors::Cursors;
use crate::execution::reservations::Reservations;
use crate::execution::threads::{AwaitedKeys, thread_of};

/// Client IDs stay below 10^14, which Lua and JavaScript print exactly.
const ID_BASES: u64 = 1 << 46;

/// The state that all gateways of one daemon share. Clones refer to the same state.
#[derive(Clone, Default)]
pub struct Pool {
    /// The number of gateways, apart from the bulk lane.
    pub(super) gateways: usize,
    /// The memory of the whole daemon.
    pub(super) memory: Budget,
    pub(super) reservations: Reservations,
    pub(super) scripts: Scripts,
    pub(super) cursors: Locked<Cursors>,
    pub(super) watched_prefixes: Locked<Places>,
    pub(super) tickets: Locked<Tickets>,
    pub(super) overdue: Locked<Overdue>,
    pub(super) awaited_keys: AwaitedKeys,
    pub(super) marks: Arc<[Marks]>,
    pub(super) audience: SharedAudience,
    pub(super) primaries: Locked<Primaries>,
    pub(super) sentinel_names: Locked<Names>,
    pub(super) verifier: Locked<Verifier>,
    pub(super) clients: Registry,
    pub(super) monitors: Arc<Monitors>,
    /// What is added to a connection's ID to give the one that clients see.
    pub(super) id_base: u64,
    /// The IDs of the gateways' native clients.
    pub(super) native_ids: Locked<Vec<NodeId>>,
    pub(super) slow_log: Arc<SlowLog>,
    pub(super) idle: Arc<IdleSettings>,
    pub(super) recent: Locked<Recent>,
    /// The actions that the driver has not taken yet.
    pub(super) actions: Locked<Vec<Action>>,
    /// The values that `CONFIG SET` has changed.
    pub(super) settings: Locked<BTreeMap<&'static str, i64>>,
    pub(super) cache_rules: Locked<CacheRules>,
    pub(super) level: Locked<Level>,
    /// The connection that last changed `maxmemory-policy`, until all nodes have confirmed that change.
    pub(super) unconfirmed_policy: Locked<Option<ConnectionId>>,
    /// The same for `notify-keyspace-events`.
    pub(super) unconfirmed_classes: Locked<Option<ConnectionId>>,
    /// The command statistics of each gateway.
    pub(super) commands: Vec<Arc<CommandStats>>,
    pub(super) baseline: Locked<Baseline>,
    pub(super) node: Locked<NodeStats>,
    /// The highest [`NodeStats::used_bytes`] so far.
    pub(super) peak_bytes: Locked<[u64; Database::COUNT as usize]>,
    pub(super) capacity: Locked<Capacity>,
    connections: Locked<Connections>,
    /// The statistics that each gateway has last published.
    stats: Locked<Vec<Stats>>,
}

/// What `INFO` reports from the measurements of the daemon's event loop.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeStats {
    /// For each database, the bytes that count towards the memory limit, without the caches of other databases.
    pub used_bytes: [u64; Database::COUNT as usize],
    /// The expired keys that were freed since the daemon started.
    pub expired_keys: u64,
    /// The cached keys that were evicted since then.
    pub evicted_keys: u64,
    /// The recent rate of Redis commands.
    pub commands_per_s: u64,
    /// The recent rates of [traffic](Pool::traffic), in bytes per second.
    pub traffic_per_s: [u64; 2],
    /// The process's ID, if it is known.
    pub process_id: Option<u32>,
    /// The time that the process has run in user mode and in the kernel, if it is known.
    pub processor_times: Option<[Duration; 2]>,
}

/// The counters of `INFO` at the last `CONFIG RESETSTAT`.
#[derive(Default)]
pub(super) struct Baseline {
    pub(super) counters: BTreeMap<&'static str, u64>,
    pub(super) commands: Vec<[u64; 4]>,
    pub(super) histograms: Vec<[u64; LATENCY_BUCKETS]>,
}

#[derive(Default)]
struct Connections {
    open: usize,
    last_id: u64,
}

impl Pool {
    /// The counters and gauges of all gateways together.
    pub fn stats(&self) -> Stats {
        let (bulk_bytes, bulk_waiting) = self.reservations.usage();
        let password_hashes = self.verifier.read().hashes;
        self.stats
            .read()
            .iter()
            .fold(Stats { bulk_bytes, bulk_waiting, password_hashes, ..Stats::default() }, Stats::plus)
    }

    /// The bytes that all connections have received, and those that they have sent.
    pub fn traffic(&self) -> [u64; 2] {
        let stats = self.stats();
        [stats.input_bytes, stats.output_bytes]
    }

    /// The times of all commands since the start.
    pub fn latencies(&self) -> Latencies {
        Latency::of(&self.commands.iter().map(|it| &it.latencies))
    }

    /// The recent rates of transactions and scripts across partitions, by key prefix, highest first.
    pub fn cross_partition(&self, now: Instant) -> Vec<KeyRate> {
        self.recent.write().cross_partition(now)
    }

    /// How many requests each limit has refused.
    pub fn refusals(&self) -> [(Limit, u64); Limit::ALL.len()] {
        std::array::from_fn(|at| {
            (Limit::ALL[at], self.commands.iter().map(|it| it.refusals.read().counts[at]).sum())
        })
    }

    /// Whether any connection is open, apart from those to the Sentinel port.
    pub fn has_clients(&self) -> bool {
        !self.clients.read().is_empty()
    }

    /// The index of the gateway that is the bulk lane, if [`Config::bulk`](crate::Config::bulk) is set.
    pub const fn bulk_lane(&self) -> usize {
        self.gateways
    }

    /// The index of the gateway that must get the units which other daemons forward to this partition.
    pub const fn gateway_of(&self, group: GroupId) -> usize {
        thread_of(group, self.gateways)
    }

    /// A pool for this many gateways, and for a bulk lane.
    pub fn new(gateways: usize) -> Self {
        let stats = Locked::new(vec![Stats::default(); gateways + 1]);
        let commands = (0..=gateways).map(|_| Arc::new(CommandStats::new())).collect();
        let marks = (0..gateways).map(|_| Marks::default()).collect();
        Self { gateways, commands, marks, stats, ..Self::default() }.with_memory(Budget::default())
    }

    /// Makes the gateways draw on this budget. Without one, their memory is not limited.
    #[must_use]
    pub fn with_memory(self, memory: Budget) -> Self {
        Self { reservations: Reservations::new(&memory), memory, ..self }
    }

    /// The memory of the whole daemon.
    pub const fn memory(&self) -> &Budget {
        &self.memory
    }

    /// The settings for idle connections, which `CONFIG SET` changes too.
    pub fn idle(&self) -> &IdleSettings {
        &self.idle
    }

    /// Starts the client IDs at a random number, so that the connections of different daemons have different IDs.
    #[must_use]
    pub fn with_random_ids(self, random: u64) -> Self {
        Self { id_base: random % ID_BASES, ..self }
    }

    /// Updates the figures of the daemon's node.
    pub fn set_node_stats(&self, stats: NodeStats) {
        // The peak comes first, so that no reader finds it below the current figure.
        self.peak_bytes
            .write()
            .iter_mut()
            .zip(stats.used_bytes)
            .for_each(|(peak, used)| *peak = used.max(*peak));
        *self.node.write() = stats;
    }

    /// Sets the cluster's feature level.
    pub fn set_level(&self, level: Level) {
        *self.level.write() = level;
    }

    /// Sets the cluster's cache rules.
    pub fn set_cache_rules(&self, rules: CacheRules) {
        *self.cache_rules.write() = rules;
    }

    /// The next password to verify.
    pub fn poll_attempt(&self) -> Option<Attempt> {
        self.verifier.write().start()
    }

    /// Takes the result of an attempt. The driver must then [resume the logins](crate::Gateway::resume_logins) of all
    /// gateways.
    pub fn handle_verdict(&self, verdict: Verdict) {
        self.verifier.write().finish(verdict);
    }

    pub(super) fn publish(&self, gateway: usize, stats: Stats) {
        self.stats.write()[gateway] = stats;
    }

    /// The combined statistics of all gateways but one.
    pub(super) fn stats_without(&self, gateway: usize) -> Stats {
        let stats = self.stats.read();
        stats[..gateway].iter().chain(&stats[gateway + 1..]).fold(Stats::default(), Stats::plus)
    }

    /// Sets the most connections that the driver allows, and the size to which the node's records may grow.
    pub fn set_capacity(&self, granted: ConnectionLimit, memory_limit: u64) {
        let mut capacity = self.capacity.write();
        *capacity = Capacity { granted, memory_limit, ..*capacity };
    }

    /// The limit on connections that is in force.
    pub fn connection_limit(&self) -> ConnectionLimit {
        let capacity = *self.capacity.read();
        capacity.limit(&self.memory)
    }

    pub(super) fn open_connections(&self) -> usize {
        self.connections.read().open
    }

    /// Counts a new connection and assigns its ID, unless `limit` connections are open.
    pub(super) fn open_connection(&self, limit: usize) -> Option<ConnectionId> {
        let mut connections = self.connections.write();
        (connections.open < limit).then(|| {
            connections.open += 1;
            connections.last_id += 1;
            ConnectionId(connections.last_id)
        })
    }

    pub(super) fn close_connection(&self, id: ConnectionId) {
        self.clients.write().remove(&id);
        self.connections.write().open -= 1;
    }

    /// The actions since the last call, oldest first.
    pub fn take_actions(&self) -> Vec<Action> {
        std::mem::take(&mut self.actions.write())
    }
}
