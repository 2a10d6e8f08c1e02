//! The core of haystackd: a whole node as a deterministic state machine. No I/O, no clock.
//!
//! [`node::Node`] is the entry point, and wires the other modules together.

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
