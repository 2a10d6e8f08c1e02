//! Creates and retires local replicas as maps arrive and views change.

use std::sync::Arc;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::message::directory::{BootstrapProposal, PartitionMap};
use haystack_wire::message::election::{GroupHeartbeat, HeartbeatBody};
use haystack_wire::message::maintenance::{ClusterMode, DiskState};
use haystack_wire::message::view::{Change, ViewMessage, ViewStart};
use slog::info;

use super::Worker;
use super::integrity::Integrity;
use crate::directory::placement::directory_replicas;
use crate::group::recover::recovered_map;
use crate::group::{Group, Heard, Out, first_view};

impl Worker {
    pub(in crate::node) const fn set_may_host(&mut self, may_host: bool) {
        self.may_host = may_host;
    }

    /// Starts the first replica of the directory, if the initial members place one here.
    pub(in crate::node) fn handle_bootstrapped(&mut self, now: Instant, list: &BootstrapProposal) {
        // A node that has had a replica must not start an empty one, which would vote without its earlier promises.
        if directory_replicas(list).contains(&self.me) && !self.knows(GroupId::DIRECTORY) {
            let group = Group::directory(&self.config, self.me, list, now, self.rng.fork());
            self.insert(group, None);
        }
    }

    /// Sets the map and mode that the directory proposes if it has none yet. Ignored by a recovered directory, which
    /// starts from the recovered map.
    pub(in crate::node) fn set_first_map(&mut self, first: Option<(PartitionMap, ClusterMode)>) {
        if let Some(directory) =
            self.groups.get_mut(&GroupId::DIRECTORY).filter(|own| own.history() == HistoryId(0))
        {
            directory.replace_initial_map(first);
        }
    }

    /// Whether this node has a replica of the group, a tombstone for it or a record of its view. If so, it must not
    /// start an empty replica in the group's first view.
    pub(super) fn knows(&self, id: GroupId) -> bool {
        self.groups.contains_key(&id)
            || self.remote_views.contains_key(&id)
            || self.tombstones.contains_key(&id)
    }

    /// Whether the map lacks the newest known view of a group that has no replica here. This node may have closed the
    /// previous view, and be alone in knowing the outcome. It should then keep its ID, because the remaining voters may
    /// be too few to close that view again.
    pub(in crate::node) fn is_ahead_of_map(&self) -> bool {
        self.map.as_ref().is_some_and(|map| self.remote_views.values().any(|view| view.is_ahead_of(map)))
    }

    /// Whether no group depends on this node.
    pub(in crate::node) fn is_dispensable(&self) -> bool {
        self.groups().next().is_none() && !self.is_ahead_of_map()
    }

    /// Forgets an abandoned cluster, whose high epochs and view numbers would make those of the next cluster look
    /// outdated.
    pub(in crate::node) fn forget_cluster(&mut self) {
        self.map = None;
        self.review_splits();
        self.tombstones.clear();
        self.remote_views.clear();
        self.integrity = Integrity::default();
        self.journal.iter_mut().for_each(|journal| journal.forget_cluster());
    }

    /// Adopts a newer map. Missing local replicas of the first `initial_partitions` groups are created empty if those
    /// groups are still in their first view. Groups with higher IDs come from splits and start with state.
    pub(in crate::node) fn handle_map(
        &mut self,
        now: Instant,
        map: &Arc<PartitionMap>,
        initial_partitions: u32,
    ) {
        for part in &map.partitions {
            let id = part.group;
            let is_initial =
                (part.history, part.view) == (HistoryId(0), ViewId(0)) && id.0 <= initial_partitions;
            // Never recreate a known group: a forced recovery can bring back an old map that lists this node, but a
            // retired voter has forgotten its promises.
            if is_initial && !self.knows(id) && part.replicas.contains(&self.me) {
                self.start_replica(now, first_view(id, part.replicas.clone(), Some(part.slots())));
            }
        }
        // If this node restarted after recovering the directory but before proposing the recovered map, set that map
        // again.
        if let Some(directory) = self.groups.get_mut(&GroupId::DIRECTORY)
            && directory.history() > map.history
            && directory.replicas() == [self.me]
        {
            directory.set_initial_map(recovered_map(PartitionMap::clone(map), &directory.began()), self.mode);
        }
        // Store the first map at once, since a restarted node without a map could not be recovered. Later maps are
        // stored on ticks.
        if let Some(journal) = self.journal.as_mut().filter(|journal| journal.metadata().map.is_none()) {
            journal.store_map(map);
        }
        self.map = Some(Arc::clone(map));
        self.review_splits();
        self.limiter.handle_map(map);
        self.groups.values_mut().for_each(|group| group.on_map(map, &mut self.outputs));
    }

