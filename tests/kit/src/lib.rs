//! Building blocks for deterministic tests in virtual time. Use the highest layer that fits:
//!
//! | Layer | Provides | For tests that |
//! |---|---|---|
//! | [`Sim`] | event loop, timers, crashes, pauses | run one kind of state machine behind a [`Process`] adapter |
//! | [`Network`] | messages in flight, [`Faults`], cuts | must control the order of calls within a loop iteration |
//! | [`Queue`], [`Network::route`] | clock, arrival times | merge arrivals with their own events |
//!
//! [`Disk`] is a file system that simulates power failures, lack of space and silent corruption. [`redis`] is the
//! client of the Redis port's tests. [`scaled`] sets the size of tests that repeat a random experiment.
//!
//! A run depends only on the seed of its [`Dice`]. A time given as `u64` counts nanoseconds. The kit depends on no
//! other crate, so every crate's unit tests can use it.

mod dice;
mod disk;
mod faults;
mod network;
mod queue;
pub mod redis;
mod scale;
mod sim;

pub use dice::{Dice, Ppm};
pub use disk::{CopyOnWrite, Disk, Rot};
pub use faults::{Bursts, Damage, FaultCounts, Faults, LinkFault};
pub use network::{Arrival, Envelope, Network};
pub use queue::Queue;
pub use scale::scaled;
pub use sim::{Process, Sim};

const fn nanos(duration: std::time::Duration) -> u64 {
    duration.as_nanos() as u64
}
