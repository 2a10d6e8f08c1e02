//! [`Client`]: a handle that tasks and threads share. One I/O thread drives the sans-IO client for all its clones.

mod blocking;
mod error;
mod initial_watch;
mod list;
mod lock;
mod lookahead;
mod register;
mod shared;
mod task;
mod thread;
mod txn;
mod watch;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::{Error, Ticket, check_large};
use haystack_wire::Instant;
use haystack_wire::ids::Version;
use haystack_wire::message::admin::{AdminReply, AdminRequest, SlotRange, Status};
use haystack_wire::message::client::{Expect, Versioned};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::maintenance::Maintenance;

use crate::blocking::{CasOutcome, Deleted, Page, StaleRead, answer, own};
use crate::core::data::{self, Form, Request};
use crate::core::{AdminTarget, Answer, Operation};
use crate::event_loop;
use crate::options::Options;
use shared::Shared;
use thread::{Output, Work};

pub use crate::core::data::{Invalid, InvalidToken, ResumeToken};
pub use blocking::{BlockingClient, BlockingInitialWatch, BlockingList, BlockingLockGuard, BlockingWatch};
pub use error::ClientError;
pub use initial_watch::{InitialWatch, Update};
pub use list::{Entry, List, ListOptions};
pub use lock::{LockGuard, LockOptions};
#[doc(hidden)]
pub use register::Registered;
pub use txn::{Condition, Op, OpResult, Record, Resolution, Ttl, Txn, TxnOutcome};
pub use watch::{Event, EventKind, Watch, WatchOptions};

/// Extra time added to the deadline of a watch or lock, so that its first request times out first. The request's error
/// is more specific.
const TASK_GRACE: Duration = Duration::from_millis(50);

