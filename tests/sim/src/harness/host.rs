//! A host with at most one replica. It handles view messages as a node does, but has no links.

use std::rc::Rc;

use haystack_core::config::Config;
use haystack_core::group::{Group, Heard, Out, Sink};
use haystack_core::store;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, NodeId};
use haystack_wire::keys::Rights;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::client::Request;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody, LeaderCheck, ReadVote};
use haystack_wire::message::view::{ViewMessage, ViewStart};
use haystack_wire::rng::Rng;

use super::{GROUP, origin};
use crate::check::replica::Watch;

/// A message between hosts.
#[derive(Clone, Debug)]
pub(crate) enum Message {
    Broadcast(PeerMessage),
    Bulk(PeerMessage),
    Heartbeat(GroupHeartbeat),
    Check(LeaderCheck),
    Confirmation(LeaderCheck),
    /// A forwarded request, with its sender's vote.
    Voted(ReadVote, Request),
    View(ViewMessage),
}

pub(crate) struct Host {
    pub(crate) me: NodeId,
    pub(crate) group: Option<Group>,
    /// The newest known view that does not include this host.
    pub(crate) known: Option<ViewStart>,
    pub(crate) map: Option<Rc<PartitionMap>>,
    pub(crate) crashed: bool,
    pub(crate) paused: u64,
    /// The time of the next scheduled wake-up.
    pub(crate) wake: u64,
    rng: Rng,
    config: Config,
    pub(super) checker: Watch,
    /// The last ballot in which this host adopted a stop-sign as the leader.
    pub(crate) stopped: Ballot,
}

impl Host {
    pub(crate) fn new(me: NodeId, config: Config, rng: Rng) -> Self {
        Self {
            me,
            group: None,
            known: None,
            map: None,
            crashed: false,
            paused: 0,
            wake: u64::MAX,
            rng,
            config,
            checker: Watch::default(),
            stopped: Ballot::default(),
        }
    }

    /// Starts a replica, as a node does.
    pub(crate) fn start(&mut self, now: Instant, start: ViewStart, sink: &mut Sink) {
        let rng = self.rng.fork();
        let limits = store::Limits { mutations: self.config.mutations, ..store::Limits::default() };
        let mut group = Group::new(&self.config, self.me, start, limits, now, rng);
        if let Some(map) = &self.map {
            group.on_map(map, sink);
        }
        self.group = Some(group);
    }

    fn is_superseded(&self, start: &ViewStart) -> bool {
        let recorded = self.map.as_ref().and_then(|map| map.partition(GROUP)).map(|part| part.view);
        self.known.as_ref().map(|known| known.view).max(recorded).is_some_and(|newest| newest > start.view)
    }

    fn note_view(&mut self, start: ViewStart) {
        if !self.is_superseded(&start) {
            self.known = Some(start);
        }
    }

    pub(super) fn handle_message(&mut self, now: Instant, from: NodeId, message: Message, sink: &mut Sink) {
        match (message, &mut self.group) {
            (Message::Broadcast(PeerMessage::Broadcast { view, message, .. }), Some(group)) => {
                group.on_broadcast(now, from, view, message, sink);
            }
            (Message::Bulk(message), Some(group)) => drop(group.on_bulk(now, from, message, sink)),
            (Message::Heartbeat(heartbeat), _) => self.on_heartbeat(now, from, &heartbeat, sink),
            (Message::View(message), _) => self.on_view(now, from, message, sink),
            (Message::Confirmation(check), Some(group)) => group.on_confirmation(now, from, &check, sink),
            (Message::Voted(vote, request), Some(group)) => {
                group.on_request(now, origin(&request), Rights::ALL, &request, sink);
                group.on_vote(from, vote, origin(&request), request.id);
            }
            _ => {}
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant, sink: &mut Sink) {
        if let Some(group) = &mut self.group
            && group.poll_timeout().is_some_and(|at| at <= now)
        {
            group.handle_timeout(now, sink);
        }
    }

    fn on_heartbeat(&mut self, now: Instant, from: NodeId, heartbeat: &GroupHeartbeat, sink: &mut Sink) {
        let Some(group) = &mut self.group else {
            if let HeartbeatBody::Ask(_) = heartbeat.body {
                if self.known.as_ref().is_some_and(|known| known.view > heartbeat.view) {
                    self.send_view(from, sink);
                } else {
                    send(from, ViewMessage::Ask { group: GROUP }, sink);
                }
            }
            return;
        };
        match group.on_heartbeat(now, from, heartbeat, sink) {
            Heard::Taken => {}
            Heard::Stranger | Heard::Earlier => self.send_view(from, sink),
            Heard::Later => send(from, ViewMessage::Ask { group: GROUP }, sink),
        }
    }

    fn send_view(&self, to: NodeId, sink: &mut Sink) {
        let voter = self.group.as_ref().filter(|group| group.votes());
        if let Some(needless) = voter.and_then(|voter| voter.needless(to)) {
            send(to, needless, sink);
        }
        let own = voter.map(Group::began);
        if let Some(start) = own.or_else(|| self.known.clone()) {
            send(to, ViewMessage::Begun { start, leader: None }, sink);
        }
    }

    fn on_view(&mut self, now: Instant, from: NodeId, message: ViewMessage, sink: &mut Sink) {
        let is_late = matches!(&message, ViewMessage::Learn(start) if self.is_superseded(start));
        match (message, &mut self.group) {
            (ViewMessage::Begun { start, leader }, Some(group)) => group.on_begun(now, start, leader, sink),
            (ViewMessage::Begun { start, .. }, None) => {
                if self.is_superseded(&start) {
                } else if start.replicas.contains(&self.me) {
                    self.start(now, start, sink);
                } else {
                    self.note_view(start);
                }
            }
            (ViewMessage::Learn(start), Some(group)) => group.on_learn(now, start, sink),
            (ViewMessage::Learn(start), None) if !is_late => {
                self.start(now, start, sink);
            }
            (ViewMessage::Ask { .. }, _) => self.send_view(from, sink),
            (ViewMessage::Change { change, .. }, Some(group)) => group.on_change(now, change, sink),
            (ViewMessage::Needless { view, ballot, .. }, Some(group)) => {
                group.on_needless(view, ballot, sink)
            }
            (ViewMessage::Lead { node, .. }, Some(group)) => drop(group.hand_over_to(now, node, sink)),
            _ => {}
        }
    }

    /// Drops the replica, and remembers the view that made it obsolete.
    pub(crate) fn retired(&mut self, by: Option<ViewStart>) {
        self.group = None;
        if let Some(start) = by {
            self.note_view(start);
        }
    }

    /// Adopts the map if it is newer.
    pub(crate) fn on_map(&mut self, map: Rc<PartitionMap>, sink: &mut Sink) {
        if self.map.as_ref().is_some_and(|held| held.epoch >= map.epoch) {
            return;
        }
        if let Some(group) = &mut self.group {
            group.on_map(&map, sink);
        }
        self.map = Some(map);
    }

    /// Whether the replica has snapshot pieces to send or to install.
    pub(crate) fn is_transferring(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.has_pieces() || group.next_puller().is_some())
    }
}

fn send(to: NodeId, message: ViewMessage, sink: &mut Sink) {
    sink.push_back(Out::View { to: vec![to], message });
}
