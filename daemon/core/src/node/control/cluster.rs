//! What this node knows about its cluster: whether it belongs to one, the members, the coordinator and the partition map.
//!
//! This knowledge has three sources. Bootstrap provides the cluster ID, gossip then finds the members and the latest
//! epoch, and the map says which members are gone and which peers to link to.

mod addresses;
mod bootstrap;
mod checkups;
mod conflicts;
mod events;
mod fence;
mod fork;
mod gateways;
mod map;
mod membership;
mod names;
mod profiles;
mod releases;
mod shared;
mod sites;
mod vetting;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::{Ballot, ClusterId, Epoch, GroupId, HistoryId, LinkEnd, NodeId};
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::actions::Action;
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::directory::{NodeState, PartitionMap, Standing};
use haystack_wire::message::gateways::Failover;
use haystack_wire::message::membership::{Beacon, Gossip};
use haystack_wire::rng::Rng;
use haystack_wire::sorted::{SortedMap, SortedSet};
use slog::{Logger, debug, info, warn};

use super::Context;
use crate::config::Config;
use crate::directory::bootstrap::Bootstrap;
use crate::directory::deltas::Changes;
use crate::directory::fork::Inventories;
use crate::directory::identity_file::Intent;
use crate::group::Group;
use crate::membership::detector;
use crate::membership::primary::Primary;
use crate::membership::swim::{self, Conflict};
use crate::membership::vetting::{Situation, Vetting};
use crate::node::transport::Transport;
use crate::node::types::{Event, Identity};
use crate::stats::Stats;
use crate::storage::Exit;
use addresses::Addresses;
use checkups::Checkups;
use conflicts::Conflicts;
use events::EventLog;
use fence::Fence;
use gateways::Gateways;
use membership::Membership;
pub(in crate::node) use membership::{Liveness, node_info};
use names::Names;
use profiles::Profiles;
use releases::Warnings;
use shared::SharedCopy;
use sites::Doubt;

/// Interval between keepalives to peers that the failure detector does not watch. A peer counts as silent only after
/// three such intervals.
const KEEPALIVE_PERIOD: Duration = Duration::from_millis(300);
/// Clusters up to this size are fully meshed. In larger ones, nodes link to the directory's replicas and to the nodes that
/// they share a group with.
const FULL_MESH_MAX: usize = 16;

#[derive(Debug)]
pub(in crate::node) struct Cluster {
    config: Config,
    local: LinkEnd,
    log: Logger,
    rng: Rng,
    bootstrap: Bootstrap,
    /// Links that were too full to take this node's latest bootstrap introduction.
    unintroduced: BTreeSet<LinkId>,
    /// Before bootstrap: processes whose successor has appeared at the same address, and when.
    superseded: SortedMap<NodeId, Instant>,
    /// The phase and the reason for waiting, as last reported to the driver.
    reported: (Standing, String),
    /// Each node's list of the replicas on its copied disk. Empty unless a fork is in progress.
    inventories: Inventories,
    /// Whether an undecided node has reported its decision.
    has_decided: bool,
    vetting: Vetting,
    /// The value of `storage_moved` that ends the hold on restored files.
    claim_token: Option<String>,
    membership: Membership,
    addresses: Addresses,
    conflicts: Conflicts,
    fence: Fence,
    /// Set while the node may have missed a promotion.
    doubt: Option<Doubt>,
    /// Whether the node has restarted and learned nothing since. Its stored state may be too old even to give it doubt.
    is_fresh_from_disk: bool,
    names: Names,
    profiles: Profiles,
    shared: SharedCopy,
    gateways: Gateways,
    checkups: Checkups,
    release_warnings: Warnings,
    /// The latest known epoch and coordinator.
    beacon: Beacon,
    map: Option<Arc<PartitionMap>>,
    map_changes: Changes,
    next_map_check: Instant,
    next_keepalive: Instant,
    events: EventLog,
    stats: Stats,
}

