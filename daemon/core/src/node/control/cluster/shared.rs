//! This node's copy of the shared configuration.
//!
//! Replicas of the directory read new versions from their log. All linked nodes tell each other which version they hold,
//! and pull a newer one. A version therefore spreads without the directory's majority, and no node goes back to an older one.
//!
//! Versions compare only within one cluster. A node that enters another one drops its copy, unless an operator has ordered
//! that cluster as the successor of the old one.
//!
//! # Contents
//!
//! The directory holds one versioned record with the users, the cluster keys, `memory_limit` and the state of the scheduled
//! backups. It also names its cluster, and holds the cache rules and named settings, which only their readers
//! interpret. `daemon/coordinator/src/shared.rs` checks the changes.
//!
//! # Starts and outages
//!
//! Every node stores its copy in its state directory, also in memory mode, so logins need no majority. A starting daemon
//! accepts no Redis connection and no user's key until it has heard from a majority of the directory, or has waited 3 s for that. It also
//! first fetches the newest version that any peer has announced. A node that was only cut off gets that version within two
//! round trips of regaining a link, and then closes the connections whose password was revoked.
//!
//! After a forced recovery, a fork, or a restart of a whole cluster in memory mode, the coordinator proposes the newest
//! copy to the new directory. Versions count by the wall clock, so a change after a recovery also outranks a copy that the
//! recovery has missed.
//!
//! # Copies from another cluster
//!
//! A copy from another cluster is dropped or ignored, because a higher version from a cluster that existed by accident
//! could bring back a revoked password. The initial members of an ordered successor do bring their copies. So do later
//! members whose copy is from the proposer's former cluster and is older than the new cluster. They leave out the record of
//! the old cluster's backups.

use std::sync::Arc;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::{ClusterId, GroupId, NodeId};
use haystack_wire::keys::KeyRing;
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::health::{Concern, Finding};
use haystack_wire::message::maintenance::Mandate;
use haystack_wire::message::shared::{
    BackupVerdict, Backups, Holding, LocalConfig, Reading, SharedConfig, SharedMessage,
};
use haystack_wire::seal::SealError;
use haystack_wire::sorted::SortedMap;
use slog::warn;

use super::Cluster;
use crate::config::Config;
use crate::directory::seniority::Creation;
use crate::group::{Group, Machine};
use crate::mutation::{mutate, mutated};
use crate::node::control::Context;
use crate::node::transport::Transport;
use crate::node::types::Event;

/// How long a node with a map waits to hear from a majority of the directory, before it serves with the newest version that
/// it could reach.
const TIMEOUT: Duration = Duration::from_secs(3);
/// After this time without an answer, the node asks the next peer that has a newer version.
const PULL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Peer {
    link: LinkId,
    sent: Option<Holding>,
    received: Option<Holding>,
}

#[derive(Debug)]
pub(in crate::node) struct SharedCopy {
    me: NodeId,
    shared: Arc<SharedConfig>,
    /// The cluster that `shared` belongs to.
    origin: Option<ClusterId>,
    local: LocalConfig,
    /// The keys and the limit that apply unless the shared configuration sets them.
    file_keys: KeyRing,
    own_limit: u64,
    own_caches: CacheRules,
    /// The keys in effect.
    keys: KeyRing,
    findings: Vec<Finding>,
    holding: Holding,
    /// The version on disk. Peers may be told of it later.
    stored: u64,
    peers: SortedMap<NodeId, Peer>,
    /// The peer that was last asked for its copy, and when another may be asked.
    pulled: Option<(NodeId, Instant)>,
    first_map_at: Option<Instant>,
    is_informed: bool,
}

impl SharedCopy {
    /// `cluster` is that of the identity file. A copy of feature level 6 names none, and is taken to belong to it.
    pub(super) fn new(me: NodeId, cluster: Option<ClusterId>, config: &Config) -> Self {
        let shared = Arc::clone(&config.shared);
        mutate!(config, SharedForgotten => let shared = Arc::default());
        let is_informed = false;
        mutate!(config, ServesUninformed => let is_informed = true);
        Self {
            me,
            holding: Holding { cluster: None, version: shared.version, stored: 0, keys: Vec::new() },
            origin: shared.extension.cluster.or(cluster),
            shared,
            local: config.local.clone(),
            file_keys: config.keys.clone(),
            own_limit: config.memory_limit,
            own_caches: config.caches.clone(),
            stored: 0,
            keys: config.keys.clone(),
            findings: Vec::new(),
            peers: SortedMap::new(),
            pulled: None,
            first_map_at: None,
            is_informed,
        }
    }

