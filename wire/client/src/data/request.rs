//! Transactions and queries, their answers and their limits.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Version};
use haystack_wire::message::addition::Addition;
use haystack_wire::message::backup::{BackupReply, BackupRequest};
use haystack_wire::message::chain::Predecessor;
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::{
    Action, Expiry, KEYS_MAX, OPERATIONS_MAX, Query, Response, TRANSACTION_BYTES_MAX, TTL_MAX_MS, Test,
    Transaction, Verdict,
};
use haystack_wire::message::fetch::KeyRequest;
use haystack_wire::message::flush::Flush;
use haystack_wire::message::forward::Receipt;
use haystack_wire::message::large::Cut;
use haystack_wire::message::scope::ScopeRequest;
use haystack_wire::message::tracking::TrackRequest;
use haystack_wire::message::turn::{CommitOptions, TurnRequest};
use thiserror::Error;

use crate::config::Limits;
use crate::error::{Error, Ticket, Usage};
use crate::operation::OpId;

/// An upper bound on the bytes that an `Execute` adds to its encoded transaction, not counting keys locked in other
/// partitions.
pub(crate) const EXECUTE_OVERHEAD: usize = 64;

/// A transaction, a query, or a step of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Request {
    /// Runs a transaction at most once, in one partition or across several. Answered by [`Answer::Executed`]. See also
    /// [`Client::allow_large_writes`](crate::Client::allow_large_writes).
    Transaction(Transaction),
    /// Settles a transaction or a plain write whose outcome is unknown. Answered by [`Answer::Executed`],
    /// [`Answer::NeverApplies`] or [`Answer::Expired`]. A forwarded command that applied gives [`Answer::Forwarded`].
    ///
    /// A plain write is reported like the equivalent transaction. A PUT or a successful CAS is `Then([Done])` without a
    /// previous version, a DELETE is `Then([Done])`, and a failed CAS is `Otherwise([Got])`.
    Resolve(Ticket),
    /// Queries one partition. Answered by [`Answer::Response`]. It fails with [`Usage::NoPartition`] if no partition has
    /// exactly the slots of a `List`, `Count` or `Watch`, or all keys of a `Read` or `Observe`.
    Query(Query),
    /// A step of a [`Backup`](super::Backup). Answered by [`Answer::Backup`].
    Backup(Box<BackupRequest>),
    /// Reads or reserves keys of one partition before a [`Self::Commit`]. Answered and routed like an `Observe` query.
    Turn(TurnRequest),
    /// Like [`Self::Transaction`], with options for its admission by the leaders. `is_immediate` is ignored: the client
    /// sets it on the calls that it sends in parallel.
    Commit(Transaction, CommitOptions),
    /// Like [`Self::Commit`], but refused as `Forbidden` if one of the absent keys may have been set meanwhile. The
    /// transaction must write, and have a condition on each of those keys.
    Guarded(Transaction, CommitOptions, Absences),
    /// Hands a command to the executor beside a partition's leader, at most once. It needs all
    /// rights. Answered by [`Answer::Forwarded`], or by [`Answer::NeverApplies`] if it was fenced or there is no executor.
    Forward {
        /// The key that selects the partition.
        key: Bytes,
        /// The command.
        payload: Bytes,
    },
    /// Like [`Self::Commit`], and if the verdict is `Then`, caches the replies of forwarded commands. If the home
    /// partition cannot use the numbers of some receipts, nothing changes, and the verdict is `Otherwise` with their
    /// positions as `Number` results. Receipts need all rights. If a key of another partition is busy,
    /// the answer may be [`Answer::NeverApplies`].
    CommitFor(Transaction, CommitOptions, Vec<Receipt>),
    /// Like [`Self::Guarded`] and [`Self::CommitFor`] together, and after predecessors.
    CommitWith(Transaction, CommitOptions, Box<Riders>),
    /// Commits any amount of data at most once, in one partition or across several.  Answered by
    /// [`Answer::Executed`] without results: `Then`, or `Otherwise` if a condition has failed. Its position is the version
    /// of the last write to the commit's highest slot.
    ///
    /// The time until the deadline limits each stall, not the whole commit. It fails with [`Usage::NoPartition`] if it
    /// moves a collection between partitions.
    Large(Box<LargeCommit>),
    /// For the Redis gateway: uses a tracker. Answered by [`Answer::Response`].
    #[doc(hidden)]
    Track(Box<TrackRequest>),
    /// For the Redis gateway: takes or checks a turn on scopes. Answered by [`Answer::Response`].
    #[doc(hidden)]
    Scope(Box<ScopeRequest>),
    /// For the Redis gateway: like [`Self::Large`], but the verdict is also `Otherwise` if a key is busy, a partition has
    /// split or a check has failed.
    #[doc(hidden)]
    Scoped(Box<ScopedCommit>),
}

