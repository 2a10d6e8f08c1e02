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
//!
//! # Terms
//!
//! docs/concepts/glossary.md has the terms that users meet. The messages and records also use these:
//!
//! | Term | Meaning |
//! |---|---|
//! | Accepted round | The ballot that a replica's log belongs to |
//! | Boot | One run of a durable node |
//! | Chain hash | A hash of all log entries below an index. Logs with equal hashes agree up to there |
//! | Fence | A log entry that settles a write's sequence number: it returns the write's reply, or ensures that the write never applies |
//! | Large commit | A commit that need not fit one log entry |
//! | Latch | A leader's grant of some keys to one client, from its read to its commit. It is not logged, and safety does not depend on it |
//! | Lock | A transaction's replicated hold on a key. Reads, writes and expiry of the key wait for it |
//! | Named lock | A key with a time to live that applications use for mutual exclusion |
//! | Participant | A partition of a transaction other than its primary |
//! | Primary partition | The partition that owns a transaction's highest slot, and decides the transaction |
//! | Promise | A replica's commitment to reject lower ballots |
//! | Read round | The exchange by which a majority confirms a leader for the reads that arrived before it |
//! | Round | One exchange of heartbeats in a group |
//! | Stop-sign | The last log entry of a view, which names the next view's replicas |
//! | Sync | The message that makes a follower's log equal to its new leader's |
//! | Tombstone | The record that a node must never vote in a view again |
//! | Watch history | The recent changes that a partition keeps for its watchers |

pub mod address;
pub mod database;
pub mod grant;
pub mod history;
pub mod ids;
pub mod internal;
pub mod layout;
pub mod level;
pub mod message;
pub mod named_lock;
pub mod slot;
pub mod sorted;
pub mod storage;
pub mod tally;
pub mod unacked;

pub use haystack_base::time::Instant;
pub use haystack_base::{cache, codec, queue, rng, rope, time};
pub use haystack_link as link;
pub use haystack_link::{arena, batch, datagram, frame, keys, seal};

/// The last arm of a match that lists every variant of a `#[non_exhaustive]` enum of this workspace.
///
/// Those enums are open for the sake of users' programs. The workspace's crates are built together, so this is reached
/// only if a variant was added and the match was forgotten.
#[track_caller]
pub const fn unlisted_variant() -> ! {
    panic!("a match lacks a variant of a non-exhaustive enum")
}

/// A deterministic proptest configuration that writes no regression files.
#[cfg(test)]
fn seeded(cases: u32) -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(0x6861_7973);
    let cases = haystack_kit::scaled(cases);
    proptest::test_runner::Config { cases, rng_seed, failure_persistence: None, ..Default::default() }
}