impl Cluster {
    pub(super) fn new(
        config: Config,
        identity: Identity,
        intent: Intent,
        now: Instant,
        rng: &mut Rng,
        log: Logger,
    ) -> Self {
        let mut names = Names::default();
        names.remember(&config.info(identity.node));
        Self {
            shared: SharedCopy::new(identity.node, identity.persisted.grant.cluster(), &config),
            inventories: intent.inventory().map(|own| (identity.node, own.clone())).into_iter().collect(),
            bootstrap: Bootstrap::new(&config, identity.node, identity.persisted, intent, now, rng.fork()),
            has_decided: false,
            claim_token: None,
            vetting: Vetting::new(identity.node, Situation::default(), 0, now),
            profiles: Profiles::new(identity.node, config.feature_level),
            checkups: Checkups::new(identity.node, &config, log.clone()),
            config: config.without_secrets(),
            local: LinkEnd { node: identity.node, boot: identity.boot },
            log,
            rng: rng.fork(),
            unintroduced: BTreeSet::new(),
            superseded: SortedMap::new(),
            reported: (Standing::Founding, String::new()),
            membership: Membership::new(identity.node, now),
            addresses: Addresses::default(),
            conflicts: Conflicts::default(),
            fence: Fence::new(now),
            doubt: None,
            is_fresh_from_disk: false,
            names,
            gateways: Gateways::new(identity.node),
            release_warnings: Warnings::default(),
            beacon: Beacon::default(),
            map: None,
            map_changes: Changes::default(),
            next_map_check: now + map::CHECK_PERIOD,
            next_keepalive: now + KEEPALIVE_PERIOD,
            events: EventLog::default(),
            stats: Stats::default(),
        }
    }

