//! Configuration of the sans-IO client.

use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::ids::{DEFAULT_CLUSTER_NAME, NetworkId};
use haystack_wire::keys::KeyRing;
use haystack_wire::message::client::KEY_LIMIT;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;

/// Configuration of a [`Client`](super::Client).
#[derive(Clone, Debug)]
pub struct Config {
    /// Daemons to dial; one that answers is enough, and silent ones delay the first operation by about 150 ms. All must
    /// belong to one cluster. More are learned from the partition map.
    pub addresses: Vec<SocketAddr>,
    /// The client key, or the cluster key; empty for a cluster without keys.
    pub keys: KeyRing,
    /// Hash of the cluster's name: [`NetworkId::of_cluster`].
    pub network: NetworkId,
    /// Resource limits.
    pub limits: Limits,
    /// Retry and session timeouts.
    pub timeouts: Timeouts,
}

impl Config {
    /// A client of the cluster named `haystack`, without keys, with the default limits and timeouts.
    pub fn new(addresses: Vec<SocketAddr>) -> Self {
        Self {
            addresses,
            keys: KeyRing::empty(),
            network: NetworkId::of_cluster(DEFAULT_CLUSTER_NAME),
            limits: Limits::default(),
            timeouts: Timeouts::default(),
        }
    }
}

/// The upper bound of [`Limits::operations`]. It is half of what a request ID can address; the rest is for internal
/// operations.
pub const OPERATIONS_LIMIT: usize = 1 << 19;

/// A client's resource limits. In addition, each group has at most 2,048 writes in flight; further ones queue.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of submitted operations whose results have not been collected. Capped at
    /// [`OPERATIONS_LIMIT`].
    pub operations: usize,
    /// The maximum total size of the keys and values of pending operations, in bytes. A larger operation is accepted if
    /// it is the only one pending.
    pub bytes: usize,
    /// Longest key, in bytes. The daemons may allow less.
    pub key: usize,
    /// Longest value, in bytes. The daemons may allow less.
    pub value: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { operations: 4096, bytes: 64 * 1024 * 1024, key: KEY_LIMIT, value: LARGE_VALUE_LIMIT }
    }
}

/// A client's retry and session timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// The minimum wait for a reply before an operation is retried on another daemon. It grows with the measured
    /// response time, and doubles after repeated timeouts.
    pub retry: Duration,
    /// The maximum wait for a reply before a retry.
    pub retry_most: Duration,
    /// The pause after a transient refusal. It doubles with each further refusal.
    pub backoff: Duration,
    /// The maximum pause after a transient refusal.
    pub backoff_most: Duration,
    /// A session that has been idle for this long is replaced, because daemons expire idle sessions.
    pub session_idle: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            retry: Duration::from_millis(100),
            retry_most: Duration::from_secs(2),
            backoff: Duration::from_millis(10),
            backoff_most: Duration::from_millis(500),
            session_idle: Duration::from_secs(60),
        }
    }
}
