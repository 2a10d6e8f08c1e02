//! Runs the Lua scripts of the Redis port (docs/internals/redis.md#scripts).
//!
//! Lua cannot be interrupted within a pattern match, and some patterns overflow its stack. The daemon therefore runs
//! the [`Interpreter`] in child processes, sandboxed by [`serve`]. Killing such a process aborts its script without
//! changing any data.

mod bit;
mod interpreter;
mod json;
mod library;
mod memory;
mod msgpack;
mod structs;
mod values;
mod worker;

pub use interpreter::Interpreter;
pub use worker::{Report, decode_report, encode_batch, encode_supply, explain_exit, serve};
