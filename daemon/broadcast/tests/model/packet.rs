//! Everything that one replica's step can make known to the others.

use std::ops::Index;

use haystack_broadcast::paxos::Observed;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::election::HeartbeatBody;
use rustc_hash::FxHashMap;

use crate::bounds::Node;

/// The sender and receiver of a [`Body::Decision`].
pub(crate) const EVERYONE: Node = Node::MAX;

/// A packet's position in [`Packets`].
pub(crate) type PacketId = u16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Packet {
    pub(crate) from: Node,
    pub(crate) to: Node,
    pub(crate) body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Body {
    Broadcast(BroadcastMessage),
    /// A leader's state, as its heartbeat response reports it.
    Heartbeat(Observed),
    /// The first view is closed.
    Begun {
        start: LogIndex,
        chain: u64,
    },
    Read(ReadMessage),
    /// Records that some replica has decided this log. Delivering it starts a read that must see the log: since packets
    /// are delayed at will, this covers every read that begins after the decision.
    Decision(Vec<u8>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMessage {
    /// A forwarded read that must see `needs` entries, with the sender's vote for a ballot.
    Voted {
        ballot: u64,
        needs: u64,
    },
    Check {
        ballot: u64,
        nonce: u64,
    },
    Confirmation {
        ballot: u64,
        nonce: u64,
    },
    Election(HeartbeatBody),
}

impl Packet {
    pub(crate) fn decision(log: &[u8]) -> Self {
        Self { from: EVERYONE, to: EVERYONE, body: Body::Decision(log.to_vec()) }
    }

    /// The number of the ballot that the packet belongs to, if a higher promise makes it obsolete.
    pub(crate) const fn ballot(&self) -> Option<u8> {
        match &self.body {
            Body::Broadcast(
                BroadcastMessage::Prepare { ballot, .. }
                | BroadcastMessage::Promise { ballot, .. }
                | BroadcastMessage::Pull { ballot, .. }
                | BroadcastMessage::PullReply { ballot, .. }
                | BroadcastMessage::Sync { ballot, .. }
                | BroadcastMessage::Accept { ballot, .. }
                | BroadcastMessage::Accepted { ballot, .. }
                | BroadcastMessage::Decided { ballot, .. },
            )
            | Body::Heartbeat(Observed { promised: ballot, .. }) => Some(ballot.n as u8),
            _ => None,
        }
    }

    /// Whether the packet's ballot is below its receiver's `floor`: a promise that not even a restart takes back.
    pub(crate) fn is_stale(&self, floor: u8) -> bool {
        self.ballot().is_some_and(|ballot| ballot < floor)
    }

    pub(crate) const fn is_for(&self, node: Node) -> bool {
        self.to == node || self.to == EVERYONE
    }
}

/// All distinct packets of a search.
#[derive(Default)]
pub(crate) struct Packets {
    all: Vec<Packet>,
    /// Messages are not `Hash`, so they are compared within groups of one sender, receiver and ballot.
    groups: FxHashMap<(Node, Node, Option<u8>), Vec<PacketId>>,
}

impl Packets {
    pub(crate) fn intern(&mut self, packet: Packet) -> PacketId {
        let group = self.groups.entry((packet.from, packet.to, packet.ballot())).or_default();
        if let Some(id) = group.iter().find(|id| self.all[usize::from(**id)] == packet) {
            return *id;
        }
        let id = PacketId::try_from(self.all.len()).expect("too many distinct packets; lower the bounds");
        group.push(id);
        self.all.push(packet);
        id
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = PacketId> {
        (0..self.all.len()).map(|id| id as PacketId)
    }
}

impl Index<PacketId> for Packets {
    type Output = Packet;

    fn index(&self, id: PacketId) -> &Packet {
        &self.all[usize::from(id)]
    }
}
