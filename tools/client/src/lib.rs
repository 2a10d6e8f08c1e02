//! Client library for stormy-haystack, a partitioned, replicated, linearizable key-value store.
//!
//! - [`Client`] is the handle for applications. It is async, can be cloned and shared, and has all operations:
//!   expiry, counters, transactions, listings, watches and locks. [`BlockingClient`] is its blocking form.
//! - [`Connection`] runs single-key operations and pipelines on the calling thread.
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
//!
//! # Using the crate
//!
//! The crate is not on crates.io, so depend on a checkout:
//!
//! ```toml
//! [dependencies]
//! haystack-client = { path = "../stormy-haystack/tools/client" }
//! ```
//!
//! One reachable address is enough to connect. For a cluster with a key, pass the key file to [`Options::key_file`], which
//! also follows a rotation. Every interface follows leader changes and retries until its timeout, which is
//! 5 s by default. docs/concepts/consistency.md states the guarantees, and docs/reference/limits.md the limits.
//!
//! Calling a write again is a new write, so repeat one only if its error `is_definite`. `Connection` returns `Error`. The
//! other clients wrap it in `ClientError::Request`, the only variant after which a write's outcome can be unknown.
//!
//! `tools/client/examples` has the programs `leader_election`, `config_watcher`, `transfer` and `tour`. With `tools/dev`
//! running, start one like this:
//!
//! ```text
//! cargo run -p haystack-client --example transfer -- 127.0.0.1:7400
//! ```
//!
//! # Long values and large transactions
//!
//! A value above 1.5 MiB, or a transaction that exceeds one log entry (see `Txn`), is still written atomically. The timeout
//! then limits each period without progress instead of the whole call. A large transaction reads its keys and then commits
//! if none has changed, so it differs in these ways:
//!
//! - It needs the rights to read and to write. So does any write of a long value other than a plain `put`.
//! - If other writers keep changing its keys until the timeout, it is refused as `Overloaded`.
//! - `TxnOutcome::at` is the new value's version only if the transaction writes exactly one key.
//! - `resolve` reports it without results. An unknown outcome of its `otherwise` operations is `Error::Unresolvable`,
//!   which has no ticket.
//!
//! # Collections of the Redis port
//!
//! `get` and watches show a hash, list or other collection as an empty value, and `scan` is refused as `Collection` if its
//! page holds one. A listing with values ends with `ClientError::Collection`, unless you set
//! `ListOptions::with_collections`.
//!
//! # Compatibility
//!
//! A program that compiles against one release also compiles against the next, unless docs/changelog.md names a break. That
//! covers the types of `haystack-wire` that this crate's signatures and fields lead to, but not items that the documentation
//! hides. The protocol's enums are `#[non_exhaustive]`, so ask an error whether it `is_definite` instead of listing variants.
//!
//! Outside Linux, the library uses a portable socket and clock, which the feature `portable` also selects on Linux. They are
//! tested only on Linux. The system may then fragment datagrams. The clock may also stop during suspend, so that
//! `LockGuard::is_held` stays true until the next renewal after waking. `LockGuard::fence` is not affected.

mod blocking;
#[doc(hidden)]
pub mod core;
mod event_loop;
mod handle;
mod key_file;
mod options;
mod platform;
mod send_errors;

pub use blocking::{CasOutcome, Connection, Deleted, Page, Resolved, StaleRead};
#[doc(hidden)]
pub use event_loop::keys::KeySource;
#[doc(hidden)]
pub use handle::Registered;
pub use handle::{
    BlockingClient, BlockingInitialWatch, BlockingList, BlockingLockGuard, BlockingWatch, Client,
    ClientError, Condition, Entry, Event, EventKind, InitialWatch, Invalid, InvalidToken, List, ListOptions,
    LockGuard, LockOptions, Op, OpResult, Record, Resolution, ResumeToken, Ttl, Txn, TxnOutcome, Update,
    Watch, WatchOptions,
};
pub use options::Options;
pub use send_errors::SendErrors;

#[doc(inline)]
pub use haystack_client_core::{
    AdminTarget, Answer, ClusterConflict, Completion, Error, Limits, OpId, Operation, Stats, Ticket,
    Timeouts, Usage, Wait,
};
pub use haystack_wire::address::DEFAULT_PORT;
pub use haystack_wire::grant::Denial;
pub use haystack_wire::ids::{
    ClusterId, DEFAULT_CLUSTER_NAME, GroupId, InvalidVersion, LogIndex, NodeId, SessionId, Version,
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
