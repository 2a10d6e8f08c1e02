//! Layer 3: runs commands against the cluster (docs/internals/redis.md#executing-commands).

pub(crate) mod audience;
pub(crate) mod backend;
pub(crate) mod census;
pub(crate) mod cursors;
mod evaluation;
pub(crate) mod executor;
pub(crate) mod health;
mod inputs;
mod job;
pub(crate) mod keyspace;
mod large_edits;
mod lister;
pub(crate) mod lookups;
pub(crate) mod orphans;
pub(crate) mod parcel;
mod parking;
pub(crate) mod pubsub;
mod queues;
mod reads;
pub(crate) mod returns;
mod routes;
pub(crate) mod scan;
mod snapshot;
pub(crate) mod span;
pub(crate) mod topics;
pub(crate) mod unit;
pub(crate) mod waiters;
