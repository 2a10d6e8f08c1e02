//! Total order broadcast among the replicas of one group (docs/internals/consensus.md).
//!
//! # Contract
//!
//! [`paxos::Broadcast`] delivers the same log of entries to every replica, by Sequence Paxos. [`election::Election`]
//! decides when a replica should try to lead, and confirms leadership for reads. Both are sans-IO state machines.
//! Neither imports the other: the group in `haystack-core` passes ballots and progress between them.
//!
//! # Invariants
//!
//! - Of the decided logs of any two replicas, one is a prefix of the other. A decided entry never changes.
//! - This holds even if messages are lost, repeated, late or reordered, and if several replicas lead at once.
//! - A durable replica promises and acknowledges only what its disk holds.
//! - Nothing follows a stop-sign in its view. The next view continues the same log.
//!
//! # Where to start
//!
//! `paxos.rs` lists the numbered rules and where each is implemented. Then read `paxos/follower.rs`.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Quiescence | The reduced heartbeat rate of a healthy group |
//! | Total order broadcast | Delivery of the same commands in the same order to all replicas of a group, here by Sequence Paxos |

pub mod digest;
pub mod election;
mod observed;
pub mod paxos;
