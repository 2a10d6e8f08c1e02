//! Other daemons: introductions, groups' messages, the map.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::keys::{Rights, Role};
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::directory::{DirectoryMessage, Standing};
use haystack_wire::message::view::ViewMessage;

use slog::warn;

use super::orders::Asker;
use super::quorum_guard::PeerState;
use super::timers::Source;
use super::{FIRST_MAP_PULL_PERIOD, MAP_PULL_PERIOD, Node, SIGN_OF_LIFE_PERIOD};
use crate::group::{Heard, Origin};

impl Node {
    pub(super) fn on_peer_message(&mut self, now: Instant, link: LinkId, from: NodeId, message: &Bytes) {
        let message = match decode_whole(message, "peer message") {
            Ok(message) => message,
            Err(_) => {
                self.stats.drop_malformed += 1;
                return;
            }
        };
        match message {
            PeerMessage::Broadcast { group: id, view, message } => {
                let Some(group) = self.groups.get_mut(&id) else {
                    self.stats.drop_no_group += 1;
                    return;
                };
                // Who does not know the view is told when it asks in a heartbeat.
                if group.on_broadcast(now, from, view, message, &mut self.sink) == Heard::Taken {
                    self.dirty.insert(id);
                    self.note_served(now);
                } else {
                    self.stats.drop_stranger += 1;
                }
            }
            PeerMessage::Heartbeats(heartbeats) => {
                for heartbeat in &heartbeats {
                    let Some(group) = self.groups.get_mut(&heartbeat.group) else {
                        self.on_unknown_group(now, from, heartbeat);
                        continue;
                    };
                    let heard = group.on_heartbeat(now, from, heartbeat, &mut self.sink);
                    self.dirty.insert(heartbeat.group);
                    self.note_other_view(now, from, heartbeat.group, heard);
                }
            }
            PeerMessage::SnapshotPull { group: id, .. }
            | PeerMessage::SnapshotPiece { group: id, .. }
            | PeerMessage::SnapshotGone { group: id, .. } => {
                let Some(group) = self.groups.get_mut(&id) else {
                    self.stats.drop_no_group += 1;
                    return;
                };
                if group.on_bulk(now, from, message, &mut self.sink) {
                    self.dirty.insert(id);
                } else {
                    self.stats.drop_stranger += 1;
                }
            }
            PeerMessage::SnapshotShare { group: id, snapshot } => {
                let group = self.groups.get_mut(&id);
                if !group.is_some_and(|group| group.on_share(now, from, snapshot)) {
                    self.stats.drop_stranger += 1;
                }
                self.dirty.insert(id);
            }
            PeerMessage::Directory(message) => self.on_directory(now, link, from, message),
            PeerMessage::Forward { token, request } => {
                // The forwarder has checked its client's rights.
                self.on_request(now, Origin { link, token: Some(token), since: now }, Rights::ALL, &request);
            }
            PeerMessage::Forwarded { token, reply } => self.on_forwarded(now, token, reply),
            PeerMessage::Gossip(gossip) if gossip.from == from => {
                if let Some(remote) = self.endpoint.remote(link) {
                    self.take_gossip(now, remote.addr, *gossip);
                }
            }
            // Nobody speaks for another on its own link.
            PeerMessage::Gossip(_) => self.stats.drop_stranger += 1,
            PeerMessage::Beat(beat) => {
                self.unsettled = true;
                self.detector.handle(now, from, beat);
            }
            PeerMessage::Stopping { exiting } => {
                let state = if exiting { PeerState::Exiting } else { PeerState::Waiting };
                self.links
                    .entry(link)
                    .and_modify(|remote| remote.stopping = remote.stopping.max(Some(state)));
            }
            PeerMessage::View(message) => self.on_view_message(now, from, message),
            PeerMessage::Order { mark, request } => self.on_order(now, Asker::Peer { link, mark }, &request),
            PeerMessage::Ordered { mark, reply } => self.on_ordered(now, mark, reply),
            PeerMessage::Memory(report) => self.limiter.handle_report(from, report),
            PeerMessage::ReportPull { mark } => self.on_report_pull(now, link, mark),
            PeerMessage::Report { mark, replicas } => self.on_report(now, from, mark, replicas),
        }
        self.drain_sink(now);
    }

