//! Client requests and replies, and the log commands for their writes. docs/reference/protocol.md#requests specifies those
//! for a single key.
//!
//! A write is sent as an encoded [`Command`], which the leader appends without re-encoding.
//!
//! Reads need the right to read, and a `Command` needs the right to write. Only leaders may propose
//! `Command::ExpireSessions`. A refusal guarantees that this attempt has no effect. A page of a scan holds at most 1 MiB, or
//! one pair.
//!
//! The first byte of a `RequestBody::Command` says what it holds:
//!
//! | First byte | Contents |
//! |---|---|
//! | 1 to 5, 7 | A `Command` |
//! | 6, 8 | Only in the log: a time stamp, then a command or call. See `data::stamp` |
//! | 16 to 24, 26, 64 | A `data::Call` |
//! | 25 | A `large::LargeCall` follows |
//! | 30 to 35, 37 to 39, 48, 50, 63, 65, 68 | An envelope or query of release 0.7.0. See `previous` |
//! | 36, 47, 49, 66, 67, 70, 71, 73 to 79 | A `query::Query` |
//! | 40 to 46, 52 to 54 | A `backup::BackupRequest` |
//! | 56 | A `forward::ForwardRequest` follows |
//! | 57 to 59 | A `download::DownloadRequest` |
//! | 60 to 62 | A `tracking::TrackRequest` |
//! | 80 | An `envelope::Envelope` |

mod borrowed;
mod codec;

use bytes::Bytes;

use super::backup::BackupReply;
use super::data::{Item, Listed, Response};
use super::detached::DownloadReply;
use super::directory::SlotRange;
use super::large::LargeReply;
use crate::codec::DecodeError;
use crate::codec::Encode as _;
use crate::grant::Denial;
use crate::ids::{Epoch, GroupId, HistoryId, LogIndex, NodeId, SessionId, Slot, Version, ViewId};

pub use super::command::{Command, EXPIRE_LIMIT, Expect, Write};
pub use super::limits::{COMMAND_LIMIT, KEY_LIMIT, VALUE_LIMIT};
pub use borrowed::{BorrowedChange, BorrowedExpect, BorrowedWrite};

/// The default of `value_limit`.
pub const DEFAULT_VALUE_LIMIT: usize = 16 << 20;

/// Maximum outstanding operations per session: the size of its replicated reply cache.
pub const SESSION_WINDOW: u64 = 64;

/// A client's request to the group that serves a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The request ID: unique per link, below 2^62, and echoed in the reply.
    pub id: u64,
    /// The group that the client believes responsible.
    pub group: GroupId,
    /// The group's history, as the client knows it. The request is refused if the group is in another
    /// history.
    pub history: HistoryId,
    /// The operation.
    pub body: RequestBody,
}

/// Encodes a [`Request`] for a [`Command::Write`] from a borrowed write.
#[derive(Clone, Copy, Debug)]
pub struct WriteRequest<'a> {
    /// The request ID.
    pub id: u64,
    /// The target group.
    pub group: GroupId,
    /// The group's history, as the client knows it.
    pub history: HistoryId,
    /// The client's session.
    pub session: SessionId,
    /// The write's sequence number in the session.
    pub seq: u64,
    /// Acknowledges the replies below this sequence number.
    pub ack_below: u64,
    /// What to write.
    pub write: &'a Write,
}

/// The operation of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestBody {
    /// A command for the log, as its encoded bytes; the group validates it before it appends it.
    Command(Bytes),
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
        /// Whether any replica may answer from its local, possibly stale, state.
        stale: bool,
    },
    /// Reads a page of the group's keys in order, linearizable as one read.
    Scan {
        /// The slots that the client expects the group to serve. A mismatch is refused, since the scan would miss keys
        /// that have moved.
        slots: SlotRange,
        /// Return only keys after this one; `None` starts at the first key.
        after: Option<Bytes>,
        /// Approximate bytes of keys and values to return. At least one pair is returned.
        limit: u32,
    },
}