    /// Handles a view message from a peer, or from this node as the coordinator.
    pub(in crate::node) fn handle_view_message(&mut self, now: Instant, from: NodeId, message: ViewMessage) {
        let id = match &message {
            ViewMessage::Begun { start, .. } | ViewMessage::Learn(start) => start.group,
            ViewMessage::Ask { group }
            | ViewMessage::Lead { group, .. }
            | ViewMessage::Prepared { group, .. }
            | ViewMessage::Retain { group, .. }
            | ViewMessage::Saving { group, .. }
            | ViewMessage::Needless { group, .. } => *group,
            ViewMessage::Change { change, .. } => change.group,
            ViewMessage::Report { report, .. } => report.group,
        };
        if matches!(message, ViewMessage::Lead { node, .. } if self.disk_of(node) != DiskState::Healthy
            || self.fitness.of(node).is_avoided()
            || self.should_yield(node, self.me)
            || self.groups.get(&id).is_some_and(|group| self.is_short(group) || group.is_held_up_by_disks(now, node)))
        {
            return;
        }
        if let ViewMessage::Begun { start, .. } = &message {
            self.note_split(start);
        }
        self.dirty.insert(id);
        match (message, self.groups.get_mut(&id)) {
            (ViewMessage::Begun { start, leader }, Some(group)) => {
                group.on_begun(now, start, leader, &mut self.outputs)
            }
            (ViewMessage::Begun { start, .. }, None) => self.on_view_without_replica(now, start),
            (ViewMessage::Learn(start), Some(group)) => group.on_learn(now, start, &mut self.outputs),
            (ViewMessage::Learn(start), None) => {
                // A delayed Learn must not bring back a replica in a view that is over, or that this node has left.
                if !self.is_stale(&start) && (id == GroupId::DIRECTORY || !self.lacks_space(self.me)) {
                    self.start_replica(now, start);
                }
            }
            (ViewMessage::Ask { .. }, _) => self.send_newest_view(id, from),
            (ViewMessage::Change { change, relayed }, _) => self.on_change(now, from, change, relayed),
            (ViewMessage::Needless { view, ballot, .. }, Some(group)) => {
                group.on_needless(view, ballot, &mut self.outputs)
            }
            (ViewMessage::Lead { node, .. }, Some(group)) if group.is_caught_up(now, node) => {
                group.hand_over_to(now, node, &mut self.outputs);
            }
            (
                message @ (ViewMessage::Prepared { .. }
                | ViewMessage::Retain { .. }
                | ViewMessage::Saving { .. }),
                group,
            ) => {
                group.into_iter().for_each(|group| group.on_progress(now, from, &message));
            }
            (ViewMessage::Needless { .. } | ViewMessage::Lead { .. } | ViewMessage::Report { .. }, _) => {}
        }
    }

    /// Queues a view message behind the groups' own messages. `to` may include this node.
    pub(in crate::node) fn send_view(&mut self, to: Vec<NodeId>, message: ViewMessage) {
        self.outputs.push_back(Out::View { to, message });
    }

    /// The voters of a partition according to the newest information.
    pub(in crate::node) fn voters_of(&self, id: GroupId) -> &[NodeId] {
        if let Some(own) = self.voter(id) {
            return own.replicas();
        }
        match (self.remote_views.get(&id), self.map.as_ref().and_then(|map| map.partition(id))) {
            (Some(known), Some(part)) if (known.history, known.view) > (part.history, part.view) => {
                &known.replicas
            }
            (_, Some(part)) => &part.replicas,
            (Some(known), None) => &known.replicas,
            (None, None) => self.splits.view_of(id).map_or(&[], |view| &view.replicas),
        }
    }