    fn on_directory(&mut self, now: Instant, link: LinkId, from: NodeId, message: DirectoryMessage) {
        match message {
            DirectoryMessage::Introduce { ref succeeds, standing, cluster, .. } => {
                if let Some(remote) = self.endpoint.remote(link) {
                    self.founding.on_introduce(now, from, remote.addr, &message);
                }
                if let Some(why) = self.founding.differs_from(from) {
                    warn!(self.log, "cannot bootstrap: founder configurations differ"; "why" => why);
                }
                self.note_succession(now, link, from, succeeds);
                if cluster == self.founding.cluster()
                    && let Some(swim) = &mut self.swim
                {
                    // Everybody asks the predecessor by itself, as long as it would answer if it lived.
                    swim.succeeded(now, from, succeeds);
                }
                if standing == Standing::Member && self.map.is_none() {
                    self.send_directory(now, from, DirectoryMessage::MapPull { held: self.epoch() });
                }
            }
            DirectoryMessage::MapPull { held } => {
                if let Some(map) = self.map.clone().filter(|map| map.epoch > held) {
                    self.send_directory(now, from, DirectoryMessage::Map(map));
                }
            }
            DirectoryMessage::Map(map) => {
                let ours = self.founding.cluster() == Some(map.cluster);
                if ours && self.is_told_maps(map.history) {
                    self.adopt_map(now, map);
                }
            }
            other => self.founding.on_message(now, from, other),
        }
        self.settle(now);
    }

    /// Whether this node learns maps of a history from others: it has no replica of the directory, or one that slept
    /// while an administrator gave it up.
    pub(super) fn is_told_maps(&self, history: HistoryId) -> bool {
        self.groups.get(&GroupId::DIRECTORY).is_none_or(|own| own.history() < history)
    }

    /// A replica of the directory that slept while all whom it knows were replaced and ended is told by none of them that
    /// its view is over. The members know who leads the present one.
    fn ask_for_the_directory(&mut self, now: Instant) {
        let Some(own) = self.groups.get(&GroupId::DIRECTORY) else { return };
        if (self.beacon.history, self.beacon.view) > (own.history(), own.view()) {
            let leader = self.beacon.coordinator.node;
            self.send_view(now, &[leader], ViewMessage::Ask { group: GroupId::DIRECTORY });
        }
    }

    pub(super) fn peer_links(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.links.iter().filter(|(_, remote)| remote.role == Role::Peer).map(|(link, _)| *link)
    }

    pub(super) fn introduce(&mut self, now: Instant, link: LinkId) {
        let message = PeerMessage::Directory(self.founding.introduction());
        let bytes = self.outbox.encode(&message);
        // In order with the introductions before it; what a full link refuses is said when it has room.
        if self.endpoint.send(now, link, Class::Broadcast, bytes).is_ok() {
            self.unintroduced.remove(&link);
        } else {
            self.stats.drop_backpressure += 1;
            self.unintroduced.insert(link);
        }
    }

    pub(super) fn send_directory(&mut self, now: Instant, to: NodeId, message: DirectoryMessage) {
        if self.outbox.gremlin.as_mut().is_some_and(|gremlin| gremlin.loses()) {
            return;
        }
        let bytes = self.outbox.encode(&PeerMessage::Directory(message));
        // Founding asks again for what it needs.
        let _ = super::outbox::send(now, &mut self.endpoint, &mut self.stats, to, Class::Broadcast, bytes);
    }

    /// An empty heartbeat message to all that the failure detector does not watch. Fair-loss, so that nothing piles up
    /// before a dead link.
    pub(super) fn give_signs_of_life(&mut self, now: Instant) {
        self.timers.set(Source::SignOfLife, Some(now + SIGN_OF_LIFE_PERIOD));
        // The periodic memory review shares this timer, so that an idle node wakes no more often.
        self.limiter.invalidate();
        let bytes = self.outbox.encode(&PeerMessage::Heartbeats(Vec::new()));
        let watched: BTreeSet<NodeId> = self.detector.peers().collect();
        let peers: Vec<_> =
            self.peer_links().filter_map(|link| Some((link, self.links.get(&link)?.node))).collect();
        for (link, node) in peers {
            if !watched.contains(&node) {
                let _ = self.endpoint.send_datagram(now, link, bytes.clone());
            }
            // A link outlives its process: founding must not take the one for the other.
            self.founding.on_heard(now, node, self.hears(now, node));
        }
        self.settle(now);
    }

    /// Asks a member for the map if this one may be old, and looks after processes that were declared dead.
    pub(super) fn pull_map(&mut self, now: Instant) {
        let period = if self.map.is_none() && self.founding.cluster().is_some() {
            FIRST_MAP_PULL_PERIOD
        } else {
            MAP_PULL_PERIOD
        };
        self.timers.set(Source::Map, Some(now + period));
        self.end_predecessors(now);
        self.ask_silent_predecessors(now);
        self.ask_for_the_directory(now);
        let behind = self.map.is_none() || self.beacon.epoch > self.epoch();
        if behind && self.founding.cluster().is_some() && self.is_told_maps(self.beacon.history) {
            self.pull_map_from(now, None);
        }
    }
}
