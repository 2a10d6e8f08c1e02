//! The Redis port without I/O (docs/internals/redis.md).
//!
//! # Contract
//!
//! A [`Gateway`] turns the bytes of Redis connections into requests of the native client, and their outcomes into
//! replies. The daemon and the simulator drive it. Scripts run elsewhere: see [`script`].
//!
//! # Invariants
//!
//! - Commands are evaluated here, on a private copy of their keys. Replicas know only native transactions.
//! - A write that was computed from a read commits only if the data that it read is unchanged.
//! - `connections` builds on `execution`, and both on [`haystack_commands`]. No import goes the other way.
//!
//! # Where to start
//!
//! `connections/gateway.rs` is the interface to the driver. `execution/optimistic.rs` shows how commands run.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Consumer group | Redis's group of readers of a stream |
//! | Delivery lease | The version of a gateway's list of unacknowledged deliveries, which it keeps changing to show that it runs |
//! | Early unit | A unit that starts before the previous one of its connection has its reply |
//! | Executor | The part of a gateway that runs units |
//! | Gateway | The state machine that turns Redis commands into requests of the native client. Each Redis thread has one |
//! | Job | An application's task in a queue |
//! | Lane | Where a unit runs: in the *ordinary lane* of the gateways with connections, or in the *bulk lane*, a further gateway for large units |
//! | Optimistic transaction | The execution of a batch of units: read, evaluate, then commit or validate. Names say `Txn` |
//! | Unacknowledged delivery | The stored copy of a popped element, which returns to its queue unless the client consumes it. Names say `unacked` |
//! | Unit | Commands of one connection that take effect together: one command, a transaction, a script or a part of a pipeline |
//! | Write buffer | An optimistic transaction's private copy of some keys and rows, on which it evaluates commands (`daemon/commands`) |

mod cache;
mod connections;
mod execution;
mod id_map;

pub use haystack_commands::protocol::{
    Limit, LimitError, Parsed, Parser, Protocol, ProtocolError, Reply, StreamEntry,
};
pub use haystack_commands::table::command_names;
pub use haystack_commands::{functions, limits, script};

pub use connections::clients::{Acknowledgement, Confirmation, Interrupt, User, Users};
pub use connections::cluster::Peer;
pub use connections::config::{Bottleneck, Config, ConnectionLimit, Port};
pub use connections::failover::{Daemons, Endpoint, is_primary_name};
pub use connections::gateway::{Gateway, Handover, PendingFindings};
pub use connections::idle::{IdleSetting, IdleSettings};
pub use connections::login::{Attempt, Verdict};
pub use connections::pool::{Allowances, LoadMeter, Loan, NodeStats, Pool};
pub use connections::statistics::{Latencies, Latency, Refused, Stats};
pub use execution::backend::ConnectionId;
pub use execution::contact::Service;
pub use execution::obstacles::Obstacles;
pub use id_map::IdMap;
