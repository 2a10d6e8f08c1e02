//! Runs the Lua scripts and functions of the Redis port (docs/internals/redis.md#scripts).
//!
//! # Contract
//!
//! An [`Interpreter`] evaluates a script on a private copy of its keys. Lua cannot be interrupted within a pattern
//! match, and its C code may have further faults than those that `build/fixes.rs` repairs. The daemon therefore runs the
//! interpreter in child processes, sandboxed by [`serve`].
//!
//! # Invariants
//!
//! - A script only proposes writes, which the gateway commits. Killing its process aborts it without changing any data.
//! - All scripts of a process share a Lua state, so the libraries are read-only and bytecode is refused.
//!
//! # Where to start
//!
//! `interpreter.rs`, then `worker.rs` for the process and its sandbox.

mod bit;
mod frames;
mod functions;
mod interpreter;
mod json;
mod library;
mod memory;
mod msgpack;
mod structs;
#[cfg(test)]
mod tests;
mod values;
mod worker;

// A dependency only for its feature `external`.
use mlua_sys as _;

pub use frames::{Report, decode_report, encode_batch, encode_supply, frame_len};
pub use interpreter::Interpreter;
pub use worker::{explain_exit, serve};
