//! Messages between daemons and clients. Links carry one message per MSG frame, or a [batch](crate::batch).
//!
//! docs/reference/protocol.md#messages specifies the messages for the map, sessions and single keys, and this module and its
//! submodules specify the others. The roles of a link's two ends determine the type of a message: `PeerMessage`,
//! `ClientMessage` or `ServerMessage`. A receiver drops and counts a malformed message. It refuses a request above the
//! cluster's feature level as `Malformed`. A message's *class* is the flow-control class of its MSG frames, and a *fair-loss*
//! message travels in one DGRAM frame.
//!
//! # Reading a layout
//!
//! A declaration in the source gives the bytes of each type. It stands at the end of the type's file, or in a `codec.rs`
//! beside it. Fields are encoded in the order of that declaration, which may differ from their order in the Rust type.
//!
//! | Declaration | Bytes |
//! |---|---|
//! | `record!` | The fields |
//! | `tagged!` | The variant's tag as one byte, then its fields |
//! | `extensible!` | For each field that differs from its default: a tag byte, a varint length and the value. Then a zero byte. Readers skip the fields that they do not know |
//!
//! Each field names its format. `flag`, `bytes`, `T?`, `[T]` and `Address` are the notation of docs/reference/protocol.md.
//!
//! | Format | Bytes |
//! |---|---|
//! | `Plain`, `Boxed` | The encoding of the field's own type |
//! | `Counter` | A varint of at most 2^60, which leaves room to increment it |
//! | `Mark` | A varint that the receiver only echoes |
//! | `Amount` | A varint that fits the field's type |
//! | `Fixed` | An integer in the full width of its type, in two's complement if signed |
//! | `Flag` | `flag` |
//! | `Blob(max)`, `Shared(max)`, `Text(max)` | `bytes`. Text is UTF-8 |
//! | `Maybe(F)` | `F?` |
//! | `Many::of(max, _, F)`, `Many::cut(max, _, F)` | `[F]`. With `cut`, the sender truncates a longer list |
//! | `Pair(F, G)` | Both values |
//! | `ByNode` | A varint count, then that many node IDs, each followed by its value |
//! | `Addr` | `Address` |
//!
//! | Identifier | Bytes |
//! |---|---|
//! | `NodeId`, `ClusterId` | 16 bytes |
//! | `GroupId`, `ViewId` | An `Amount` below 2^32 |
//! | `Epoch`, `HistoryId`, `LogIndex`, `Boot`, `PlanId` | A `Counter` |
//! | `Slot` | 2 bytes, below 16,384 |
//! | `Ballot` | Its number as a `Counter`, its priority as an `Amount`, and its node |
//! | `SessionId`, `Version` | A group, then a log index |
//!
//! # Batches
//!
//! Besides clients, peers may batch messages of class 1, and do so for `Accept` and `Accepted` messages below 1 KiB.
//!
//! - A batch is one message for the link's sequencing and credit, but it is not atomic. The receiver handles its messages
//!   independently, up to the first malformed one.
//! - A sender extends its last message while that is unsent and fits one datagram. It never delays a message, and omits the
//!   zero byte for a single one.
//! - In one loop iteration, a daemon processes at most 128 KiB more batch data than has just arrived, and at most 256 more
//!   map requests and admin queries than datagrams. Administrative changes are exempt. The daemon drops the excess, and
//!   counts it as `node.drop_excess`.

pub mod access;
pub mod actions;
pub mod admin;
pub mod ages;
pub mod backup;
pub mod blind_write;
pub mod broadcast;
pub mod caches;
pub mod census;
pub mod client;
pub mod copies;
pub mod data;
pub mod details;
pub mod directory;
pub mod download;
pub mod election;
pub mod envelope;
pub mod fetch;
pub mod flush;
#[doc(hidden)]
pub mod format;
pub mod forward;
pub mod gateways;
pub mod health;
pub mod inspection;
pub mod large;
pub mod ledger;
pub mod maintenance;
pub mod membership;
pub mod memory;
pub mod patch;
pub mod pipelining;
pub mod plan;
pub mod previous;
pub mod query;
pub mod recency;
pub mod report;
pub mod reservation;
pub mod roles;
pub mod rows;
pub mod shared;
pub mod sites;
pub mod snapshot;
pub mod splitting;
pub mod tracking;
pub mod view;

