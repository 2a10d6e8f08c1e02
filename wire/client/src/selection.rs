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
use haystack_wire::ids::ClusterId;
use haystack_wire::link::LinkId;

use super::Client;
use super::calls::Data;
use super::operation::{AdminTarget, Work};
use super::ops::Key;
use super::servers::Server;
use crate::conflict::ClusterConflict;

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
    conflict: Option<ClusterConflict>,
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

/// A daemon's membership in another cluster than the selected one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Foreign {
    cluster: ClusterId,
    /// Whether this cluster and the selected cluster were seen running at the same time. If not, this cluster may have
    /// replaced the selected one.
    concurrent: bool,
}

impl Client {
    /// The clusters that this client sees running under one name, if there are several.
    pub fn cluster_conflict(&self) -> Option<ClusterConflict> {
        let selected = self.map.as_ref()?.cluster;
        ClusterConflict::among(self.attached().filter_map(|server| match server.foreign {
            Some(foreign) => foreign.concurrent.then_some((foreign.cluster, server.addr)),
            None => server.member.then_some((selected, server.addr)),
        }))
    }

    /// Whether the client still waits for its addresses to answer.
    #[doc(hidden)]
    pub fn is_selecting(&self) -> bool {
        self.selection.phase != Phase::Done
    }

    /// The conflict that makes new operations fail.
    #[doc(hidden)]
    pub const fn blocking_conflict(&self) -> Option<&ClusterConflict> {
        self.selection.conflict.as_ref()
    }

    /// Parks an operation while the cluster is still being selected, or fails it if there is a conflict. Returns false
    /// if the operation may proceed.
    pub(super) fn hold_for_selection(&mut self, now: Instant, key: Key) -> bool {
        if !self.is_selecting() && self.selection.conflict.is_none() {
            return false;
        }
        let Some(op) = self.ops.get(key) else { return false };
        let needs_choice = match &op.work {
            work if let Some(ticket) = work.resolves() => {
                self.map.as_ref().is_none_or(|map| map.cluster != ticket.cluster)
            }
            Work::Data(data) if matches!(**data, Data::Part(_)) => false,
            // A write with a sequence number may have been applied, so it must finish in the cluster that it started
            // in.
            Work::User(_) | Work::Data(_) => op.session.is_none(),
            Work::Admin { target, .. } => matches!(target, AdminTarget::Any) && op.attempts == 0,
            Work::Open | Work::Close => false,
        };
        if needs_choice {
            match self.selection.conflict.clone() {
                Some(conflict) => self.complete(now, key, Err(conflict.into())),
                None => self.park(now, key),
            }
        }
        needs_choice
    }

    /// Starts the grace period if `link` is the first to come up.
    pub(super) fn start_selection(&mut self, now: Instant, link: LinkId) {
        if self.selection.phase == Phase::Connecting {
            self.restart_selection(now, link);
        }
    }

    /// Starts the grace period again, because `link` brought the first map of a cluster.
    pub(super) fn restart_selection(&mut self, now: Instant, link: LinkId) {
        let round_trip = self.endpoint.remote(link).map_or(Duration::ZERO, |remote| remote.srtt);
        // Wait at most half of any pending operation's remaining time, so that a dead address cannot make it time out.
        let halves = self.ops.iter().map(|(_, op)| op.deadline.saturating_since(now) / 2);
        let limit = halves.fold(GRACE_MAX, Duration::min);
        let silent = now + limit.min(GRACE + GRACE_ROUND_TRIPS * round_trip);
        self.selection =
            Selection { phase: Phase::Comparing { silent, linked: now + limit }, ..Selection::default() };
    }

    /// When the wait for the remaining addresses ends; `None` if none is awaited.
    #[inline]
    pub(super) fn selection_deadline(&self) -> Option<Instant> {
        let Phase::Comparing { silent, linked } = self.selection.phase else { return None };
        self.comparison_deadline(silent, linked)
    }

    #[cold]
    fn comparison_deadline(&self, silent: Instant, linked: Instant) -> Option<Instant> {
        let deadline = |addr: &SocketAddr| {
            // A name such as `localhost` has an address in each family, and often only one is served, so do not wait
            // for the other.
            let is_twin =
                |other: SocketAddr| other.port() == addr.port() && other.is_ipv4() != addr.is_ipv4();
            match self.attached().find(|server| server.addr == *addr) {
                Some(server) => (!server.answered).then_some(linked),
                None => (!self.attached().any(|server| is_twin(server.addr))).then_some(silent),
            }
        };
        self.config.addresses.iter().filter_map(deadline).max()
    }

    /// After the grace period, records whether the addresses lead to several clusters, and releases the waiting
    /// operations.
    pub(super) fn update_selection(&mut self, now: Instant) {
        let is_awaiting = self.selection_deadline().is_some_and(|deadline| now < deadline);
        if self.selection.phase == Phase::Connecting || is_awaiting {
            return;
        }
        let is_ambiguous = self.attached().any(|server| {
            server.foreign.is_some_and(|foreign| foreign.concurrent)
                && self.config.addresses.contains(&server.addr)
                && !self.selection.own.contains(&server.addr)
        });
        self.selection.conflict = if is_ambiguous { self.cluster_conflict() } else { None };
        let is_own = |addr: &SocketAddr| match self.attached().find(|server| server.addr == *addr) {
            _ if self.selection.own.contains(addr) => true,
            Some(server) => server.member,
            None => self.map.iter().flat_map(|map| &map.nodes).any(|record| record.info.addr == *addr),
        };
        self.selection.own = self.config.addresses.iter().copied().filter(is_own).collect();
        if core::mem::replace(&mut self.selection.phase, Phase::Done) != Phase::Done {
            self.unpark(now);
        }
    }

    /// Records that `link` leads to another cluster, and checks whether the selected one still runs.
    pub(super) fn note_foreign(&mut self, now: Instant, link: LinkId, cluster: ClusterId) {
        let concurrent = self.is_selecting() || self.is_rival(cluster);
        if let Some(server) = self.servers.get_mut(&link) {
            server.foreign = Some(Foreign { cluster, concurrent });
        }
        let members = self.servers.iter().filter(|(_, server)| server.member && !server.detached);
        for member in members.map(|(link, _)| *link).collect::<Vec<_>>() {
            self.ask(now, member);
        }
    }

    /// Called when a daemon of the selected cluster answers. Marks all other known clusters as running concurrently
    /// with it.
    pub(super) fn note_member_alive(&mut self) {
        for foreign in self.servers.values_mut().filter_map(|server| server.foreign.as_mut()) {
            foreign.concurrent = true;
        }
    }

    /// Whether `cluster` was seen running alongside the selected cluster, to which a link still exists. If so, the
    /// client must not switch to `cluster` just because the selected cluster is silent.
    pub(super) fn is_rival(&self, cluster: ClusterId) -> bool {
        let mut foreign = self.servers.values().filter_map(|server| server.foreign);
        foreign.any(|foreign| foreign.cluster == cluster && foreign.concurrent)
            && self.attached().any(|server| server.member)
    }

    fn attached(&self) -> impl Iterator<Item = &Server> {
        self.servers.values().filter(|server| !server.detached)
    }
}