    fn on_view_without_replica(&mut self, now: Instant, start: ViewStart) {
        if self.is_stale(&start) {
            return;
        }
        if !start.replicas.contains(&self.me) {
            self.remote_views.insert(start.group, start);
            return;
        }
        // Do not start an empty replica of a new group if its parent is here. The parent will create it, with its
        // state, when it applies the split.
        let is_parent = |group: &Group| start.slots.is_some_and(|slots| group.serves(slots.first));
        if start.view > ViewId(0) || !self.groups.values().any(is_parent) {
            // Starting empty is safe for a node that never voted in this view: it has promised nothing, and cannot lead
            // until it has the earlier views' entries.
            self.start_replica(now, start);
        }
    }

    fn on_change(&mut self, now: Instant, from: NodeId, change: Change, relayed: bool) {
        // Relay the proposal, since the coordinator may be unable to reach the leader.
        if let Some(leader) =
            self.group(change.group).filter(|group| !relayed && !group.leads()).and_then(Group::leader)
            && ![self.me, from].contains(&leader.node)
        {
            self.send_view(vec![leader.node], ViewMessage::Change { change: change.clone(), relayed: true });
        }
        if self.limiter.admits_change(now, &self.groups, &change, self.map.as_deref())
            && let Some(group) = self.groups.get_mut(&change.group)
        {
            group.on_change(now, change, &mut self.outputs);
        }
    }

    /// Starts replicas of the groups that a local replica has split off.
    pub(super) fn on_split(&mut self, now: Instant, parent: GroupId) {
        if let (Some(journal), Some(group)) = (&mut self.journal, self.groups.get_mut(&parent)) {
            journal.handle_split(group);
        }
        while let Some((start, state)) = self.groups.get_mut(&parent).and_then(Group::take_child) {
            let is_known =
                self.groups.contains_key(&start.group) || self.remote_views.contains_key(&start.group);
            // A replica that joined the parent group after the split replays the split too, but is not a member of the
            // new group.
            if is_known || !start.replicas.contains(&self.me) || self.is_stale(&start) {
                self.snapshots.discard(now, vec![state.into_remains()]);
                continue;
            }
            let leader = self.group(parent).and_then(Group::successor);
            let mut child =
                Group::with_state(&self.config, self.me, start.clone(), state, now, self.rng.fork());
            if let Some(parent) = self.group(parent) {
                child.inherit_clock(parent);
            }
            self.outputs.push_back(Out::Entered(start));
            // A node that has just restarted may have granted a lease in this group, and does not remember it.
            child.broadcast_mut().defer_promises(self.durability.still_until);
            child.succeed(now, leader, &mut self.outputs);
            self.insert(child, Some(parent));
        }
        self.assign_budgets();
    }

    /// Removes a replica. `next` is the view that superseded it, if that is known.
    pub(super) fn on_retired(&mut self, now: Instant, id: GroupId, next: Option<ViewStart>) {
        let Some(mut old) = self.groups.remove(&id) else { return };
        // Such a replica may hold acknowledged writes that its group has lost, so the journal saves it in quarantine.
        let is_superseded = next.iter().chain(&self.mapped_view(id)).any(|view| view.history > old.history())
            || self.map.as_ref().is_some_and(|map| map.partition(id).is_none() && old.is_superseded_in(map));
        let overruled = old.broadcast().is_contradicted() || old.votes() && is_superseded;
        if let Some(journal) = &mut self.journal {
            journal.handle_removed(now, &mut old, overruled);
        }
        // If `next` is the replica's own view, the replica was discarded because it diverged.
        let is_vacated = next.as_ref() == Some(&old.began());
        // The promises and entries of this voter are about to be lost. Voting in the same view again could contradict
        // them, so the tombstone forbids it. A learner has cast no vote.
        if old.votes() {
            self.tombstones.insert(id, (old.history(), old.view()));
        }
        self.snapshots.discard(now, old.into_remains());
        info!(self.log, "replica removed"; "group" => id.0);
        self.timers.remove(id);
        self.reclaimer.forget(id);
        self.dirty.remove(&id);
        self.limiter.invalidate();
        if let Some(next) = next.as_ref().filter(|next| is_vacated || !self.is_stale(next)) {
            self.remote_views.insert(id, next.clone());
        }
        self.store_retired(id);
        // If `next` lists this node as a voter, as in a new history, join that view with an empty replica.
        if let Some(next) = next.filter(|next| {
            next.replicas.contains(&self.me)
                && self.tombstones.get(&id).is_none_or(|voted| *voted < (next.history, next.view))
        }) {
            self.start_replica(now, next);
        }
    }