    pub(super) fn start(&mut self, cx: &mut Context<'_>) {
        // The stored keys must be in effect before the first peer is dialed.
        self.apply_shared(cx);
        if self.is_fenced() && self.id().is_none() {
            // The node has left a cluster that should never have existed, so no later order may bring back its secrets.
            self.drop_shared(cx);
        }
        if let Some(journal) = cx.worker.journal_mut()
            && journal.metadata().map.as_ref().is_some_and(|map| Some(map.cluster) != self.id())
        {
            // The stored map belongs to another cluster: the node stopped partway through abandoning it. Finish the
            // cleanup.
            cx.worker.forget_cluster();
        }
        self.begin_vetting(cx);
        self.follow_cluster_id(cx);
        if let Some(map) = cx.worker.journal().and_then(|journal| journal.metadata().map.clone()) {
            cx.worker.set_may_host(true);
            self.adopt_map(cx, map);
            self.begin_doubt(cx);
        }
        self.apply_vetting(cx);
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        self.bootstrap.set_wall_clock(cx.worker.wall_clock.unix_ms(cx.now));
        let daemons = cx.transport.endpoint().other_keys(cx.now).filter(|(_, is_gossip)| *is_gossip);
        self.bootstrap.set_other_key(daemons.map(|(addr, _)| addr).min());
        if self.bootstrap.poll_timeout().is_some_and(|at| at <= cx.now) {
            self.bootstrap.handle_timeout(cx.now);
        }
        if self.vetting.poll_timeout().is_some_and(|at| at <= cx.now) {
            self.send_inquiries(cx);
        }
        self.membership.handle_timeout(cx);
        self.checkups.handle_timeout(cx, &self.membership);
        if self.gateways.is_due(cx.now) {
            self.review_gateways(cx);
        }
        if self.next_map_check <= cx.now {
            self.drop_superseded(cx);
            self.probe_predecessors(cx.now);
            self.check_map(cx);
            self.warn_of_releases(cx);
        }
        if self.next_keepalive <= cx.now {
            self.next_keepalive = cx.now + KEEPALIVE_PERIOD;
            self.membership.send_keepalives(cx);
            for (_, node) in cx.transport.peers() {
                self.bootstrap.on_heard(cx.now, node, cx.transport.hears(cx.now, node));
            }
            // Other periodic work shares the keepalive timer, to avoid extra wakeups on an idle node.
            self.check_addresses(cx);
            let peers = self.membership.liveness(cx.now, cx.transport);
            cx.worker.handle_tick(cx.now, &|node| peers.responds(node));
            self.advance_fork(cx);
            self.advance_fence(cx);
            self.ask_sites(cx);
            self.profiles.handle_tick(cx, self.map.as_deref());
            self.review_shared(cx);
            if let (Some(journal), Some(boot)) =
                (cx.worker.journal_mut(), self.membership.swim().and_then(|swim| swim.later_boot()))
            {
                journal.supersede(boot);
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Instant {
        let deadlines = [
            self.bootstrap.poll_timeout(),
            self.vetting.poll_timeout(),
            self.membership.poll_timeout(),
            self.checkups.health.poll_timeout(),
        ];
        deadlines.into_iter().flatten().fold(self.next_map_check.min(self.next_keepalive), Instant::min)
    }

    pub(super) fn handle_link_up(
        &mut self,
        cx: &mut Context<'_>,
        link: LinkId,
        node: NodeId,
        addr: SocketAddr,
    ) {
        if self.state_of(node) == Some(NodeState::Gone) || self.membership.is_proven_gone(node) {
            // The rejected peer learns the reason through gossip, which needs no link.
            return cx.transport.reject(link);
        }
        let was_withheld = self.vetting.withholds(addr);
        self.vetting.handle_link_up(addr);
        if was_withheld || cx.worker.durability.is_held() {
            self.apply_vetting(cx);
        }
        self.membership.handle_link_up(cx.now, node);
        self.checkups.health.handle_link_up(node);
        cx.worker.limiter.invalidate();
        cx.worker.tell_stamp_ages(cx.now, node);
        self.profiles.handle_link_up(cx, link, node);
        self.introduce(cx, link);
        self.ask_sites(cx);
        self.shared.handle_link_up(link, node);
        self.review_shared(cx);
        self.events.emit(Event::Peer { node, addr, up: true });
    }

    pub(super) fn handle_link_down(
        &mut self,
        cx: &mut Context<'_>,
        link: LinkId,
        node: NodeId,
        addr: SocketAddr,
    ) {
        self.unintroduced.remove(&link);
        self.membership.handle_link_down(link);
        self.gateways.handle_link_down(link);
        if cx.transport.peers().any(|(_, other)| other == node) {
            // The closed link led to an earlier boot of this peer. Its current boot is still connected.
            return;
        }
        self.profiles.handle_link_down(cx, node);
        self.gateways.primary.forget(node);
        self.checkups.handle_link_down(node);
        self.shared.handle_link_down(node);
        self.bootstrap.on_down(node);
        self.events.emit(Event::Peer { node, addr, up: false });
    }

    pub(super) fn handle_peer_message(
        &mut self,
        cx: &mut Context<'_>,
        link: LinkId,
        from: NodeId,
        message: PeerMessage,
    ) {
        match message {
            PeerMessage::Directory(message) => self.on_directory_message(cx, link, from, message),
            PeerMessage::Profile(profile) => {
                profile.witnessed.into_iter().for_each(|mark| self.check_witness(cx, mark));
                self.profiles.handle_profile(cx, from, *profile);
            }
            PeerMessage::Gateway(report) => {
                if self.gateways.handle_report(from, report) {
                    self.review_gateways(cx);
                }
            }
            PeerMessage::Shared(message) => self.handle_shared(cx, from, *message),
            PeerMessage::Site(message) => self.handle_site_message(cx, from, *message),
            PeerMessage::Mandate(mandate) => self.bootstrap.on_mandate(from, mandate),
            PeerMessage::Action(action) => {
                self.events.remember_action(cx.now, self.names.name(from), *action)
            }
            PeerMessage::Inventory(inventory) => self.handle_inventory(cx, from, *inventory),
            PeerMessage::Misaddressed { addr } => self.on_misaddressed(cx.now, from, addr),
            PeerMessage::Beat(beat) => self.membership.handle_beat(cx.now, from, beat),
            PeerMessage::Probe(probe) => self.checkups.handle_probe(cx, from, &probe),
            PeerMessage::Checkup(checkup) => self.checkups.handle_checkup(cx.now, from, *checkup),
            PeerMessage::Gossip(gossip) if gossip.from == from => {
                if let Some(path) = cx.transport.endpoint().remote(link) {
                    self.handle_gossip(cx.now, path.addr, *gossip);
                }
            }
            // Drop gossip whose claimed sender is not the peer on this link, and any message that has no handler.
            _ => self.stats.drop_stranger += 1,
        }
    }

    pub(in crate::node) fn handle_gossip(&mut self, now: Instant, from: SocketAddr, gossip: Gossip) {
        self.check_seniority(now, &gossip);
        // A removed node's tombstone may have expired, while a lost site can return at any time.
        if self.state_of(gossip.from) == Some(NodeState::Gone) {
            self.membership.declare_gone(now, gossip.from);
        }
        if let Some(swim) = self.membership.swim() {
            swim.handle(now, from, gossip);
        } else {
            self.stats.drop_no_cluster += 1;
            self.bootstrap.on_gossip(now, from, &gossip);
        }
    }

    pub(in crate::node) fn set_serving(&mut self, cx: &mut Context<'_>, is_serving: bool, grace_ms: u32) {
        self.gateways.set_serving(is_serving, grace_ms);
        self.review_gateways(cx);
    }

    pub(in crate::node) fn resign_as_primary(&mut self, cx: &mut Context<'_>) -> Failover {
        let outcome = self.gateways.primary.resign(cx.now);
        self.review_gateways(cx);
        outcome
    }

    fn review_gateways(&mut self, cx: &mut Context<'_>) {
        self.gateways.review(cx, &self.membership, &self.checkups);
    }

    pub(in crate::node) const fn primary(&self) -> &Primary {
        &self.gateways.primary
    }

    /// The Sentinel primary, if clients can ask for it.
    pub(in crate::node) fn advertised_primary(&self) -> Option<NodeId> {
        self.gateways.primary.named.filter(|_| self.gateways.has_sentinels)
    }

    /// Whether load balancers should send Redis clients to other daemons.
    pub(in crate::node) const fn sheds_clients(&self) -> bool {
        self.checkups.health.fitness().is_avoided() && self.gateways.primary.has_successor()
    }

    /// Announces that this process is ending.
    pub(super) fn leave(&mut self, cx: &mut Context<'_>) {
        if let Some(swim) = self.membership.swim() {
            swim.leave(cx.now);
        }
        self.settle(cx);
    }

    /// Carries out the outputs of bootstrap, gossip and the failure detector until none remain.
    pub(super) fn settle(&mut self, cx: &mut Context<'_>) {
        loop {
            if let Some(output) = self.bootstrap.poll_output() {
                self.on_bootstrap_output(cx, output);
            } else if let Some(output) = self.membership.swim().and_then(swim::Swim::poll_output) {
                self.on_swim_output(cx, output);
            } else if let Some(output) = self.membership.poll_detector() {
                self.on_detector_output(cx, output);
            } else {
                break;
            }
        }
        match self.bootstrap.fork_decision() {
            None => self.publish_phase(cx),
            Some(decision) if !std::mem::replace(&mut self.has_decided, true) => {
                self.events.emit(Event::Exit(Exit::Decided(decision)));
            }
            Some(_) => {}
        }
    }

    /// Dials and watches exactly the peers that this node needs.
    pub(super) fn update_links(&mut self, cx: &mut Context<'_>) {
        self.update_targets();
        self.update_gossip_seeds(cx.now);
        let records = self.map.iter().flat_map(|map| &map.nodes).filter(|record| record.info.is_located());
        let mut addrs: SortedMap<NodeId, SocketAddr> =
            records.map(|record| (record.info.node, record.info.addr)).collect();
        addrs.extend(self.membership.members().map(|member| (member.node, member.addr)));
        addrs.retain(|node, _| {
            *node != self.me()
                && self.state_of(*node) != Some(NodeState::Gone)
                && !self.membership.has_ended(*node)
        });
        self.checkups.health.set_peers(cx.now, addrs.keys().copied());
        let mut watched: SortedSet<NodeId> = addrs.keys().copied().collect();
        if addrs.len() >= FULL_MESH_MAX {
            let holders: SortedSet<NodeId> = cx.worker.groups().flat_map(Group::holders).collect();
            watched.retain(|node| holders.contains(node));
        }
        if cx.worker.group(GroupId::DIRECTORY).is_none() {
            let directory = self.map().map_or(&[][..], |map| &map.directory.replicas);
            addrs.retain(|node, _| watched.contains(node) || directory.contains(node));
        }
        let mut dialed: BTreeSet<SocketAddr> = addrs.into_values().collect();
        if self.map.is_none() {
            dialed.extend(self.seeds().into_iter().chain(self.bootstrap.contacts()));
        }
        dialed.remove(&self.config.advertise);
        self.membership.watch(cx.now, watched);
        let mut vetted = dialed.clone();
        self.retain_vetted(&mut vetted);
        cx.transport.dial(cx.now, dialed, vetted);
    }

    /// Logs what a client of this node has done, and tells the peers, so that the trace outlasts any one process.
    pub(in crate::node) fn record_action(&mut self, cx: &mut Context<'_>, action: Action) {
        let Some(action) = self.events.admit_action(cx.now, action) else { return };
        let message = PeerMessage::Action(Box::new(action.clone()));
        for (link, node) in Vec::from_iter(cx.transport.peers()) {
            if cx.transport.hears(cx.now, node) && self.state_of(node).is_some() {
                cx.transport.try_send(cx.now, link, Class::Client, &message);
            }
        }
        self.events.remember_action(cx.now, self.config.name.clone(), action.clone());
        self.events.emit(Event::Action(action));
    }

    /// Gossips that a process is proven to have ended.
    pub(in crate::node) fn declare_gone(&mut self, cx: &mut Context<'_>, node: NodeId) {
        self.membership.declare_gone(cx.now, node);
        self.update_links(cx);
    }

    pub(in crate::node) const fn me(&self) -> NodeId {
        self.local.node
    }

    pub(in crate::node) const fn id(&self) -> Option<ClusterId> {
        self.bootstrap.cluster()
    }

    pub(in crate::node) const fn phase(&self) -> Standing {
        self.bootstrap.standing()
    }

    pub(in crate::node) fn map(&self) -> Option<&PartitionMap> {
        self.map.as_deref()
    }

    pub(in crate::node) fn epoch(&self) -> Epoch {
        self.map().map_or(Epoch(0), |map| map.epoch)
    }

    /// The replicas that each partition should have. A cluster that has never had a second node is complete with one.
    pub(in crate::node) fn replicas_wanted(&self) -> u32 {
        self.map()
            .map_or(0, |map| if map.nodes.len() == 1 && self.bootstrap.is_alone() { 1 } else { map.degree })
    }

    pub(in crate::node) fn coordinator(&self) -> Option<Ballot> {
        (self.beacon.coordinator != Ballot::default()).then_some(self.beacon.coordinator)
    }

    /// The status counters that give the reasons for recent splits.
    pub(super) fn split_counters(&self) -> impl Iterator<Item = (String, u64)> {
        self.events.split_reasons().map(|(plan, reason)| reason.to_counter(plan))
    }

    /// The newest history of the directory that gossip has reported.
    pub(super) const fn latest_history(&self) -> HistoryId {
        self.beacon.history
    }

    /// A node's state in the map.
    pub(super) fn state_of(&self, node: NodeId) -> Option<NodeState> {
        Some(self.map()?.record(node)?.state)
    }

    pub(super) fn predecessors_of(&self, node: NodeId) -> Option<Vec<NodeId>> {
        self.bootstrap.predecessors_of(node)
    }

    /// Whether a process has run at the same time as another with its name.
    pub(super) fn is_namesake(&self, node: NodeId) -> bool {
        self.conflicts.is_namesake(node)
    }

    pub(in crate::node) fn name_of(&self, node: NodeId) -> String {
        self.names.name(node)
    }

    pub(in crate::node) const fn liveness<'a>(
        &'a self,
        now: Instant,
        transport: &'a Transport,
    ) -> Liveness<'a> {
        self.membership.liveness(now, transport)
    }

    pub(in crate::node) const fn membership(&self) -> &Membership {
        &self.membership
    }

    pub(in crate::node) const fn checkups(&self) -> &Checkups {
        &self.checkups
    }

    pub(super) const fn checkups_mut(&mut self) -> &mut Checkups {
        &mut self.checkups
    }

    pub(in crate::node) const fn profiles(&self) -> &Profiles {
        &self.profiles
    }

    pub(in crate::node) const fn shared(&self) -> &SharedCopy {
        &self.shared
    }

    pub(in crate::node) const fn bootstrap(&self) -> &Bootstrap {
        &self.bootstrap
    }

    pub(in crate::node) const fn config(&self) -> &Config {
        &self.config
    }

    pub(in crate::node) const fn stats(&self) -> Stats {
        self.stats
    }

    pub(super) const fn events(&mut self) -> &mut EventLog {
        &mut self.events
    }

    fn on_detector_output(&mut self, cx: &mut Context<'_>, output: detector::Output) {
        match output {
            detector::Output::Send { to, beat } => {
                cx.transport.send_keepalive(cx.now, to, &PeerMessage::Beat(beat))
            }
            detector::Output::Suspect(node) => self.events.publish(cx.now, ClusterEvent::Suspect { node }),
            detector::Output::Restore(node) => self.events.publish(cx.now, ClusterEvent::Restore { node }),
            detector::Output::OneWay { node, deaf: true } => {
                warn!(self.log, "one-way connectivity: peer does not receive this node's packets"; "peer" => self.name_of(node));
            }
            detector::Output::OneWay { node, deaf: false } => {
                info!(self.log, "two-way connectivity restored"; "peer" => self.name_of(node));
            }
        }
    }

    fn on_swim_output(&mut self, cx: &mut Context<'_>, output: swim::Output) {
        let now = cx.now;
        match output {
            swim::Output::Send { to, node, gossip, reliable } => {
                self.membership.send_gossip(cx, to, node, gossip, reliable)
            }
            swim::Output::Alive(member) => {
                self.names.remember(&node_info(&member));
                self.events.publish(now, ClusterEvent::Alive { info: node_info(&member) });
                for conflict in self.membership.cloned_directories(member.node) {
                    self.on_conflict(now, conflict);
                }
                self.update_links(cx);
            }
            swim::Output::Changed(member) => {
                self.names.remember(&node_info(&member));
                // Components that give this member's address to clients, such as the Redis port, must learn the new
                // one.
                self.events.publish(now, ClusterEvent::Alive { info: node_info(&member) });
                self.update_links(cx);
            }
            // Gossip's suspicions are not published. An event follows only if the member is declared dead.
            swim::Output::Suspect(_) => {}
            swim::Output::Dead(node) => {
                self.events.publish(now, ClusterEvent::Dead { node });
                self.conflicts.forget_node(node);
                self.probe_predecessors(now);
            }
            swim::Output::Left(node) => {
                self.events.publish(now, ClusterEvent::Left { node });
                self.conflicts.forget_node(node);
                self.update_links(cx);
            }
            swim::Output::Succeeded { old, by } => {
                // The old process's silence proves that it has exited only if this node is not isolated. An isolated
                // node probes the process again later.
                if self.map().is_some_and(|map| {
                    self.liveness(now, cx.transport).majority_responds(&map.directory.replicas)
                }) {
                    debug!(self.log, "peer was restarted"; "peer" => self.name_of(old), "old_id" => old.short(), "new_id" => by.short());
                    self.declare_gone(cx, old);
                }
            }
            swim::Output::Beacon { beacon, from } => self.on_beacon(cx, beacon, Some(from)),
            swim::Output::Conflict(conflict @ Conflict::Gone { .. }) => {
                self.on_removed(cx);
                if !self.me().is_durable() {
                    self.on_conflict(now, conflict);
                }
            }
            swim::Output::Conflict(conflict) => self.on_conflict(now, conflict),
            swim::Output::Resolved(conflict) => {
                if let Some(text) = self.conflicts.remove(&conflict) {
                    info!(self.log, "conflict resolved"; "what" => text);
                }
            }
        }
    }

    fn on_conflict(&mut self, now: Instant, conflict: Conflict) {
        if let Conflict::StateDirectory { old, new } = conflict
            && new == self.me()
        {
            self.bootstrap.disown(old);
        }
        // Gossip can report a conflict before it reports the members involved.
        self.membership.members().for_each(|member| self.names.remember(&node_info(member)));
        if let Some(text) = self.conflicts.insert(conflict, self.bootstrap.cluster(), &self.names) {
            self.events.publish(now, ClusterEvent::Conflict(text));
        }
    }

    /// Probes each dead member whose successor has a link to this node, to confirm that the dead member has exited.
    fn probe_predecessors(&mut self, now: Instant) {
        self.membership.probe_predecessors(now, |old| self.bootstrap.successor_of(old));
    }
}
