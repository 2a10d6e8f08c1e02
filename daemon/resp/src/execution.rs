//! Layer 3: runs commands against the cluster (docs/internals/redis.md#executing-commands).

pub(crate) mod audience;
pub(crate) mod backend;
pub(crate) mod census;
pub(crate) mod cursors;
mod evaluation;
pub(crate) mod executor;
mod inputs;
mod job;
pub(crate) mod keyspace;
mod large_edits;
mod lister;
pub(crate) mod lookups;
pub(crate) mod orphans;
mod predictions;
pub(crate) mod pubsub;
mod queues;
mod reads;
pub(crate) mod returns;
pub(crate) mod scan;
mod snapshot;
pub(crate) mod span;
pub(crate) mod topics;
pub(crate) mod unit;
pub(crate) mod waiters;
