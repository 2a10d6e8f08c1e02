//! The wire protocol of stormy-haystack: message encodings and perfect links over UDP.
//!
//! Nothing here does I/O, reads a clock or draws global randomness: time, seed and bytes are arguments.

pub mod address;
pub mod arena;
pub mod batch;
pub mod cache;
pub mod codec;
pub mod datagram;
pub mod frame;
pub mod group_map;
pub mod history;
pub mod ids;
pub mod keys;
pub mod link;
pub mod message;
pub mod queue;
pub mod rng;
pub mod seal;
pub mod slot;
pub mod storage;
pub mod time;

pub use time::Instant;