mod command;
mod detached;
mod expiry;
mod limits;
mod metadata;

use core::net::SocketAddr;

use bytes::{BufMut, Bytes};

pub use crate::codec::COUNTER_LIMIT;
use crate::codec::Encode;
use crate::frame::MESSAGE_MAX_BYTES;
use crate::ids::{Epoch, GroupId, LogIndex, NodeId, ViewId};
use crate::level::Level;
use crate::rope::Rope;
use access::Caller;
use actions::{ACTIONS_LIMIT, Action, ActionRecord};
use admin::{AdminReply, AdminRequest};
use broadcast::BroadcastMessage;
use caches::CacheReport;
use client::{KEY_LIMIT, Reply, Request};
use copies::{Inventory, Reference};
use details::Details;
use directory::{DirectoryMessage, PartitionMap};
use election::{GroupHeartbeat, LEADER_CHECK_MIN, LEADER_CHECKS_LIMIT, LeaderCheck, ReadVote};
use format::{Addr, Amount, Blob, Boxed, Fixed, Flag, Many, Mark, Maybe, Plain, record, tagged};
use gateways::GatewayReport;
use health::{Checkup, Probe};
use inspection::{Findings, Question};
use maintenance::{Maintenance, Mandate, Profile};
use membership::{Beat, Gossip};
use memory::MemoryReport;
use recency::RecencyMessage;
use report::NodeReport;
use shared::{Change, Reading, SharedMessage};
use sites::SiteMessage;
use snapshot::Part;
use splitting::{LoadReport, ModeSetting};
use view::ViewMessage;

/// Longest message that links carry: 16 MiB.
pub const MESSAGE_LIMIT: usize = MESSAGE_MAX_BYTES;
/// Bytes reserved in a message for the fields around its largest byte string: 64 KiB.
pub const MESSAGE_ROOM: usize = 64 * 1024;
/// Maximum size of a snapshot piece, leaving room in the message for two keys.
pub const PIECE_LIMIT: usize = MESSAGE_LIMIT - 3 * MESSAGE_ROOM;
/// Maximum heartbeats in one message: every group that a map may have, and the directory.
pub const HEARTBEATS_LIMIT: usize = directory::GROUPS_LIMIT + 1;

