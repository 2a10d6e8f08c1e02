//! The requests of a client, and their limits.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::backup::BackupRequest;
use haystack_wire::message::blind_write::BlindWrite;
use haystack_wire::message::client::{VALUE_LIMIT, Write};
use haystack_wire::message::data::{
    Action, Expiry, KEYS_MAX, OPERATIONS_MAX, TRANSACTION_BYTES_MAX, TTL_MAX_MS, Test, Transaction,
};
use haystack_wire::message::envelope::CommitOptions;
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::flush::Flush;
use haystack_wire::message::forward::Receipt;
use haystack_wire::message::large::Cut;
use haystack_wire::message::pipelining::Predecessor;
use haystack_wire::message::query::{Query, Watch};
use haystack_wire::message::reservation::Check;
use haystack_wire::message::tracking::TrackRequest;
use thiserror::Error;

#[cfg(doc)]
use super::Answer;
use super::{AdminTarget, Control, Form};
use crate::config::Limits;
use crate::error::{Error, Ticket, Usage};

/// An upper bound on the bytes that an `Execute` adds to its encoded transaction, not counting keys locked in other
/// partitions.
pub(crate) const EXECUTE_OVERHEAD: usize = 64;

/// Anything that a client can submit. Each write is applied at most once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reads a key. Answered by [`Answer::Read`] or [`Answer::Stale`].
    Get {
        /// The key.
        key: Bytes,
        /// Whether any replica may answer.
        stale: bool,
    },
    /// Writes a key, more cheaply than the equivalent commit. Answered by [`Answer::Applied`].
    Write(Write),
    /// See [`Operation::Scan`](crate::Operation::Scan). Answered by [`Answer::Page`].
    Scan {
        /// The partition's slots.
        slots: SlotRange,
        /// The key after which the page begins.
        after: Option<Bytes>,
        /// The approximate bytes of the page.
        limit: u32,
    },
    /// Runs a transaction, in one partition or across several. Answered by [`Answer::Executed`]. See also
    /// [`Client::allow_large_writes`](crate::Client::allow_large_writes).
    Commit(Box<Commit>),
    /// Commits any amount of data, in one partition or across several. Answered by [`Answer::Executed`] without
    /// results: `Then`, or `Otherwise` if a condition has failed. Its position is the version of the last write to the
    /// commit's highest slot.
    ///
    /// The time until the deadline limits each stall, not the whole commit. It fails with [`Usage::NoPartition`] if it
    /// moves a collection between partitions.
    Large(Box<LargeCommit>),
    /// Deletes databases or prefixes in one partition, under a latch if there is one. Answered by [`Answer::Flushed`] or
    /// [`Answer::Unsuited`].
    Flush(Flush, Option<u64>),
    /// Adds elements to a collection. Answered by [`Answer::Added`] or [`Answer::Unsuited`].
    Add(BlindWrite),
    /// Hands a command to the executor beside the leader of the key's partition. It needs all rights. Answered by
    /// [`Answer::Forwarded`], or by [`Answer::NeverApplies`] if it was fenced or there is no executor.
    Forward {
        /// The key that selects the partition.
        key: Bytes,
        /// The command.
        payload: Bytes,
    },
    /// Settles a write whose outcome is unknown. Answered in the given form, or by [`Answer::NeverApplies`] or
    /// [`Answer::Expired`].
    Resolve(Ticket, Form),
    /// Queries one partition. Answered by [`Answer::Response`]. It fails with [`Usage::NoPartition`] if no partition has
    /// exactly the slots of a `List`, `Count`, `Watch` or `Reserve`, or all keys of another query.
    Query(Query),
    /// Uses a tracker. Answered by [`Answer::Response`].
    Track(Box<TrackRequest>),
    /// A step of a [`Backup`](super::Backup). Answered by [`Answer::Backup`].
    Backup(Box<BackupRequest>),
    /// A request to a daemon, and not to a partition.
    Admin(AdminTarget, Control),
}

