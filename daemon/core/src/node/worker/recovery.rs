//! Forced recovery: an administrator declares a majority lost, and this node continues the group alone in a new history.
//!
//! A recovered directory may have an older map. A node's absence from that map does not prove that it exited, so unknown
//! replicas are recorded as suspect, with port 0, until they are seen. Such a directory can also forget a removal and admit
//! the node again. A coordinator therefore stops announcing removals once it hears of a recovery of the directory.

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, NodeId, Slot};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::{NodeState, Partition, PartitionMap};
use haystack_wire::message::view::{Division, ViewMessage, ViewStart};
use slog::warn;

use super::{Responds, Worker};
use crate::group::recover::{alone_after, recovered_map};
use crate::group::{Group, Out};
use crate::store::Store;

impl Worker {
    /// Recovers a group whose current history is `history`, and describes the result.
    ///
    /// # Errors
    /// If the group needs no recovery, or another node has a replica and this node has none. Nothing is changed on
    /// error.
    pub(in crate::node) fn recover(
        &mut self,
        now: Instant,
        id: GroupId,
        history: HistoryId,
        responds: Responds<'_>,
    ) -> Result<String, String> {
        let map =
            self.map.clone().ok_or("this daemon has no partition map, so it cannot recover anything")?;
        let Some(old) = self.newest_view(id) else {
            let all: Vec<String> = map.partitions.iter().map(|part| part.group.to_string()).collect();
            return Err(format!("there is no partition {id}; the partitions are {}", all.join(", ")));
        };
        // Accept an outdated `history` during a restore: the restore's new history can be lost with its only replica
        // before the map records it. That history held no data yet.
        let is_renewed = self
            .mode
            .restore
            .is_some_and(|restore| history <= restore.history && restore.history < old.history)
            && self.mapped_view(id).is_some_and(|mapped| mapped.history == history);
        if old.history != history && !is_renewed {
            return Err("this group has already been recovered; check `haystackctl status`".to_owned());
        }
        self.check_lost(&map, &old, responds)?;
        if self.group(id).is_some_and(Group::is_halted) {
            return Err("the local replica has halted on a command of a newer release: upgrade this daemon"
                .to_owned());
        }
        let needs_reload = self.groups().any(|own| lacks_state(&map, id, own));
        if let Some(journal) = self.journal.as_mut().filter(|_| needs_reload) {
            journal.reload();
            return Err("the local replica was catching up, and is being read from disk again; retry once this daemon is back"
                .to_owned());
        }
        let is_emptied = self.group(id).is_some_and(Group::is_emptied);
        let votes = self.voter(id).is_some();
        let quarantined = self.quarantined(&map, id);
        if map.record(self.me).is_none() && id != GroupId::DIRECTORY && !votes && quarantined.is_none() {
            return Err("the cluster has not admitted this daemon yet; retry in a moment".to_owned());
        }
        warn!(self.log, "recovering a group that lost its majority, as requested by an administrator"; "group" => id.0);
        let source = if votes {
            let lost = old.history;
            self.recover_replica(now, &map, old, lost, responds);
            match is_emptied {
                true => "EMPTY, because its replica had been freed to make room for a snapshot",
                false => "from its local replica",
            }
        } else if let Some(partition) = quarantined {
            self.recover_quarantined(now, &map, partition, old);
            "from the replica in its quarantine"
        } else if let Some(slots) = old.slots {
            let split_at = split_off(&map, id, slots).last().map(|part| Slot(part.first.0 - 1));
            let state =
                Store::new(id, slots.first, split_at.unwrap_or(slots.last), self.config.store_limits());
            self.recover_from_state(now, old, state);
            "EMPTY, because no reachable node has any of its data"
        } else {
            self.recover_directory(now, &map, old);
            "from its copy of the partition map"
        };
        self.dirty.insert(id);
        Ok(format!("continues alone {source}. New replicas are added once there is a coordinator"))
    }

