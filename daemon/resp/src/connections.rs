//! The upper layer: client connections, grouped by subject (docs/internals/redis.md#connections).

mod admin;
mod alarms;
mod blocking;
mod changes;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod config;
mod connection;
mod dispatch;
pub(crate) mod failover;
mod functions;
pub(crate) mod gateway;
pub(crate) mod idle;
pub(crate) mod login;
mod memory;
mod monitor;
mod pipeline;
pub(crate) mod pool;
mod pubsub;
mod resends;
mod scripts;
mod session;
mod shared;
pub(crate) mod statistics;
mod tracking;
mod work;
