//! A node's startup configuration.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use haystack_memory::{Budget, Use};
use haystack_wire::ids::{DEFAULT_CLUSTER_NAME, NetworkId, NodeId};
use haystack_wire::keys::KeyRing;
use haystack_wire::level::Level;
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::client::DEFAULT_VALUE_LIMIT;
use haystack_wire::message::directory::{
    AUTO_PARTITIONS, FOUNDERS_LIMIT, GROUPS_LIMIT, NAME_LIMIT, NodeInfo, REPLICAS_LIMIT,
};
use haystack_wire::message::election::{LEASE_MAX, LEASE_MIN};
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use haystack_wire::message::maintenance::Mandate;
use haystack_wire::message::shared::{LocalConfig, SharedConfig};
use thiserror::Error;

use crate::broadcast::Limits;
use crate::mutation::Mutations;
use crate::store;

pub use haystack_coordinator::{Busy, SplitLimits};

/// Default of [`Config::bootstrap_delay`]: five rounds of SWIM's announcements, or two handshake attempts at their longest
/// interval.
pub const BOOTSTRAP_DELAY: Duration = Duration::from_millis(2_500);

/// Sizes and periods of durable storage. Tests use small ones, so that rare paths are common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageLimits {
    /// Bytes per log segment: a multiple of 4 KiB. An existing data directory keeps the segment size that it was
    /// created with.
    pub segment: u64,
    /// Maximum bytes per synced write: a multiple of 4 KiB.
    pub batch: u64,
    /// The cost of the log, in bytes, below which no checkpoint is needed: at least four segments.
    pub log_min: u64,
    /// Writes are refused once this many bytes are queued for the disk.
    pub queue: u64,
    /// Bytes of a checkpoint that are encoded in one loop iteration.
    pub piece: usize,
    /// Bytes of applied entries that all leaders together keep for durable voters that are down.
    pub retention: u64,
    /// How often all files are rewritten from memory, which repairs silent corruption and erases deleted values.
    pub refresh: Duration,
}

impl Default for StorageLimits {
    fn default() -> Self {
        Self {
            segment: 16 << 20,
            batch: 4 << 20,
            log_min: 256 << 20,
            queue: 64 << 20,
            piece: 64 << 10,
            retention: 256 << 20,
            refresh: Duration::from_secs(24 * 3600),
        }
    }
}

/// A node's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name, up to 64 bytes.
    pub name: String,
    /// The address at which peers reach this node.
    pub advertise: SocketAddr,
    /// Hash of the cluster's name.
    pub network: NetworkId,
    /// The keys of the key file; empty if traffic is not encrypted.
    pub keys: KeyRing,
    /// The node's stored copy of the shared configuration. It takes precedence over `keys`, `local` and `memory_limit`.
    pub shared: Arc<SharedConfig>,
    /// What the host's own files say about the parts of the shared configuration.
    pub local: LocalConfig,
    /// The cache rules for a cluster that has never had any.
    pub caches: CacheRules,
    /// The addresses of all initial members, which must all have the same list. A node that is not among them only joins.
    pub founders: Vec<SocketAddr>,
    /// The initial members as written in the configuration, for log and error messages.
    pub founder_names: Vec<String>,
    /// Addresses to contact in order to join whichever cluster they belong to.
    pub seeds: Vec<SocketAddr>,
    /// The seeds as written in the configuration, for log and error messages.
    pub seed_names: Vec<String>,
    /// The seeds whose names could not be resolved at startup.
    pub unresolved_seeds: Vec<String>,
    /// How long a founder listens for an existing cluster before it bootstraps one. Zero skips the search, which is safe
    /// only where no earlier cluster can exist.
    pub bootstrap_delay: Duration,
    /// The grounds on which an initial member bootstraps a cluster, until an operator gives an order.
    pub mandate: Mandate,
    /// Whether the host is set up for scheduled backups, so that a cluster without any needs attention.
    pub expects_backups: bool,
    /// The node's failure domain, such as a rack or site. Up to 64 bytes; may be empty.
    pub zone: String,
    /// The node's machine, up to 64 bytes. If empty, its IP address identifies the machine.
    pub host: String,
    /// Free-form labels for operators.
    pub tags: Vec<(String, String)>,
    /// The partition count at bootstrap: 1 to 1,024, or [`AUTO_PARTITIONS`].
    pub partitions: u32,
    /// The thresholds of automatic splits.
    pub splits: SplitLimits,
    /// The replication factor at bootstrap, 1 to 9.
    pub replicas: u32,
    /// How long a node may be silent before the coordinator marks it down.
    pub repair_after: Duration,
    /// Replaces `repair_after` for durable nodes, which are worth a longer wait because they restart with their data.
    pub repair_after_durable: Duration,
    /// The highest feature level that the node supports. Tests change it to stand in for another release.
    pub feature_level: Level,
    /// Whether the node asks for a higher level by itself. Tests clear it to keep a cluster at its first level.
    pub raises_level: bool,
    /// The level at which tests bootstrap a cluster, to stand in for the data of an older release.
    pub first_level: Option<Level>,
    /// For how long all members must have supported a higher feature level before the cluster raises its own.
    pub finalize_after: Duration,
    /// Sizes and periods of durable storage.
    pub storage: StorageLimits,
    /// Whether a durable node's files are on a memory file system. This is reported to operators and does not change
    /// behavior.
    pub volatile_disk: bool,
    /// Maximum bytes stored by all replicas on this node. Beyond it, writes that would use more memory are refused.
    pub memory_limit: u64,
    /// The memory of the whole daemon, which the node shares with the Redis port.
    pub memory: Budget,
    /// Largest value in bytes, up to 64 MiB.
    pub value_limit: usize,
    /// Period of election rounds.
    pub round: Duration,
    /// The duration of leader leases, which let reads skip the heartbeat round: whole milliseconds from 200 to
    /// [`LEASE_MAX`], or 0 to disable leases.
    pub read_lease: Duration,
    /// Bounds of each group's broadcast. Tests use small ones, so that rare paths are common.
    pub limits: Limits,
    /// The records that a replica scans per millisecond to prepare a split. Each KiB that moves counts as another record.
    pub split_step: usize,
    /// See [`store::Limits::slice_work`].
    pub slice_work: u32,
    /// The largest budget of a tick that frees flushed keys. Simulations lower it, so that few keys take many ticks.
    pub flush_step: usize,
    /// Idle time after which a client session may be expired.
    pub session_ttl: Duration,
    /// Bounds of the links.
    pub links: haystack_wire::link::Limits,
    /// Whether the node judges its own health. Tests turn this off where a busy host would look like a sick one.
    pub may_be_impaired: bool,
    /// Whether every applied entry is reported as an event, for checkers.
    pub observe: bool,
    /// Deliberate bugs that tests must detect. Always empty in the daemon.
    pub mutations: Mutations,
}

