//! The blocking driver: one UDP socket (per address family that is used) and one event queue per connection.

pub(crate) mod answer;
mod driver;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::{Error, Ticket};
use haystack_wire::ids::{NodeId, Version};
use haystack_wire::link::LinkStats;
use haystack_wire::message::actions::ActionRecord;
use haystack_wire::message::admin::{AdminReply, AdminRequest, EventRecord, SlotRange, Status};
use haystack_wire::message::client::{Expect, Versioned};
use haystack_wire::message::details::Details;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::shared::{Change, Reading};
use haystack_wire::message::splitting::SplitSetting;

use crate::core::data::{Control, Request};
use crate::core::{AdminTarget, Answer, Completion, OpId, Operation, Stats};
use crate::event_loop::EventLoop;
use crate::options::Options;
use driver::{Driver, KEEPER_PAUSE};

pub use answer::{CasOutcome, Deleted, Page, Resolved, StaleRead};

/// A connection to a cluster, for one thread at a time. [`Client`](crate::Client) can be shared, and has more operations.
///
/// Every call returns within [`Options::timeout`], unless it is making progress with a long value.
///
/// Each [`Error`] states whether the operation may have been applied.
/// If a write returns [`Error::Unknown`], determine its outcome with [`resolve`](Self::resolve).
///
/// ```no_run
/// // Needs a running cluster, for instance `haystackd dev`.
/// use haystack_client::{CasOutcome, Connection, Error, Expect, Options};
///
/// # fn main() -> Result<(), Error> {
/// let mut connection = Connection::connect(Options::new(["127.0.0.1:7400"]))?;
/// let version = connection.put("colour", "green")?;
/// let found = connection.get("colour")?.expect("just written");
/// assert_eq!((&found.value[..], found.version), (&b"green"[..], version));
///
/// match connection.cas("colour", Expect::Version(version), "blue") {
///     Ok(CasOutcome::Written(version)) => println!("blue since {version}"),
///     Ok(CasOutcome::Mismatch { actual }) => println!("another client changed the key: {actual:?}"),
///     Err(Error::Unknown(ticket)) => println!("resolved: {:?}", connection.resolve(&ticket)?),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Pipelining
///
/// [`submit`](Self::submit) starts an operation without waiting for it, and [`completion`](Self::completion)
/// returns the next result. Concurrent operations may be applied in any order.
/// [`pipeline`](Self::pipeline) does both for a sequence.
///
/// # Background thread
///
/// Between calls, a background thread (the *keeper*) acknowledges incoming packets to avoid retransmissions, and
/// drives submitted operations. It sleeps when idle.
///
/// # Closing
///
/// Dropping a connection closes its sessions so that the nodes can free their cached replies. This takes at most
/// 200 ms. A session with a write of unknown outcome stays open until it expires, so that the ticket can be resolved.
///
/// # When to use it
///
/// A connection saves the two thread switches that each call of a `Client` costs. Pipelined operations also share datagrams.
pub struct Connection {
    shared: Arc<Shared>,
    keeper: Option<JoinHandle<()>>,
}

/// State shared by a connection and its background thread, the keeper.
struct Shared {
    driver: Mutex<Driver>,
    is_over: AtomicBool,
}

impl Connection {
    /// Connects to a cluster and waits until a node responds.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node responds in time, [`Error::Io`] if no name resolves or a socket cannot be
    /// opened, [`Error::Usage`] if no address was given.
    ///
    /// ```
    /// use std::time::Duration;
    /// use haystack_client::{Connection, Error, Options, Wait};
    ///
    /// // Nothing listens on the discard port.
    /// let options = Options::new(["127.0.0.1:9"]).timeout(Duration::from_millis(50));
    /// let error = Connection::connect(options).err();
    /// assert_eq!(error, Some(Error::Unreachable(Wait::Connection)));
    /// ```
    pub fn connect(options: Options) -> Result<Self, Error> {
        let mut connection = Self::open(options)?;
        connection.driver().connect()?;
        Ok(connection)
    }

    /// Starts connecting without blocking; the first call waits for the connection.
    ///
    /// # Errors
    /// [`Error::Io`] if no name resolves or a socket or thread cannot be created, [`Error::Usage`] if no address was
    /// given.
    pub fn open(options: Options) -> Result<Self, Error> {
        Self::with_id(NodeId, options)
    }

