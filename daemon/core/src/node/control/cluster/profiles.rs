//! Profiles, in which linked peers tell each other their supported feature level, the cluster's mode, their disk's
//! state and how far they have synced their log.

use haystack_wire::frame::Class;
use haystack_wire::ids::{ClusterId, Epoch, NodeId};
use haystack_wire::level::Level;
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::directory::{NODES_LIMIT, PartitionMap};
use haystack_wire::message::maintenance::{ClusterMode, Condition, DiskState, Profile, SyncMark};
use haystack_wire::sorted::SortedMap;
use haystack_wire::storage::{PeerFacts, Witness};

use crate::node::control::Context;
use crate::node::worker::Worker;
use crate::storage::Journal;

#[derive(Debug)]
struct Peer {
    link: LinkId,
    witnessed: Option<SyncMark>,
    sent: Option<Profile>,
    /// The peer's latest profile, once the first has arrived.
    received: Option<Profile>,
}

#[derive(Debug, Default)]
pub(in crate::node) struct Profiles {
    me: NodeId,
    supported: Level,
    cluster: Option<ClusterId>,
    /// The newest known mode, and an epoch at which it was in force.
    mode: ClusterMode,
    epoch: Epoch,
    peers: SortedMap<NodeId, Peer>,
    marks: SortedMap<NodeId, SyncMark>,
}

impl Profiles {
    pub(super) fn new(me: NodeId, supported: Level) -> Self {
        Self { me, supported, ..Self::default() }
    }

    /// Sets or clears the cluster, and adopts its mode from the disk and the peers.
    pub(super) fn set_cluster(&mut self, cx: &mut Context<'_>, cluster: Option<ClusterId>) {
        let stored = cx.worker.journal().map(|journal| journal.metadata().peers.clone()).unwrap_or_default();
        self.cluster = cluster;
        self.epoch = stored.epoch;
        self.mode = stored.mode;
        self.marks = stored.witnesses.iter().map(|witness| (witness.node, witness.mark)).collect();
        cx.worker.set_mode(self.mode);
        let known =
            self.peers.values().filter_map(|peer| peer.received).filter(|profile| profile.cluster == cluster);
        if let Some(newest) = known.max_by_key(|profile| profile.epoch) {
            self.learn_mode(cx, newest.epoch, newest.mode);
        }
    }

    /// Sends the profile as the first message of its class on a new link, so a peer whose disk was rolled back finds
    /// out before it can vote.
    pub(super) fn handle_link_up(&mut self, cx: &mut Context<'_>, link: LinkId, node: NodeId) {
        let witnessed = self.marks.get(&node).copied();
        self.peers.insert(node, Peer { link, witnessed, sent: None, received: None });
        self.send(cx);
    }

    pub(super) fn handle_link_down(&mut self, cx: &mut Context<'_>, node: NodeId) {
        self.peers.remove(&node);
        cx.worker.set_peer_disk(node, DiskState::Healthy);
    }

    pub(super) fn handle_profile(&mut self, cx: &mut Context<'_>, from: NodeId, profile: Profile) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let is_first = peer.received.replace(profile).is_none();
        cx.worker.set_peer_disk(from, profile.disk);
        if cx.worker.journal().is_some_and(Journal::is_closed) {
            return;
        }
        if profile.cluster == self.cluster {
            if let Some(mark) = profile.synced
                && (self.marks.len() < NODES_LIMIT || self.marks.contains_key(&from))
                && self.marks.insert(from, mark).is_some_and(|old| old.boot != mark.boot)
            {
                // In a rolling restart, this node may stop before its next tick.
                self.store(cx);
            }
            self.learn_mode(cx, profile.epoch, profile.mode);
        }
        // Reply at once, so that the peer records this boot even if this process exits before the next tick.
        if is_first {
            self.send(cx);
        }
    }

    /// Adopts a cluster mode if it is newer. The change is written to the log before any entry that relies on it.
    pub(super) fn learn_mode(&mut self, cx: &mut Context<'_>, epoch: Epoch, mode: ClusterMode) {
        if epoch <= self.epoch {
            return;
        }
        self.epoch = epoch;
        if std::mem::replace(&mut self.mode, mode) != mode {
            cx.worker.set_mode(mode);
            self.store(cx);
            self.send(cx);
        }
    }

