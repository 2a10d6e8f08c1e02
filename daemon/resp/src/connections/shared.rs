//! The settings and state that all connections share.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::NodeId;
use haystack_wire::level::Level;
use haystack_wire::sorted::SortedSet;

use super::blocked::BlockedClients;
use super::confirmation::Pledge;
use super::flushing_scripts::FlushingScripts;
use super::holders::Holders;
use super::interrupts::Interrupt;
use super::memory::Memory;
use super::pool::Pool;
use super::progress::Progress;
use super::recent::Sampler;
use super::sentinel::Sentinel;
use super::stats::Stats;
use super::topology::{Peer, Topology};
use super::users::{User, Users};
use crate::commands::context::Context;
use crate::execution::backend::{Backend, ConnectionId, Failure};
use crate::execution::census::KeyCounter;
use crate::execution::contact::Contact;
use crate::execution::executor::Executor;
use crate::execution::pubsub::PubSub;
use crate::execution::survey::Surveys;
use crate::execution::tracking::Tracking;
use crate::limits::{self, Bulk, CONNECTIONS_MAX, RequestLimits};

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct Config {
    /// The time within which a command is answered.
    pub timeout: Duration,
    /// The maximum number of open connections, in all gateways of the pool together.
    pub connections: usize,
    /// Longest value, in bytes.
    pub value_limit: usize,
    /// The node's memory limit in bytes, reported by `CONFIG GET` and `INFO`.
    pub memory_limit: u64,
    /// Whether the node is durable, reported by `CONFIG GET` and `INFO`.
    pub is_durable: bool,
    /// Whether independent commands may share a request. Tests turn this off to check that it changes no result.
    pub batches: bool,
    /// Whether a blocking pop keeps a stored copy of its elements until the client sends its next command.
    pub redelivers: bool,
    /// Whether a pipeline is refused if it repeats one that its client has given up on.
    pub guards_resends: bool,
    /// Without users, every connection may do everything.
    pub users: Option<Users>,
    /// If set, the driver must run a [bulk lane](Pool::bulk_lane). Without one, each unit must fit one log entry.
    pub bulk: Option<Bulk>,
    /// Whether the gateway probes the partitions, and closes its connections while none answers. The driver must then
    /// follow its [service](crate::Gateway::service).
    pub withdraws: bool,
    /// The names under which the Sentinel port lists the primary.
    pub sentinel_names: Vec<String>,
    /// Whether clients of the Sentinel port must authenticate.
    pub sentinel_auth: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            timeout: limits::TIMEOUT,
            connections: CONNECTIONS_MAX,
            value_limit: 1 << 20,
            memory_limit: 0,
            is_durable: false,
            batches: true,
            redelivers: false,
            guards_resends: true,
            users: None,
            bulk: None,
            withdraws: false,
            sentinel_names: Vec::new(),
            sentinel_auth: false,
        }
    }
}

/// The port on which a connection was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Clients see a single Redis server that has all keys.
    Standalone,
    /// Clients see one primary of a Redis Cluster.
    Cluster,
    /// Clients see a Redis Sentinel, and no data.
    Sentinel,
}

/// What a connection does when a timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Alarm {
    /// It checks how its client has reacted to a failed `EXEC`.
    Reaction,
    /// It continues its command, or its work that waits for further input.
    Resume,
}

