//! The messages of stormy-haystack, and the formats of its rows and files.
//!
//! # Contract
//!
//! [`message`] defines what daemons and clients send to each other, [`layout`] how the Redis types are stored as rows,
//! and [`storage`] what a durable node writes to disk. The crate also re-exports the perfect links that carry the
//! messages ([`link`]) and the modules of [`haystack_base`], so other crates need only this one.
//!
//! # Invariants
//!
//! - Nothing here does I/O, reads a clock or draws global randomness: time, seed and bytes are arguments.
//! - Released encodings never change, and golden tests fix their bytes. Tags are only ever appended.
//! - Message tags start at 1, because 0 marks a [`batch`].
//! - Message decoders take untrusted input. They never panic, and allocate at most a constant multiple of its length.
//!
//! # Where to start
//!
//! `message.rs` lists the messages by sender and receiver. `message/format.rs` has the macros that derive a type's size,
//! encoder and decoder from one declaration.

pub mod address;
pub mod claims;
pub mod database;
pub mod group_map;
pub mod history;
pub mod ids;
pub mod internal;
pub mod key_filter;
pub mod layout;
pub mod message;
pub mod slot;
pub mod storage;
pub mod tally;

pub use haystack_base::time::Instant;
pub use haystack_base::{cache, codec, queue, rng, rope, time};
pub use haystack_link as link;
pub use haystack_link::{arena, batch, datagram, frame, keys, seal};

/// A deterministic proptest configuration that writes no regression files.
#[cfg(test)]
fn seeded(cases: u32) -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(0x6861_7973);
    proptest::test_runner::Config { cases, rng_seed, failure_persistence: None, ..Default::default() }
}
