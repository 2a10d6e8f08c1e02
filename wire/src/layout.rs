//! How the Redis types are stored as [rows](crate::message::rows). The formats are permanent
//! (docs/internals/collections.md#layout).
//!
//! A native client can write arbitrary rows, so decoding never fails or panics: missing bytes read as empty or zero.

pub mod hash;
pub mod list;
pub mod names;
pub mod part;
pub mod sorted_set;
pub mod stream;