    /// Recovers a group again if the map now shows splits that this node did not know of when it recovered the group.
    ///
    /// The directory cannot record a history whose slots overlap other partitions, so the group would stay unavailable. The
    /// result is that of the administrator's request, had this node had the newer map.
    pub(super) fn repeat_outdated_recoveries(&mut self, now: Instant, responds: Responds<'_>) {
        let Some(map) = self.map.clone().filter(|_| !self.durability.is_held() && !self.is_muted()) else {
            return;
        };
        // A node that has just been reconnected may not reach a healthy replica yet. Recovering that partition would discard
        // acknowledged writes, so a silent replica counts as lost only once the directory says so too.
        let is_down = |node| {
            map.record(node).is_none_or(|record| matches!(record.state, NodeState::Down | NodeState::Gone))
        };
        let is_decided =
            |part: &Partition| part.replicas.iter().all(|node| responds(*node) || is_down(*node));
        let outdated = |own: &Group| {
            let (part, slots) = map.partition(own.id()).zip(own.slots())?;
            let overlaps =
                own.history() > part.history && slots.first == part.first && slots.last > part.last;
            // A replica divides only for a group with a higher ID. Any other would have it recover on every tick.
            let can_divide = |child: &Partition| child.group > own.id() && is_decided(child);
            (overlaps && split_off(&map, own.id(), slots).all(can_divide))
                .then(|| (own.began(), part.history))
        };
        let alone = self.groups().filter(|own| own.replicas() == [self.me] && !own.is_halted());
        for (old, lost) in Vec::from_iter(alone.filter_map(outdated)) {
            if !self.groups().any(|own| lacks_state(&map, old.group, own)) {
                warn!(self.log, "recovering a group again, since it had been split before its majority was lost";
                    "group" => old.group.0);
                self.recover_replica(now, &map, old, lost, responds);
            }
        }
    }

    /// The newest view of a group known from the map, from peers or from the local replica.
    pub(in crate::node) fn newest_view(&self, id: GroupId) -> Option<ViewStart> {
        let views =
            [self.mapped_view(id), self.remote_views.get(&id).cloned(), self.voter(id).map(Group::began)];
        views.into_iter().flatten().max_by_key(|start| (start.history, start.view))
    }

