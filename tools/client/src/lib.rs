//! Client library for stormy-haystack, a partitioned, replicated, linearizable key-value store.
//!
//! - [`Client`] is the handle for applications. It is async, can be cloned and shared, and has all operations:
//!   expiry, counters, transactions, listings, watches and locks. [`BlockingClient`] is its blocking form.
//! - [`Connection`] runs single-key operations and pipelines on the calling thread.
//! - [`core::Client`] is the underlying sans-IO state machine, for custom drivers and simulations.
//!
//! # Contract
//!
//! An acknowledged write is applied exactly once, regardless of retries and leader changes. If the outcome is unknown,
//! the error has a [`Ticket`], with which [`Client::resolve`] or [`Connection::resolve`] can determine it. A failure is
//! reported as definite only if nothing can have been applied; see the table in [`Error`].
//!
//! ```no_run
//! // Needs a running cluster, for instance `haystackd dev`.
//! # async fn run() -> Result<(), haystack_client::ClientError> {
//! use haystack_client::{Client, LockOptions, Op, Options, Txn};
//!
//! let client = Client::connect(Options::new(["127.0.0.1:7400"])).await?;
//! let lock = client.lock("locks/report", LockOptions::new()).await?;
//! let outcome = client.txn(Txn::new().when(lock.fence()).then(Op::put("report", "done"))).await?;
//! println!("written while holding the lock: {}", outcome.succeeded);
//! lock.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Invariants
//!
//! - The drivers add sockets, a clock, name resolution and threads. Routing, retries and sessions are decided by the sans-IO
//!   client, from the crate `haystack-client-core`.
//! - Every released item keeps its path in this crate, wherever it is defined.
//!
//! # Where to start
//!
//! To use the crate, read [`Client`]. To change it, read `event_loop.rs`, which both drivers run, and then `handle.rs` or
//! `blocking.rs`.

mod blocking;
pub mod core;
mod event_loop;
mod handle;
mod options;
mod platform;
mod send_errors;

pub use blocking::{CasOutcome, Connection, Deleted, Page, Resolved, StaleRead};
pub use core::{AdminTarget, Answer, Completion, Limits, OpId, Operation, Timeouts};
pub use handle::{
    BlockingClient, BlockingList, BlockingLockGuard, BlockingWatch, Client, ClientError, Condition, Entry,
    Event, EventKind, Invalid, InvalidToken, List, ListOptions, LockGuard, LockOptions, Op, OpResult, Record,
    Resolution, ResumeToken, Ttl, Txn, TxnOutcome, Watch, WatchOptions,
};
pub use options::Options;
pub use send_errors::SendErrors;

#[doc(inline)]
pub use haystack_client_core::{ClusterConflict, Error, Ticket, Usage, Wait};
pub use haystack_wire::address::DEFAULT_PORT;
pub use haystack_wire::ids::{
    ClusterId, DEFAULT_CLUSTER_NAME, GroupId, LogIndex, NodeId, SessionId, Version,
};
pub use haystack_wire::keys::{KeyError, KeyRing};
pub use haystack_wire::message::admin::{
    AdminReply, AdminRequest, GroupStatus, NodeStatus, SlotRange, Status,
};
pub use haystack_wire::message::client::{Effect, Expect, Pair, Refusal, Versioned, Write};
pub use haystack_wire::message::directory::PartitionMap;
pub use haystack_wire::message::maintenance::Maintenance;
pub use haystack_wire::message::rows::Type as CollectionType;
pub use haystack_wire::message::splitting::SplitSetting;
