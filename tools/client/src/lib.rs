//! Client library for stormy-haystack, a partitioned, replicated, linearizable key-value store.
//!
//! It has two layers:
//! - [`Connection`] is for applications: blocking calls with timeouts, and pipelining, over a UDP socket.
//! - [`core::Client`] is the underlying sans-IO state machine, for custom drivers and simulations.
//!
//! # Guarantees
//!
//! An acknowledged write is applied exactly once, regardless of retries and leader changes. If the outcome is unknown,
//! the call returns [`Error::Unknown`], and [`Connection::resolve`] can determine it. A failure is reported as definite
//! only if nothing can have been applied; see the table in [`Error`].
//!
//! ```no_run
//! // Needs a running cluster, for instance `haystackd dev`.
//! # fn main() -> Result<(), haystack_client::Error> {
//! use haystack_client::{Connection, Operation, Options};
//!
//! let mut connection = Connection::connect(Options::new(["127.0.0.1:7400"]))?;
//! let lines = (0..10_000).map(|n| Operation::put(format!("line-{n}"), n.to_string()));
//! for outcome in connection.pipeline(lines)? {
//!     outcome?;
//! }
//! # Ok(())
//! # }
//! ```

mod blocking;
mod conflict;
pub mod core;
mod error;

pub use blocking::{
    CasOutcome, Connection, DEFAULT_PORT, Deleted, Options, Page, Resolved, SendErrors, StaleRead,
};
pub use conflict::ClusterConflict;
pub use core::{AdminTarget, Answer, Completion, Limits, OpId, Operation, Timeouts};
pub use error::{Error, Ticket, Usage, Wait};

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
