//! The memory of one daemon: its ceiling, and the budget on which everything that can grow draws
//! (docs/internals/partitions.md#memory).
//!
//! # Contract
//!
//! Whatever can grow holds a [`Share`] of the daemon's [`Budget`], and enlarges it before it allocates. Dropping the share
//! frees it. The driver reports the measured memory, so that bytes which no share covers reduce the budget as well.
//!
//! # Invariants
//!
//! - [`Share::try_set`] never takes the total beyond the ceiling less a margin, except within a guarantee.
//! - Replication and small commands each have a guaranteed part, which no other use can take.
//! - The budget never waits, and reads no clock. What to do without memory is the holder's decision.
//!
//! # Where to start
//!
//! `budget.rs`.

mod budget;

pub use budget::{Budget, Measurement, Share, Use};
