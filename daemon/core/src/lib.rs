//! A whole node as a deterministic state machine (docs/internals/architecture.md).
//!
//! # Contract
//!
//! [`node::Node`] consumes datagrams, disk completions and the time, and produces datagrams, disk jobs and deadlines.
//! The daemon and the simulator drive it in the same way. It connects the links, [`membership`] and the [`directory`]
//! with one [`group`] per local replica. A group connects [`election`], [`broadcast`] and a state machine such as the
//! [`store`]. Those parts are crates of their own, which this one re-exports.
//!
//! # Invariants
//!
//! - Nothing here does I/O, reads a clock or draws global randomness. The same seed and inputs give the same outputs.
//! - A write is acknowledged only after a majority of its group holds it: on disk, if the replicas are durable.
//! - Only tests and the simulator enable the features `fault-injection` and `mutations`.
//!
//! # Where to start
//!
//! `node.rs` has the driver's contract and the components. Then read `group.rs`.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Cluster fence | The mark that stops the younger of two clusters with one name. Such a cluster is *fenced* |
//! | Disk job, disk lane | Blocking file work; the thread that runs it |
//! | Disk sync | Making written data durable |
//! | Key reservation | A request's place in a leader's queue for one key, as its holder or as a waiter |
//! | Overdraft | The memory beyond a node's limit that writes may use briefly while they replace data |
//! | Succession | A process's announcement that it replaces the earlier ones in its state directory |

pub mod config;
pub mod directory;
pub mod faults;
pub mod group;
pub mod node;
pub mod stats;
pub mod storage;

pub use haystack_broadcast::{digest, election, paxos as broadcast};
pub use haystack_instrument::mutation;
pub use haystack_membership as membership;
pub use haystack_store as store;