    /// Like [`Self::open`], for a client that restores a backup. The cluster serves this client's reads and writes only
    /// while the client owns the restore in progress.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_for_restore(options: Options) -> Result<Self, Error> {
        Self::with_id(NodeId::restorer, options)
    }

    fn with_id(id: fn([u8; 16]) -> NodeId, options: Options) -> Result<Self, Error> {
        let send_errors = options.send_errors.clone();
        let key_source = options.key_source.clone();
        let (timeout, config, names) = options.resolve()?;
        let most = config.limits.operations;
        Self::start(Driver::new(EventLoop::new(id, config, names, send_errors, key_source)?, timeout, most))
    }

    fn start(driver: Driver) -> Result<Self, Error> {
        let driver = Mutex::new(driver);
        let shared = Arc::new(Shared { driver, is_over: AtomicBool::new(false) });
        let kept = Arc::clone(&shared);
        let keeper = thread::Builder::new().name("haystack-keeper".into()).spawn(move || keep(&kept));
        let keeper = keeper.map_err(|error| Error::io("starting a thread", &error))?;
        Ok(Self { shared, keeper: Some(keeper) })
    }

    /// Returns the timeout of each call.
    pub fn timeout(&self) -> Duration {
        self.look().timeout
    }

    /// Sets the timeout of subsequent calls.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.driver().timeout = timeout;
    }

    /// Reads a key, linearizably.
    ///
    /// # Errors
    /// See [`Error`]; a read without an answer is [`Error::Timeout`].
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Error> {
        answer::read(self.driver().call(Operation::get(own(key)))?)
    }

    /// Reads a key from any replica. The result may be stale and reports its staleness.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn get_stale(&mut self, key: impl AsRef<[u8]>) -> Result<StaleRead, Error> {
        answer::stale(self.driver().call(Operation::Get { key: own(key), stale: true })?)
    }

    /// Sets a key and returns its new version.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Version, Error> {
        answer::written(self.driver().call(Operation::put(own(key), own(value)))?)
    }

    /// Deletes a key and returns its previous version, if any.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        answer::deleted(self.driver().call(Operation::delete(own(key)))?)
    }

    /// Compare-and-swap: sets a key if it matches the expectation, and otherwise returns its current value.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn cas(
        &mut self,
        key: impl AsRef<[u8]>,
        expect: Expect,
        value: impl AsRef<[u8]>,
    ) -> Result<CasOutcome, Error> {
        answer::compared(self.driver().call(Operation::cas(own(key), expect, own(value)))?)
    }

    /// Reads about `limit` bytes of a partition's pairs in key order, starting after `after`. Each page is one
    /// linearizable read. [`map`](Self::map) gives each partition's slots.
    ///
    /// # Errors
    /// [`Usage::NoPartition`](crate::Usage::NoPartition) if the partition has been split: get the map again and
    /// continue both halves from the same key. See also [`Error`].
    pub fn scan(&mut self, slots: SlotRange, after: Option<Bytes>, limit: u32) -> Result<Page, Error> {
        answer::page(self.driver().call(Operation::Scan { slots, after, limit })?)
    }

    /// Determines the outcome of a write that returned [`Error::Unknown`]. Safe to repeat, even on another connection.
    ///
    /// # Errors
    /// [`Error::Timeout`] if there is no response; the outcome then remains unknown. See also [`Error`].
    pub fn resolve(&mut self, ticket: &Ticket) -> Result<Resolved, Error> {
        answer::resolved(self.driver().call(Operation::Resolve(ticket.clone()))?)
    }

    /// Returns the cluster status as seen by any reachable node.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if none answers; see [`Error`].
    pub fn status(&mut self) -> Result<Status, Error> {
        self.status_of(AdminTarget::Any)
    }

    /// Returns the cluster status as seen by `target`.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it does not answer; see [`Error`].
    pub fn status_of(&mut self, target: AdminTarget) -> Result<Status, Error> {
        match self.admin(target, AdminRequest::Status)? {
            AdminReply::Status(status) => Ok(*status),
            AdminReply::Done(said) | AdminReply::Refused(said) => Err(answer::unexpected(said)),
            other => Err(answer::unexpected(format!("{other:?}"))),
        }
    }

    /// Returns the event log of `target`, oldest first, starting at event number `from`.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it does not answer; see [`Error`].
    pub fn events_of(&mut self, target: AdminTarget, from: u64) -> Result<Vec<EventRecord>, Error> {
        match self.admin(target, AdminRequest::Events { from })? {
            AdminReply::Events(events) => Ok(events),
            other => Err(answer::unexpected(format!("{other:?}"))),
        }
    }

    /// Sends an admin request to `target`.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the request could not be sent, [`Error::Timeout`] if it was sent but got no response.
    pub fn admin(&mut self, target: AdminTarget, request: AdminRequest) -> Result<AdminReply, Error> {
        self.driver().admin(target, Control::Admin(request))
    }

    /// Sends a maintenance request to `target`, once.
    ///
    /// # Errors
    /// As [`admin`](Self::admin).
    pub fn maintain(&mut self, target: AdminTarget, request: Maintenance) -> Result<AdminReply, Error> {
        self.driver().admin(target, Control::Maintain(request))
    }

    /// Changes a cluster setting for automatic splits. The request is sent to `target`, once.
    ///
    /// # Errors
    /// As [`admin`](Self::admin).
    pub fn set_splitting(&mut self, target: AdminTarget, setting: SplitSetting) -> Result<AdminReply, Error> {
        self.driver().admin(target, Control::SetMode(setting))
    }

    /// Changes the shared configuration, for `haystackctl`. The request is sent to `target`, once.
    ///
    /// # Errors
    /// As [`admin`](Self::admin). A node whose release has no shared configuration never responds.
    #[doc(hidden)]
    pub fn configure(&mut self, target: AdminTarget, change: Change) -> Result<AdminReply, Error> {
        self.driver().admin(target, change.into())
    }

    /// Returns a node's configuration or its refusal, for `haystackctl`.
    ///
    /// # Errors
    /// As [`configure`](Self::configure).
    #[doc(hidden)]
    pub fn read_config(&mut self, target: AdminTarget) -> Result<Result<Reading, AdminReply>, Error> {
        match self.driver().call(Request::Admin(target, Control::ReadConfig))? {
            Answer::Config(reading) => Ok(Ok(*reading)),
            other => answer::admin(other).map(Err),
        }
    }

    /// Returns the details of the latest status from `node`, if its release sends any, for `haystackctl`.
    #[doc(hidden)]
    pub fn details_of(&mut self, node: NodeId) -> Option<Details> {
        self.driver().io.client.details_of(node)
    }

    /// Returns the actions that `node` remembers, from number `from` on, for `haystackctl`. There are none without the right
    /// to administer.
    ///
    /// # Errors
    /// As [`admin`](Self::admin). A node that sends no [details](Self::details_of) never responds.
    #[doc(hidden)]
    pub fn read_actions(&mut self, node: NodeId, from: u64) -> Result<Vec<ActionRecord>, Error> {
        let answer =
            self.driver().call(Request::Admin(AdminTarget::Node(node), Control::ReadActions(from)))?;
        Ok(if let Answer::Actions(records) = answer { records } else { Vec::new() })
    }

    /// Has `node` record that this client deletes the keys with a prefix, for `haystackctl`.
    ///
    /// # Errors
    /// As [`read_actions`](Self::read_actions).
    #[doc(hidden)]
    pub fn deletes_prefix(&mut self, node: NodeId, prefix: Bytes) -> Result<AdminReply, Error> {
        self.driver().admin(AdminTarget::Node(node), Control::DeletesPrefix(prefix))
    }

    /// Makes a node load its quarantined replicas, which [`AdminRequest::Recover`] can then use for two minutes. The
    /// reply is [`AdminReply::Again`] until the node has loaded them, and afterwards a status that lists only those
    /// replicas.
    ///
    /// # Errors
    /// As [`admin`](Self::admin).
    pub fn read_quarantine(&mut self, target: AdminTarget) -> Result<AdminReply, Error> {
        self.driver().admin(target, Control::ReadQuarantine)
    }

    /// Returns the partition map, waiting for a node to send it if necessary.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node sends the map in time.
    pub fn map(&mut self) -> Result<PartitionMap, Error> {
        self.driver().map().cloned()
    }

    /// Executes an operation and waits for its result.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn call(&mut self, operation: Operation) -> Result<Answer, Error> {
        self.driver().call(operation)
    }

    /// Starts an operation and its timeout. Blocks only while the limit on operations in flight is reached.
    ///
    /// # Errors
    /// [`Error::Busy`] if too many results are waiting to be collected with [`completion`](Self::completion),
    /// [`Error::Usage`] if the operation is invalid.
    pub fn submit(&mut self, operation: Operation) -> Result<OpId, Error> {
        self.submit_request(operation.into())
    }

    /// Like [`submit`](Self::submit), but sends the first attempt to the node at position `via`, which forwards it if
    /// that node is not the leader. This is for testing a cluster.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub fn submit_via(&mut self, operation: Operation, via: u16) -> Result<OpId, Error> {
        self.driver().submit(operation.into(), via)
    }

    /// Waits up to `wait` for an operation started by [`submit`](Self::submit) to complete. Returns `None` if no
    /// operation is in flight or none completes in time.
    ///
    /// # Errors
    /// [`Error::Io`] if the socket fails.
    pub fn completion(&mut self, wait: Duration) -> Result<Option<Completion>, Error> {
        self.driver().completion(wait)
    }

    /// Like [`submit`](Self::submit), for an admin request. It completes with [`Answer::Admin`].
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub fn submit_admin(&mut self, target: AdminTarget, request: AdminRequest) -> Result<OpId, Error> {
        self.submit_request(Request::admin(target, request))
    }

    /// Like [`submit`](Self::submit), for any request.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    #[doc(hidden)]
    pub fn submit_request(&mut self, request: Request) -> Result<OpId, Error> {
        self.driver().submit(request, 0)
    }

    /// Executes operations concurrently, up to the configured limits, and returns their results in input order. They
    /// are sent in batches but applied independently and in *any* order.
    ///
    /// # Errors
    /// [`Error::Io`] if the socket fails. Each operation's own error is in its result.
    pub fn pipeline(
        &mut self,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Result<Vec<Result<Answer, Error>>, Error> {
        self.driver().pipeline(operations.into_iter())
    }

    /// Returns the number of submitted operations whose results have not been collected.
    pub fn outstanding(&self) -> usize {
        self.look().outstanding()
    }

    /// Returns the IDs and addresses of the connected nodes.
    pub fn connected(&self) -> Vec<(NodeId, SocketAddr)> {
        self.look().io.client.connected().collect()
    }

    /// Returns the resolved configured addresses, plus those targeted by admin requests.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.look().io.client.addresses().to_vec()
    }

    /// The clusters that this connection sees running under one name, if there are several.
    ///
    /// If the configured addresses lead to more than one, operations [fail](Error::is_cluster_conflict). If the second
    /// cluster only appeared later, at an address of the first, they continue on the first and only this method reports it.
    pub fn cluster_conflict(&self) -> Option<crate::ClusterConflict> {
        self.look().io.client.cluster_conflict()
    }

    /// Returns the client's counters.
    pub fn stats(&self) -> Stats {
        *self.look().io.client.stats()
    }

    /// Returns the transport's counters.
    pub fn link_stats(&self) -> LinkStats {
        self.look().io.client.link_stats().clone()
    }

    /// Locks the driver for a call, and wakes the keeper if it is in a long sleep.
    fn driver(&mut self) -> MutexGuard<'_, Driver> {
        let mut driver = self.shared.driver.lock().unwrap_or_else(PoisonError::into_inner);
        if driver.note_call()
            && let Some(keeper) = &self.keeper
        {
            keeper.thread().unpark();
        }
        driver
    }

    /// Locks the driver for a getter. This neither wakes the keeper nor makes it skip its next run.
    fn look(&self) -> MutexGuard<'_, Driver> {
        self.shared.driver.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Release);
        if let Some(keeper) = self.keeper.take() {
            keeper.thread().unpark();
            // Joining fails only after a panic, which has already been reported.
            drop(keeper.join());
        }
    }
}

/// The keeper thread: services the links periodically, unless a call holds the driver.
fn keep(shared: &Shared) {
    let mut pause = KEEPER_PAUSE;
    loop {
        thread::park_timeout(pause);
        if shared.is_over.load(Ordering::Acquire) {
            return;
        }
        pause = match shared.driver.try_lock() {
            Ok(mut driver) => driver.keep(),
            Err(TryLockError::WouldBlock) => KEEPER_PAUSE,
            Err(TryLockError::Poisoned(_)) => return,
        };
    }
}

pub(crate) fn own(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