/// A handle to a cluster, with async methods. It works with any executor; [`BlockingClient`] needs none.
///
/// Clones are cheap and share one connection. Concurrent calls are sent in batches, and applied in any order.
///
/// ```no_run
/// use std::time::Duration;
/// use haystack_client::{Client, ClientError, Options};
///
/// # async fn run() -> Result<(), ClientError> {
/// let client = Client::connect(Options::new(["127.0.0.1:7400"])).await?;
/// client.put_with_ttl("session/42", "alice", Duration::from_secs(30)).await?;
/// let visits = client.incr("visits", 1).await?;
///
/// let mut watch = client.watch_prefix("config/").await?;
/// while let Some(event) = watch.next().await {
///     println!("{:?}", event?);
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// The client retries until the [timeout](Self::timeout), and never applies a write twice. If the outcome of a write is
/// then unknown, the error has a [ticket](ClientError::ticket) to [`resolve`](Self::resolve). An operation that
/// the cluster's feature level lacks fails with [`ClientError::FeatureLevel`].
///
/// # Backpressure
///
/// Once [`Limits`](crate::Limits) are reached, which by default allow 4,096 calls and 64 MiB, further calls wait for their
/// turn. The wait counts towards their timeout, after which they fail with `ClientError::Backlog`.
/// Watches, listings and locks do not count towards the limits.
///
/// # Cancellation
///
/// Any future may be dropped. A write whose future was dropped is applied completely or not at all, possibly later.
///
/// # Closing
///
/// Watches, listings and lock guards keep the connection open, as do clones of the handle. Dropping the last of these
/// finishes pending lock releases, closes the sessions and stops the I/O thread. The drop blocks for a few round trips,
/// or for up to 1.2 s if the cluster does not answer.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    timeout: Duration,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to a cluster and waits until a node responds.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node responds in time, and the errors of [`open`](Self::open).
    pub async fn connect(options: Options) -> Result<Self, ClientError> {
        let (sender, opened) = async_channel::bounded(1);
        // Name resolution blocks, so it must not run on the executor.
        shared::spawn("haystack-names", move || drop(sender.try_send(Self::open(options))))?;
        let client = opened.recv().await.expect("opening a client does not panic")?;
        client.call(Work::Connect).await?;
        Ok(client)
    }

    /// Starts connecting; the first call waits for the connection. This blocks only to resolve host names.
    ///
    /// # Errors
    /// [`Error::Io`] if no name resolves or the thread cannot be created, [`Error::Usage`] if no address was given.
    pub fn open(options: Options) -> Result<Self, ClientError> {
        let (shared, timeout) = Shared::start(options)?;
        Ok(Self { shared: Arc::new(shared), timeout })
    }

    /// Returns the timeout of each call.
    pub const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a clone whose calls have another timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { shared: Arc::clone(&self.shared), timeout }
    }

    /// Reads a key, linearizably.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, ClientError> {
        self.answered(Operation::get(own(key)), answer::read).await
    }

    /// Reads a key from any replica. The result may be stale and reports its staleness.
    pub async fn get_stale(&self, key: impl AsRef<[u8]>) -> Result<StaleRead, ClientError> {
        self.answered(Operation::Get { key: own(key), stale: true }, answer::stale).await
    }

    /// Sets a key, removes its expiry, and returns its new version.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Version, ClientError> {
        self.answered(Operation::put(own(key), own(value)), answer::written).await
    }

    /// Sets a key that expires after `ttl`, and returns its new version. A time to live is rounded up to milliseconds,
    /// and must be positive and at most 100,000 years. Keys never expire early.
    pub async fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Version, ClientError> {
        Ok(self.txn(Txn::new().then(Op::put_with_ttl(key, value, ttl))).await?.at)
    }

    /// Compare-and-swap: like [`put`](Self::put) if the key matches the expectation. Otherwise returns its current value,
    /// so it needs the rights to read and to write.
    pub async fn cas(
        &self,
        key: impl AsRef<[u8]>,
        expect: Expect,
        value: impl AsRef<[u8]>,
    ) -> Result<CasOutcome, ClientError> {
        self.answered(Operation::cas(own(key), expect, own(value)), answer::compared).await
    }

    /// Like [`cas`](Self::cas), for a value that expires after `ttl`. It needs the rights to read and to write.
    pub async fn cas_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        expect: Expect,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<CasOutcome, ClientError> {
        let txn = Txn::new()
            .when(Condition::expect(&key, expect))
            .then(Op::put_with_ttl(&key, value, ttl))
            .otherwise(Op::get(key));
        let outcome = self.txn(txn).await?;
        if outcome.succeeded {
            return Ok(CasOutcome::Written(outcome.at));
        }
        let found = outcome.results.first().and_then(OpResult::record);
        let actual = found.map(|found| Versioned { value: found.value.clone(), version: found.version });
        Ok(CasOutcome::Mismatch { actual })
    }

    /// Deletes a key and returns its previous version, if any.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, ClientError> {
        self.answered(Operation::delete(own(key)), answer::deleted).await
    }

    /// Returns when a key expires.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Ttl, ClientError> {
        let result = self.single(Op::inspect(key)).await?;
        Ok(result.record().map_or(Ttl::Absent, |found| found.ttl.map_or(Ttl::Persistent, Ttl::Remaining)))
    }

    /// Makes a key expire after `ttl`, and keeps its version. Returns whether the key exists.
    pub async fn expire(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool, ClientError> {
        Ok(self.single(Op::expire(key, ttl)).await? != OpResult::Done { previous: None })
    }

    /// Removes a key's expiry, and keeps its version. Returns whether the key exists.
    pub async fn persist(&self, key: impl AsRef<[u8]>) -> Result<bool, ClientError> {
        Ok(self.single(Op::persist(key)).await? != OpResult::Done { previous: None })
    }

    /// Adds to a counter and returns its new value. A counter is a signed 64-bit integer in decimal. An absent key counts
    /// as 0, and an expiry is kept. It needs the rights to read and to write.
    ///
    /// # Errors
    /// [`ClientError::NotANumber`] and [`ClientError::Overflow`], besides the errors common to all calls.
    pub async fn incr(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64, ClientError> {
        match self.single(Op::incr(key, by)).await? {
            OpResult::Number(number) => Ok(number),
            other => Err(ClientError::unexpected(other)),
        }
    }

    /// Runs a transaction. A condition that does not hold is not an error: see [`TxnOutcome::succeeded`].
    ///
    /// A transaction across partitions locks its keys, so it needs the right to write even if it only reads. A counter,
    /// or a condition on a value, needs the right to read.
    ///
    /// # Errors
    /// Besides the errors common to all calls: [`ClientError::Invalid`] or [`ClientError::TooLarge`] if the transaction
    /// exceeds a limit, and the counter errors of [`incr`](Self::incr). These additional errors leave all keys
    /// unchanged.
    pub async fn txn(&self, txn: Txn) -> Result<TxnOutcome, ClientError> {
        if data::check(&txn.0, &self.shared.limits).is_err() {
            check_large(&txn.0, &self.shared.limits)?;
        }
        match self.answered(txn.0, Ok).await? {
            Answer::Executed { at, verdict } => TxnOutcome::new(at, verdict),
            other => Err(ClientError::unexpected(other)),
        }
    }

    /// Determines the outcome of a write from the [ticket](ClientError::ticket) of its error. It is safe to repeat, even
    /// from another client.
    ///
    /// # Errors
    /// If the request fails; the outcome then remains unknown.
    pub async fn resolve(&self, ticket: &Ticket) -> Result<Resolution, ClientError> {
        match self.answered(Request::Resolve(ticket.clone(), Form::Transaction), Ok).await? {
            Answer::Executed { at, verdict } => {
                Ok(TxnOutcome::new(at, verdict).map_or(Resolution::NeverApplies, Resolution::Applied))
            }
            Answer::NeverApplies => Ok(Resolution::NeverApplies),
            Answer::Expired => Ok(Resolution::Expired),
            other => Err(ClientError::unexpected(other)),
        }
    }

    /// Reads a page of one partition, as [`Connection::scan`](crate::Connection::scan) does. Unlike
    /// [`list`](Self::list), it works at every feature level.
    pub async fn scan(
        &self,
        slots: SlotRange,
        after: Option<Bytes>,
        limit: u32,
    ) -> Result<Page, ClientError> {
        self.answered(Operation::Scan { slots, after, limit }, answer::page).await
    }

    /// Returns the partition map.
    pub async fn map(&self) -> Result<PartitionMap, ClientError> {
        match self.call(Work::Map).await? {
            Output::Map(map) => Ok(*map),
            other => Err(ClientError::unexpected(other)),
        }
    }

    /// Returns the cluster status as seen by any reachable node.
    pub async fn status(&self) -> Result<Status, ClientError> {
        match self.admin(AdminTarget::Any, AdminRequest::Status).await? {
            AdminReply::Status(status) => Ok(*status),
            other => Err(ClientError::unexpected(other)),
        }
    }

    /// Sends an admin request to `target`.
    pub async fn admin(&self, target: AdminTarget, request: AdminRequest) -> Result<AdminReply, ClientError> {
        self.answered(Request::admin(target, request), answer::admin).await
    }

    /// Sends a maintenance request to `target`, once.
    pub async fn maintain(
        &self,
        target: AdminTarget,
        request: Maintenance,
    ) -> Result<AdminReply, ClientError> {
        self.answered(Request::admin(target, request), answer::admin).await
    }

    async fn single(&self, op: Op) -> Result<OpResult, ClientError> {
        let mut outcome = self.txn(Txn::new().then(op)).await?;
        outcome.results.pop().ok_or_else(|| ClientError::unexpected(outcome))
    }

    async fn answered<T>(&self, request: impl Into<Request>, parse: Parse<T>) -> Result<T, ClientError> {
        match self.call(Work::Request(request.into())).await? {
            Output::Answer(answer) => Ok(parse(answer)?),
            other => Err(ClientError::unexpected(other)),
        }
    }

    async fn call(&self, work: Work) -> Result<Output, ClientError> {
        self.shared.call(work, self.timeout).await
    }

    /// When to give up on a watch or lock that starts now.
    fn task_deadline(&self) -> Instant {
        event_loop::now() + self.timeout + TASK_GRACE
    }
}

type Parse<T> = fn(Answer) -> Result<T, Error>;
