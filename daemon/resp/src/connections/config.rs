//! The settings of a gateway.

mod capacity;

use std::time::Duration;

use haystack_commands::limits::{self, Bulk};

pub(super) use self::capacity::Capacity;
pub use self::capacity::{Bottleneck, ConnectionLimit};
use super::clients::Users;

/// The Redis version that the gateway reports. Clients use it to choose features.
pub(super) const REDIS_VERSION: &str = "7.2.4";

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct Config {
    /// The time within which a command is answered.
    pub timeout: Duration,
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
    /// The limits of both lanes. The driver must run the [bulk lane](crate::Pool::bulk_lane) too.
    pub bulk: Bulk,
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
            value_limit: 1 << 20,
            memory_limit: 0,
            is_durable: false,
            batches: true,
            redelivers: false,
            guards_resends: true,
            users: None,
            bulk: Bulk::new(4 << 30, limits::SCRIPT_TIMEOUT),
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