/// Why a configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// `name` is empty or over its limit.
    #[error("name must have 1 to {NAME_LIMIT} bytes")]
    Name,
    /// `founders` is over its limit, or names an address twice.
    #[error("founders must be 1 to {FOUNDERS_LIMIT} different addresses, the same list on every host")]
    Founders,
    /// There are neither founders nor seeds.
    #[error("set founders to bootstrap a new cluster, or seeds to join an existing one")]
    Alone,
    /// `zone` or `host` is over its limit.
    #[error("zone and host must be at most {NAME_LIMIT} bytes long")]
    Place,
    /// `replicas` is out of range.
    #[error("replicas must be 1 to {REPLICAS_LIMIT}")]
    Replicas,
    /// `partitions` is out of range.
    #[error("partitions must be 1 to {GROUPS_LIMIT}, or `auto`")]
    Partitions,
    /// `read_lease` is out of range.
    #[error("read_lease must be 0 (disabled) or {LEASE_MIN} to {LEASE_MAX} milliseconds")]
    ReadLease,
    /// `value_limit` is out of range.
    #[error("value_limit must be 1 to {LARGE_VALUE_LIMIT} bytes")]
    ValueLimit,
}

impl Config {
    /// A configuration with every default, for the node at `advertise` among `founders`.
    pub fn new(name: &str, advertise: SocketAddr, founders: Vec<SocketAddr>) -> Self {
        Self {
            name: name.to_owned(),
            advertise,
            network: NetworkId::of_cluster(DEFAULT_CLUSTER_NAME),
            keys: KeyRing::empty(),
            founder_names: founders.iter().map(SocketAddr::to_string).collect(),
            founders,
            seeds: Vec::new(),
            seed_names: Vec::new(),
            unresolved_seeds: Vec::new(),
            bootstrap_delay: BOOTSTRAP_DELAY,
            mandate: Mandate::Presumed,
            expects_backups: false,
            zone: String::new(),
            host: String::new(),
            tags: Vec::new(),
            partitions: 64,
            splits: SplitLimits::default(),
            replicas: 3,
            repair_after: Duration::from_secs(10),
            repair_after_durable: Duration::from_secs(300),
            feature_level: Level::LATEST,
            raises_level: true,
            first_level: None,
            finalize_after: haystack_coordinator::finalizer::FINALIZE_AFTER,
            storage: StorageLimits::default(),
            volatile_disk: false,
            memory_limit: 4 << 30,
            shared: Arc::default(),
            local: LocalConfig::default(),
            caches: CacheRules::default(),
            memory: Budget::default(),
            value_limit: DEFAULT_VALUE_LIMIT,
            round: Duration::from_millis(100),
            read_lease: Duration::ZERO,
            limits: Limits::default(),
            split_step: 1024,
            slice_work: store::Limits::default().slice_work,
            flush_step: usize::MAX,
            session_ttl: Duration::from_secs(15 * 60),
            links: haystack_wire::link::Limits::default(),
            may_be_impaired: true,
            observe: false,
            mutations: Mutations::none(),
        }
    }

