//! Layer 4: client connections, with their buffers, users, transactions and pipelines.

mod connection;
mod dispatch;
pub(crate) mod gateway;
mod local;
mod pipeline;
mod scripts;
mod session;
pub(crate) mod shared;
pub(crate) mod stats;
pub(crate) mod topology;
pub(crate) mod users;
mod work;