    pub(super) fn handle_tick(&mut self, cx: &mut Context<'_>, map: Option<&PartitionMap>) {
        self.marks.retain(|node, _| {
            self.peers.contains_key(node) || map.is_none_or(|map| map.record(*node).is_some())
        });
        self.store(cx);
        self.send(cx);
    }

    pub(super) const fn mode(&self) -> ClusterMode {
        self.mode
    }

    /// The cluster's feature level, once this node has learned it.
    pub(in crate::node) fn level(&self) -> Option<Level> {
        (self.epoch > Epoch(0)).then_some(self.mode.level)
    }

    /// The highest feature level of this node, or of a linked peer whose profile has arrived.
    pub(in crate::node) fn reported_by(&self, node: NodeId) -> Option<Level> {
        if node == self.me {
            return Some(self.supported);
        }
        Some(self.peers.get(&node)?.received?.supported)
    }

    /// The latest sync position that a peer has reported.
    pub(super) fn mark_of(&self, node: NodeId) -> Option<SyncMark> {
        self.marks.get(&node).copied()
    }

    /// The highest feature level that a node is known to support. One whose profile has not arrived can take part only if
    /// it supports [`Level::OLDEST`].
    pub(in crate::node) fn supported_by(&self, node: NodeId) -> Level {
        self.reported_by(node).unwrap_or(Level::OLDEST)
    }

    /// The condition of this node, or of a linked peer. A peer is assumed healthy until its profile arrives.
    pub(in crate::node) fn condition_of(&self, worker: &Worker, node: NodeId) -> Option<Condition> {
        if node == self.me {
            return Some(self.own_condition(worker));
        }
        Some(match self.peers.get(&node)?.received {
            Some(Profile { supported, disk, volatile, halted, vacant, quarantined, .. }) => {
                Condition { supported, disk, volatile, halted, vacant, quarantined }
            }
            None => Condition::healthy(self.supported_by(node)),
        })
    }

    fn own_condition(&self, worker: &Worker) -> Condition {
        Condition {
            supported: self.supported,
            disk: worker.disk_of(self.me),
            volatile: worker.is_volatile(),
            halted: worker.groups().filter(|group| group.is_halted()).count() as u32,
            vacant: worker.vacancies().count() as u32,
            quarantined: worker.journal().map_or(0, |journal| journal.metrics().quarantined as u32),
        }
    }

    fn store(&self, cx: &mut Context<'_>) {
        if let Some(journal) = cx.worker.journal_mut().filter(|_| self.cluster.is_some()) {
            let witnesses =
                self.marks.iter().map(|(node, mark)| Witness { node: *node, mark: *mark }).collect();
            journal.store_peers(PeerFacts { epoch: self.epoch, mode: self.mode, witnesses });
        }
    }

    /// Sends this node's profile to each peer if it has changed. Changes follow once the peer's own profile has arrived.
    fn send(&mut self, cx: &mut Context<'_>) {
        let Self { cluster, epoch, mode, .. } = *self;
        let Condition { supported, disk, volatile, halted, vacant, quarantined } =
            self.own_condition(cx.worker);
        let synced = cx.worker.journal().filter(|journal| !journal.is_closed()).map(Journal::mark);
        for (node, peer) in &mut self.peers {
            let profile = Profile {
                supported,
                cluster,
                epoch,
                mode,
                disk,
                volatile,
                halted,
                vacant,
                quarantined,
                synced: peer.received.and(synced),
                witnessed: peer.witnessed,
            };
            // A change of the epoch alone is sent only to a peer that has a different cluster mode.
            let is_news = |sent: Profile| {
                peer.received.is_some_and(|theirs| {
                    profile != if theirs.mode == mode { Profile { epoch, ..sent } } else { sent }
                })
            };
            if peer.sent.is_none_or(|sent| is_news(sent) && cx.transport.hears(cx.now, *node))
                && cx.transport.try_send(
                    cx.now,
                    peer.link,
                    Class::Broadcast,
                    &PeerMessage::Profile(Box::new(profile)),
                )
            {
                peer.sent = Some(profile);
            }
        }
    }
}
