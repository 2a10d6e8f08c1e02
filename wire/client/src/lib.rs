//! The sans-IO client, which the Redis gateway, the status page and the drivers of `haystack-client` share.
//!
//! # Contract
//!
//! [`Client`] consumes datagrams and the time, and produces datagrams, timer deadlines and one completion for each
//! operation. It finds the leaders and retries, and a write is applied at most once. An [`Error`] is definite only if
//! nothing can have been applied. The same inputs and seed give the same outputs.
//!
//! # Invariants
//!
//! - A write keeps its session and sequence number for as long as any of its attempts may be appended.
//! - A sequence number is acknowledged only when neither a `Resolve` nor a participant can still need its reply.
//! - A sequence number is used only in the cluster and the history in which it was given out.
//! - A transaction's keys are unlocked without a decision only if it can never apply.
//!
//! # Where to start
//!
//! Read `client.rs` for the interface, and `client/sending.rs` for the life of an operation. [`Client`] only wires
//! components together. Each owns its state, and answers with a `Step` (`step.rs`):
//!
//! | Modules | State |
//! |---|---|
//! | `ledger`, `ops` | The limits and the results; the pending operations and their timers |
//! | `servers`, `selection`, `routing` | The links and the map; the choice of a cluster; the choice of a daemon |
//! | `groups`, `window` | The leaders, the sessions and their sequence numbers |
//! | `retry`, `refusals`, `answers` | What follows a timeout, a refusal or an answer |
//! | `coordinator`, `transactions`, `prepare`, `finish` | Transactions; `coordinator.rs` opens with their rules |
//! | `large`, `oversized`, `download` | Writes and answers that exceed one log entry |
//! | [`data`] | The requests, and the tasks that run on top of a client |
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Lock lease | The client's state for acquiring and renewing a named lock: `Lease` in its API |
//! | Transaction coordinator | The client that runs a transaction across partitions |

mod answers;
mod calls;
mod client;
mod completion;
mod config;
mod conflict;
mod coordinator;
pub mod data;
mod download;
mod error;
mod finish;
mod forward;
mod groups;
mod key;
mod large;
mod ledger;
mod operation;
mod ops;
mod oversized;
mod participants;
mod prepare;
mod probes;
mod refusals;
mod retry;
mod routing;
mod selection;
mod servers;
mod stats;
mod step;
mod transactions;
mod voters;
mod wheel;
mod window;
mod work;

#[cfg(test)]
mod tests;

pub use client::Client;
pub use completion::{Answer, Completion, OpId};
pub use config::{Config, Limits, OPERATIONS_LIMIT, Timeouts};
pub use conflict::ClusterConflict;
pub use data::AdminTarget;
pub use error::{Error, FEATURE_LEVEL_TOO_LOW, Ticket, Usage, Wait};
pub use haystack_wire::message::download::DOWNLOAD_LIMIT;
pub use operation::Operation;
#[doc(hidden)]
pub use oversized::check_large;
pub use stats::{AnswerTime, Stats};