    pub(in crate::node) const fn config(&self) -> &Arc<SharedConfig> {
        &self.shared
    }

    pub(in crate::node) const fn keys(&self) -> &KeyRing {
        &self.keys
    }

    pub(in crate::node) const fn is_informed(&self) -> bool {
        self.is_informed
    }

    /// The edits of the host's files that are not in effect, and the settings that the host cannot follow.
    pub(in crate::node) fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// What this node or a linked peer holds.
    pub(in crate::node) fn holding_of(&self, node: NodeId) -> Option<&Holding> {
        if node == self.me { Some(&self.holding) } else { self.peers.get(&node)?.received.as_ref() }
    }

    /// The configuration without the keys, which would make an administrator's client key as strong as the cluster key.
    pub(in crate::node) fn reading(&self) -> Reading {
        let mut shared = SharedConfig::clone(&self.shared);
        shared.ring.iter_mut().for_each(|ring| ring.text.clear());
        Reading { shared, local: self.local.clone(), keys: self.holding.keys.clone() }
    }

    pub(super) fn handle_link_up(&mut self, link: LinkId, node: NodeId) {
        self.peers.insert(node, Peer { link, sent: None, received: None });
    }

    pub(super) fn handle_link_down(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Puts the shared configuration and the host's own into effect.
    fn apply(&mut self, cx: &mut Context<'_>) {
        let keys = self.shared.keys_over(&self.file_keys);
        if keys.cluster_keys().ne(self.keys.cluster_keys()) && cx.transport.set_keys(cx.now, &keys).is_ok() {
            self.keys = keys;
        }
        self.admit_users(cx);
        self.holding.version = self.shared.version;
        self.holding.keys = self.keys.cluster_keys().collect();
        let limit = self.shared.memory_limit.unwrap_or(self.own_limit);
        cx.worker.set_memory_limit(limit);
        cx.worker.set_cache_rules(self.shared.caches());
        cx.worker.set_preferred_zones(&self.shared.extension.preferred_zones);
        let users =
            self.local.users.iter().flatten().filter(|user| self.shared.ignores_user(user)).count() as u64;
        let findings = [
            (Concern::IgnoredUsers, Some(users).filter(|count| *count > 0)),
            (Concern::IgnoredKeys, self.shared.ignores_keys(&self.file_keys).then_some(0)),
            (Concern::IgnoredMemoryLimit, self.local.memory_limit.filter(|own| *own != limit)),
            (Concern::IgnoredCaches, self.shared.ignores_caches(&self.own_caches).then_some(0)),
        ];
        self.findings = findings
            .into_iter()
            .filter_map(|(concern, amount)| Some(Finding { concern, amount: amount? }))
            .collect();
    }

    /// Accepts the users' keys, but only once the node knows the revocations that it may have missed.
    fn admit_users(&self, cx: &mut Context<'_>) {
        cx.transport.set_users(cx.now, &self.keys, if self.is_informed { &self.shared.users } else { &[] });
    }

    /// The version that a peer of this cluster holds.
    fn version_of(&self, peer: &Peer) -> Option<u64> {
        let holding = peer.received.as_ref()?;
        (holding.cluster.is_some() && holding.cluster == self.holding.cluster).then_some(holding.version)
    }

    /// Tells the peers what this node holds, and asks one for a newer version. Returns whether there is such a version.
    fn exchange(&mut self, cx: &mut Context<'_>, cluster: Option<ClusterId>) -> bool {
        self.holding.cluster = cluster;
        for (node, peer) in &mut self.peers {
            let is_news = peer
                .sent
                .as_ref()
                .is_none_or(|sent| *sent != self.holding && cx.transport.hears(cx.now, *node));
            if is_news && send(cx, peer.link, SharedMessage::Holding(self.holding.clone())) {
                peer.sent = Some(self.holding.clone());
            }
        }
        let is_newer = |(node, peer): &(&NodeId, &Peer)| {
            self.version_of(peer) > Some(self.shared.version) && cx.transport.hears(cx.now, **node)
        };
        // The peers take turns, in case one cannot answer.
        let asked = self.pulled.map(|(node, _)| node);
        let source = self.peers.iter().filter(is_newer).min_by_key(|(node, _)| Some(**node) <= asked);
        let Some((&node, &Peer { link, .. })) = source else { return false };
        if self.pulled.is_none_or(|(_, until)| until <= cx.now) && send(cx, link, SharedMessage::Pull) {
            self.pulled = Some((node, cx.now + PULL_TIMEOUT));
        }
        true
    }

    /// Whether the node has asked enough peers. A decided version is on a majority of the directory, which every other
    /// majority overlaps.
    fn has_asked_around(&mut self, cx: &Context<'_>, map: &PartitionMap) -> bool {
        let has_answered = |peer: &Peer| self.version_of(peer).is_some();
        let replicas = &map.directory.replicas;
        let answers = replicas
            .iter()
            .filter(|node| **node == self.me || self.peers.get(node).is_some_and(has_answered));
        2 * answers.count() > replicas.len() || cx.now >= *self.first_map_at.get_or_insert(cx.now) + TIMEOUT
    }
}

fn send(cx: &mut Context<'_>, link: LinkId, message: SharedMessage) -> bool {
    cx.transport.try_send(cx.now, link, Class::Broadcast, &PeerMessage::Shared(Box::new(message)))
}

impl Cluster {
    /// Puts the configuration into effect, and tells the driver.
    pub(super) fn apply_shared(&mut self, cx: &mut Context<'_>) {
        self.shared.apply(cx);
        self.events.emit(Event::Configured);
    }

