//! The Redis protocol, and the meaning of each command (docs/internals/redis.md).
//!
//! # Contract
//!
//! [`protocol`] parses requests and encodes replies. [`table`] finds a request's command. A command on data becomes an
//! [`op::Op`], which runs on a [`buffer::WriteBuffer`]: a private copy of some keys and rows. The caller fills the
//! write buffer, and commits its changes. The gateway and the Lua interpreter both run commands in this way.
//!
//! # Invariants
//!
//! - Nothing here performs I/O or knows of connections. Time and randomness are inputs.
//! - A buffer records the data that a command has missed. The caller must read that data before it trusts the reply.
//!
//! # Where to start
//!
//! `families/hash.rs` shows how commands are defined, and `buffer/collection.rs` has the rules that they must follow.

pub mod access;
mod blind_write;
pub mod blocking;
pub mod buffer;
pub mod context;
pub mod copies;
mod digest;
mod encoding;
pub mod event_classes;
mod families;
pub mod family;
mod float;
pub mod functions;
pub mod glob;
mod lane;
pub mod limits;
pub mod locked;
pub mod native;
pub mod op;
pub mod protocol;
pub mod pubsub;
pub mod script;
pub mod stateless;
pub mod table;
pub mod unacked;
