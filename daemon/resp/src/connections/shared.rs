//! The settings and state that all connections share.

use std::collections::VecDeque;

use haystack_commands::context::Context;
use haystack_commands::copies::Copies;
use haystack_wire::Instant;
use haystack_wire::database::Database;

use super::alarms::Alarms;
use super::blocking::BlockedClients;
use super::clients::Clients;
use super::cluster::{Cluster, Topology};
use super::config::{Config, Port};
use super::failover::{Failover, Sentinel};
use super::functions::Functions;
use super::login::Logins;
use super::memory::Memory;
use super::pool::Pool;
use super::pubsub::receiver::PubSub;
use super::resends::Guard;
use super::scripts::Scripts;
use super::session::Session;
use super::statistics::Statistics;
use crate::execution::backend::{Backend, ConnectionId};
use crate::execution::census::KeyCounter;
use crate::execution::changes::PrefixWatches;
use crate::execution::executor::Executor;
use crate::execution::survey::Surveys;
use crate::execution::tracking::Tracking;

/// The parts of one gateway. Only the gateway and its dispatch may borrow all of them mutably.
pub(super) struct Shared {
    pub(super) config: Config,
    pub(super) now: Instant,
    pub(super) unix_ms: u64,
    pub(super) process: Process,
    pub(super) pool: Pool,
    /// This gateway's index in the pool.
    pub(super) index: usize,
    pub(super) alarms: Alarms,
    /// The connections that move to another thread, each with that thread.
    pub(super) departures: VecDeque<(ConnectionId, usize)>,

    pub(super) backend: Backend,
    pub(super) executor: Executor,
    pub(super) key_counter: KeyCounter,
    pub(super) surveys: Surveys,
    pub(super) watches: PrefixWatches,

    pub(super) blocking: BlockedClients,
    pub(super) clients: Clients,
    pub(super) cluster: Cluster,
    pub(super) failover: Failover,
    pub(super) functions: Functions,
    pub(super) logins: Logins,
    pub(super) memory: Memory,
    pub(super) pubsub: PubSub,
    pub(super) resends: Guard,
    pub(super) scripts: Scripts,
    pub(super) sentinel: Sentinel,
    pub(super) stats: Statistics,
    pub(super) tracking: Tracking,
}

/// What `INFO` reports about the process.
pub(super) struct Process {
    pub(super) started: Instant,
    pub(super) resident_bytes: u64,
}

impl Shared {
    pub(super) fn base_context(&self) -> Context {
        Context {
            unix_ms: self.unix_ms,
            value_limit: self.config.value_limit,
            database: Database::default(),
            may_write: false,
            is_cluster: false,
            ..Context::default()
        }
    }

    pub(super) fn topology(&self) -> Option<Topology<'_>> {
        self.cluster.topology(&self.backend)
    }

    pub(super) fn copies(&self) -> Copies {
        Copies::of(self.backend.client.map(), self.config.is_durable)
    }

    #[inline]
    pub(super) fn context(&self, session: &Session) -> Context {
        let may_write = session.user.as_ref().is_some_and(|user| user.rights.write);
        let is_cluster = session.port == Port::Cluster;
        Context {
            may_write,
            is_cluster,
            database: session.database,
            databases: session.databases(),
            is_no_touch: session.is_no_touch,
            ..self.base_context()
        }
    }

    /// Whether reading further ahead would cause no connection to be evicted.
    pub(super) fn has_spare_memory(&self) -> bool {
        self.stats.total(|it| it.buffered_bytes) < self.memory.capacity as u64 / 4
    }
}
