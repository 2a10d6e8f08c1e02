//! Layer 4: client connections, with their buffers, users, transactions and pipelines.

mod arrival;
mod awaited;
mod client_command;
pub(crate) mod clients;
mod command_stats;
mod connection;
mod discovery;
mod dispatch;
mod failures;
pub(crate) mod gateway;
mod info;
mod level;
mod library;
mod loads;
mod local;
mod pipeline;
pub(crate) mod pool;
mod redirects;
mod scripts;
mod session;
mod settings;
pub(crate) mod shared;
pub(crate) mod stats;
pub(crate) mod topology;
pub(crate) mod users;
mod work;