/// A message between daemons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A consensus message for one view of a group. Class 1.
    Broadcast {
        /// The replication group.
        group: GroupId,
        /// The view that scopes the message's ballots and quorums.
        view: ViewId,
        /// The consensus message.
        message: BroadcastMessage,
    },
    /// The election and read heartbeats of all groups that the two nodes share. Class 0.
    ///
    /// It is normally fair-loss. An empty list is a keepalive.
    Heartbeats(Vec<GroupHeartbeat>),
    /// The read rounds that the sender has started in one loop iteration. Class 0.
    CheckLeader(Vec<LeaderCheck>),
    /// The checks of a [`Self::CheckLeader`] that the sender confirms. Class 0.
    ///
    /// The sender confirms a check if it votes in that view, and is promised to the receiver's ballot of that number.
    LeaderConfirmed(Vec<LeaderCheck>),
    /// Asks for a part of a frozen snapshot. Class 3.
    SnapshotPull {
        /// The replication group.
        group: GroupId,
        /// The snapshot's ID.
        snapshot: SnapshotId,
        /// The request ID, echoed in the reply.
        mark: u64,
        /// The requested part of the snapshot.
        part: Part,
        /// Bytes of the snapshot that the requester already has.
        have: u64,
    },
    /// The reply to [`Self::SnapshotPull`]: the requested part of the snapshot, or as much of it as fits. Class 3.
    SnapshotPiece {
        /// The replication group.
        group: GroupId,
        /// The snapshot's ID.
        snapshot: SnapshotId,
        /// The ID of the request being answered.
        mark: u64,
        /// The remainder of the part, to request next.
        rest: Option<Part>,
        /// The encoded snapshot data.
        bytes: Bytes,
    },
    /// Announces a snapshot that the leader has frozen for learners. A follower freezes the same snapshot when it has
    /// applied its log up to that index, and can then serve it too. Class 1, so that it arrives before later decisions.
    SnapshotShare {
        /// The replication group.
        group: GroupId,
        /// The snapshot's ID.
        snapshot: SnapshotId,
    },
    /// The sender does not have the requested snapshot, or has dropped it. Class 3.
    SnapshotGone {
        /// The replication group.
        group: GroupId,
        /// The snapshot's ID.
        snapshot: SnapshotId,
    },
    /// Bootstrap, introductions and the partition map. Class 1, so that introductions stay in order.
    Directory(DirectoryMessage),
    /// A client's request, forwarded to the presumed leader. Class 2.
    Forward {
        /// Identifies the client to the forwarder. Echoed in the reply.
        token: ForwardToken,
        /// The request.
        request: Request,
    },
    /// Like [`Self::Forward`], from a voter of the request's group to its leader. Class 2.
    VotedForward {
        /// Identifies the client to the forwarder. Echoed in the reply.
        token: ForwardToken,
        /// The sender's vote, which serves only this request.
        vote: ReadVote,
        /// The request.
        request: Request,
    },
    /// Requests the receiver's [`NodeReport`]. Class 2.
    ReportPull {
        /// The request ID, echoed in the reply.
        mark: u64,
    },
    /// The answer to a forwarded request. Class 2.
    Forwarded {
        /// The token of the forwarded request.
        token: ForwardToken,
        /// The answer.
        reply: Reply,
    },
    /// The sender is shutting down, so repairs should not count on it. Class 0.
    Stopping {
        /// False while the sender may still wait for a repair; true once it will exit regardless.
        exiting: bool,
    },
    /// A membership gossip message. Class 0.
    ///
    /// It is normally fair-loss. If there is no link, or the link is full, it travels with its tag in a GOSSIP datagram.
    Gossip(Box<Gossip>),
    /// A heartbeat of the failure detector. Class 0, fair-loss.
    Beat(Beat),
    /// A reconfiguration message. Class 1, so that a view's announcement precedes its consensus messages.
    View(ViewMessage),
    /// An admin request, forwarded to the presumed coordinator. Class 2.
    Order {
        /// The request ID, echoed in the reply.
        mark: u64,
        /// The admin request.
        request: AdminRequest,
    },
    /// The reply to a forwarded admin request. Class 2.
    Ordered {
        /// The ID of the request being answered.
        mark: u64,
        /// The answer.
        reply: AdminReply,
    },
    /// The sender's memory limit and usage. Class 1: each report replaces the previous one.
    Memory(MemoryReport),
    /// What the sender supports, and the state of its disk. Class 1: the first message on a link, repeated on changes.
    ///
    /// A node sends changes only to peers that have sent a profile too.
    Profile(Box<Profile>),
    /// Requests or reports a state digest, to compare replicas. Class 1, so that the request arrives before the log
    /// entries beyond `index`.
    Audit {
        /// The replication group.
        group: GroupId,
        /// The sender's view.
        view: ViewId,
        /// Replicas compare their state after applying exactly the log entries below this index.
        index: LogIndex,
        /// The sender's digest of that state. `None` is the leader's request for it.
        digest: Option<u128>,
    },
    /// The sender is a voter of this view but has lost its replica, and needs a new view to vote again. Class 1.
    Vacant {
        /// The replication group.
        group: GroupId,
        /// The view in which the sender is a voter.
        view: ViewId,
    },
    /// A maintenance request, forwarded to the coordinator and answered by [`Self::Ordered`]. Class 2.
    Maintain {
        /// The request ID, echoed in the reply.
        mark: u64,
        /// The client that sent the request.
        client: NodeId,
        /// The request.
        request: Maintenance,
    },
    /// The answer to an [inquiry](copies::Inquiry). Sent as connectionless gossip.
    Reference(Box<Reference>),
    /// Lists the replicas that the sender contributes to a forked cluster. Class 1: it precedes the
    /// introduction.
    Inventory(Box<Inventory>),
    /// Tells a node that its traffic arrives, but that its advertised address is unreachable from the sender. Class 0,
    /// fair-loss, repeated every 300 ms until the problem is resolved.
    Misaddressed {
        /// The unreachable advertised address.
        addr: SocketAddr,
    },
    /// A report to the coordinator. Class 1: each report replaces the previous one.
    Load(Box<LoadReport>),
    /// A change of a setting, forwarded to the coordinator and answered by [`Self::Ordered`]. Class 2.
    SetMode {
        /// The request ID, echoed in the reply.
        mark: u64,
        /// The change.
        setting: ModeSetting,
    },
    /// The state of the sender's Redis port. Class 1: each report replaces the previous one.
    ///
    /// It travels as a datagram while the sender does not hear the receiver.
    Gateway(GatewayReport),
    /// A client's question to the receiver. The sender has checked the client's rights. Class 2.
    Inspect {
        /// Identifies the client to the sender. Echoed in the reply.
        token: ForwardToken,
        /// The client's request ID, echoed in the reply.
        id: u64,
        /// Whether the client has the right to administer.
        is_admin: bool,
        /// The question.
        question: Box<Question>,
    },
    /// The reply to [`Self::Inspect`]. Class 2.
    Inspected {
        /// The token of the question.
        token: ForwardToken,
        /// The ID of the question.
        id: u64,
        /// The answer.
        findings: Box<Findings>,
    },
    /// A measurement of the path. Class 0, fair-loss.
    Probe(Box<Probe>),
    /// The sender's health and settings. Class 0, fair-loss.
    ///
    /// It is padded to 1,200 bytes if it has a sequence number.
    Checkup(Box<Checkup>),
    /// Spreads the shared configuration. Class 1.
    Shared(Box<SharedMessage>),
    /// A change of the shared configuration, forwarded to the coordinator and answered by [`Self::Ordered`]. Class 2.
    Configure {
        /// The request ID, echoed in the reply.
        mark: u64,
        /// The change.
        change: Box<Change>,
    },
    /// The grounds on which the sender may bootstrap a cluster. Class 1: it precedes the introduction.
    Mandate(Mandate),
    /// What one of the sender's clients has done. Class 2.
    Action(Box<Action>),
    /// What caches can free on the sender, and the room that is needed. Class 1: each report replaces the previous one.
    Caches(Box<CacheReport>),
    /// The age of the last time stamp in the sender's log. It precedes the sender's promises and log entries that arrive late.
    /// Class 0. It needs feature level 10.
    StampAge {
        /// The partition.
        group: GroupId,
        /// The time stamp, in microseconds on the partition's clock.
        stamp: u64,
        /// The least time since it was made, in microseconds.
        age: u64,
    },
    /// The use of cached keys. Class 3.
    Recency(Box<RecencyMessage>),
    /// Whether a site was promoted while a node was down. Class 1, so that the map precedes the answer.
    Site(Box<SiteMessage>),
    /// The reply to [`Self::ReportPull`]. Class 2.
    NodeReport {
        /// The ID of the request being answered.
        mark: u64,
        /// The sender's state.
        report: Box<NodeReport>,
    },
    /// Like [`Self::Forward`] or [`Self::VotedForward`], for a client that is not trusted like a daemon. Class 2.
    ForwardFor {
        /// Identifies the client to the forwarder. Echoed in the reply.
        token: ForwardToken,
        /// The client.
        caller: Caller,
        /// The sender's vote, if it has one.
        vote: Option<ReadVote>,
        /// The request. It is boxed so that the other messages stay small.
        request: Box<Request>,
    },
}

