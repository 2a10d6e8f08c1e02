//! Transactions and their results.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::ids::Version;
use haystack_wire::message::client::Expect;
use haystack_wire::message::data::{self as wire, Action, Expiry, Item, Test, Verdict};
use haystack_wire::unlisted_variant;

use super::{ClientError, own};

/// A transaction: conditions, the operations to run if all of them hold, and those to run otherwise.
///
/// It is atomic and strictly serializable, also across partitions. Each operation sees the earlier ones. A transaction
/// has at most 1,000,000 operations, writes 129 MiB and reads 256 MiB. One with over 100,000 conditions and operations,
/// 32,000 keys, 3.5 MiB or a value over 1.5 MiB is *large*. It needs the rights to read and to write,
/// and [`resolve`](super::Client::resolve) reports it without results.
///
/// ```
/// use haystack_client::{Condition, Op, Txn};
///
/// let transfer = Txn::new()
///     .when(Condition::at_least("account/alice", 30))
///     .then(Op::incr("account/alice", -30))
///     .then(Op::incr("account/bob", 30))
///     .otherwise(Op::get("account/alice"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "a transaction does nothing until it is passed to `txn`"]
pub struct Txn(pub(super) wire::Transaction);

impl Txn {
    /// An empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition.
    pub fn when(mut self, condition: Condition) -> Self {
        let Condition { key, test, version } = condition;
        let version =
            version.map(|version| wire::Condition { key: key.clone(), test: Test::Version(version) });
        self.0.conditions.push(wire::Condition { key, test });
        self.0.conditions.extend(version);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    pub fn then(mut self, op: Op) -> Self {
        self.0.then.push(op.0);
        self
    }

    /// Adds an operation that runs if a condition does not hold.
    pub fn otherwise(mut self, op: Op) -> Self {
        self.0.otherwise.push(op.0);
        self
    }
}

/// An unconditional transaction of these operations.
impl FromIterator<Op> for Txn {
    fn from_iter<I: IntoIterator<Item = Op>>(ops: I) -> Self {
        ops.into_iter().fold(Self::new(), Self::then)
    }
}

impl From<wire::Transaction> for Txn {
    fn from(transaction: wire::Transaction) -> Self {
        Self(transaction)
    }
}

/// A condition of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    key: Bytes,
    test: Test,
    /// A version that the key must have as well.
    version: Option<Version>,
}

impl Condition {
    /// The key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Test::Absent)
    }

    /// The key exists.
    pub fn present(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Test::Present)
    }

    /// The key has this value.
    pub fn value(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::new(key, Test::Value(own(value)))
    }

    /// The key has this version.
    pub fn version(key: impl AsRef<[u8]>, version: Version) -> Self {
        Self::new(key, Test::Version(version))
    }

    /// The key holds a number that is at least `bound`. An absent key counts as 0.
    pub fn at_least(key: impl AsRef<[u8]>, bound: i64) -> Self {
        Self::new(key, Test::AtLeast(bound))
    }

    /// The key holds a number that is at most `bound`. An absent key counts as 0.
    pub fn at_most(key: impl AsRef<[u8]>, bound: i64) -> Self {
        Self::new(key, Test::AtMost(bound))
    }

    /// The key is still the lock that `owner` acquired. Both value and version are tested, because restoring a backup
    /// can bring back the value, and a version could recur after a forced recovery.
    pub(super) const fn fence(key: Bytes, owner: Bytes, version: Version) -> Self {
        Self { key, test: Test::Value(owner), version: Some(version) }
    }

    pub(super) fn expect(key: impl AsRef<[u8]>, expect: Expect) -> Self {
        match expect {
            Expect::Absent => Self::absent(key),
            Expect::Version(version) => Self::version(key, version),
            Expect::Value(value) => Self::new(key, Test::Value(value)),
            _ => unlisted_variant(),
        }
    }

    fn new(key: impl AsRef<[u8]>, test: Test) -> Self {
        Self { key: own(key), test, version: None }
    }
}

/// An operation of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op(wire::Op);

