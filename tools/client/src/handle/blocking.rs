//! The blocking form of the handle.

use std::ops::ControlFlow;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::ids::Version;
use haystack_wire::message::admin::{AdminReply, AdminRequest, SlotRange, Status};
use haystack_wire::message::client::{Expect, Versioned};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::maintenance::Maintenance;

use super::{
    Client, ClientError, Condition, Entry, Event, InitialWatch, List, ListOptions, LockGuard, LockOptions,
    Resolution, ResumeToken, Ttl, Txn, TxnOutcome, Update, Watch, WatchOptions,
};
use crate::platform::monotonic_time;
use crate::{AdminTarget, CasOutcome, Deleted, Options, Page, StaleRead, Ticket};

/// [`Client`] with methods that block the calling thread. It can be cloned and shared between threads.
///
/// ```no_run
/// use haystack_client::{BlockingClient, Options};
///
/// let client = BlockingClient::connect(Options::new(["127.0.0.1:7400"]))?;
/// println!("visit {}", client.incr("visits", 1)?);
/// for entry in client.list("config/") {
///     println!("{:?}", entry?.key);
/// }
/// # Ok::<(), haystack_client::ClientError>(())
/// ```
#[derive(Clone, Debug)]
pub struct BlockingClient(Client);

macro_rules! blocking {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty $(=> $wrap:path)?;)*) => {$(
        #[doc = concat!("The blocking form of [`Client::", stringify!($name), "`].")]
        pub fn $name(&self, $($arg: $type),*) -> Result<$output, ClientError> {
            block_on(self.0.$name($($arg),*))$(.map($wrap))?
        }
    )*};
}

impl BlockingClient {
    /// The blocking form of [`Client::connect`].
    pub fn connect(options: Options) -> Result<Self, ClientError> {
        block_on(Client::connect(options)).map(Self)
    }

    /// See [`Client::open`].
    pub fn open(options: Options) -> Result<Self, ClientError> {
        Client::open(options).map(Self)
    }

    /// The async form of this handle.
    pub const fn as_async(&self) -> &Client {
        &self.0
    }

    /// See [`Client::timeout`].
    pub const fn timeout(&self) -> Duration {
        self.0.timeout()
    }

    /// See [`Client::with_timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self(self.0.with_timeout(timeout))
    }

    /// The blocking form of [`Client::list`].
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> BlockingList {
        BlockingList(self.0.list(prefix))
    }

    /// The blocking form of [`Client::list_with`].
    pub fn list_with(&self, options: ListOptions) -> BlockingList {
        BlockingList(self.0.list_with(options))
    }

    blocking! {
        fn get(key: impl AsRef<[u8]>) -> Option<Versioned>;
        fn get_stale(key: impl AsRef<[u8]>) -> StaleRead;
        fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Version;
        fn put_with_ttl(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Version;
        fn cas(key: impl AsRef<[u8]>, expect: Expect, value: impl AsRef<[u8]>) -> CasOutcome;
        fn cas_with_ttl(key: impl AsRef<[u8]>, expect: Expect, value: impl AsRef<[u8]>, ttl: Duration) -> CasOutcome;
        fn delete(key: impl AsRef<[u8]>) -> Deleted;
        fn ttl(key: impl AsRef<[u8]>) -> Ttl;
        fn expire(key: impl AsRef<[u8]>, ttl: Duration) -> bool;
        fn persist(key: impl AsRef<[u8]>) -> bool;
        fn incr(key: impl AsRef<[u8]>, by: i64) -> i64;
        fn txn(txn: Txn) -> TxnOutcome;
        fn resolve(ticket: &Ticket) -> Resolution;
        fn delete_prefix(prefix: impl AsRef<[u8]>) -> u64;
        fn delete_prefix_with(prefix: impl AsRef<[u8]>, progress: impl FnMut(u64) -> ControlFlow<()>) -> u64;
        fn watch(key: impl AsRef<[u8]>) -> BlockingWatch => BlockingWatch;
        fn watch_prefix(prefix: impl AsRef<[u8]>) -> BlockingWatch => BlockingWatch;
        fn watch_with(options: WatchOptions) -> BlockingWatch => BlockingWatch;
        fn watch_initial(options: WatchOptions) -> BlockingInitialWatch => BlockingInitialWatch;
        fn lock(name: impl AsRef<[u8]>, options: LockOptions) -> BlockingLockGuard => BlockingLockGuard;
        fn lock_with(name: impl AsRef<[u8]>, options: LockOptions, on_contact: impl FnMut(bool))
            -> BlockingLockGuard => BlockingLockGuard;
        fn scan(slots: SlotRange, after: Option<Bytes>, limit: u32) -> Page;
        fn map() -> PartitionMap;
        fn status() -> Status;
        fn admin(target: AdminTarget, request: AdminRequest) -> AdminReply;
        fn maintain(target: AdminTarget, request: Maintenance) -> AdminReply;
    }
}

