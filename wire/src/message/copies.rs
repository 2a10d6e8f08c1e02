//! Messages about copies of state directories (docs/internals/storage.md#copies-of-disks).

use core::net::SocketAddr;

use super::admin::SlotRange;
use super::directory::{GROUPS_LIMIT, Partition};
use super::format::{Addr, Amount, Fixed, Flag, Many, Maybe, Plain, record};
use super::maintenance::SyncMark;
use super::membership::{Beacon, Gossip, GossipBody};
use super::splitting::SplitSettings;
use crate::ids::{Ballot, Boot, ClusterId, Epoch, GroupId, HistoryId, LogIndex, NodeId, ViewId};

/// The maximum number of boots that a node's manifest records.
pub const BOOTS_MAX: usize = 64;

/// Padding bytes that make an inquiry longer than any answer, which prevents amplification with a forged source
/// address.
const INQUIRY_PADDING: u16 = 700;

/// A starting node's request for a [`Reference`]. It changes no state at the receiver.
///
/// An inquiry is sent as an anonymous join request without a cluster.
///
/// That `Join` comes from the all-zero ID. It has the inquirer's ID in `succeeds`, the token in `founders_hash`, and at
/// least 700 bytes of padding. Both the inquiry and its answer travel outside any link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inquiry {
    /// The sender's real ID.
    pub node: NodeId,
    /// Echoed in the answer.
    pub token: u64,
}

impl Inquiry {
    /// Encodes the inquiry as a gossip message.
    pub fn to_gossip(self) -> Gossip {
        let body = GossipBody::Join {
            succeeds: vec![self.node],
            founders_hash: self.token,
            padding: INQUIRY_PADDING,
        };
        Gossip {
            cluster: None,
            from: NodeId::ANONYMOUS,
            beacon: Beacon::default(),
            body,
            updates: Vec::new(),
        }
    }

    /// The inquiry that a message carries, if any.
    pub fn from_gossip(gossip: &Gossip) -> Option<Self> {
        match &gossip.body {
            GossipBody::Join { succeeds, founders_hash, padding: INQUIRY_PADDING.. }
                if gossip.from == NodeId::ANONYMOUS =>
            {
                Some(Self { node: *succeeds.first()?, token: *founders_hash })
            }
            _ => None,
        }
    }
}

/// What the sender knows about the node that sent an [`Inquiry`], and about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The inquiry's token.
    pub token: u64,
    /// The sender's cluster.
    pub cluster: Option<ClusterId>,
    /// The sender's advertised address.
    pub addr: SocketAddr,
    /// The sender's recent boots, oldest first.
    pub boots: Vec<Boot>,
    /// Whether the sender still refuses peer links, because it may itself be running on a copied state directory.
    pub is_held: bool,
    /// The inquirer's last known address.
    pub known_at: Option<SocketAddr>,
    /// The inquirer's highest log sync position that the sender has witnessed.
    pub witnessed: Option<SyncMark>,
    /// The address of another process with the inquirer's ID that is responding now.
    pub duplicate: Option<SocketAddr>,
}

/// The position of a replica in quarantine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaPosition {
    /// The replication group.
    pub group: GroupId,
    /// The slots that the replica's state covers.
    pub slots: SlotRange,
    /// The history (lineage) of the group.
    pub history: HistoryId,
    /// The view number.
    pub view: ViewId,
    /// The ballot in which the replica last accepted log entries.
    pub accepted: Ballot,
    /// The length of the replica's log.
    pub len: LogIndex,
    /// The number of voters in the replica's view, or 0 if it was a learner or its log is damaged.
    pub voters: u32,
}

/// Ranks the replicas from which a partition can be recovered. The highest-ranked replica has every entry
/// that any of them knows to be decided.
pub type Rank = (HistoryId, ViewId, Ballot, LogIndex);

impl ReplicaPosition {
    /// The replica's rank within its own group.
    pub const fn rank(&self) -> Rank {
        (self.history, self.view, self.accepted, self.len)
    }

    /// The replica's rank as a recovery source for `partition`, or `None` if it cannot be one.
    pub fn rank_for(&self, partition: &Partition) -> Option<Rank> {
        if self.group == partition.group {
            return Some(self.rank());
        }
        // A replica of an ancestor group can serve as a source if it predates the split that created `partition`. Its
        // view and ballot belong to another group, so they are left out of the rank.
        let is_ancestor = self.group < partition.group
            && self.slots.first < partition.first
            && partition.last <= self.slots.last;
        is_ancestor.then_some((self.history, ViewId(0), Ballot::default(), self.len))
    }
}

/// The replicas that an initial member contributes to a cluster forked from copied disks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inventory {
    /// The cluster that the member's disk was copied from.
    pub origin: ClusterId,
    /// The fork's histories must be higher than this.
    pub floor: HistoryId,
    /// The member's replicas, one per group.
    pub replicas: Vec<ReplicaPosition>,
    /// The original cluster's settings for automatic splits.
    pub splitting: SplitSettings,
    /// The epoch at which `splitting` was in effect.
    pub epoch: Epoch,
}

record!(Reference {
    token: Fixed,
    cluster: Maybe(Plain),
    addr: Addr,
    boots: Many::of(BOOTS_MAX, 1, Plain),
    is_held: Flag,
    known_at: Maybe(Addr),
    witnessed: Maybe(Plain),
    duplicate: Maybe(Addr)
});
record!(ReplicaPosition {
    group: Plain,
    slots: Plain,
    history: Plain,
    view: Plain,
    accepted: Plain,
    len: Plain,
    voters: Amount
});
record!(Inventory {
    origin: Plain,
    floor: Plain,
    replicas: Many::cut(GROUPS_LIMIT, 20, Plain),
    splitting: Plain,
    epoch: Plain
});
