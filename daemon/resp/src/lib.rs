//! The Redis port without I/O (docs/internals/redis.md).
//!
//! A [`Gateway`] turns the bytes of Redis connections into requests of the native client, and their outcomes into replies.
//! The daemon and the simulator drive it. Scripts run elsewhere: see [`script`].

mod backend;
mod cache;
mod command;
mod executor;
mod float;
mod gateway;
mod glob;
pub mod limits;
mod op;
mod parser;
mod reply;
mod scan;
pub mod script;
mod topology;
mod users;
mod view;
mod words;

pub use command::command_names;
pub use gateway::{Config, ConnectionId, Gateway, Port, Stats};
pub use parser::{Parsed, Parser, ProtocolError};
pub use reply::{Protocol, Reply};
pub use topology::Peer;
pub use users::{User, Users, parse_rights};