/// State shared by all connections of one gateway.
pub(super) struct Shared {
    pub(super) config: Config,
    pub(super) requests: RequestLimits,
    pub(super) memory: Memory,
    pub(super) holders: Holders,
    pub(super) backend: Backend,
    pub(super) executor: Executor,
    pub(super) contact: Contact,
    pub(super) sentinel: Sentinel,
    pub(super) pubsub: PubSub,
    pub(super) tracking: Tracking,
    pub(super) key_counter: KeyCounter,
    pub(super) surveys: Surveys,
    pub(super) sampler: Sampler,
    pub(super) flushing_scripts: FlushingScripts,
    /// The feature level as far as the node knows it.
    pub(super) node_level: Level,
    pub(super) interrupts: VecDeque<Interrupt>,
    /// The requests that this iteration has applied. They are confirmed at its end, when the statistics show them too.
    pub(super) kept_pledges: Vec<Pledge>,
    /// The connections that move to another thread, each with that thread.
    pub(super) departures: VecDeque<(ConnectionId, usize)>,
    pub(super) progress: Progress,
    pub(super) alarms: BTreeSet<(Instant, ConnectionId, Alarm)>,
    pub(super) blocked: BlockedClients,
    pub(super) pool: Pool,
    /// This gateway's index in the pool.
    pub(super) index: usize,
    /// The daemons with a cluster port, starting with this one.
    pub(super) peers: Vec<Peer>,
    /// The generation of the topology that this gateway reports. Another gateway of the pool may be ahead.
    pub(super) generation: u64,
    /// The nodes that are up, with or without a cluster port. Empty if that is unknown.
    pub(super) live: SortedSet<NodeId>,
    /// The resident memory of the process and its maximum so far, reported by `INFO`.
    pub(super) resident_bytes: u64,
    pub(super) peak_bytes: u64,
    /// The latest client that has failed to authenticate.
    pub(super) refused: Option<SocketAddr>,
    /// Whether a login has begun to wait since the driver last asked.
    pub(super) has_attempts: bool,
    /// The unrestricted user, for a port without a users file.
    pub(super) anyone: Arc<User>,
    pub(super) stats: Stats,
    /// The combined statistics of the pool's other gateways, as last read.
    pub(super) others: Stats,
    pub(super) started: Instant,
    pub(super) now: Instant,
    pub(super) unix_ms: u64,
    /// While the gateway is stopping or resigning, the time from which it refuses commands.
    pub(super) stop_at: Option<Instant>,
    /// Whether the gateway will serve again, and so keeps its Sentinel port.
    pub(super) is_resigning: bool,
}

impl Shared {
    pub(super) const fn context(&self, database: Database) -> Context {
        Context {
            unix_ms: self.unix_ms,
            value_limit: self.config.value_limit,
            database,
            level: self.backend.level,
            may_write: false,
            is_cluster: false,
        }
    }

    pub(super) fn topology(&self) -> Option<Topology<'_>> {
        self.backend.client.map().map(|map| Topology { map, peers: &self.peers, live: &self.live })
    }

    /// What to add to an error about a limit that a higher feature level would raise.
    pub(super) const fn upgrade_advice(&self) -> &'static str {
        if self.config.bulk.is_some() && !self.backend.limits.policy().escalates {
            ". The limits rise once all daemons are upgraded and `haystackctl upgrade finalize` has run"
        } else {
            ""
        }
    }

    /// The time for which an unknown library is assumed to wait. An operator who has raised the timeout has raised the
    /// clients' timeouts too.
    pub(super) fn client_timeout(&self) -> Duration {
        self.config.timeout.max(limits::TIMEOUT)
    }

    /// Whether the connections to a port are closed once they are answered.
    pub(super) fn drains(&self, port: Port) -> bool {
        self.stop_at.is_some() && !(self.is_resigning && port == Port::Sentinel)
    }

    /// The failure of a command that the draining has ended.
    pub(super) fn drain_failure(&self) -> Failure {
        Failure::timeout(if self.is_resigning {
            "the Sentinel primary is changing"
        } else {
            "the daemon is stopping"
        })
    }

    /// Whether the gateway refuses all further commands.
    pub(super) fn has_stopped(&self) -> bool {
        self.stop_at.is_some_and(|at| at <= self.now)
    }

    /// Whether a command that has failed here would fare better on another daemon.
    pub(super) fn is_leaving(&self) -> bool {
        self.stop_at.is_some() || self.contact.is_silent()
    }

    /// How many commands of all threads have failed.
    pub(super) const fn failures(&self) -> u64 {
        self.stats.uncertain + self.stats.unavailable + self.others.uncertain + self.others.unavailable
    }

    /// The user of a connection that has not authenticated.
    pub(super) fn default_user(&self) -> Option<Arc<User>> {
        self.config.users.is_none().then(|| Arc::clone(&self.anyone))
    }
}
