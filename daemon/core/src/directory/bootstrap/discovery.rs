//! The search for an existing cluster that precedes a bootstrap.
//!
//! An empty state directory does not prove that there is no cluster: every founder may have lost its disk while nodes that
//! joined later still hold the data. So a founder neither proposes nor grants until
//!
//! 1. it has listened for [`Config::bootstrap_delay`], during which surviving members probe its address;
//! 2. every seed and every remembered member has answered, or [`SEED_TIMEOUT`] has passed;
//! 3. no daemon that it has heard from belongs to a cluster, or has a key that it cannot read.
//!
//! [`Config::bootstrap_delay`]: crate::config::Config::bootstrap_delay

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::maintenance::Mandate;
use haystack_wire::message::membership::Gossip;

use super::{Bootstrap, Output, Phase, QUERY_PERIOD};
use crate::directory::identity_file::MEMBERS_LIMIT;

/// How long a silent or unresolved seed delays a bootstrap. Covers the longest pause between name lookups, 10 s.
pub(super) const SEED_TIMEOUT: Duration = Duration::from_secs(15);
/// How long one gossip message blocks a bootstrap. Longer than the 10 s between SWIM's requests to a seed.
const CONTACT_TTL: Duration = Duration::from_secs(15);
/// Maximum number of gossip senders to connect to. A single answer is enough to find the cluster.
const CONTACTS_MAX: usize = 16;
/// Number of member addresses that are never forgotten. The earliest ones are kept, as those are likely the founders'.
const EARLIEST_MEMBERS: usize = MEMBERS_LIMIT / 2;

/// Progress of the search.
#[derive(Debug, Default)]
pub(super) struct Discovery {
    /// Time spent listening while all founders were reachable.
    elapsed: Duration,
    /// The time up to which `elapsed` has been accumulated. `None` while an initial member is unreachable or not ready.
    counted_until: Option<Instant>,
    contacts: BTreeMap<SocketAddr, Contact>,
}

/// A daemon whose gossip named a cluster.
#[derive(Debug)]
struct Contact {
    node: NodeId,
    cluster: ClusterId,
    advertised: Option<SocketAddr>,
    expires: Instant,
}

/// Why a bootstrap must wait.
#[derive(Debug)]
pub(super) enum Blocker {
    /// The daemon at `addr` belongs to a cluster.
    Cluster { cluster: ClusterId, addr: SocketAddr },
    /// No initial member has a mandate.
    Unordered,
    /// A daemon with another key keeps probing this address, as that of a lost member.
    OtherKey(SocketAddr),
    /// These seeds have not answered.
    Seeds(Vec<String>),
    /// The bootstrap delay has not passed.
    Listening,
}

impl Bootstrap {
    /// Handles gossip that arrives before this process belongs to a cluster. The sender is dialled at its advertised
    /// address, because only its introduction tells whether it is a member.
    pub fn on_gossip(&mut self, now: Instant, from: SocketAddr, gossip: &Gossip) {
        let Some(cluster) = gossip.cluster.filter(|_| self.phase == Phase::Seeking) else { return };
        let contacts = &mut self.discovery.contacts;
        if contacts.len() >= CONTACTS_MAX && !contacts.contains_key(&from) {
            return;
        }
        let known = contacts.get(&from).and_then(|contact| contact.advertised);
        let advertised = gossip.advertised().or(known);
        contacts.insert(from, Contact { node: gossip.from, cluster, advertised, expires: now + CONTACT_TTL });
        if advertised != known {
            self.push(Output::ContactsChanged);
        }
    }

    /// Addresses to dial in addition to the seeds.
    pub fn contacts(&self) -> impl Iterator<Item = SocketAddr> {
        self.discovery.contacts.values().filter_map(|contact| contact.advertised)
    }

    /// Replaces the seed addresses. A newly added seed gets at least the bootstrap delay to answer.
    pub fn set_seeds(&mut self, seeds: &[SocketAddr]) {
        if seeds.iter().any(|seed| !self.config.seeds.contains(seed)) {
            let latest = SEED_TIMEOUT.saturating_sub(self.config.bootstrap_delay);
            self.discovery.elapsed = self.discovery.elapsed.min(latest);
        }
        self.config.seeds = seeds.to_vec();
    }