    /// Whether this node is an initial member.
    pub fn is_founder(&self) -> bool {
        self.founders.contains(&self.advertise)
    }

    /// The number of partitions that a bootstrap creates.
    pub const fn initial_partitions(&self) -> u32 {
        if self.partitions == AUTO_PARTITIONS { 1 } else { self.partitions }
    }

    /// The limits of a new replica. Memory is limited per node, not here.
    pub fn store_limits(&self) -> store::Limits {
        store::Limits {
            value: self.value_limit,
            slice_work: self.slice_work,
            mutations: self.mutations,
            ..store::Limits::default()
        }
    }

    /// The settings without keys and users, for a component that would keep them in memory after they have changed.
    pub(crate) fn without_secrets(self) -> Self {
        Self { keys: KeyRing::empty(), shared: Arc::default(), local: LocalConfig::default(), ..self }
    }

    /// The bytes of log that each of `groups` replicas may keep for voters that are down. They share
    /// [`StorageLimits::retention`] or an eighth of the memory limit, whichever is smaller.
    pub(crate) fn retention(&self, groups: usize) -> u64 {
        self.storage.retention.min(self.memory_limit / 8) / groups.max(1) as u64
    }

    /// Maximum bytes of old values that the node keeps for running backups, in addition to its memory limit.
    pub const fn backup_budget(&self) -> u64 {
        self.memory_limit / 8
    }

    /// The bytes of all feeds on the node, beyond which its leaders keep each feed small. One full feed always fits.
    pub(crate) fn feed_budget(&self) -> u64 {
        (self.memory_limit / 8).max(64 << 20)
    }

    /// The largest batch of the write-ahead log that fits the daemon's memory.
    pub(crate) fn batch_budget(&self) -> u64 {
        (self.memory.guaranteed(Use::Replication) / 32).next_power_of_two().max(256 << 10)
    }

    /// The bounds of the links, lowered to fit the daemon's memory. A client may use half of the free room for replies,
    /// which must hold the longest one.
    pub(crate) fn link_limits(&self) -> haystack_wire::link::Limits {
        let bytes = usize::try_from(self.memory.ceiling() / 16).unwrap_or(usize::MAX).max(16 << 20);
        haystack_wire::link::Limits {
            assembly_bytes: self.links.assembly_bytes.min(bytes / 2),
            unacknowledged_bytes: self.links.unacknowledged_bytes.min(bytes),
            levels: self.links.levels.or_else(|| Some(Level::LATEST.window())),
            ..self.links
        }
    }

    /// The description of this node that is sent to peers.
    pub fn info(&self, node: NodeId) -> NodeInfo {
        NodeInfo {
            node,
            name: self.name.clone(),
            addr: self.advertise,
            zone: self.zone.clone(),
            host: self.host.clone(),
        }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    /// If it is invalid. The error includes the remedy.
    pub fn check(&self) -> Result<(), ConfigError> {
        let distinct: std::collections::BTreeSet<_> = self.founders.iter().collect();
        if self.name.is_empty() || self.name.len() > NAME_LIMIT {
            Err(ConfigError::Name)
        } else if self.zone.len().max(self.host.len()) > NAME_LIMIT {
            Err(ConfigError::Place)
        } else if [&self.founder_names, &self.seed_names].into_iter().all(Vec::is_empty)
            && self.seeds.is_empty()
        {
            Err(ConfigError::Alone)
        } else if distinct.len() > FOUNDERS_LIMIT || distinct.len() != self.founders.len() {
            Err(ConfigError::Founders)
        } else if !(1..=REPLICAS_LIMIT as u32).contains(&self.replicas) {
            Err(ConfigError::Replicas)
        } else if !(1..=GROUPS_LIMIT as u32).contains(&self.initial_partitions()) {
            Err(ConfigError::Partitions)
        } else if !self.read_lease.is_zero()
            && !(u128::from(LEASE_MIN)..=u128::from(LEASE_MAX)).contains(&self.read_lease.as_millis())
        {
            Err(ConfigError::ReadLease)
        } else if self.value_limit == 0 || self.value_limit > LARGE_VALUE_LIMIT {
            Err(ConfigError::ValueLimit)
        } else {
            Ok(())
        }
    }
}
