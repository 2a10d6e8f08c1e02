//! Selects the cluster to use, since the configured addresses may lead to more than one.
//!
//! The first operation waits until every configured address has answered, or for a short grace period. If two clusters
//! answer, new operations fail until the daemons of one have closed their links or have been replaced.
//!
//! There is one exception. When another cluster later takes over an address of the selected one, the selected cluster is
//! known to be the original, and the client keeps using it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::directory::PartitionMap;

use crate::conflict::ClusterConflict;
use crate::data::{AdminTarget, Request};
use crate::ops::{Op, Ops};
use crate::servers::Servers;
use crate::work::Work;

/// How long to wait for the remaining addresses after the first daemon has answered. This allows for one handshake
/// retransmission.
const GRACE: Duration = Duration::from_millis(150);
/// Round trips added to the grace period: a handshake and a map request.
const GRACE_ROUND_TRIPS: u32 = 3;
/// The maximum grace period. A daemon that has completed its handshake gets this long to answer the map request.
const GRACE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Selection {
    phase: Phase,
    /// Configured addresses that have belonged to the selected cluster.
    own: BTreeSet<SocketAddr>,
    /// The reason why new operations fail.
    pub(super) conflict: Option<ClusterConflict>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// No daemon has answered.
    #[default]
    Connecting,
    /// Waiting for the remaining addresses: until `silent` for those without a handshake, and until `linked` for
    /// connected daemons that have not answered the map request.
    Comparing {
        silent: Instant,
        linked: Instant,
    },
    Done,
}

impl Selection {
    /// Whether the client still waits for its addresses to answer.
    pub(super) fn is_selecting(&self) -> bool {
        self.phase != Phase::Done
    }

    /// Whether an operation must wait while the cluster is being selected, or fail if there is a conflict.
    #[inline]
    pub(super) fn holds(&self, op: &Op, map: Option<&PartitionMap>) -> bool {
        if !self.is_selecting() && self.conflict.is_none() {
            return false;
        }
        match &op.work {
            work if let Some(ticket) = work.resolves() => map.is_none_or(|map| map.cluster != ticket.cluster),
            Work::Part(_) | Work::Open | Work::Close => false,
            Work::Request(Request::Admin(target, _)) => {
                matches!(target, AdminTarget::Any) && op.attempts == 0
            }
            // A write with a sequence number may have been applied, so it must finish in the cluster that it started
            // in.
            _ => op.session.is_none(),
        }
    }

    /// Starts the grace period if the link with this round trip time is the first to come up.
    pub(super) fn start(&mut self, now: Instant, round_trip: Duration, ops: &Ops) {
        if self.phase == Phase::Connecting {
            self.restart(now, round_trip, ops);
        }
    }

    /// Starts the grace period again, because a link has brought the first map of a cluster.
    pub(super) fn restart(&mut self, now: Instant, round_trip: Duration, ops: &Ops) {
        // Wait at most half of any pending operation's remaining time, so that a dead address cannot make it time out.
        let halves = ops.iter().map(|(_, op)| op.deadline.saturating_since(now) / 2);
        let limit = halves.fold(GRACE_MAX, Duration::min);
        let silent = now + limit.min(GRACE + GRACE_ROUND_TRIPS * round_trip);
        *self = Self { phase: Phase::Comparing { silent, linked: now + limit }, ..Self::default() };
    }

    /// When the wait for the remaining addresses ends; `None` if none is awaited.
    #[inline]
    pub(super) fn deadline(&self, servers: &Servers) -> Option<Instant> {
        let Phase::Comparing { silent, linked } = self.phase else { return None };
        Self::comparison_deadline(servers, silent, linked)
    }

    #[cold]
    fn comparison_deadline(servers: &Servers, silent: Instant, linked: Instant) -> Option<Instant> {
        let deadline = |addr: &SocketAddr| {
            // A name such as `localhost` has an address in each family, and often only one is served, so do not wait
            // for the other.
            let is_twin =
                |other: SocketAddr| other.port() == addr.port() && other.is_ipv4() != addr.is_ipv4();
            match servers.attached().find(|(_, server)| server.addr == *addr) {
                Some((_, server)) => (!server.answered).then_some(linked),
                None => (!servers.attached().any(|(_, server)| is_twin(server.addr))).then_some(silent),
            }
        };
        servers.addresses.iter().filter_map(deadline).max()
    }

    /// After the grace period, records whether the addresses lead to several clusters. Returns whether the selection
    /// has just ended, which releases the waiting operations.
    pub(super) fn update(&mut self, now: Instant, servers: &Servers) -> bool {
        let is_awaiting = self.deadline(servers).is_some_and(|deadline| now < deadline);
        if self.phase == Phase::Connecting || is_awaiting {
            return false;
        }
        let is_ambiguous = servers.attached().any(|(_, server)| {
            server.foreign.is_some_and(|foreign| foreign.concurrent)
                && servers.addresses.contains(&server.addr)
                && !self.own.contains(&server.addr)
        });
        self.conflict = if is_ambiguous { servers.cluster_conflict() } else { None };
        let is_own = |addr: &SocketAddr| match servers.attached().find(|(_, server)| server.addr == *addr) {
            _ if self.own.contains(addr) => true,
            Some((_, server)) => server.member,
            None => servers.map.iter().flat_map(|map| &map.nodes).any(|record| record.info.addr == *addr),
        };
        self.own = servers.addresses.iter().copied().filter(is_own).collect();
        core::mem::replace(&mut self.phase, Phase::Done) != Phase::Done
    }
}
