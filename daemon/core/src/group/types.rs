//! Inputs and outputs of a group.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, GroupId, LogIndex, NodeId, Slot};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::access::Caller;
use haystack_wire::message::broadcast::EntryKind;
use haystack_wire::message::client::{Reply, Request};
use haystack_wire::message::data::TransactionId;
use haystack_wire::message::election::GroupHeartbeat;
use haystack_wire::message::view::{GroupReport, ViewMessage, ViewStart};

use crate::broadcast::Recipients;
use crate::directory::machine::Effect;

/// How long after its arrival a request may wait for a key. Shorter than the 100 ms after which clients resend.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(50);

/// Where the reply to a request goes. The group returns it with the reply, and knows nothing about transports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplyTo {
    /// Identifies the requester. Opaque to the group.
    pub handle: [u64; 2],
    /// Whether the request came through another node. The reply then names the leader.
    pub forwarded: bool,
    /// Whether the client can download values. If not, the reply must fit one message.
    pub downloads: bool,
    /// When the request arrived.
    pub received: Instant,
    /// The client.
    pub caller: Caller,
}

/// An action or event that a group passes to its node.
#[derive(Clone, Debug)]
pub enum Out {
    /// Send a replication message to several nodes.
    Broadcast {
        /// The recipients.
        to: Recipients,
        /// The message.
        message: PeerMessage,
    },
    /// Send a message of the bulk class, such as a piece of a snapshot.
    Bulk {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// Send this group's share of the node's combined heartbeat message.
    Heartbeat {
        /// The recipient.
        to: NodeId,
        /// This group's part of the message.
        heartbeat: GroupHeartbeat,
        /// Whether a client's read depends on this heartbeat, so that it must be sent reliably.
        urgent: bool,
    },
    /// Answer a request.
    Reply {
        /// The requester.
        reply_to: ReplyTo,
        /// The reply.
        reply: Reply,
    },
    /// Resubmit a command that was waiting for a key. The client's access rights have already been checked.
    Retry {
        /// The requester.
        reply_to: ReplyTo,
        /// The request.
        request: Request,
    },
    /// Send a call to the partition that owns a slot, and pass its answer to [`handle_response`](super::Group::handle_response).
    Call {
        /// The group that calls.
        from: GroupId,
        /// The slot whose partition receives the call.
        slot: Slot,
        /// The encoded call.
        call: Bytes,
    },
    /// The election now regards a different replica, or none, as the group's leader.
    Leader(GroupId, Option<Ballot>),
    /// The directory has a new map.
    Map,
    /// Send a view change message to several nodes.
    View {
        /// The recipients.
        to: Vec<NodeId>,
        /// The message.
        message: ViewMessage,
    },
    /// Report the group's view and progress to the coordinator.
    Report(GroupReport),
    /// This replica has entered a new view.
    Entered(ViewStart),
    /// The group has split. The node creates the new group's replica from [`take_child`](super::Group::take_child).
    Split {
        /// The parent group.
        group: GroupId,
    },
    /// The node has created a replica.
    Created {
        /// The group.
        group: GroupId,
    },
    /// This replica is no longer needed, and the node should remove it.
    Retired {
        /// The group.
        group: GroupId,
        /// The view that superseded this replica, if known, and its designated leader.
        by: Option<(ViewStart, Option<NodeId>)>,
    },
    /// The replica cannot be trusted to serve.
    Trouble {
        /// The group.
        group: GroupId,
        /// The log index at which the problem was detected.
        index: LogIndex,
        /// What is wrong.
        trouble: Trouble,
    },
    /// The directory has applied a command.
    Directory {
        /// The entry's position.
        index: LogIndex,
        /// The entry's body.
        body: Bytes,
        /// The command's result.
        effect: Effect,
    },
    /// An entry was applied. Emitted only if `Config::observe` is set.
    Applied(GroupId, Applied),
}

/// An entry that a replica has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The entry's position.
    pub index: LogIndex,
    /// The entry's kind.
    pub kind: EntryKind,
    /// Chained hash of the log up to and including the entry.
    pub chain: u64,
    /// Digest of the state after applying the entry.
    pub digest: u128,
    /// The entry's body.
    pub body: Bytes,
    /// The keys that large commits have locked after the entry, or that have hidden rows and no holder.
    pub large_locks: BTreeMap<Bytes, Option<TransactionId>>,
    /// The deadlines of the fields of those keys, by key and subkey.
    pub locked_deadlines: BTreeMap<(Bytes, Bytes), u64>,
}

/// Why a replica cannot be trusted to serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// A decided command is unknown to this release. The replica has halted.
    UnknownCommand,
    /// A majority of the replicas agrees on a state that differs from this replica's. This replica retires and is
    /// rebuilt.
    Diverged,
    /// The replicas differ, and no state has a majority.
    Disagreement,
    /// The other voters have lost decided entries. The replica goes into quarantine, and is rebuilt.
    Contradicted,
}

/// The queue of a group's outputs.
pub type Sink = VecDeque<Out>;

/// How a message from another replica was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// The message was processed.
    Taken,
    /// The sender is in an earlier view.
    Earlier,
    /// The sender is in a later view.
    Later,
    /// The sender is neither a voter nor a learner.
    Stranger,
}

/// How a client request was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handled {
    /// The group has replied, or will.
    Taken,
    /// This replica does not lead. Forward the request to the given node, if any.
    NotLeader(Option<NodeId>),
}
