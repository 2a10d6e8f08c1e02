//! Messages for introductions, bootstrap and the partition map.
//!
//! The messages from `Propose` to `Status` implement bootstrap. Two hashes identify what the initial members must agree on:
//!
//! - A `ListId` is the XXH3-64 of the proposer's ID, the cluster ID and the initial members' node IDs.
//! - `founders_hash` is the XXH3-64 of the configured addresses, sorted as text, each followed by a line feed.
//!
//! docs/reference/protocol.md#the-map specifies the bytes of a `PartitionMap`. A receiver rejects a map that fails
//! `PartitionMap::validate`.
//!
//! The entries of the directory's log are `DirectoryCommand`s, whose tags and fields are in
//! `daemon/coordinator/src/command.rs`. An entry that changes the map increments the epoch. Plans are not part of the map.

mod codec;
mod map;
mod splits;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::ids::{ClusterId, Epoch, GroupId, HistoryId, NodeId, Slot, ViewId};

/// Longest name of a node, in bytes.
pub const NAME_LIMIT: usize = 64;
/// Maximum number of initial members.
pub const FOUNDERS_LIMIT: usize = 64;
/// Maximum nodes in a map.
pub const NODES_LIMIT: usize = 1024;
/// Maximum groups in a map, the directory not counted.
pub const GROUPS_LIMIT: usize = 1024;
/// Stands for `partitions = "auto"` in place of a configured number of partitions.
pub const AUTO_PARTITIONS: u32 = 0x8000;
/// Maximum replicas per group. Nine tolerate four failures, and each replica makes writes more expensive.
pub const REPLICAS_LIMIT: usize = 9;
/// Maximum number of previous node IDs that a daemon reports.
pub const SUCCEEDS_LIMIT: usize = 64;

/// Identifies a bootstrap proposal: a hash of its proposer and members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListId(pub u64);

/// A node's ID, name, address and failure domains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's identity.
    pub node: NodeId,
    /// The node's configured name.
    pub name: String,
    /// The node's advertised address.
    pub addr: SocketAddr,
    /// The failure domain, such as a rack or site: up to [`NAME_LIMIT`] bytes, empty if unset. A group's replicas are
    /// spread over zones where possible.
    pub zone: String,
    /// The machine: up to [`NAME_LIMIT`] bytes, empty if unset. A group's replicas are spread over hosts where
    /// possible.
    pub host: String,
}

impl NodeInfo {
    /// The address of a node that is not [located](Self::is_located).
    pub const UNLOCATED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

    /// A node without zone or host.
    pub fn new(node: NodeId, name: &str, addr: SocketAddr) -> Self {
        Self { node, name: name.to_owned(), addr, zone: String::new(), host: String::new() }
    }

    /// Whether the node's address is known. After recovery from a lost directory, an address may be unknown until its
    /// node is seen again.
    pub const fn is_located(&self) -> bool {
        self.addr.port() != 0
    }
}

/// A node's state in the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum NodeState {
    /// The node is admitted, but the coordinator has not heard from it yet.
    Joining,
    /// Reachable and in service.
    Up,
    /// The node does not respond, but may come back.
    Suspect,
    /// Unreachable for longer than the hold-down time, so its replicas are replaced.
    Down,
    /// The node's replicas are being moved away so that it can leave.
    Draining,
    /// The node's process is known to have stopped, and never returns under this ID.
    Gone,
}

/// A row of the node table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRecord {
    /// The node's identity.
    pub info: NodeInfo,
    /// The node's state.
    pub state: NodeState,
}

/// A group's view and its voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    /// The view.
    pub view: ViewId,
    /// The replicas, in order of leader preference.
    pub replicas: Vec<NodeId>,
}

/// A bootstrap proposal: the initial members, in the order of their configured addresses, and the cluster's parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapProposal {
    /// The member with the lowest ID, which collects the grants.
    pub proposer: NodeId,
    /// The cluster's id, minted by the proposer.
    pub cluster: ClusterId,
    /// The number of partitions to create: 1 to [`GROUPS_LIMIT`].
    pub partitions: u32,
    /// The replication factor: 1 to [`REPLICAS_LIMIT`].
    pub degree: u32,
    /// The initial members.
    pub founders: Vec<NodeInfo>,
}

/// The status of a bootstrap proposal, as one process knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalStatus {
    /// The proposal succeeded and the cluster exists.
    Founded,
    /// The responder granted the proposal but does not know the outcome.
    Granted,
    /// The responder is the proposer and is still collecting grants.
    Counting,
    /// The proposal can never succeed: its proposer abandoned it, or a member will never grant it.
    Dead,
    /// The responder does not know.
    Unknown,
}

/// A node's phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Standing {
    /// The node waits for the other initial members, to bootstrap the cluster.
    Founding,
    /// A member of a bootstrapped cluster.
    Member,
    /// The node waits to be admitted to the cluster in its identity file, and has no vote.
    Standby,
}

