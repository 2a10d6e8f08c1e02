//! What each workload records in the ledger, and the checks of those records. The workloads have the same module names.

pub(super) mod caches;
pub(super) mod changes;
pub(super) mod dependencies;
pub(super) mod flushes;
pub(super) mod functions;
pub(super) mod groups;
pub(super) mod listings;
pub(super) mod messages;
pub(super) mod models;
pub(super) mod plain;
pub(super) mod queues;
mod strings;
pub(super) mod wakeups;
