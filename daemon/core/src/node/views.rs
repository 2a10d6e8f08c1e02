//! Views of groups, between nodes: replicas that come, learn, go on and go.

use std::collections::BTreeSet;

use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, NodeId, ViewId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody};
use haystack_wire::message::view::{Change, GroupReport, ViewMessage, ViewStart};
use slog::info;

use super::timers::Source;
use super::{Event, Node};
use crate::group::{Group, Heard};
use crate::store;

impl Node {
    /// Another node, or this one as the coordinator, says something of views.
    pub(super) fn on_view_message(&mut self, now: Instant, from: NodeId, message: ViewMessage) {
        let group = match &message {
            ViewMessage::Begun { start, .. } | ViewMessage::Learn(start) => start.group,
            ViewMessage::Ask { group }
            | ViewMessage::Lead { group, .. }
            | ViewMessage::Needless { group, .. } => *group,
            ViewMessage::Change { change, .. } => change.group,
            ViewMessage::Report { report, .. } => report.group,
        };
        let known = self.groups.get_mut(&group);
        match message {
            ViewMessage::Begun { start, leader } => match known {
                Some(known) => known.on_begun(now, start, leader, &mut self.sink),
                None => self.take_seat(now, start),
            },
            ViewMessage::Learn(start) => match known {
                Some(known) => known.on_learn(now, start, &mut self.sink),
                None => self.learn(now, start),
            },
            ViewMessage::Ask { .. } => self.tell_view(now, group, from),
            ViewMessage::Change { change, relayed } => {
                if !relayed {
                    self.relay_change(now, from, &change);
                }
                if self.limiter.admits_change(now, &self.groups, &change, self.map.as_ref())
                    && let Some(known) = self.groups.get_mut(&group)
                {
                    known.on_change(now, change, &mut self.sink);
                }
            }
            ViewMessage::Needless { view, ballot, .. } => {
                if let Some(known) = known {
                    known.on_needless(view, ballot, &mut self.sink);
                }
            }
            ViewMessage::Lead { node, .. } => {
                if let Some(known) = known.filter(|known| known.is_caught_up(now, node)) {
                    known.hand_over_to(now, node, &mut self.sink);
                }
            }
            ViewMessage::Report { report, relayed } => {
                let coordinator = self.coordinator().map(|ballot| ballot.node);
                if let Some(node) = coordinator.filter(|node| !relayed && *node != self.id()) {
                    let message = ViewMessage::Report { report: report.clone(), relayed: true };
                    self.send_view(now, &[node], message);
                }
                self.on_group_report(now, report);
            }
        }
        self.dirty.insert(group);
        self.drain_sink(now);
    }

    /// A view has begun in which this node has a vote, and no replica yet.
    fn take_seat(&mut self, now: Instant, start: ViewStart) {
        if self.is_known_past(&start) {
            return;
        }
        if start.replicas.contains(&self.id()) {
            if start.view > ViewId(0) || !self.comes_by_itself(&start) {
                self.start_group(now, start);
            }
        } else {
            // Where to send requests for the group.
            self.note_view(start);
        }
    }

    /// A replica here has given slots away: this node has one of the new group too, and its state at once.
    pub(super) fn on_divided(&mut self, now: Instant, group: GroupId) {
        while let Some((start, state)) = self.groups.get_mut(&group).and_then(Group::take_half) {
            let known = self.groups.contains_key(&start.group) || self.views.contains_key(&start.group);
            if known || !start.replicas.contains(&self.id()) || self.is_known_past(&start) {
                // Its later views have everything, and this node's part in them. Who comes later to the old group goes
                // through its log, and has no part in this.
                continue;
            }
            let heir = self.groups.get(&group).and_then(Group::heir);
            let rng = self.rng.fork();
            let mut half = Group::half(&self.config, self.id(), start.clone(), state, now, rng);
            half.succeed(now, heir, &mut self.sink);
            self.seat(now, half);
            self.on_entered(now, start);
        }
    }

    /// Whether a replica here is still to be divided into the group that `start` begins, which then has its state.
    fn comes_by_itself(&self, start: &ViewStart) -> bool {
        let first = start.slots.map(|slots| slots.first);
        first.is_some_and(|first| {
            self.groups.values().any(|group| group.id() != start.group && group.serves(first))
        })
    }