    pub(super) fn on_view_mismatch(&mut self, from: NodeId, group: GroupId, heard: Heard) {
        self.stats.drop_stranger += 1;
        if heard == Heard::Later {
            self.send_view(vec![from], ViewMessage::Ask { group });
        } else {
            self.send_newest_view(group, from);
        }
    }

    pub(super) fn on_unknown_group(&mut self, from: NodeId, heartbeat: &GroupHeartbeat) {
        self.stats.drop_no_group += 1;
        let GroupHeartbeat { group, view, body: HeartbeatBody::Ask(_) } = *heartbeat else { return };
        if self.remote_views.get(&group).is_some_and(|known| known.view > view) {
            self.send_newest_view(group, from);
        } else if self.map.is_some() {
            self.send_view(vec![from], ViewMessage::Ask { group });
        }
    }

    fn send_newest_view(&mut self, id: GroupId, to: NodeId) {
        if let Some(needless) = self.voter(id).and_then(|voter| voter.needless(to)) {
            self.send_view(vec![to], needless);
        }
        if let Some(start) = self.voter(id).map(Group::began).or_else(|| self.remote_views.get(&id).cloned())
        {
            self.send_view(vec![to], ViewMessage::Begun { start, leader: None });
        }
    }

    /// Whether this node must not join `start`: it knows a later view, or it voted in `start` with a replica that it
    /// has since removed.
    fn is_stale(&self, start: &ViewStart) -> bool {
        let rank = |start: &ViewStart| (start.history, start.view);
        let newest = self
            .remote_views
            .get(&start.group)
            .map(rank)
            .max(self.mapped_view(start.group).as_ref().map(rank));
        newest > Some(rank(start))
            || self.tombstones.get(&start.group).is_some_and(|voted| *voted >= rank(start))
    }

    /// A group's view according to the map, which does not record where in the log it starts.
    pub(super) fn mapped_view(&self, group: GroupId) -> Option<ViewStart> {
        let map = self.map.as_ref()?;
        let (history, view, slots) = match group {
            GroupId::DIRECTORY => (map.history, map.directory.view, None),
            _ => map.partition(group).map(|part| (part.history, part.view, Some(part.slots())))?,
        };
        let replicas = map.replicas_of(group)?.to_vec();
        Some(ViewStart { group, history, view, replicas, start: LogIndex::ZERO, chain: 0, slots })
    }

    /// Starts an empty replica.
    fn start_replica(&mut self, now: Instant, start: ViewStart) {
        if self.may_host {
            let group =
                Group::new(&self.config, self.me, start, self.config.store_limits(), now, self.rng.fork());
            self.insert(group, None);
        }
    }

    /// Adds a new replica, which may have been split off from `parent`.
    pub(super) fn insert(&mut self, mut group: Group, parent: Option<GroupId>) {
        if let Some(journal) = &mut self.journal {
            journal.handle_created(&mut group, parent);
        }
        self.place(group);
    }

    pub(super) fn place(&mut self, mut group: Group) {
        // Leases are not stored, so after a restart any replica may still be bound by one.
        group.broadcast_mut().defer_promises(self.durability.still_until);
        group.set_level(self.mode.level);
        let id = group.id();
        self.outputs.push_back(Out::Created { group: id });
        // The map may already exclude this replica, and no newer map may come to retire it.
        if let Some(map) = &self.map {
            group.on_map(map, &mut self.outputs);
        }
        self.note_split(&group.began());
        self.timers.set(id, group.poll_timeout());
        self.dirty.insert(id);
        self.groups.insert(id, group);
        self.limiter.invalidate();
    }
}
