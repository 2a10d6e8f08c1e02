//! What a group is told, and what it wants done.

use std::collections::VecDeque;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, GroupId, LogIndex, NodeId, Slot};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::EntryKind;
use haystack_wire::message::client::{Reply, Request};
use haystack_wire::message::election::GroupHeartbeat;
use haystack_wire::message::view::{GroupReport, ViewMessage, ViewStart};

use crate::directory::machine::Effect;

/// Where the reply to a request goes. The group returns it with the reply, and knows nothing about transports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplyTo {
    /// Meaningful only to the submitter.
    pub handle: [u64; 2],
    /// Whether the request came through another node. The reply then names the leader.
    pub forwarded: bool,
    /// When the request arrived.
    pub received: Instant,
}

/// What a group wants done.
#[derive(Clone, Debug)]
pub enum Out {
    /// Send a message of the broadcast, the same to all of these.
    Broadcast {
        /// To whom.
        to: Vec<NodeId>,
        /// What.
        message: PeerMessage,
    },
    /// Send a part of the snapshot transfer.
    Bulk {
        /// To whom.
        to: NodeId,
        /// What.
        message: PeerMessage,
    },
    /// Send a part of a heartbeat message.
    Heartbeat {
        /// To whom.
        to: NodeId,
        /// What.
        heartbeat: GroupHeartbeat,
        /// Whether a client waits for it: it must not be lost.
        urgent: bool,
    },
    /// Answer a request.
    Reply {
        /// To whom.
        reply_to: ReplyTo,
        /// What.
        reply: Reply,
    },
    /// Submit a command again that has waited for a lock. Its rights were checked.
    Retry {
        /// Who asked.
        reply_to: ReplyTo,
        /// What.
        request: Request,
    },
    /// Send a call to the partition that owns a slot, and pass its answer to [`handle_response`](super::Group::handle_response).
    Call {
        /// The group that calls.
        from: GroupId,
        /// The slot.
        slot: Slot,
        /// The encoded call.
        call: Bytes,
    },
    /// The trusted leader changed.
    Leader(GroupId, Option<Ballot>),
    /// The directory has a new map.
    Map,
    /// Tell something of views, the same to all of these.
    View {
        /// To whom.
        to: Vec<NodeId>,
        /// What.
        message: ViewMessage,
    },
    /// Tell the coordinator how the group stands.
    Report(GroupReport),
    /// This replica takes part in this view from now on.
    Entered(ViewStart),
    /// The group has given slots to another, of which this node is to have a replica: see [`take_half`](super::Group::take_half).
    Split {
        /// The group that did.
        group: GroupId,
    },
    /// The node has created a replica.
    Created {
        /// The group.
        group: GroupId,
    },
    /// This replica is of no use any more: let it go.
    Retired {
        /// The group.
        group: GroupId,
        /// The view in force, of which it is no part, if one is known; and who is to lead it.
        by: Option<(ViewStart, Option<NodeId>)>,
    },
    /// The replica cannot be trusted to serve.
    Trouble {
        /// The group.
        group: GroupId,
        /// The log position at which it showed.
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
        /// What came of it.
        effect: Effect,
    },
    /// An entry was applied (only if observed).
    Applied {
        /// The group.
        group: GroupId,
        /// The entry's position.
        index: LogIndex,
        /// What it is.
        kind: EntryKind,
        /// Chained hash of the log up to and with the entry.
        chain: u64,
        /// Digest of the state after it.
        digest: u128,
        /// The entry's body.
        body: Bytes,
    },
}

/// Why a replica cannot be trusted to serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// A decided command is unknown to this release. The replica has halted.
    UnknownCommand,
    /// A majority agrees on another state. The replica retires, and is rebuilt.
    Diverged,
    /// The replicas differ, and no state has a majority.
    Disagreement,
    /// The other voters have lost decided entries. The replica goes into quarantine, and is rebuilt.
    Contradicted,
}

/// Takes what groups want done, in order.
pub type Sink = VecDeque<Out>;

/// What became of a message of another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// It was taken.
    Taken,
    /// It is of an earlier view: the sender does not know this one.
    Earlier,
    /// It is of a later view, which this replica does not know.
    Later,
    /// The sender has no part in the group.
    Stranger,
}

/// What became of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handled {
    /// It is answered, or will be.
    Taken,
    /// This replica does not lead: try there.
    NotLeader(Option<NodeId>),
}