/// A key with its value and version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The value's version.
    pub version: Version,
}

impl From<Listed> for Pair {
    fn from(Listed { key, item }: Listed) -> Self {
        Self { key, value: item.value, version: item.version }
    }
}

/// A value with its version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned {
    /// The value.
    pub value: Bytes,
    /// The value's version.
    pub version: Version,
}

impl From<Versioned> for Item {
    /// The item of a reply that does not tell the time to live.
    fn from(Versioned { value, version }: Versioned) -> Self {
        Self { value, version, ttl_ms: None, date: None }
    }
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The ID of the request being answered.
    pub id: u64,
    /// Where to send the next request for this group, if the responder was not the leader.
    pub hint: Option<RouteHint>,
    /// The answer.
    pub outcome: Outcome,
}

/// A group's leader, as far as the responder knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteHint {
    /// The epoch of the responder's partition map.
    pub epoch: Epoch,
    /// The replication group.
    pub group: GroupId,
    /// The group's leader, if known.
    pub leader: Option<NodeId>,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A session is open.
    Opened {
        /// The new session's ID.
        session: SessionId,
    },
    /// A write was applied at `at`, now or when it was first tried.
    Applied {
        /// The group and position at which the write applied. After a split, this may not be the responding group.
        at: Version,
        /// The write's effect.
        effect: Effect,
    },
    /// The result of a read, which reflects all log entries below `at`.
    Read {
        /// The position of the read.
        at: LogIndex,
        /// The stored data.
        found: Option<Versioned>,
    },
    /// A page of a scan, which reflects all log entries below `at`.
    Page {
        /// The position of the read.
        at: LogIndex,
        /// The pairs, in the order of keys.
        pairs: Vec<Pair>,
        /// Whether keys are left after the last one.
        more: bool,
    },
    /// A stale read, from whatever the responder had applied.
    Stale {
        /// The responder's view.
        view: ViewId,
        /// The position of the read.
        at: LogIndex,
        /// Milliseconds since the responder last heard from a leader.
        age_ms: u64,
        /// The stored data.
        found: Option<Versioned>,
    },
    /// The result of [`Command::Resolve`]: the operation has not applied and never will.
    NeverApplies,
    /// The session no longer exists. The operation may have applied earlier, but cannot apply now. This is also the
    /// success reply to [`Command::CloseSession`].
    SessionExpired,
    /// The request was refused, and nothing was appended to the log.
    Refused(Refusal),
    /// A transaction was evaluated at `at`, now or when it was first tried.
    Executed {
        /// The version of the values that it set in its primary partition.
        at: Version,
        /// An encoded [`Decision`](super::data::Decision), as its session remembers it, or the
        /// [reply](super::forward::wrap_reply) to a forwarded command.
        decision: Bytes,
    },
    /// The answer to a query, or to any call other than `Execute`.
    Response(Box<Response>),
    /// The answer to a [`DownloadRequest`](super::download::DownloadRequest).
    Download(Box<DownloadReply>),
    /// The answer to a step of a backup.
    Backup(Box<BackupReply>),
    /// The leader's executor still has the forwarded command. Another reply to this request may follow.
    Held,
    /// The executor gave no answer to the forwarded command, which may have applied. An inquiry settles that.
    Abandoned,
    /// The answer to a step of a large commit.
    Large(Box<LargeReply>),
}

impl From<BackupReply> for Outcome {
    fn from(reply: BackupReply) -> Self {
        Self::Backup(Box::new(reply))
    }
}

impl From<LargeReply> for Outcome {
    fn from(reply: LargeReply) -> Self {
        Self::Large(Box::new(reply))
    }
}

impl From<Response> for Outcome {
    fn from(response: Response) -> Self {
        Self::Response(Box::new(response))
    }
}