/// An opaque return address for a forwarded request, which lets the forwarder stay stateless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ForwardToken(pub u64);

/// Identifies a snapshot: a group's state after applying all log entries below `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId {
    /// The snapshot includes all log entries below this index.
    pub index: LogIndex,
    /// Digest of the state. Snapshots with the same index and digest are identical, byte for byte.
    pub digest: u128,
    /// Chained hash of the log below `index`, from which the chain continues.
    pub chain: u64,
}

/// A message from a client to a daemon. Class 2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientMessage {
    /// An operation on the store.
    Request(Request),
    /// Asks for the partition map, if it is newer than the given epoch.
    MapRequest {
        /// The request ID, echoed in the reply.
        id: u64,
        /// The epoch that the client holds; 0 for none.
        held: Epoch,
    },
    /// An administrator's request.
    Admin {
        /// The request ID, echoed in the reply.
        id: u64,
        /// The request.
        request: AdminRequest,
    },
    /// A maintenance request, answered by [`ServerMessage::Admin`].
    Maintain {
        /// The request ID, echoed in the reply.
        id: u64,
        /// The request.
        request: Maintenance,
    },
    /// Asks for the replicas in the receiver's quarantine. The answer is a status whose groups list only those.
    ///
    /// It needs the right to administer. The answer is `AdminReply::Again` while the receiver reads the files.
    ReadQuarantine {
        /// The request ID.
        id: u64,
    },
    /// Changes a setting of the cluster mode. Answered by [`ServerMessage::Admin`].
    SetMode {
        /// The request ID, echoed in the reply.
        id: u64,
        /// The change.
        setting: ModeSetting,
    },
    /// A question for diagnosis. Answered by [`ServerMessage::Inspected`].
    Inspect {
        /// The request ID, echoed in the reply.
        id: u64,
        /// The node that is asked. The receiver passes the question on if that is one of its peers.
        node: NodeId,
        /// The question.
        question: Box<Question>,
    },
    /// Changes the shared configuration. Answered by [`ServerMessage::Admin`].
    Configure {
        /// The request ID, echoed in the reply.
        id: u64,
        /// The change.
        change: Box<Change>,
    },
    /// Asks for the receiver's configuration. Answered by [`ServerMessage::Config`], or refused by
    /// [`ServerMessage::Admin`].
    ReadConfig {
        /// The request ID, echoed in the reply.
        id: u64,
    },
    /// Asks for the actions that the receiver remembers. Answered by [`ServerMessage::Actions`], or refused by
    /// [`ServerMessage::Admin`].
    ///
    /// It needs the right to administer.
    ReadActions {
        /// The request ID, echoed in the reply.
        id: u64,
        /// The number of the first action to return.
        from: u64,
    },
    /// Has the receiver record an action, which it cannot tell from the client's single deletions. Answered by
    /// [`ServerMessage::Admin`].
    DeletesPrefix {
        /// The request ID, echoed in the reply.
        id: u64,
        /// The prefix of the keys that the client is about to delete.
        prefix: Bytes,
    },
}