/// A large commit that is decided only if a turn on scopes has lasted until all its keys are locked.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScopedCommit {
    pub commit: LargeCommit,
    pub turn: u64,
    /// A check for each partition in which the turn has scopes.
    pub checks: Vec<ScopeRequest>,
}

/// What a commit carries besides its transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Riders {
    /// See [`Request::Guarded`].
    pub absences: Absences,
    /// See [`Request::CommitFor`]. Without a list, the client waits for the busy keys of other partitions.
    pub receipts: Option<Vec<Receipt>>,
    /// Transactions of this client, by their [numbers](crate::Client::number), that must have succeeded in the same
    /// partition. Otherwise the verdict is `Otherwise`. They need all rights, and a full partition
    /// refuses them as `Forbidden`.
    pub after: Vec<Predecessor>,
    /// Whether the leader refuses the commit as `Forbidden` if it would wait for a key, or would probably find a tested
    /// version changed. A conflict then takes no round of consensus.
    pub is_tentative: bool,
    /// For the Redis gateway: is sent in place of the transaction, which must write one key of the same slot.
    #[doc(hidden)]
    pub substitute: Option<Box<Substitute>>,
}

/// A write that is numbered, retried and fenced like a transaction, but that no transaction can express.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Substitute {
    Flush(Flush),
    Add(Addition),
}

/// A transaction that need not fit one log entry (docs/internals/partitions.md#large-commits).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LargeCommit {
    /// Has only conditions on versions and absence, no `otherwise`, no reads or increments, and at most one operation per
    /// key. An edit may move a collection between the slots of one partition.
    pub transaction: Transaction,
    /// The rows to remove from edited collections, after their base is chosen and before their rows change.
    pub cuts: BTreeMap<Bytes, Vec<Cut>>,
    /// Keys with a condition on their absence that must not have been set since their read.
    pub absences: Absences,
    /// Whether the commit removes about as much as it adds, so that a full store may admit it.
    pub is_draining: bool,
}

/// Keys that were read as absent, each with the log position of that read.
pub type Absences = BTreeMap<Bytes, LogIndex>;

#[doc(hidden)]
impl From<KeyRequest> for Request {
    fn from(request: KeyRequest) -> Self {
        Self::Turn(request.into())
    }
}

impl Request {
    /// How long the leader may hold the request. Its deadline should allow for this on top of the usual timeout.
    pub fn wait(&self) -> Duration {
        match self {
            Self::Query(Query::Watch { wait_ms, .. } | Query::Wait { wait_ms, .. }) => {
                Duration::from_millis(u64::from(*wait_ms))
            }
            Self::Track(request) => Duration::from_millis(request.wait_ms().into()),
            _ => Duration::ZERO,
        }
    }
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// The transaction was evaluated.
    Executed {
        /// The transaction's position in its home partition's log, which is the version of the values that it set
        /// there. A transaction that ran as a read saw all entries below this position. A transaction that never
        /// reached its home has [`UNCOMMITTED`](haystack_wire::message::data::UNCOMMITTED).
        at: Version,
        /// The transaction's result.
        verdict: Verdict,
    },
    /// The answer to a query.
    Response(Response),
    /// A `Resolve` established that the operation was never applied and never will be.
    NeverApplies,
    /// A `Resolve` arrived after the session expired. The operation may have been applied, but cannot be applied later.
    Expired,
    /// The answer to a step of a backup.
    Backup(Box<BackupReply>),
    /// The reply to a [`Request::Forward`], from its executor or from its receipt.
    Forwarded(Bytes),
}

/// A completed [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Completion {
    /// The ID that was returned when the request was submitted.
    pub op: OpId,
    /// The request's result.
    pub outcome: Result<Answer, Error>,
    /// The group that answered or was asked last. For a transaction, this is its home partition.
    pub group: GroupId,
    /// The session and sequence number of a transaction's last try, if assigned. Tests use them to check that no
    /// transaction is applied twice.
    pub session: Option<(SessionId, u64)>,
    /// The log position of a forwarded command's receipt, if the answer has come from there.
    pub receipt: Option<LogIndex>,
}

