//! A process with at most one replica of the group: what a node does about views, without its links.

use std::rc::Rc;

use haystack_core::config::Config;
use haystack_core::group::{Group, Heard, Out, Sink};
use haystack_core::store;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, NodeId, ViewId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody};
use haystack_wire::message::view::{ViewMessage, ViewStart};
use haystack_wire::rng::Rng;

use super::harness::GROUP;

/// A message between processes.
#[derive(Clone, Debug)]
pub(super) enum What {
    Broadcast(PeerMessage),
    Bulk(PeerMessage),
    Heartbeat(GroupHeartbeat),
    View(ViewMessage),
}

/// A process.
pub(super) struct Host {
    pub(super) me: NodeId,
    pub(super) group: Option<Group>,
    /// The newest view that it was told of without having a part in it.
    pub(super) known: Option<ViewStart>,
    pub(super) map: Option<Rc<PartitionMap>>,
    pub(super) crashed: bool,
    pub(super) paused: u64,
    /// When it is woken next.
    pub(super) wake: u64,
    pub(super) rng: Rng,
    /// A replica was started, and nobody looked yet.
    pub(super) fresh: bool,
    /// The ballot in which it last led a view that had ended.
    pub(super) stopped: Ballot,
}

impl Host {
    pub(super) fn new(me: NodeId, rng: Rng) -> Self {
        Self {
            me,
            group: None,
            known: None,
            map: None,
            crashed: false,
            paused: 0,
            wake: u64::MAX,
            rng,
            fresh: false,
            stopped: Ballot::default(),
        }
    }

    /// Starts a replica, as a node does.
    pub(super) fn start(&mut self, config: &Config, now: Instant, start: ViewStart, sink: &mut Sink) {
        let rng = self.rng.fork();
        let limits = store::Limits { mutations: config.mutations, ..store::Limits::default() };
        let mut group = Group::new(config, self.me, start, limits, now, rng);
        if let Some(map) = &self.map {
            group.on_map(map, sink);
        }
        self.group = Some(group);
        self.fresh = true;
    }

    fn is_known_past(&self, start: &ViewStart) -> bool {
        let recorded = self.map.as_ref().and_then(|map| map.partition(GROUP)).map(|part| part.view);
        self.known.as_ref().map(|known| known.view).max(recorded).is_some_and(|newest| newest > start.view)
    }

    fn note_view(&mut self, start: ViewStart) {
        if !self.is_known_past(&start) {
            self.known = Some(start);
        }
    }

    /// A message of another process.
    pub(super) fn take(&mut self, config: &Config, now: Instant, from: NodeId, what: What, sink: &mut Sink) {
        match what {
            What::Broadcast(PeerMessage::Broadcast { view, message, .. }) => {
                if let Some(group) = &mut self.group {
                    let _ = group.on_broadcast(now, from, view, message, sink);
                }
            }
            What::Broadcast(_) => {}
            What::Bulk(message) => {
                if let Some(group) = &mut self.group {
                    let _ = group.on_bulk(now, from, message, sink);
                }
            }
            What::Heartbeat(heartbeat) => self.on_heartbeat(now, from, &heartbeat, sink),
            What::View(message) => self.on_view(config, now, from, message, sink),
        }
    }

    fn on_heartbeat(&mut self, now: Instant, from: NodeId, heartbeat: &GroupHeartbeat, sink: &mut Sink) {
        let Some(group) = &mut self.group else {
            if let HeartbeatBody::Ask(_) = heartbeat.body {
                if self.known.as_ref().is_some_and(|known| known.view > heartbeat.view) {
                    self.tell_view(from, sink);
                } else {
                    say(from, ViewMessage::Ask { group: GROUP }, sink);
                }
            }
            return;
        };
        match group.on_heartbeat(now, from, heartbeat, sink) {
            Heard::Taken => {}
            Heard::Stranger | Heard::Earlier => self.tell_view(from, sink),
            Heard::Later => say(from, ViewMessage::Ask { group: GROUP }, sink),
        }
    }

    fn tell_view(&self, to: NodeId, sink: &mut Sink) {
        let voter = self.group.as_ref().filter(|group| group.votes());
        if let Some(needless) = voter.and_then(|voter| voter.needless(to)) {
            say(to, needless, sink);
        }
        let own = voter.map(Group::began);
        if let Some(start) = own.or_else(|| self.known.clone()) {
            say(to, ViewMessage::Begun { start, leader: None }, sink);
        }
    }

    fn on_view(
        &mut self,
        config: &Config,
        now: Instant,
        from: NodeId,
        message: ViewMessage,
        sink: &mut Sink,
    ) {
        let is_late = matches!(&message, ViewMessage::Learn(start) if self.is_known_past(start));
        match (message, &mut self.group) {
            (ViewMessage::Begun { start, leader }, Some(group)) => group.on_begun(now, start, leader, sink),
            (ViewMessage::Begun { start, .. }, None) => {
                if self.is_known_past(&start) {
                } else if start.replicas.contains(&self.me) {
                    self.start(config, now, start, sink);
                } else {
                    self.note_view(start);
                }
            }
            (ViewMessage::Learn(start), Some(group)) => group.on_learn(now, start, sink),
            (ViewMessage::Learn(start), None) if !is_late => {
                self.start(config, now, start, sink);
            }
            (ViewMessage::Ask { .. }, _) => self.tell_view(from, sink),
            (ViewMessage::Change { change, .. }, Some(group)) => group.on_change(now, change, sink),
            (ViewMessage::Needless { view, ballot, .. }, Some(group)) => {
                group.on_needless(view, ballot, sink)
            }
            (ViewMessage::Lead { node, .. }, Some(group)) => drop(group.hand_over_to(now, node, sink)),
            _ => {}
        }
    }

    /// The replica here is of no use any more.
    pub(super) fn retired(&mut self, by: Option<ViewStart>) {
        self.group = None;
        if let Some(start) = by {
            self.note_view(start);
        }
    }

    /// Takes up a newer map.
    pub(super) fn on_map(&mut self, map: Rc<PartitionMap>, sink: &mut Sink) {
        if self.map.as_ref().is_some_and(|held| held.epoch >= map.epoch) {
            return;
        }
        if let Some(group) = &mut self.group {
            group.on_map(&map, sink);
        }
        self.map = Some(map);
    }

    /// The view that it takes part in with a vote.
    pub(super) fn votes_in(&self) -> Option<ViewId> {
        self.group.as_ref().filter(|group| group.votes()).map(Group::view)
    }
}

fn say(to: NodeId, message: ViewMessage, sink: &mut Sink) {
    sink.push_back(Out::View { to: vec![to], message });
}