    /// A leader wants this node to learn.
    fn learn(&mut self, now: Instant, start: ViewStart) {
        if !self.is_known_past(&start) {
            self.start_group(now, start);
        }
    }

    /// Whether a later view than this is known here: what is said of it is old. Nor does anybody come back to a view in
    /// which it had a vote, without the promises that it made there.
    fn is_known_past(&self, start: &ViewStart) -> bool {
        if self.voted.get(&start.group).is_some_and(|voted| *voted >= (start.history, start.view)) {
            return true;
        }
        let known = self.views.get(&start.group).map(|known| (known.history, known.view));
        let recorded = self.map.as_ref().and_then(|map| match map.partition(start.group) {
            _ if start.group == GroupId::DIRECTORY => Some((map.history, map.directory.view)),
            part => part.map(|part| (part.history, part.view)),
        });
        known.max(recorded).is_some_and(|newest| newest > (start.history, start.view))
    }

    /// Remembers the newest view of a group without a replica here.
    fn note_view(&mut self, start: ViewStart) {
        if !self.is_known_past(&start) {
            self.views.insert(start.group, start);
        }
    }

    /// Whoever speaks in another view than the one that is known here is told, or asked.
    pub(super) fn note_other_view(&mut self, now: Instant, from: NodeId, group: GroupId, heard: Heard) {
        match heard {
            Heard::Taken => {}
            Heard::Stranger | Heard::Earlier => {
                self.stats.drop_stranger += 1;
                self.tell_view(now, group, from);
            }
            Heard::Later => {
                self.stats.drop_stranger += 1;
                self.send_view(now, &[from], ViewMessage::Ask { group });
            }
        }
    }

    /// Somebody asks in a view of a group that has no replica here.
    pub(super) fn on_unknown_group(&mut self, now: Instant, from: NodeId, heartbeat: &GroupHeartbeat) {
        self.stats.drop_no_group += 1;
        let GroupHeartbeat { group, view, body: HeartbeatBody::Ask(_) } = *heartbeat else { return };
        if self.views.get(&group).is_some_and(|known| known.view > view) {
            self.tell_view(now, group, from);
        } else if self.map.is_some() {
            self.send_view(now, &[from], ViewMessage::Ask { group });
        }
    }

    /// Tells which view of a group is the newest one known here.
    fn tell_view(&mut self, now: Instant, group: GroupId, to: NodeId) {
        let voter = self.groups.get(&group).filter(|group| group.votes());
        let (own, needless) = (voter.map(Group::began), voter.and_then(|voter| voter.needless(to)));
        if let Some(needless) = needless {
            self.send_view(now, &[to], needless);
        }
        if let Some(start) = own.or_else(|| self.views.get(&group).cloned()) {
            self.send_view(now, &[to], ViewMessage::Begun { start, leader: None });
        }
    }

    /// Tells nodes something of a group's views, this one among them if it is named.
    pub(super) fn send_view(&mut self, now: Instant, to: &[NodeId], message: ViewMessage) {
        if to.contains(&self.id()) {
            let others: Vec<NodeId> = to.iter().copied().filter(|node| *node != self.id()).collect();
            self.send_view(now, &others, message.clone());
            return self.on_view_message(now, self.id(), message);
        }
        let bytes = self.outbox.encode(&PeerMessage::View(message));
        for node in to {
            if self.outbox.gremlin.as_mut().is_some_and(|gremlin| gremlin.loses()) {
                continue;
            }
            // Whoever waits for it asks again, or is told again.
            let _ = super::outbox::send(
                now,
                &mut self.endpoint,
                &mut self.stats,
                *node,
                Class::Broadcast,
                bytes.clone(),
            );
        }
    }