    /// The map's entry for a group, if the quarantine has been read and holds a replica to recover it from.
    fn quarantined<'a>(&self, map: &'a PartitionMap, id: GroupId) -> Option<&'a Partition> {
        map.partition(id).filter(|partition| self.quarantine.best(partition).is_some())
    }

    /// Checks that a view has lost its majority, and returns its reachable voters.
    fn survivors(&self, view: &ViewStart, responds: Responds<'_>) -> Result<Vec<NodeId>, String> {
        let survives = |node| responds(node) && !self.is_vacant(view, node);
        let live: Vec<NodeId> = view.replicas.iter().copied().filter(|node| survives(*node)).collect();
        let is_stuck = self.group(view.group).is_some_and(|own| own.is_stuck(survives));
        if 2 * live.len() > view.replicas.len() && !is_stuck {
            let live = live.len();
            let all = view.replicas.len();
            return Err(format!(
                "{live} of its {all} replicas are reachable, which is a majority: nothing is lost"
            ));
        }
        Ok(live)
    }

    /// Checks that a view has lost its majority and, if this node has no replica, that no reachable voter has one.
    fn check_lost(&self, map: &PartitionMap, view: &ViewStart, responds: Responds<'_>) -> Result<(), String> {
        match self.survivors(view, responds)?.into_iter().find(|node| *node != self.me) {
            Some(other)
                if self.voter(view.group).is_none() && self.quarantined(map, view.group).is_none() =>
            {
                let name = map.record(other).map_or_else(|| other.short(), |record| record.info.name.clone());
                Err(format!("{name} has a replica and this daemon has none: recover it there"))
            }
            _ => Ok(()),
        }
    }

    /// Recovers a local replica, and the groups split off from it that survive nowhere else. `lost` is the history that
    /// lost its majority, which is older than that of `old` if the recovery is repeated.
    fn recover_replica(
        &mut self,
        now: Instant,
        map: &PartitionMap,
        old: ViewStart,
        lost: HistoryId,
        responds: Responds<'_>,
    ) {
        let id = old.group;
        let history = old.history;
        let next = self.view_after_loss(now, old);
        let Some(group) = self.groups.get_mut(&id) else { return };
        let missed = group.slots().into_iter().flat_map(|slots| split_off(map, id, slots));
        let missed: Vec<Division> = missed.map(|part| Division { at: part.first, new: part.group }).collect();
        group.recover(now, next, &missed, &mut self.outputs);
        self.dirty.insert(id);
        self.withhold_recovery(id);
        while let Some((start, state)) = self.groups.get_mut(&id).and_then(Group::take_child) {
            let child = self.newest_view(start.group).unwrap_or(start);
            let exists = child.history > lost || self.groups.contains_key(&child.group);
            // Only a group in the map can be left to another survivor. Any other may exist nowhere else, since this recovery
            // may just have decided its split, and the administrator cannot see it.
            let is_lost = match map.partition(child.group) {
                Some(_) => self.check_lost(map, &child, responds).is_ok(),
                None => self.survivors(&child, responds).is_ok(),
            };
            if !exists && is_lost {
                // The state has the parent's log indexes, and the child's new history must begin above them.
                let start = child.start.max(state.applied());
                self.recover_from_state(now, ViewStart { history, start, ..child }, state);
            }
        }
        // The administrator sees only the groups in the map, so split-off groups that the map lacks are recovered with
        // their parent.
        let Some(range) = map.partition(id).map(Partition::slots) else { return };
        let is_inside = |slots: SlotRange| range.first <= slots.first && slots.last <= range.last;
        let unmapped = self.groups().filter(|own| own.votes() && map.partition(own.id()).is_none());
        let children: Vec<ViewStart> =
            unmapped.filter(|own| own.slots().is_some_and(is_inside)).map(Group::began).collect();
        for child in children {
            if self.check_lost(map, &child, responds).is_ok() {
                let lost = child.history;
                self.recover_replica(now, map, child, lost, responds);
            }
        }
    }

    pub(super) fn recover_from_state(&mut self, now: Instant, old: ViewStart, state: Store) {
        let others = old.replicas.clone();
        let start = ViewStart { slots: Some(state.slots()), ..self.view_after_loss(now, old) };
        let group = Group::with_state(&self.config, self.me, start, state, now, self.rng.fork());
        self.lead_alone(now, group, others);
    }

    fn recover_directory(&mut self, now: Instant, map: &PartitionMap, old: ViewStart) {
        let others = map.nodes.iter().map(|record| record.info.node).collect();
        let start = alone_after(old, self.me, &mut self.rng);
        let map = recovered_map(map.clone(), &start);
        let mut group = Group::recovered_directory(&self.config, self.me, start, now, self.rng.fork());
        group.set_initial_map(map, self.mode);
        self.lead_alone(now, group, others);
    }

    fn lead_alone(&mut self, now: Instant, mut group: Group, mut others: Vec<NodeId>) {
        others.retain(|node| *node != self.me);
        let start = group.began();
        self.outputs.push_back(Out::Entered(start.clone()));
        self.send_view(others, ViewMessage::Begun { start, leader: Some(self.me) });
        group.defer_promises(now);
        group.succeed(now, Some(self.me), &mut self.outputs);
        self.withhold_recovery(group.id());
        self.insert(group, None);
    }
}

/// Whether the recovery of group `id` needs a replica that has freed its state. Groups that the map lacks are recovered along
/// with their parents.
fn lacks_state(map: &PartitionMap, id: GroupId, own: &Group) -> bool {
    own.is_emptied() && (own.id() == id || map.partition(own.id()).is_none())
}

/// The partitions other than `group` whose first slot lies in `slots`, in descending order.
fn split_off(map: &PartitionMap, group: GroupId, slots: SlotRange) -> impl Iterator<Item = &Partition> {
    let is_inside = move |first| slots.first < first && first <= slots.last;
    map.partitions.iter().rev().filter(move |part| part.group != group && is_inside(part.first))
}
