//! Keeps the partition map current. Replicas of the directory read it from their log. Other nodes learn the epoch from the
//! gossiped beacon, and pull the changes from a peer. A node also tells its peers of the splits that its map lacks.

use std::sync::Arc;
use std::time::Duration;

use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{Epoch, GroupId, HistoryId, NodeId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::directory::{DirectoryMessage, MapDelta, NodeState, Partition, PartitionMap};
use haystack_wire::message::membership::Beacon;
use haystack_wire::message::view::{GroupReport, ViewMessage};
use haystack_wire::sorted::SortedSet;

use super::Cluster;
use crate::directory::deltas;
use crate::group::{Group, Machine};
use crate::mutation::mutated;
use crate::node::control::Context;

/// How often a node checks whether its map is out of date.
pub(super) const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// How often a member that has no map yet tries to get one.
pub(super) const FIRST_CHECK_PERIOD: Duration = Duration::from_millis(200);

impl Cluster {
    /// Adopts the map and the mode of the local replica of the directory.
    pub(in crate::node) fn follow_directory(&mut self, cx: &mut Context<'_>) {
        if let Some(Machine::Directory { machine, .. }) =
            cx.worker.group(GroupId::DIRECTORY).map(Group::machine)
            && let Some(map) = machine.map().cloned()
        {
            let mode = machine.mode();
            self.profiles.learn_mode(cx, map.epoch, mode);
            self.adopt_map(cx, map);
        }
    }

    /// Publishes a map to the rest of the node if it is newer than the current one.
    pub(in crate::node) fn adopt_map(&mut self, cx: &mut Context<'_>, map: PartitionMap) {
        if self.map().is_some_and(|held| held.epoch >= map.epoch) {
            return;
        }
        if self.map.is_none() {
            self.report_missing_copies(&map);
        }
        let map = Arc::new(map);
        let initial_partitions =
            if self.bootstrap.gave_up(map.cluster) { 0 } else { self.bootstrap.partitions_of(map.cluster) };
        cx.worker.handle_map(cx.now, &map, initial_partitions);
        self.bootstrap.on_map(&map);
        map.nodes.iter().for_each(|record| self.names.remember(&record.info));
        let previous = self.map.replace(Arc::clone(&map));
        self.map_changes.record(previous.as_deref(), &map);
        self.apply_node_states(cx, previous.as_deref(), &map);
        self.events.publish(cx.now, ClusterEvent::Map { epoch: map.epoch });
        self.update_links(cx);
        self.update_beacon(cx);
        self.review_shared(cx);
        if let Some(previous) = previous.filter(|_| cx.worker.as_coordinator().is_some()) {
            push_splits(cx, &previous, &map);
        }
    }

    /// Publishes the changes to the node table, and disconnects nodes that are gone.
    pub(in crate::node) fn apply_node_states(
        &mut self,
        cx: &mut Context<'_>,
        previous: Option<&PartitionMap>,
        map: &PartitionMap,
    ) {
        let state_in = |map: &PartitionMap, node| map.record(node).map(|record| record.state);
        let records = previous.iter().flat_map(|map| &map.nodes).chain(&map.nodes);
        // A node that disappears from the table is gone, except after a forced recovery: the recovered directory may
        // never have known the node.
        let was_recovered = previous.is_some_and(|previous| previous.history != map.history);
        for node in records.map(|record| record.info.node).collect::<SortedSet<_>>() {
            let state = state_in(map, node);
            if state == previous.and_then(|map| state_in(map, node)) || state.is_none() && was_recovered {
                continue;
            }
            let state = state.unwrap_or(NodeState::Gone);
            self.events.publish(cx.now, ClusterEvent::Decided { node, state });
            if state == NodeState::Gone && node != self.me() {
                cx.transport.drop_peer(node);
                self.membership.declare_gone(cx.now, node);
            } else if state == NodeState::Gone {
                self.on_removed(cx);
            }
        }
    }

    /// Gossips this node's epoch, and its ballot if it is the coordinator.
    pub(in crate::node) fn update_beacon(&mut self, cx: &mut Context<'_>) {
        let mut beacon = Beacon { epoch: self.epoch(), ..self.beacon };
        if let Some(group) = cx.worker.group(GroupId::DIRECTORY)
            && let Some((ballot, _)) = group.as_coordinator()
        {
            beacon = Beacon { history: group.history(), view: group.view(), coordinator: ballot, ..beacon };
        }
        self.on_beacon(cx, beacon, None);
        if let Some(swim) = self.membership.swim() {
            swim.set_beacon(cx.now, self.beacon);
        }
    }

    /// Sends a local leader's report, through another replica of the directory if the coordinator is unreachable.
    pub(in crate::node) fn send_to_coordinator(&mut self, cx: &mut Context<'_>, report: GroupReport) {
        let Some(coordinator) = self.coordinator().map(|ballot| ballot.node) else { return };
        let peers = self.membership.liveness(cx.now, cx.transport);
        let detour = self.map.as_ref().filter(|_| !peers.reaches(coordinator));
        let to =
            detour.and_then(|map| peers.pick(&map.directory.replicas, &mut self.rng)).unwrap_or(coordinator);
        cx.worker.send_view(vec![to], ViewMessage::Report { report, relayed: to == coordinator });
    }

    pub(in crate::node) fn on_beacon(&mut self, cx: &mut Context<'_>, beacon: Beacon, from: Option<NodeId>) {
        let before = self.beacon.coordinator;
        self.beacon.merge(&beacon);
        if self.beacon.coordinator != before {
            self.events.publish(cx.now, ClusterEvent::Coordinator { leader: self.beacon.coordinator });
        }
        if self.beacon.epoch > self.epoch() && self.pulls_maps(cx, self.beacon.history) {
            self.pull_map(cx, from);
        }
    }

    pub(super) fn on_map_from_peer(&mut self, cx: &mut Context<'_>, map: PartitionMap) {
        if self.id() == Some(map.cluster) && self.pulls_maps(cx, map.history) {
            self.adopt_map(cx, map);
        }
    }

    pub(super) fn on_map_pull(&mut self, cx: &mut Context<'_>, from: NodeId, held: Epoch) {
        let Some(map) = self.map().filter(|map| map.epoch > held) else { return };
        let delta = self.map_changes.delta(map, held);
        let answer = delta.map_or_else(|| DirectoryMessage::Map(map.clone()), DirectoryMessage::MapDelta);
        self.stats.map_bytes_sent += answer.encoded_len() as u64;
        cx.transport.send_control(cx.now, &[from], &PeerMessage::Directory(answer));
    }

    pub(super) fn on_map_delta(&mut self, cx: &mut Context<'_>, from: NodeId, delta: MapDelta) {
        let Some(held) = self.map().filter(|held| held.epoch < delta.epoch) else { return };
        match deltas::apply(held, delta) {
            Some(map) => self.on_map_from_peer(cx, map),
            None => {
                let whole = DirectoryMessage::MapPull { held: Epoch(0) };
                cx.transport.send_control(cx.now, &[from], &PeerMessage::Directory(whole));
            }
        }
    }

    pub(super) fn check_map(&mut self, cx: &mut Context<'_>) {
        let awaits_first = self.map.is_none() && self.id().is_some();
        self.next_map_check = cx.now + if awaits_first { FIRST_CHECK_PERIOD } else { CHECK_PERIOD };
        // Ask the coordinator for the directory's current view if gossip shows that the local replica is behind. The
        // other replicas of the old view may all have exited, and so cannot announce the new one.
        let latest = (self.beacon.history, self.beacon.view);
        if cx.worker.group(GroupId::DIRECTORY).is_some_and(|own| (own.history(), own.view()) < latest) {
            cx.worker.send_view(
                vec![self.beacon.coordinator.node],
                ViewMessage::Ask { group: GroupId::DIRECTORY },
            );
        }
        if (awaits_first || self.beacon.epoch > self.epoch()) && self.pulls_maps(cx, self.beacon.history) {
            self.pull_map(cx, None);
        }
        for start in cx.worker.splits.views().to_vec() {
            cx.worker.send_view(self.linked_members(cx), ViewMessage::Begun { start, leader: None });
        }
    }

    fn linked_members(&self, cx: &Context<'_>) -> Vec<NodeId> {
        cx.transport.peers().map(|(_, node)| node).filter(|node| self.bootstrap.is_member(*node)).collect()
    }

    /// Requests the map from `preferred` if it is reachable, and otherwise from any linked member.
    fn pull_map(&mut self, cx: &mut Context<'_>, preferred: Option<NodeId>) {
        let peers = self.membership.liveness(cx.now, cx.transport);
        let members = self.linked_members(cx);
        let source =
            preferred.filter(|node| peers.reaches(*node)).or_else(|| peers.pick(&members, &mut self.rng));
        let pull = DirectoryMessage::MapPull { held: self.epoch() };
        cx.transport.send_control(cx.now, source.as_slice(), &PeerMessage::Directory(pull));
    }

    /// Whether the node fetches maps of `history` from peers. It does unless its replica of the directory will get them: a
    /// forced recovery may have replaced that replica's history, and its log stands still without a leader, or while the
    /// node awaits the other site.
    fn pulls_maps(&self, cx: &Context<'_>, history: HistoryId) -> bool {
        let Some(own) = cx.worker.group(GroupId::DIRECTORY) else { return true };
        let is_stalled =
            self.awaits_site() || own.leader().is_none() && !mutated!(self.config(), SplitAwaitsDirectory);
        own.history() < history || own.history() == history && is_stalled
    }
}

/// Sends the map to the replicas of split partitions without waiting for gossip, because their clients need it.
fn push_splits(cx: &mut Context<'_>, previous: &PartitionMap, map: &PartitionMap) {
    if previous.partitions.len() >= map.partitions.len() {
        return;
    }
    let is_split =
        |part: &&Partition| previous.partition(part.group).map(Partition::slots) != Some(part.slots());
    let replicas = map.partitions.iter().filter(is_split).flat_map(|part| part.replicas.iter().copied());
    let to: SortedSet<NodeId> = replicas.filter(|node| !map.directory.replicas.contains(node)).collect();
    cx.transport.send_control(
        cx.now,
        &Vec::from_iter(to),
        &PeerMessage::Directory(DirectoryMessage::Map(map.clone())),
    );
}