    /// Counts the time spent listening and expires contacts.
    pub(super) fn advance_discovery(&mut self, now: Instant) {
        let counted_until = self.all_founders_ready().then_some(now);
        let discovery = &mut self.discovery;
        if let Some(since) = core::mem::replace(&mut discovery.counted_until, counted_until) {
            // Cap the increment: a longer gap means that the process was paused and was not listening.
            discovery.elapsed += now.saturating_since(since).min(2 * QUERY_PERIOD);
        }
        if discovery.contacts.extract_if(.., |_, contact| contact.expires <= now).count() > 0 {
            self.push(Output::ContactsChanged);
        }
    }

    /// Why this process must not bootstrap yet, apart from missing founders.
    pub(super) fn blocker(&self) -> Option<Blocker> {
        let searches = !self.config.bootstrap_delay.is_zero();
        if searches && let Some((cluster, addr)) = self.existing_cluster() {
            return Some(Blocker::Cluster { cluster, addr });
        }
        match (self.mandate(), self.other_key) {
            (Mandate::Follow | Mandate::Presumed, Some(addr)) if searches => {
                return Some(Blocker::OtherKey(addr));
            }
            (Mandate::Follow, _) => return Some(Blocker::Unordered),
            _ if !searches => return None,
            _ => {}
        }
        let silent = self.silent_seeds();
        if !silent.is_empty() && self.discovery.elapsed < SEED_TIMEOUT {
            return Some(Blocker::Seeds(silent));
        }
        (self.discovery.elapsed < self.config.bootstrap_delay).then_some(Blocker::Listening)
    }

    pub(super) fn existing_cluster(&self) -> Option<(ClusterId, SocketAddr)> {
        let linked = self.seen.values().filter(|seen| seen.up);
        let linked = linked.filter_map(|seen| Some((seen.cluster?, seen.info.addr)));
        // For a connected peer, trust its introduction over its gossip: the peer may have abandoned the cluster since
        // it sent the gossip.
        let contacts = self.discovery.contacts.iter();
        let unlinked =
            contacts.filter(|(_, contact)| !self.seen.get(&contact.node).is_some_and(|seen| seen.up));
        linked.chain(unlinked.map(|(addr, contact)| (contact.cluster, *addr))).next()
    }

    fn silent_seeds(&self) -> Vec<String> {
        let seeds: BTreeSet<_> = self.config.seeds.iter().chain(&self.identity.members).copied().collect();
        let answers = |addr| addr == self.me.addr || self.seen_at(addr).is_some_and(|seen| seen.up);
        let silent = seeds.into_iter().filter(|addr| !answers(*addr)).map(|addr| addr.to_string());
        silent.chain(self.config.unresolved_seeds.iter().map(|name| format!("{name} (unresolved)"))).collect()
    }

    /// Remembers the member through which the cluster was found: a founder may have no other seed.
    pub(super) fn remember_member(&mut self, addr: SocketAddr) {
        if !self.identity.members.contains(&addr) {
            self.identity.members.truncate(MEMBERS_LIMIT - 1);
            self.identity.members.push(addr);
        }
    }

    /// Remembers the current members for the next restart. The earliest addresses stay even after their nodes are removed,
    /// so that SWIM keeps probing them.
    pub(super) fn remember_members(&mut self, map: &PartitionMap) {
        let mut members: Vec<_> = self.identity.members.iter().copied().take(EARLIEST_MEMBERS).collect();
        for record in &map.nodes {
            let info = &record.info;
            let wanted = record.state == NodeState::Up || members.len() < EARLIEST_MEMBERS;
            let is_other = info.node != self.me.node && info.addr != self.me.addr && info.is_located();
            if wanted && is_other && members.len() < MEMBERS_LIMIT && !members.contains(&info.addr) {
                members.push(info.addr);
            }
        }
        if members != self.identity.members {
            self.identity.members = members;
            // Save without making outputs wait for the write, so that a failing disk cannot stop a running daemon.
            self.unsaved = true;
        }
    }
}

#[cfg(test)]
mod tests;
