//! The wire protocol of stormy-haystack: message encodings and perfect links over UDP.
//!
//! Nothing here does I/O, reads a clock or draws global randomness: time, seed and bytes are arguments.

pub mod address;
pub mod arena;
pub mod batch;
pub mod cache;
pub mod claims;
pub mod codec;
pub mod database;
pub mod datagram;
pub mod frame;
pub mod group_map;
pub mod history;
pub mod ids;
pub mod internal;
pub mod key_filter;
pub mod keys;
pub mod layout;
pub mod link;
pub mod message;
pub mod queue;
pub mod rng;
pub mod seal;
pub mod slot;
pub mod storage;
pub mod tally;
pub mod time;

pub use time::Instant;

/// A deterministic proptest configuration that writes no regression files.
#[cfg(test)]
fn seeded(cases: u32) -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(0x6861_7973);
    proptest::test_runner::Config { cases, rng_seed, failure_persistence: None, ..Default::default() }
}
