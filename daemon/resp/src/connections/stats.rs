//! The metrics of the Redis port.

use haystack_wire::link::Counter;

use crate::execution::lookups::Lookups;

/// A gateway's counters and gauges.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// The number of open connections.
    pub connections: u64,
    pub(super) buffered_bytes: u64,
    /// The memory of running commands, which closing a connection does not free.
    pub(super) running_bytes: u64,
    /// The memory of the optimistic jobs' reads, writes and replies.
    pub(super) job_bytes: usize,
    pub(super) accepted: u64,
    pub(super) rejected: u64,
    pub(super) evicted: u64,
    pub(super) commands: u64,
    pub(super) input_bytes: u64,
    pub(super) output_bytes: u64,
    pub(super) lookups: Lookups,
    pub(super) protocol_errors: u64,
    pub(super) auth_failures: u64,
    pub(super) password_hashes: u64,
    pub(super) tls_failures: u64,
    pub(super) users: u64,
    pub(super) unavailable: u64,
    pub(super) uncertain: u64,
    pub(super) conflicts: u64,
    pub(super) forwarded: u64,
    pub(super) bulk_units: u64,
    pub(super) extensions: u64,
    /// The memory that large commands have reserved, and the number of holders that wait for more.
    pub(super) bulk_bytes: usize,
    pub(super) bulk_waiting: usize,
    pub(super) blocked: u64,
    pub(super) requeued: u64,
    pub(super) scripts_aborted: u64,
    pub(super) subscribers: u64,
    pub(super) subscribers_interrupted: u64,
    pub(super) messages_published: u64,
    pub(super) messages_delivered: u64,
    pub(super) tracking_clients: u64,
    pub(super) tracked_keys: u64,
    pub(super) caches_flushed: u64,
}

impl Stats {
    /// Combines the statistics of two gateways, which have the same users.
    pub(super) fn plus(self, other: &Self) -> Self {
        Self {
            connections: self.connections + other.connections,
            buffered_bytes: self.buffered_bytes + other.buffered_bytes,
            running_bytes: self.running_bytes + other.running_bytes,
            job_bytes: self.job_bytes + other.job_bytes,
            accepted: self.accepted + other.accepted,
            rejected: self.rejected + other.rejected,
            evicted: self.evicted + other.evicted,
            commands: self.commands + other.commands,
            input_bytes: self.input_bytes + other.input_bytes,
            output_bytes: self.output_bytes + other.output_bytes,
            lookups: self.lookups.plus(other.lookups),
            protocol_errors: self.protocol_errors + other.protocol_errors,
            auth_failures: self.auth_failures + other.auth_failures,
            password_hashes: self.password_hashes + other.password_hashes,
            tls_failures: self.tls_failures + other.tls_failures,
            unavailable: self.unavailable + other.unavailable,
            uncertain: self.uncertain + other.uncertain,
            blocked: self.blocked + other.blocked,
            requeued: self.requeued + other.requeued,
            conflicts: self.conflicts + other.conflicts,
            forwarded: self.forwarded + other.forwarded,
            scripts_aborted: self.scripts_aborted + other.scripts_aborted,
            subscribers: self.subscribers + other.subscribers,
            subscribers_interrupted: self.subscribers_interrupted + other.subscribers_interrupted,
            messages_published: self.messages_published + other.messages_published,
            messages_delivered: self.messages_delivered + other.messages_delivered,
            tracking_clients: self.tracking_clients + other.tracking_clients,
            tracked_keys: self.tracked_keys + other.tracked_keys,
            caches_flushed: self.caches_flushed + other.caches_flushed,
            bulk_units: self.bulk_units + other.bulk_units,
            extensions: self.extensions + other.extensions,
            bulk_bytes: self.bulk_bytes + other.bulk_bytes,
            bulk_waiting: self.bulk_waiting + other.bulk_waiting,
            users: self.users.max(other.users),
        }
    }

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
    pub const fn gauges(&self) -> [Counter; 9] {
        [
            Counter { name: "connections", about: "Open Redis connections.", count: self.connections },
            Counter {
                name: "buffered_bytes",
                about: "Memory of the Redis connections' buffers.",
                count: self.buffered_bytes + self.running_bytes,
            },
            Counter {
                name: "blocked_clients",
                about: "Redis clients that wait in a blocking command.",
                count: self.blocked,
            },
            Counter {
                name: "subscribers",
                about: "Redis connections with subscriptions.",
                count: self.subscribers,
            },
            Counter {
                name: "tracking_clients",
                about: "Redis connections with client-side caching.",
                count: self.tracking_clients,
            },
            Counter {
                name: "tracked_keys",
                about: "Keys that Redis clients cache, counted once for each connection.",
                count: self.tracked_keys,
            },
            Counter {
                name: "bulk_bytes",
                about: "Memory reserved for large requests and replies.",
                count: self.bulk_bytes as u64,
            },
            Counter {
                name: "bulk_waiting",
                about: "Large requests that wait for memory.",
                count: self.bulk_waiting as u64,
            },
            Counter { name: "users", about: "Users that the Redis port has loaded.", count: self.users },
        ]
    }
}
