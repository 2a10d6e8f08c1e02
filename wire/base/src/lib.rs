//! What both the links and the messages need: identities, time, randomness and the primitives of the wire encoding.
//!
//! # Contract
//!
//! [`time::Instant`] and [`rng::Rng`] replace the system's clock and randomness. The driver supplies the time and the
//! seed, so the simulator can replay a run byte for byte. [`codec`] encodes and decodes numbers and byte strings, and
//! [`ids`] names clusters, processes and connections. [`cache`] and [`queue`] reduce CPU cache misses, and [`rope`]
//! avoids copies of long values.
//!
//! # Invariants
//!
//! - Nothing here does I/O, reads a clock or draws global randomness.
//! - A [`codec::Reader`] never panics on its input, and never allocates more bytes than the input holds.
//! - Arithmetic on instants saturates, so a duration that a peer sends cannot cause an overflow.
//!
//! # Where to start
//!
//! `codec.rs`, whose two traits every message implements.

pub mod cache;
pub mod codec;
pub mod ids;
pub mod queue;
pub mod rng;
pub mod rope;
pub mod time;
