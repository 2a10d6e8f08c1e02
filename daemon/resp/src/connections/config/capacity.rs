//! How many connections a daemon admits, on all of its ports and threads together.
//!
//! The driver limits them by its setting and its file descriptors, and this module by memory. A connection is never closed
//! because the limit has fallen. So beyond [`CONNECTIONS_USUAL`], connections get only memory that the records can never
//! claim, and the kernel's part counts too.

use haystack_commands::limits::{CONNECTIONS_DEFAULT, CONNECTIONS_USUAL};
use haystack_memory::{Budget, Use};

use crate::connections::memory::{CONNECTION_BYTES, lasting_bytes};

/// The kernel's memory for an idle socket, with its file and its epoll entry. A cgroup is charged for it.
const SOCKET_BYTES: usize = 4 << 10;

/// What limits the number of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bottleneck {
    /// The daemon's `resp_max_connections`.
    Setting,
    /// The process's limit on open files.
    Files,
    /// The daemon's memory ceiling.
    Memory,
}

/// The most connections that may be open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimit {
    /// Their number.
    pub count: usize,
    /// Why there cannot be more.
    pub bottleneck: Bottleneck,
}

impl Default for ConnectionLimit {
    fn default() -> Self {
        Self { count: CONNECTIONS_DEFAULT, bottleneck: Bottleneck::Setting }
    }
}

impl ConnectionLimit {
    /// This limit, or that of a resource which suffices for fewer connections.
    #[must_use]
    pub const fn at_most(self, count: usize, bottleneck: Bottleneck) -> Self {
        if count < self.count { Self { count, bottleneck } } else { self }
    }
}

/// The driver's figures from which the limit follows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Capacity {
    pub(crate) granted: ConnectionLimit,
    /// The size to which the records may grow.
    pub(crate) memory_limit: u64,
    /// The driver's memory for each connection.
    pub(crate) stream_bytes: usize,
}

impl Capacity {
    pub(crate) fn limit(self, budget: &Budget) -> ConnectionLimit {
        let bytes = CONNECTION_BYTES + self.stream_bytes;
        let growth = self.memory_limit.saturating_sub(budget.held(Use::Records));
        let now = lasting_bytes(budget, 0) / bytes;
        let when_full = lasting_bytes(budget, growth) / (bytes + SOCKET_BYTES);
        self.granted.at_most(now.min(CONNECTIONS_USUAL).max(when_full), Bottleneck::Memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn limit(ceiling: u64, records: u64, stream_bytes: usize) -> ConnectionLimit {
        let budget = Budget::new(ceiling);
        let mut share = budget.share(Use::Records);
        share.set(records);
        Capacity { memory_limit: ceiling / 2 - 16 * MIB, stream_bytes, ..Capacity::default() }.limit(&budget)
    }

    #[test]
    fn a_high_limit_leaves_room_for_the_records_to_grow() {
        let empty = limit(1024 * MIB, 0, 0);
        assert_eq!(empty, limit(1024 * MIB, 496 * MIB, 0));
        assert!(
            (20_000..40_000).contains(&empty.count) && empty.bottleneck == Bottleneck::Memory,
            "{empty:?}"
        );
        assert!(limit(1024 * MIB, 0, 16 << 10).count < empty.count / 2);
        assert_eq!(limit(8192 * MIB, 0, 0), ConnectionLimit::default());
    }

    #[test]
    fn a_small_daemon_admits_the_usual_number_while_that_fits() {
        assert_eq!(limit(128 * MIB, 0, 0).count, CONNECTIONS_USUAL);
        assert_eq!(limit(128 * MIB, 48 * MIB, 0).count, 9216);
    }
}
