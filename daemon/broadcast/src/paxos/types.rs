//! Configuration, limits, inputs and outputs of the broadcast.

use std::time::Duration;

use haystack_instrument::mutation::Mutations;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::BroadcastMessage;
use smallvec::SmallVec;
use thiserror::Error;

/// Bytes added to an entry's body length to give its weight. The overhead covers both the wire framing and the
/// in-memory record, so a weight limit bounds message size as well as memory use.
pub const ENTRY_OVERHEAD: u64 = 64;

/// Upper bound on the bytes of a replication message other than its entries.
pub const HEADER_BYTES: u64 = 512;

/// Bounds of one group's broadcast. "Weight" is an entry's body length plus [`ENTRY_OVERHEAD`], in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum weight of the entries in one message. A single entry may exceed it. The default keeps a message with its
    /// header within 256 KiB (rule 10).
    pub chunk: u64,
    /// Maximum weight of unacknowledged entries in flight to one follower. Matches a link's window for traffic class 1.
    pub window: u64,
    /// Maximum weight of out-of-order Accepts that a follower buffers.
    pub gap: u64,
    /// Maximum weight of undecided proposals. Beyond it, `propose` returns `Overloaded`.
    pub inflight: u64,
    /// Weight of applied entries that every replica keeps for slightly lagging followers. May be exceeded by 1/16.
    pub tail_min: u64,
    /// Weight of applied entries that a leader keeps for a lagging but responsive follower.
    pub tail_lagging: u64,
    /// The largest factor by which a node multiplies `tail_min` and `tail_lagging` for a large partition.
    pub tail_scale: u64,
    /// Weight of applied entries kept during a snapshot transfer. If more is written meanwhile, the transfer restarts
    /// (counted as `outrun`), so a slow follower never blocks the group.
    pub tail_transfer: u64,
    /// Maximum weight staged for one Sync or adoption. Must exceed `inflight` plus twice `tail_transfer`, which is
    /// the longest tail of a large partition.
    pub stage: u64,
    /// Initial retransmission interval. Doubles up to `retry_max`.
    pub retry_min: Duration,
    /// Maximum retransmission interval.
    pub retry_max: Duration,
    /// How long the source of an adoption may stay silent: an election timeout (rule 2).
    pub stall: Duration,
    /// Maximum delay before idle followers are sent a new decided index.
    pub announce: Duration,
    /// The delay used instead of `announce` while the group is busy, that is, if the last announcement covered several
    /// entries.
    pub announce_busy: Duration,
    /// Weight of new entries after which Accepts carry a new decided index. Followers thus apply entries in batches,
    /// which amortizes cache misses.
    pub announce_batch: u64,
    /// How long log entries or a frozen snapshot are kept for an unresponsive follower.
    pub timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            chunk: (256 << 10) - HEADER_BYTES,
            window: 4 << 20,
            gap: 4 << 20,
            inflight: 16 << 20,
            tail_min: 128 << 10,
            tail_lagging: 16 << 20,
            tail_scale: 64,
            tail_transfer: 256 << 20,
            stage: 576 << 20,
            retry_min: Duration::from_millis(100),
            retry_max: Duration::from_secs(1),
            stall: Duration::from_millis(500),
            announce: Duration::from_millis(5),
            announce_busy: Duration::from_millis(100),
            announce_batch: 8 << 10,
            timeout: Duration::from_secs(10),
        }
    }
}

/// The view's replicas and limits.
#[derive(Clone, Debug)]
pub struct Config {
    /// This replica.
    pub me: NodeId,
    /// The view's voters. A replica that is not listed is a learner: it receives the log, but neither votes nor leads.
    pub replicas: Vec<NodeId>,
    /// Where the view's log begins: everything below was decided in the views before.
    pub start: LogIndex,
    /// Size limits and timeouts.
    pub limits: Limits,
    /// Deliberate bugs. Empty outside tests.
    pub mutations: Mutations,
}

impl Config {
    /// A replica of the first view, with the default limits.
    pub fn new(me: NodeId, replicas: Vec<NodeId>) -> Self {
        let limits = Limits::default();
        let mutations = Mutations::none();
        Self { me, replicas, start: LogIndex::ZERO, limits, mutations }
    }
}

/// A replica's current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The replica is a candidate or the leader.
    Leader {
        /// The replica's own ballot.
        ballot: Ballot,
        /// Whether the replica has a majority's promises and has adopted the log, and so may propose.
        ready: bool,
    },
    /// The replica is a follower.
    Follower {
        /// The highest ballot promised, or the default if none. After a step-down, this is the replica's own ballot.
        leader: Ballot,
    },
}

/// Why a proposal was rejected. The entry was not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// This replica does not lead, or has not adopted the log yet.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The log ends in a stop-sign: the view is over.
    #[error("the view has ended")]
    Stopped,
    /// The limit on undecided proposals is reached.
    #[error("too many proposals are in flight")]
    Overloaded,
}

/// The receivers of a message. The two followers of a typical group need no allocation.
pub type Recipients = SmallVec<NodeId, 2>;

/// Actions that the caller must perform in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message to each receiver. Loss, duplication, delay and reordering are safe. If a link refuses the
    /// message, drop it and call [`super::Broadcast::dropped`] once the link is writable.
    Send {
        /// The receivers.
        to: Recipients,
        /// The message.
        message: BroadcastMessage,
    },
    /// Everything below `upto` is decided: apply it and call `applied_to`.
    Decided {
        /// The exclusive end of the decided prefix.
        upto: LogIndex,
    },
    /// Freeze the applied state at index [`super::Broadcast::freezable`], then call `snapshot_frozen`. Keep the
    /// snapshot until [`Output::Thaw`]. Only one snapshot is frozen at a time.
    Freeze,
    /// Release the frozen snapshot, which is no longer offered.
    Thaw {
        /// The snapshot that `snapshot_frozen` named.
        snapshot: SnapshotId,
    },
    /// Fetch this snapshot, then call `snapshot_fetched` or `snapshot_lost`. Replaces any earlier Fetch. Chunks of the
    /// same snapshot remain valid even if the source changes.
    Fetch {
        /// The snapshot source.
        from: NodeId,
        /// The snapshot to fetch.
        snapshot: SnapshotId,
    },
    /// Replace the state machine's contents with this fetched snapshot before making any other call, since `applied()`
    /// already returns the snapshot's index.
    Install {
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// A later ballot's log lacks entries that are decided here, so other voters were rolled back. Retire this replica.
    Contradicted,
    /// The role changed.
    Role(Role),
}