/// Messages between daemons that are not part of any group's consensus protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectoryMessage {
    /// Describes the sender. Sent first in every session between daemons, and again whenever its contents change.
    Introduce {
        /// The sender.
        info: NodeInfo,
        /// The sender's phase.
        standing: Standing,
        /// The sender's cluster, if it has one.
        cluster: Option<ClusterId>,
        /// Hash of the configured initial members. Must match for a joint bootstrap.
        founders_hash: u64,
        /// The configured number of partitions, or [`AUTO_PARTITIONS`]. Must match for a joint bootstrap.
        partitions: u32,
        /// The configured replication factor. Must match for a joint bootstrap.
        degree: u32,
        /// Node IDs that previously used the sender's state directory, newest first.
        succeeds: Vec<NodeId>,
    },
    /// Asks an initial member to grant a bootstrap proposal.
    Propose(BootstrapProposal),
    /// The sender grants the proposal, and will grant no other.
    Grant {
        /// The bootstrap proposal.
        list: ListId,
    },
    /// The sender will never grant the proposal.
    Refuse {
        /// The bootstrap proposal.
        list: ListId,
    },
    /// All initial members have granted the proposal, so the cluster exists.
    Founded(BootstrapProposal),
    /// Asks for the status of a bootstrap proposal.
    Query {
        /// The bootstrap proposal.
        list: ListId,
        /// The proposed member that the query is about: the receiver, or an earlier node that used its state directory.
        subject: NodeId,
        /// The proposer.
        proposer: NodeId,
    },
    /// The reply to [`Self::Query`].
    Status {
        /// The bootstrap proposal.
        list: ListId,
        /// The member that the sender answers for.
        subject: NodeId,
        /// The proposal's status.
        status: ProposalStatus,
        /// The full proposal, if it succeeded.
        founded: Option<BootstrapProposal>,
    },
    /// Asks for the partition map if it is newer.
    MapPull {
        /// The epoch that the requester holds.
        held: Epoch,
    },
    /// The partition map.
    Map(PartitionMap),
    /// Answers [`Self::MapPull`]  with the changes since the held map.
    MapDelta(MapDelta),
}

/// What has changed in the partition map since the epoch that a node holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapDelta {
    /// The epoch of the new map.
    pub epoch: Epoch,
    /// See [`PartitionMap::degree`].
    pub degree: u32,
    /// See [`PartitionMap::settings`].
    pub settings: Settings,
    /// See [`PartitionMap::directory`].
    pub directory: GroupView,
    /// Nodes that are new or have changed.
    pub nodes: Vec<NodeRecord>,
    /// Nodes that are no longer listed.
    pub removed: Vec<NodeId>,
    /// Partitions that are new or have changed.
    pub partitions: Vec<Partition>,
    /// The XXH3-64 of the new map's encoding.
    pub checksum: u64,
}

/// A range of slots and the group that serves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The replication group.
    pub group: GroupId,
    /// The group's history. Forced recovery starts a new one.
    pub history: HistoryId,
    /// The view number.
    pub view: ViewId,
    /// First slot.
    pub first: Slot,
    /// Last slot, inclusive.
    pub last: Slot,
    /// The replicas, in order of leader preference.
    pub replicas: Vec<NodeId>,
}

impl Partition {
    /// The slots.
    pub const fn slots(&self) -> SlotRange {
        SlotRange { first: self.first, last: self.last }
    }
}

/// The partition map, which clients and daemons use to route requests. The initial map is the first log entry that the
/// directory group decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionMap {
    /// The cluster.
    pub cluster: ClusterId,
    /// The directory's history.
    pub history: HistoryId,
    /// The version of the map.
    pub epoch: Epoch,
    /// The replication factor: 1 to [`REPLICAS_LIMIT`].
    pub degree: u32,
    /// The cluster-wide settings.
    pub settings: Settings,
    /// The directory group.
    pub directory: GroupView,
    /// The node table, sorted by ID. A node that is gone stays listed while a group still refers to it.
    pub nodes: Vec<NodeRecord>,
    /// The partitions, by first slot, covering all slots.
    pub partitions: Vec<Partition>,
}

/// A contiguous range of hash slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// The first slot.
    pub first: Slot,
    /// The last slot, inclusive.
    pub last: Slot,
}

/// Cluster-wide settings, stored in the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// A group refuses writes while fewer than this many of its replicas respond. At least 1. A majority is required
    /// regardless of this setting.
    pub min_replicas_for_writes: u32,
    /// Milliseconds of silence before a node's replicas are replaced. A process proven to have stopped is replaced at
    /// once. `None` uses the coordinator's configuration.
    pub repair_after_ms: Option<u64>,
    /// Maximum groups that are changed at once, 1 or more.
    pub max_concurrent_repairs: u32,
    /// Maximum bytes per second that a node sends to learners, over all groups; 0 for no limit.
    pub snapshot_rate: u64,
    /// Whether to suspend repairs for unresponsive nodes until an administrator removes them. Nodes that are proven to
    /// have stopped are still replaced.
    pub pause_repairs: bool,
}

impl Settings {
    /// The counter of a status that has [`Self::min_replicas_for_writes`].
    pub const MIN_REPLICAS_COUNTER: &str = "settings.min_replicas_for_writes";
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            min_replicas_for_writes: 1,
            repair_after_ms: None,
            max_concurrent_repairs: 8,
            snapshot_rate: 0,
            pause_repairs: false,
        }
    }
}
