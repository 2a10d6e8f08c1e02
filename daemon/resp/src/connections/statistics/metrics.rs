//! The metrics of the Redis port.

use haystack_wire::link::Counter;

use crate::execution::lookups::Lookups;

/// Declares [`Stats`] with these figures, which add up across gateways.
macro_rules! stats {
    ($($(#[$doc:meta])* $visibility:vis $name:ident: $type:ty,)*) => {
        /// A gateway's counters and gauges.
        #[derive(Clone, Copy, Debug, Default)]
        pub struct Stats {
            $($(#[$doc])* $visibility $name: $type,)*
            pub(crate) lookups: Lookups,
            pub(crate) users: u64,
        }

        impl Stats {
            /// Combines the statistics of two gateways, which have the same users.
            pub(crate) fn plus(self, other: &Self) -> Self {
                Self {
                    $($name: self.$name + other.$name,)*
                    lookups: self.lookups.plus(other.lookups),
                    users: self.users.max(other.users),
                }
            }
        }
    };
}

stats! {
    /// The number of open connections.
    pub connections: u64,
    pub(crate) buffered_bytes: u64,
    /// The memory of running commands, which closing a connection does not free.
    pub(crate) running_bytes: u64,
    /// The memory of the optimistic transactions' reads, writes and replies.
    pub(crate) txn_bytes: usize,
    pub(crate) accepted: u64,
    /// The number of connections that were refused, or closed before their login to make room.
    pub rejected: u64,
    pub(crate) evicted: u64,
    pub(crate) commands: u64,
    pub(crate) input_bytes: u64,
    pub(crate) output_bytes: u64,
    pub(crate) protocol_errors: u64,
    pub(crate) auth_failures: u64,
    pub(crate) password_hashes: u64,
    pub(crate) tls_failures: u64,
    pub(crate) unavailable: u64,
    pub(crate) uncertain: u64,
    pub(crate) conflicts: u64,
    /// The number of evaluations that have missed data.
    pub passes: u64,
    pub(crate) forwarded: u64,
    pub(crate) bulk_units: u64,
    pub(crate) extensions: u64,
    /// The memory that large commands have reserved, and the number of holders that wait for more.
    pub(crate) bulk_bytes: usize,
    pub(crate) bulk_waiting: usize,
    pub(crate) blocked: u64,
    pub(crate) requeued: u64,
    pub(crate) scripts_aborted: u64,
    pub(crate) subscribers: u64,
    pub(crate) subscribers_interrupted: u64,
    pub(crate) messages_published: u64,
    pub(crate) messages_delivered: u64,
    pub(crate) tracking_clients: u64,
    pub(crate) tracked_keys: u64,
    pub(crate) caches_flushed: u64,
}

impl Stats {
    /// How many keys commands have found, and how many they have missed.
    pub const fn hits_and_misses(&self) -> (u64, u64) {
        (self.lookups.hits, self.lookups.misses)
    }

    /// The monotonic counters, for export as metrics.
    pub fn counters(&self) -> impl Iterator<Item = Counter> + use<> {
        [
            ("connections_accepted", "Redis connections accepted.", self.accepted),
            ("connections_rejected", "Redis connections refused at the connection limit.", self.rejected),
            (
                "connections_evicted",
                "Redis connections closed to free the memory that they held.",
                self.evicted,
            ),
            ("commands", "Redis commands received.", self.commands),
            ("keyspace_hits", "Keys that Redis commands have read and found.", self.lookups.hits),
            ("keyspace_misses", "Keys that Redis commands have read and not found.", self.lookups.misses),
            ("protocol_errors", "Redis connections closed for malformed input.", self.protocol_errors),
            ("auth_failures", "Failed authentications on the Redis port.", self.auth_failures),
            ("password_hashes", "Slow hashes computed to verify passwords.", self.password_hashes),
            ("tls_failures", "Redis connections closed for a TLS error.", self.tls_failures),
            (
                "unavailable",
                "Redis commands that failed without effect: TRYAGAIN, NOTAPPLIED and the like.",
                self.unavailable,
            ),
            ("uncertain", "Redis commands answered with UNCERTAIN.", self.uncertain),
            ("requeued_elements", "Popped elements that were put back into their queues.", self.requeued),
            (
                "messages_published",
                "Pub/sub messages and keyspace notifications committed.",
                self.messages_published,
            ),
            ("messages_delivered", "Pub/sub messages sent to subscribers.", self.messages_delivered),
            (
                "subscribers_interrupted",
                "Subscribers disconnected because this daemon may have missed messages.",
                self.subscribers_interrupted,
            ),
            (
                "caches_flushed",
                "Times that a tracking client was told to drop its whole cache.",
                self.caches_flushed,
            ),
            ("forwarded", "Commands, transactions and scripts sent to a leader's daemon.", self.forwarded),
            ("bulk_units", "Commands, transactions and scripts sent to the bulk lane.", self.bulk_units),
            (
                "timeouts_extended",
                "Timeouts that restarted because bulk work held the keys.",
                self.extensions,
            ),
            ("conflicts", "Optimistic commits that were repeated because a key had changed.", self.conflicts),
            (
                "scripts_aborted",
                "Scripts that exceeded a limit or lost their interpreter.",
                self.scripts_aborted,
            ),
        ]
        .into_iter()
        .map(|(name, about, count)| Counter { name, about, count })
    }

    /// The gauges, for export as metrics.
    pub fn gauges(&self) -> [Counter; 9] {
        [
            ("connections", "Open Redis connections.", self.connections),
            (
                "buffered_bytes",
                "Memory of the Redis connections' buffers.",
                self.buffered_bytes + self.running_bytes,
            ),
            ("blocked_clients", "Redis clients that wait in a blocking command.", self.blocked),
            ("subscribers", "Redis connections with subscriptions.", self.subscribers),
            ("tracking_clients", "Redis connections with client-side caching.", self.tracking_clients),
            (
                "tracked_keys",
                "Keys that Redis clients cache, counted once for each connection.",
                self.tracked_keys,
            ),
            ("bulk_bytes", "Memory reserved for large requests and replies.", self.bulk_bytes as u64),
            ("bulk_waiting", "Large requests that wait for memory.", self.bulk_waiting as u64),
            ("users", "Users that the Redis port has loaded.", self.users),
        ]
        .map(|(name, about, count)| Counter { name, about, count })
    }
}