/// A message from a daemon to a client. Class 2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerMessage {
    /// The answer to a request.
    Reply(Reply),
    /// The partition map, or nothing if the client's is current or the cluster is not bootstrapped.
    Map {
        /// The ID of the request being answered.
        id: u64,
        /// The map.
        map: Option<PartitionMap>,
    },
    /// The answer to an administrator's request.
    Admin {
        /// The ID of the request being answered.
        id: u64,
        /// The answer.
        reply: AdminReply,
    },
    /// The answer to a question for diagnosis.
    Inspected {
        /// The ID of the request being answered.
        id: u64,
        /// The answer.
        findings: Box<Findings>,
    },
    /// Whether a read gains from passing through a voter on its way to the leader. It precedes each [`Self::Map`].
    TakesVotes(bool),
    /// The cluster's feature level. It precedes each [`Self::Map`] for a client that supports level 10.
    Level(Level),
    /// The answer to [`ClientMessage::ReadConfig`].
    Config {
        /// The ID of the request being answered.
        id: u64,
        /// The configuration.
        reading: Box<Reading>,
    },
    /// The rest of a status. It precedes the answer to [`AdminRequest::Status`].
    Details(Box<Details>),
    /// The answer to [`ClientMessage::ReadActions`].
    Actions {
        /// The ID of the request being answered.
        id: u64,
        /// The actions, oldest first.
        records: Vec<ActionRecord>,
    },
}