    /// Decides what becomes of the copy when the node learns of its cluster.
    pub(super) fn bring_shared(&mut self, cx: &mut Context<'_>) {
        let Some(cluster) = self.id() else { return };
        let origin = self.shared.origin.replace(cluster);
        if origin == Some(cluster) {
            return;
        }
        self.shared.first_map_at = None;
        self.shared.is_informed = false;
        mutate!(self.config, ServesUninformed => self.shared.is_informed = true);
        let version = self.shared.shared.version;
        let is_fork = self.inventories.contains_key(&self.me());
        if version == 0 && !is_fork {
            return;
        }
        // The cluster's ID keeps the order across a restart. A node that joins later may have the only copy of a
        // revocation, but a change made after the cluster's creation cannot be one that it was meant to inherit.
        let ordered = Creation::of(cluster).filter(|creation| creation.is_deliberate());
        let is_successor = match self.bootstrap.bootstrap_proposal() {
            Some(_) => ordered.is_some() || self.bootstrap.own_mandate() >= Mandate::Ordered,
            None => ordered.is_some_and(|creation| creation.succeeds(origin, version)),
        };
        if !is_successor && !mutated!(self.config, SharedCrossesClusters) {
            return self.drop_shared(cx);
        }
        let mut inherited = SharedConfig::clone(&self.shared.shared);
        inherited.extension.cluster = inherited.extension.cluster.and(Some(cluster));
        // A node in memory mode cannot be a copy of one that still runs.
        if is_fork || self.shared.me.is_durable() && inherited.has_run_backups() {
            inherited.isolate_backups();
            // The original may have had no configuration yet, and version 0 is never shared.
            inherited.version = version.max(1);
        }
        // The backups of the old cluster say nothing about the new one's data.
        inherited.backups = Backups::default();
        inherited.extension.ledger.records.clear();
        inherited.extension.ledger.failure = None;
        self.shared.shared = Arc::new(inherited);
        self.apply_shared(cx);
    }

    /// Forgets the copy of another cluster's configuration.
    pub(super) fn drop_shared(&mut self, cx: &mut Context<'_>) {
        if self.shared.shared.version == 0 {
            return;
        }
        warn!(self.log, "dropping the users, keys and settings of another cluster");
        // The node needs the keys by which it has reached its peers, to fetch their configuration.
        self.shared.file_keys = self.shared.keys.clone();
        self.shared.shared = Arc::default();
        self.shared.stored = 0;
        self.shared.holding.stored = 0;
        self.apply_shared(cx);
    }

