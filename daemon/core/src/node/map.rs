//! The partition map taken up: groups that begin with it, nodes that ended by it.

use std::collections::BTreeSet;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, NodeId, ViewId};
use haystack_wire::message::directory::{DirectoryMessage, Partition, PartitionMap, Standing};

use super::{Event, Node, Unready};
use crate::group::{Group, first_view};

impl Node {
    /// Whether the node is ready.
    ///
    /// # Errors
    /// The reason why it is not.
    pub const fn readiness(&self) -> Result<(), Unready> {
        self.readiness.state()
    }

    pub(super) fn note_readiness(&mut self, now: Instant) {
        let state = match self.map.as_ref().filter(|_| self.founding.standing() == Standing::Member) {
            Some(map) => self.readiness.evaluate(now, map, &self.groups, |node| self.is_live(now, node)),
            None => Err(Unready::NotMember),
        };
        if self.readiness.update(state) {
            self.events.push_back(state.map_or_else(Event::NotReady, |()| Event::Ready));
        }
    }

    /// Whether a node counts towards a majority. Gossip takes seconds to report a crash, so it is trusted only for nodes
    /// that this one does not dial.
    pub(super) fn is_live(&self, now: Instant, node: NodeId) -> bool {
        if node == self.id() {
            return true;
        }
        let is_distant = || {
            let member = self.swim.as_ref().and_then(|swim| swim.get(node));
            member.is_some_and(|member| {
                member.addr != self.config.advertise && !self.dialled.contains(&member.addr)
            })
        };
        self.answers(now, node)
            && !self.has_ended(node)
            && (self.endpoint.link_to(node).is_some() || is_distant())
    }

    /// Group 0 has decided a map.
    pub(super) fn on_map_decided(&mut self, now: Instant) {
        let Some(map) = self.groups.get(&GroupId::DIRECTORY).and_then(Group::map).cloned() else { return };
        self.adopt_map(now, map);
    }

    /// Takes a map up if it is newer than the one held: every group of its first view that has a replica here starts
    /// from it.
    pub(super) fn adopt_map(&mut self, now: Instant, map: PartitionMap) {
        if self.map.as_ref().is_some_and(|held| held.epoch >= map.epoch) {
            return;
        }
        // Whoever took its grant back must not vote.
        let votes = !self.founding.gave_up(map.cluster);
        let founded = self.founding.partitions_of(map.cluster);
        for partition in map.partitions.iter().filter(|_| votes) {
            let ours = partition.view == ViewId(0) && partition.replicas.contains(&self.id());
            // Who voted before has forgotten what it promised, whatever an older map says that a recovery brought back.
            let new = !self.groups.contains_key(&partition.group)
                && !self.views.contains_key(&partition.group)
                && !self.voted.contains_key(&partition.group);
            // The partitions of the founding start empty, also where a later map is the first that their replicas hear of:
            // else nobody would begin. Those that came of a split have a state to begin with, and higher numbers.
            let starts_empty = partition.history == HistoryId(0) && partition.group.0 <= founded;
            if ours && new && starts_empty {
                let replicas = partition.replicas.clone();
                self.start_group(now, first_view(partition.group, replicas, Some(partition.slots())));
            }
        }
        self.unsettled = true;
        let before = self.map.replace(map.clone());
        self.founding.on_map(&map);
        self.groups.values_mut().for_each(|group| group.on_map(&map, &mut self.sink));
        self.drain_sink(now);
        self.note_node_table(now, before.as_ref(), &map);
        self.wire_up(now);
        self.raise_beacon(now);
        self.tell_divided(now, before.as_ref(), &map);
        self.note_readiness(now);
    }

    /// The coordinator tells the replicas of partitions that have other slots now, as clients learn of it from them. All
    /// others hear of a newer map by gossip.
    fn tell_divided(&mut self, now: Instant, before: Option<&PartitionMap>, map: &PartitionMap) {
        let coordinates = self.groups.get(&GroupId::DIRECTORY).is_some_and(|own| own.in_office().is_some());
        let Some(before) =
            before.filter(|before| coordinates && before.partitions.len() < map.partitions.len())
        else {
            return;
        };
        let is_new =
            |part: &&Partition| before.partition(part.group).map(Partition::slots) != Some(part.slots());
        let replicas = map.partitions.iter().filter(is_new).flat_map(|part| part.replicas.iter().copied());
        let told: BTreeSet<NodeId> = replicas.filter(|node| !map.directory.replicas.contains(node)).collect();
        for node in told {
            self.send_directory(now, node, DirectoryMessage::Map(map.clone()));
        }
    }
}