/// Why a transaction or a lock cannot be submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Invalid {
    /// A key or a value is too long.
    #[error(transparent)]
    Usage(#[from] Usage),
    /// The transaction has too many conditions and operations.
    #[error("the transaction has {count} conditions and operations; the maximum is {limit}")]
    TooManyOperations {
        /// The number of conditions and operations, counting both branches.
        count: usize,
        /// The maximum number allowed.
        limit: usize,
    },
    /// The transaction's keys and values are too large together.
    #[error("the transaction has {bytes} bytes; the maximum is {limit}")]
    TooLarge {
        /// The transaction's encoded length in bytes.
        bytes: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// A time to live is out of range.
    #[error(
        "the time to live is {ms} ms; it must be at least {min_ms} ms and at most 100,000 years, or 10 years for a lock"
    )]
    Ttl {
        /// The requested time to live in milliseconds.
        ms: u64,
        /// The minimum time to live in milliseconds.
        min_ms: u64,
    },
    /// A commit has too many receipts.
    #[error("the commit has {count} receipts; the maximum is {limit}: split it")]
    TooManyReceipts {
        /// The number of receipts.
        count: usize,
        /// The maximum number of receipts.
        limit: usize,
    },
    /// A commit has too many predecessors.
    #[error("the commit has {count} predecessors; the maximum is {limit}: wait for some of them")]
    TooManyPredecessors {
        /// The number of predecessors.
        count: usize,
        /// The maximum number of predecessors.
        limit: usize,
    },
    /// A transaction or query has too many distinct keys.
    #[error("the request has {count} keys; the maximum is {limit}: split it")]
    TooManyKeys {
        /// The number of keys.
        count: usize,
        /// The maximum number of keys.
        limit: usize,
    },
}

impl Invalid {
    #[doc(hidden)]
    pub fn into_error(self) -> Error {
        match self {
            Self::Usage(usage) => usage.into(),
            _ => Error::Invalid(self.to_string()),
        }
    }
}

/// Checks a transaction against the limits of one log entry, as far as the client can know them.
///
/// # Errors
/// Returns the first limit that the transaction exceeds.
pub fn check(transaction: &Transaction, limits: &Limits) -> Result<(), Invalid> {
    let limits = &Limits { value: limits.value.min(VALUE_LIMIT), ..*limits };
    let count = transaction.conditions.len() + transaction.then.len() + transaction.otherwise.len();
    if count > OPERATIONS_MAX {
        return Err(Invalid::TooManyOperations { count, limit: OPERATIONS_MAX });
    }
    if let Some(count) = transaction.excessive_key_count() {
        return Err(Invalid::TooManyKeys { count, limit: KEYS_MAX });
    }
    check_items(transaction, limits)?;
    let bytes = transaction.encoded_len();
    let limit = TRANSACTION_BYTES_MAX - EXECUTE_OVERHEAD;
    if bytes > limit { Err(Invalid::TooLarge { bytes, limit }) } else { Ok(()) }
}

/// Checks each key, value and time to live.
pub(crate) fn check_items(transaction: &Transaction, limits: &Limits) -> Result<(), Invalid> {
    let check_value = |value: &Bytes| match value.len() {
        bytes if bytes > limits.value => Err(Usage::ValueTooLong { bytes, limit: limits.value }),
        _ => Ok(()),
    };
    transaction.keys().try_for_each(|(key, _)| check_key(key, limits))?;
    for condition in &transaction.conditions {
        if let Test::Value(value) = &condition.test {
            check_value(value)?;
        }
    }
    for op in transaction.ops() {
        if let Action::Put { value, .. } = &op.action {
            check_value(value)?;
        }
        if let Some(ms) = op.action.expiry().and_then(Expiry::new_ttl_ms)
            && !(1..=TTL_MAX_MS).contains(&ms)
        {
            return Err(Invalid::Ttl { ms, min_ms: 1 });
        }
    }
    Ok(())
}

pub(crate) fn check_key(key: &Bytes, limits: &Limits) -> Result<(), Usage> {
    match key.len() {
        bytes if bytes > limits.key => Err(Usage::KeyTooLong { bytes, limit: limits.key }),
        _ => Ok(()),
    }
}