    /// A group's leader here has something for the coordinator: if it does not reach that, another replica of the
    /// directory passes it on.
    pub(super) fn send_report(&mut self, now: Instant, report: GroupReport) {
        let Some(coordinator) = self.coordinator().map(|ballot| ballot.node) else { return };
        let to = if self.reaches(now, coordinator) {
            coordinator
        } else {
            let others = self.map.iter().flat_map(|map| map.directory.replicas.iter().copied()).collect();
            self.any_reached(now, others).unwrap_or(coordinator)
        };
        self.send_view(now, &[to], ViewMessage::Report { report, relayed: to == coordinator });
    }

    /// The coordinator tells all replicas what it wants, and may not reach the one that leads.
    fn relay_change(&mut self, now: Instant, from: NodeId, change: &Change) {
        let leader = self.groups.get(&change.group).filter(|group| !group.leads()).and_then(Group::leader);
        if let Some(leader) =
            leader.map(|ballot| ballot.node).filter(|node| ![self.id(), from].contains(node))
        {
            let message = ViewMessage::Change { change: change.clone(), relayed: true };
            self.send_view(now, &[leader], message);
        }
    }

    /// A replica here takes part in another view from now on.
    pub(super) fn on_entered(&mut self, now: Instant, start: ViewStart) {
        let (group, view) = (start.group, start.view);
        self.events.push_back(Event::View(start));
        self.limiter.invalidate();
        self.tell(now, ClusterEvent::View { group, view });
        self.wire_up(now);
    }

    /// A replica here is of no use any more.
    pub(super) fn on_retired(
        &mut self,
        now: Instant,
        group: GroupId,
        by: Option<(ViewStart, Option<NodeId>)>,
    ) {
        let Some(old) = self.groups.remove(&group) else { return };
        if old.votes() {
            self.voted.insert(group, (old.history(), old.view()));
        }
        self.bury(now, old.into_remains());
        info!(self.log, "a replica is let go of"; "group" => group.0);
        self.timers.set(Source::Group(group), None);
        self.readiness.set_leaderless(now, group, false);
        self.dirty.remove(&group);
        if let Some((start, leader)) = by {
            if let Some(leader) = leader {
                self.routes.insert(group, leader);
            }
            // Another history: what was here is no part of it, and this replica begins anew.
            let again = start.replicas.contains(&self.id());
            self.note_view(start.clone());
            if again {
                self.start_group(now, start);
            }
        }
        self.note_readiness(now);
        self.limiter.invalidate();
        self.wire_up(now);
    }

    /// Starts a replica of a view, without state but in the very first one.
    pub(super) fn start_group(&mut self, now: Instant, start: ViewStart) {
        if self.founding.cluster().is_none_or(|cluster| self.founding.gave_up(cluster)) {
            // Whoever took its grant back must not vote, nor be counted on.
            return;
        }
        let rng = self.rng.fork();
        let group = Group::new(&self.config, self.id(), start, self.store_limits(), now, rng);
        self.seat(now, group);
    }

    /// The limits of a new replica. Memory is limited per node, not here.
    pub(super) fn store_limits(&self) -> store::Limits {
        store::Limits {
            value: self.config.value_limit,
            mutations: self.config.mutations,
            ..store::Limits::default()
        }
    }

    pub(super) fn seat(&mut self, now: Instant, mut group: Group) {
        if let Some(map) = &self.map {
            group.on_map(map, &mut self.sink);
        }
        self.add_group(now, group);
        self.limiter.invalidate();
        self.wire_up(now);
    }

    /// Who makes up a group, by the newest word of it.
    pub(super) fn replicas_of(&self, group: GroupId) -> &[NodeId] {
        if let Some(own) = self.groups.get(&group).filter(|group| group.votes()) {
            return own.replicas();
        }
        let recorded = self.map.as_ref().and_then(|map| map.partition(group));
        match (self.views.get(&group), recorded) {
            (Some(known), Some(part)) if (known.history, known.view) > (part.history, part.view) => {
                &known.replicas
            }
            (_, Some(part)) => &part.replicas,
            (Some(known), None) => &known.replicas,
            (None, None) => &[],
        }
    }

    /// Nodes that this one shares a group with, or is told to learn from.
    pub(super) fn sharers(&self) -> BTreeSet<NodeId> {
        let all = self.groups.values().flat_map(|group| group.replicas().iter().chain(group.learners()));
        all.copied().collect()
    }
}
