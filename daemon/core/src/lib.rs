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