impl Outcome {
    /// Bytes of keys and values in a read result: a lower bound on the reply's size.
    pub fn payload(&self) -> usize {
        match self {
            Self::Read { found, .. } | Self::Stale { found, .. } => {
                found.as_ref().map_or(0, |found| found.value.len())
            }
            Self::Page { pairs, .. } => pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum(),
            Self::Executed { decision, .. } => decision.len(),
            Self::Response(response) => response.encoded_len(),
            Self::Download(reply) => reply.encoded_len(),
            Self::Backup(reply) => reply.encoded_len(),
            _ => 0,
        }
    }
}

/// What a write did.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Effect {
    /// The value is set.
    Written,
    /// The key is deleted. The old value is not returned, because the cached reply would keep it in memory.
    Deleted {
        /// The version of the deleted value, if the key existed.
        previous: Option<Version>,
    },
    /// The CAS comparison failed and nothing changed.
    Mismatch {
        /// The current value, if the key exists.
        actual: Option<Versioned>,
    },
}

/// Why a request was refused without being appended to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The responder does not lead the group; see the hint.
    NotLeader,
    /// The group does not own the slot.
    WrongGroup {
        /// The slot.
        slot: Slot,
        /// The epoch of the responder's partition map.
        epoch: Epoch,
    },
    /// Too many requests are pending. Retry after a delay.
    Overloaded,
    /// The memory limit is reached. Only writes that may grow the data or the cached replies are refused.
    Full,
    /// A key or value exceeds its size limit.
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// `seq` is outside the session's window, or below what it already acknowledged.
    OutOfWindow,
    /// The cluster is not bootstrapped, or this daemon has not joined it yet.
    NotReady,
    /// The client's key does not allow this.
    Forbidden,
    /// The request belongs to another history of the group.
    HistoryForked {
        /// The history that is in effect.
        history: HistoryId,
    },
    /// This daemon cannot decode or does not support the request.
    Malformed,
    /// Fewer replicas respond than the `min_replicas_for_writes` setting requires.
    TooFewReplicas {
        /// The number of responding replicas.
        answer: u32,
        /// The required number of replicas.
        needed: u32,
    },
    /// A page with values holds a collection of the Redis port, which its reply cannot represent.
    Collection,
    /// The client was opened for a restore that has ended, or that another client has taken over.
    RestoreEnded,
    /// The write asked for a shortcut that the leader cannot take. Only the Redis gateway sends such writes.
    #[doc(hidden)]
    Declined(Decline),
    /// The grant of the key's user does not allow this, or the session belongs to another key.
    Denied(Box<Denial>),
    /// The request has an option with this tag, which this daemon does not know.
    UnknownOption(u8),
}

impl Refusal {
    /// Whether an equal request would be refused too.
    #[doc(hidden)]
    pub const fn is_final(&self) -> bool {
        use Refusal::{Collection, Declined, Denied, Forbidden, Full, Malformed, RestoreEnded, TooLarge};
        matches!(
            self,
            Full | TooLarge { .. }
                | Forbidden
                | Malformed
                | Collection
                | RestoreEnded
                | Declined(_)
                | Denied(_)
                | Self::UnknownOption(_)
        )
    }
}

impl From<DecodeError> for Refusal {
    fn from(error: DecodeError) -> Self {
        if let DecodeError::UnknownOption(_, tag) = error {
            Self::UnknownOption(tag)
        } else {
            Self::Malformed
        }
    }
}

impl From<Denial> for Refusal {
    fn from(denial: Denial) -> Self {
        Self::Denied(Box::new(denial))
    }
}

/// Why a leader has declined a write.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decline {
    /// The commit [is merged](super::envelope::CommitOptions::is_merged), and one of its keys is watched.
    Watched,
    /// A key in the commit's [filter](super::envelope::CommitOptions::no_unacked) may have unacknowledged deliveries.
    Unacked,
    /// A [reservation](super::reservation) of the commit is not intact.
    Guard,
    /// The commit [is immediate](super::envelope::CommitOptions::is_immediate), and would wait.
    Contended,
    /// The commit has predecessors, so a full partition cannot tell whether it fits.
    Predecessors,
    /// A transaction would do better than the [blind write](super::blind_write).
    BlindWrite,
}