impl Op {
    /// Reads a key. Yields [`OpResult::Read`].
    pub fn get(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Action::Get)
    }

    /// Reads a key's version and time to live. Yields [`OpResult::Read`] with an empty value.
    pub fn inspect(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Action::Inspect)
    }

    /// Sets a key and removes its expiry. Yields [`OpResult::Done`].
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::new(key, Action::Put { value: own(value), expiry: Expiry::Never })
    }

    /// Sets a key that expires after `ttl`. Yields [`OpResult::Done`].
    pub fn put_with_ttl(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        Self::new(key, Action::Put { value: own(value), expiry: after(ttl) })
    }

    /// Sets a key and keeps its expiry. Yields [`OpResult::Done`].
    pub fn put_keeping_ttl(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::new(key, Action::Put { value: own(value), expiry: Expiry::Keep })
    }

    /// Deletes a key. Yields [`OpResult::Done`].
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Action::Delete)
    }

    /// Adds to a counter, as [`Client::incr`](super::Client::incr) does. Yields [`OpResult::Number`].
    pub fn incr(key: impl AsRef<[u8]>, by: i64) -> Self {
        Self::new(key, Action::Increment(by))
    }

    /// Makes a key expire after `ttl`, if it exists. Yields [`OpResult::Done`].
    pub fn expire(key: impl AsRef<[u8]>, ttl: Duration) -> Self {
        Self::new(key, Action::Expire(after(ttl)))
    }

    /// Removes a key's expiry, if it exists. Yields [`OpResult::Done`].
    pub fn persist(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Action::Expire(Expiry::Never))
    }

    fn new(key: impl AsRef<[u8]>, action: Action) -> Self {
        Self(wire::Op { key: own(key), action })
    }
}

/// Converts a time to live to an expiry. Rounds up, so that no key expires early.
fn after(ttl: Duration) -> Expiry {
    Expiry::After(u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

/// A stored value with its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The value; empty if it was not requested.
    pub value: Bytes,
    /// The value's version, which a change of expiry alone does not alter. It is meaningless if the transaction read a
    /// value that it had written itself.
    pub version: Version,
    /// The remaining time to live, or `None` if the key does not expire.
    pub ttl: Option<Duration>,
}

impl Record {
    /// The value as a counter, or `None` if it is not a signed 64-bit integer in canonical decimal.
    pub fn number(&self) -> Option<i64> {
        wire::parse_number(&self.value)
    }

    pub(super) fn new(item: Item) -> Self {
        Self { value: item.value, version: item.version, ttl: item.ttl_ms.map(Duration::from_millis) }
    }
}

/// The result of one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpResult {
    /// What a read found, or `None` if the key does not exist.
    Read(Option<Record>),
    /// A write was done.
    Done {
        /// The key's version before the write, or `None` if it did not exist.
        previous: Option<Version>,
    },
    /// A counter's new value.
    Number(i64),
}

impl OpResult {
    /// What a read found. `None` for an absent key, and for other operations.
    pub const fn record(&self) -> Option<&Record> {
        match self {
            Self::Read(found) => found.as_ref(),
            _ => None,
        }
    }
}

/// The result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnOutcome {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// One result per operation of the branch that ran.
    pub results: Vec<OpResult>,
    /// The log position at which the transaction was decided. If all its keys are in one partition, this is also the
    /// version of the values that it wrote, unless it is [large](Txn) and wrote several.
    pub at: Version,
}

impl TxnOutcome {
    pub(super) fn new(at: Version, verdict: Verdict) -> Result<Self, ClientError> {
        let (succeeded, results) = match verdict {
            Verdict::Then(results) => (true, results),
            Verdict::Otherwise(results) => (false, results),
            Verdict::Failed(failure) => return Err(ClientError::failed(failure)),
        };
        let results = results.into_iter().map(|result| match result {
            wire::OpResult::Got(item) => OpResult::Read(item.map(Record::new)),
            wire::OpResult::Done { previous } => OpResult::Done { previous },
            wire::OpResult::Number(number) => OpResult::Number(number),
        });
        Ok(Self { succeeded, results: results.collect(), at })
    }
}

/// The outcome of a write that was unknown, from [`Client::resolve`](super::Client::resolve).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resolution {
    /// The write was applied. Every write is reported as the equivalent transaction: `incr` yields one
    /// [`OpResult::Number`], and a `cas` that did not match has not [`succeeded`](TxnOutcome::succeeded).
    Applied(TxnOutcome),
    /// The write changed nothing and never will.
    NeverApplies,
    /// The session has expired: the write may have been applied, but cannot be applied later.
    Expired,
}

/// When a key expires, from [`Client::ttl`](super::Client::ttl).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ttl {
    /// The key does not exist.
    Absent,
    /// The key does not expire.
    Persistent,
    /// The key expires after this time.
    Remaining(Duration),
}