/// A transaction, with what its partitions must check besides its conditions. A leader may
/// [decline](haystack_wire::message::client::Decline) a commit that has any of these.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// The conditions and the operations.
    pub transaction: Transaction,
    /// For its admission by the leaders. `is_immediate` and `guard` concern only the primary partition.
    pub options: CommitOptions,
    /// Keys that must not have been set since their read. The transaction must write, and have a condition on each.
    /// They are added to each partition's guard, which must have no other keys.
    pub absences: Absences,
    /// The replies of forwarded commands, which are cached if the verdict is `Then`. If the primary partition cannot
    /// use them all, the answer is [`Answer::Unusable`]. They need all rights, and a transaction without `otherwise`.
    pub receipts: Vec<Receipt>,
    /// Transactions of this client, by their [numbers](crate::Client::number), that must have succeeded in the same
    /// partition. Otherwise the conditions fail. They need all rights.
    pub after: Vec<Predecessor>,
    /// Whether the caller would rather read again than wait for a key of another partition. The answer is then
    /// [`Answer::NeverApplies`]. See also [`Client::poll_decided`](crate::Client::poll_decided).
    pub is_optimistic: bool,
    /// Whether the conditions ensure that no edit grows its collection. Full partitions other than the primary, which
    /// cannot see that, then admit the commit.
    pub is_overwrite: bool,
}

impl From<Transaction> for Commit {
    fn from(transaction: Transaction) -> Self {
        Self { transaction, ..Self::default() }
    }
}

impl Commit {
    /// Whether only an `ExecuteFor` can carry the commit.
    pub(crate) const fn names_others(&self) -> bool {
        !self.receipts.is_empty() || !self.after.is_empty()
    }

    /// Whether the commit is only a transaction.
    pub(crate) fn is_bare(&self) -> bool {
        !self.names_others()
            && !self.is_optimistic
            && self.absences.is_empty()
            && self.options == CommitOptions::default()
    }

    /// Whether the commit may change anything. With predecessors, even a read uses a sequence number.
    pub fn writes(&self) -> bool {
        self.names_others() || !self.transaction.is_read_only()
    }

    pub(crate) const fn form(&self) -> Form {
        if self.receipts.is_empty() { Form::Transaction } else { Form::Receipts }
    }

    /// The encoded length of the transaction, the receipts and the predecessors.
    pub(crate) fn bytes(&self) -> usize {
        let receipts = self.receipts.iter().map(Receipt::encoded_len);
        self.transaction.encoded_len()
            + receipts.chain(self.after.iter().map(Predecessor::encoded_len)).sum::<usize>()
    }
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
    /// Further keys that must be absent, each with the log position at which it was read so. The transaction must not use
    /// them. Unlike the keys of conditions, they usually need neither a lock nor room in the log. Any need feature level 10.
    pub unlocked: Vec<(Bytes, LogIndex)>,
    /// Whether the commit removes about as much as it adds, so that a full store may admit it.
    pub is_draining: bool,
    /// A latch on scopes, and a check of it for each of its partitions. The commit is decided only if the latch has
    /// lasted until all keys are locked. The verdict is also `Otherwise` if a key is busy or a partition has split.
    pub latch: Option<(u64, Vec<Check>)>,
}

/// Keys that were read as absent, each with the log position of that read.
pub type Absences = BTreeMap<Bytes, LogIndex>;

impl From<Commit> for Request {
    fn from(commit: Commit) -> Self {
        Self::Commit(Box::new(commit))
    }
}

impl From<Fetch> for Request {
    fn from(fetch: Fetch) -> Self {
        Self::Query(fetch.into())
    }
}

impl From<Transaction> for Request {
    fn from(transaction: Transaction) -> Self {
        Commit::from(transaction).into()
    }
}

impl Request {
    /// A request to a daemon.
    pub fn admin(target: AdminTarget, request: impl Into<Control>) -> Self {
        Self::Admin(target, request.into())
    }

    /// The form of a write's answer.
    pub const fn form(&self) -> Form {
        match self {
            Self::Write(_) => Form::Plain,
            Self::Commit(commit) => commit.form(),
            Self::Flush(..) => Form::Flush,
            Self::Add(_) => Form::BlindWrite,
            _ => Form::Transaction,
        }
    }

    /// How long the leader may hold the request. Its deadline should allow for this on top of the usual timeout.
    pub fn wait(&self) -> Duration {
        match self {
            Self::Query(
                Query::Watch(Watch { wait_ms, .. })
                | Query::AwaitRelease { wait_ms, .. }
                | Query::AwaitTurn { wait_ms, .. }
                | Query::Wait { wait_ms, .. },
            ) => Duration::from_millis(u64::from(*wait_ms)),
            Self::Track(request) => Duration::from_millis(request.wait_ms().into()),
            _ => Duration::ZERO,
        }
    }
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
        if let Some(ms) = op.action.expiry().filter(|it| it.start().is_none()).and_then(Expiry::new_ttl_ms)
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
