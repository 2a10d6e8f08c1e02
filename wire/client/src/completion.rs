//! The results of requests.

use bytes::Bytes;
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Version, ViewId};
use haystack_wire::message::actions::ActionRecord;
use haystack_wire::message::admin::{AdminReply, SlotRange};
use haystack_wire::message::backup::BackupReply;
use haystack_wire::message::client::{Effect, Pair, Versioned};
use haystack_wire::message::data::{Response, Verdict};
use haystack_wire::message::inspection::Findings;
use haystack_wire::message::shared::Reading;

use crate::error::Error;

/// Identifies an operation within its client. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub(crate) u64);

/// The answer to an operation. Its positions are log indexes in the group that the operation's completion names.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// The write was applied at `at`, by this attempt or an earlier one.
    Applied {
        /// The write's log position, which is the new version if it changed the key.
        at: Version,
        /// The effect of the write.
        effect: Effect,
    },
    /// The result of a read, which reflects all log entries below `at`.
    Read {
        /// The position of the read.
        at: LogIndex,
        /// The value, or `None` if the key does not exist.
        found: Option<Versioned>,
    },
    /// A page of a scan, which reflects all log entries below `at`.
    Page {
        /// The position of the read.
        at: LogIndex,
        /// The pairs in key order. They share the page's receive buffer, so copy any that you keep for long.
        pairs: Vec<Pair>,
        /// Whether keys are left after the last one.
        more: bool,
    },
    /// A stale read.
    Stale {
        /// The view of the replica that answered.
        view: ViewId,
        /// The position of the read.
        at: LogIndex,
        /// Milliseconds since that replica last heard from a leader.
        age_ms: u64,
        /// The value, or `None` if the key did not exist.
        found: Option<Versioned>,
    },
    /// A `Resolve` established that the write was never applied and never will be.
    NeverApplies,
    /// A `Resolve` arrived after the session expired. The write may have been applied, but cannot be applied later.
    Expired,
    /// The answer to an admin request.
    Admin(Box<AdminReply>),
    /// A transaction was evaluated.
    #[doc(hidden)]
    Executed {
        /// The transaction's position in its primary partition's log, which is the version of the values that it set
        /// there. A transaction that ran as a read saw all entries below this position. A transaction that never
        /// reached its primary has [`UNCOMMITTED`](haystack_wire::message::data::UNCOMMITTED).
        at: Version,
        verdict: Verdict,
    },
    /// A commit has changed nothing, because the receipts at these positions cannot be used.
    #[doc(hidden)]
    Unusable(Vec<usize>),
    /// These slots, which were those of one partition, are flushed.
    #[doc(hidden)]
    Flushed(SlotRange),
    /// The number of new elements, or of all elements of a list.
    #[doc(hidden)]
    Added(u64),
    /// A flush or a blind write has changed nothing, because only transactions can handle what the partition holds.
    #[doc(hidden)]
    Unsuited,
    /// The reply to a forwarded command, and the log position of its receipt if the reply has come from there.
    #[doc(hidden)]
    Forwarded(Bytes, Option<LogIndex>),
    /// The answer to a query.
    #[doc(hidden)]
    Response(Response),
    #[doc(hidden)]
    Backup(Box<BackupReply>),
    #[doc(hidden)]
    Config(Box<Reading>),
    #[doc(hidden)]
    Actions(Vec<ActionRecord>),
    #[doc(hidden)]
    Findings(Box<Findings>),
}

impl Answer {
    /// The answer to a question for diagnosis.
    #[doc(hidden)]
    pub fn into_findings(self) -> Result<Findings, Error> {
        match self {
            Self::Findings(findings) => Ok(*findings),
            other => Err(Error::Protocol(format!("{other:?}"))),
        }
    }
}

/// A completed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The ID that was returned when the operation was submitted.
    pub op: OpId,
    /// The operation's result.
    pub outcome: Result<Answer, Error>,
    /// How many times the request was sent.
    pub attempts: u32,
    /// The group that answered or was tried last. It is the directory for admin requests and for unrouted operations.
    pub group: GroupId,
    /// The session and sequence number of a write, if assigned. Tests use them to check that no write is applied twice.
    pub session: Option<(SessionId, u64)>,
}