impl From<Client> for BlockingClient {
    fn from(client: Client) -> Self {
        Self(client)
    }
}

/// [`List`] as an iterator.
#[derive(Debug)]
#[must_use = "a listing has no effect unless it is read"]
pub struct BlockingList(List);

impl Iterator for BlockingList {
    type Item = Result<Entry, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        block_on(self.0.next())
    }
}

/// [`Watch`] as an iterator.
#[derive(Debug)]
pub struct BlockingWatch(Watch);

impl BlockingWatch {
    /// Waits up to `timeout` for the next change. Returns `None` if there is none in time.
    ///
    /// # Errors
    /// Those of [`Watch::next`]. After the watch has ended, every call returns the error that ended it.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Event>, ClientError> {
        block_for(timeout, self.0.next_event()).transpose()
    }

    /// See [`Watch::resume_token`].
    pub fn resume_token(&self) -> ResumeToken {
        self.0.resume_token()
    }

    /// See [`Watch::has_contact`].
    pub fn has_contact(&self) -> bool {
        self.0.has_contact()
    }
}

impl Iterator for BlockingWatch {
    type Item = Result<Event, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        block_on(self.0.next())
    }
}

/// [`InitialWatch`] as an iterator.
#[derive(Debug)]
pub struct BlockingInitialWatch(InitialWatch);

impl BlockingInitialWatch {
    /// Waits up to `timeout` for the next update. Returns `None` if there is none in time.
    ///
    /// # Errors
    /// Those of [`InitialWatch::next`]. After the watch has ended, every call returns the error that ended it.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Update>, ClientError> {
        block_for(timeout, self.0.next_update()).transpose()
    }

    /// See [`Watch::has_contact`].
    pub fn has_contact(&self) -> bool {
        self.0.has_contact()
    }
}

impl Iterator for BlockingInitialWatch {
    type Item = Result<Update, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        block_on(self.0.next())
    }
}

/// The blocking form of [`LockGuard`]. Dropping it releases the lock.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct BlockingLockGuard(LockGuard);

impl BlockingLockGuard {
    /// See [`LockGuard::fencing_token`].
    pub const fn fencing_token(&self) -> u64 {
        self.0.fencing_token()
    }

    /// See [`LockGuard::fence`].
    pub fn fence(&self) -> Condition {
        self.0.fence()
    }

    /// See [`LockGuard::is_held`].
    pub fn is_held(&self) -> bool {
        self.0.is_held()
    }

    /// See [`LockGuard::remaining`].
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Waits up to `timeout` for the lock to be lost, and returns whether it is. See [`LockGuard::lost`].
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        block_for(timeout, self.0.lost()).is_some()
    }

    /// The blocking form of [`LockGuard::release`].
    pub fn release(self) -> Result<(), ClientError> {
        block_on(self.0.release())
    }
}

pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    block_for(Duration::MAX, future).expect("the timeout is unlimited")
}

/// Runs a future on this thread, and drops it after `timeout`.
fn block_for<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    let deadline = monotonic_time().checked_add(timeout);
    let mut future = pin!(future);
    let (parker, unparker) = parking::pair();
    let waker = Waker::from(unparker);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        if let Some(deadline) = deadline {
            parker.park_timeout(deadline.checked_sub(monotonic_time())?);
        } else {
            parker.park();
        }
    }
}