    /// The state of the scheduled backups, as far as this node can tell.
    pub(in crate::node) fn backup_verdict(&self, now: Instant, transport: &Transport) -> BackupVerdict {
        let peers = self.liveness(now, transport);
        let members = self.membership.members().filter(|member| peers.responds(member.node));
        let live = Vec::from_iter(members.map(|member| (member.node, member.name.as_str())));
        let created_ms = self.id().and_then(Creation::of).map_or(0, |creation| creation.unix_ms);
        self.shared.shared.backup_verdict(created_ms, self.config.expects_backups, &live)
    }

    fn adopt_shared(&mut self, cx: &mut Context<'_>, shared: Arc<SharedConfig>) {
        let is_ours = shared.extension.cluster.is_none_or(|cluster| Some(cluster) == self.id());
        if is_ours && shared.version > self.shared.shared.version {
            self.shared.shared = shared;
            self.checkups.note_shared_change(cx.now);
            self.apply_shared(cx);
        }
    }

    /// Follows the local replica of the directory and the peers.
    pub(in crate::node) fn review_shared(&mut self, cx: &mut Context<'_>) {
        if let Some(Machine::Directory { machine, .. }) =
            cx.worker.group(GroupId::DIRECTORY).map(Group::machine)
        {
            let decided = Arc::clone(machine.shared());
            self.adopt_shared(cx, decided);
        }
        // Whoever has removed a cache rule waits for this, and then relies on the keys that it sees.
        if self.shared.holding.stored != self.shared.stored
            && (!cx.worker.has_outdated_evictions() || mutated!(self.config, RemovalConfirmedEarly))
        {
            self.shared.holding.stored = self.shared.stored;
        }
        let is_behind = self.shared.exchange(cx, self.id());
        if !self.shared.is_informed
            && self.map.as_ref().is_some_and(|map| self.shared.has_asked_around(cx, map))
            && !is_behind
        {
            self.shared.is_informed = true;
            self.shared.admit_users(cx);
            self.events.emit(Event::Configured);
        }
        let is_current = self.shared.is_informed && !is_behind;
        cx.worker.caches.set_rules_current(is_current || mutated!(self.config, EvictsUninformed));
    }

    pub(super) fn handle_shared(&mut self, cx: &mut Context<'_>, from: NodeId, message: SharedMessage) {
        let copy = &mut self.shared;
        let Some(peer) = copy.peers.get(&from) else { return };
        let link = peer.link;
        let is_member = copy.version_of(peer).is_some();
        match message {
            SharedMessage::Holding(holding) => {
                copy.peers.entry(from).and_modify(|peer| peer.received = Some(holding));
            }
            SharedMessage::Pull if is_member => {
                let shared = SharedConfig::clone(&copy.shared);
                send(cx, link, SharedMessage::Copy(shared.into()));
            }
            SharedMessage::Copy(shared) if is_member => {
                copy.pulled = None;
                self.adopt_shared(cx, shared.into());
            }
            SharedMessage::Pull | SharedMessage::Copy(_) => {}
        }
        self.review_shared(cx);
    }

    pub(in crate::node) fn handle_shared_stored(&mut self, cx: &mut Context<'_>, version: u64) {
        // A higher version is that of a copy which the node has dropped.
        self.shared.stored = if version <= self.shared.shared.version { version } else { 0 };
        self.review_shared(cx);
    }

    pub(in crate::node) fn set_file_keys(
        &mut self,
        cx: &mut Context<'_>,
        keys: KeyRing,
    ) -> Result<(), SealError> {
        // Encryption is on or off for the life of the process.
        if keys.is_cluster() != self.shared.file_keys.is_cluster() || keys.is_cluster() == keys.is_empty() {
            return Err(SealError::UnknownKey);
        }
        self.shared.file_keys = keys;
        self.apply_shared(cx);
        self.review_shared(cx);
        Ok(())
    }

    pub(in crate::node) fn set_local(&mut self, cx: &mut Context<'_>, local: LocalConfig, memory_limit: u64) {
        self.shared.local = local;
        self.shared.own_limit = memory_limit;
        self.apply_shared(cx);
    }
}