tagged!(PeerMessage {
    1 => Broadcast { group: Plain, view: Plain, message: Plain },
    2 => Heartbeats(heartbeats: Many::of(HEARTBEATS_LIMIT, election::HEARTBEAT_MIN, Plain)),
    3 => SnapshotPull { group: Plain, snapshot: Plain, mark: Mark, part: Plain, have: Amount },
    4 => SnapshotPiece {
        group: Plain,
        snapshot: Plain,
        mark: Mark,
        rest: Maybe(Plain),
        bytes: Blob(PIECE_LIMIT),
    },
    5 => Directory(message: Plain),
    6 => Forward { token: Plain, request: Plain },
    7 => Forwarded { token: Plain, reply: Plain },
    10 => ReportPull { mark: Mark },
    8 => Gossip(gossip: Boxed),
    9 => Beat(beat: Plain),
    12 => View(message: Plain),
    13 => Order { mark: Mark, request: Plain },
    14 => Ordered { mark: Mark, reply: Plain },
    15 => SnapshotShare { group: Plain, snapshot: Plain },
    16 => SnapshotGone { group: Plain, snapshot: Plain },
    17 => Memory(report: Plain),
    18 => Stopping { exiting: Flag },
    19 => Profile(profile: Boxed),
    20 => Audit { group: Plain, view: Plain, index: Plain, digest: Maybe(Fixed) },
    21 => Vacant { group: Plain, view: Plain },
    22 => Maintain { mark: Mark, client: Plain, request: Plain },
    23 => Reference(reference: Boxed),
    24 => Inventory(inventory: Boxed),
    25 => Misaddressed { addr: Addr },
    26 => Load(report: Boxed),
    27 => SetMode { mark: Mark, setting: Plain },
    29 => CheckLeader(checks: Many::of(LEADER_CHECKS_LIMIT, LEADER_CHECK_MIN, Plain)),
    30 => LeaderConfirmed(checks: Many::of(LEADER_CHECKS_LIMIT, LEADER_CHECK_MIN, Plain)),
    31 => Gateway(report: Plain),
    32 => Inspect { token: Plain, id: Mark, is_admin: Flag, question: Boxed },
    33 => Inspected { token: Plain, id: Mark, findings: Boxed },
    36 => VotedForward { token: Plain, vote: Plain, request: Plain },
    37 => Probe(probe: Boxed),
    38 => Checkup(checkup: Boxed),
    39 => Shared(message: Boxed),
    40 => Configure { mark: Mark, change: Boxed },
    41 => Mandate(mandate: Plain),
    42 => Action(action: Boxed),
    43 => Caches(report: Boxed),
    45 => Recency(message: Boxed),
    46 => Site(message: Boxed),
    47 => NodeReport { mark: Mark, report: Boxed },
    48 => ForwardFor { token: Plain, caller: Plain, vote: Maybe(Plain), request: Boxed },
    49 => StampAge { group: Plain, stamp: format::Counter, age: format::Counter },
});

tagged!(ClientMessage {
    1 => Request(request: Plain),
    2 => MapRequest { id: Mark, held: Plain },
    3 => Admin { id: Mark, request: Plain },
    4 => Maintain { id: Mark, request: Plain },
    5 => ReadQuarantine { id: Mark },
    6 => SetMode { id: Mark, setting: Plain },
    7 => Inspect { id: Mark, node: Plain, question: Boxed },
    8 => Configure { id: Mark, change: Boxed },
    9 => ReadConfig { id: Mark },
    10 => ReadActions { id: Mark, from: Mark },
    11 => DeletesPrefix { id: Mark, prefix: Blob(KEY_LIMIT) },
});

tagged!(ServerMessage {
    1 => Reply(reply: Plain),
    2 => Map { id: Mark, map: Maybe(Plain) },
    3 => Admin { id: Mark, reply: Plain },
    4 => Inspected { id: Mark, findings: Boxed },
    5 => TakesVotes(takes_votes: Flag),
    6 => Config { id: Mark, reading: Boxed },
    7 => Details(details: Boxed),
    8 => Actions { id: Mark, records: Many::cut(ACTIONS_LIMIT, 13, Plain) },
    9 => Level(level: Amount),
});

/// Encodes a borrowed reply as [`ServerMessage::Reply`].
#[derive(Clone, Copy, Debug)]
pub struct ReplyMessage<'a>(pub &'a Reply);

impl Encode for ReplyMessage<'_> {
    fn encode<B: BufMut>(&self, out: &mut B) {
        out.put_u8(1);
        self.0.encode(out);
    }

    fn encode_shared(&self, out: &mut Rope) {
        out.own().push(1);
        self.0.encode_shared(out);
    }

    fn encoded_len(&self) -> usize {
        1 + self.0.encoded_len()
    }
}

record!(SnapshotId { index: Plain, digest: Fixed, chain: Fixed });

#[cfg(test)]
mod tests;
