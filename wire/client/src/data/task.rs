//! What listers, watchers and leases have in common.

use std::time::Duration;

use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Test, Transaction, WATCHERS_MAX};
use thiserror::Error;

use crate::error::{Error, Usage};

/// The pause after a transient error. The client has already retried until the request's deadline, or was busy.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Names a request within its task.
pub type Tag = u64;

/// Why a task cannot continue.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum TaskError {
    /// A request failed.
    #[error(transparent)]
    Request(#[from] Error),
    /// The cluster no longer has some changes that the watcher has not seen.
    #[error(
        "the watch has missed changes, because it fell too far behind or its partition was recovered: start a new \
         watch from the current state, without a resume token"
    )]
    HistoryLost,
    /// A partition has as many watchers as it allows.
    #[error(
        "a partition has reached its limit of {WATCHERS_MAX} watchers or 1 MiB of watched keys: use fewer watches, \
         for example one on a common prefix"
    )]
    TooManyWatchers,
    /// The task, or its resume token, began in another cluster.
    #[error(
        "the position belongs to another cluster: check the addresses, or start again without a resume token"
    )]
    OtherCluster,
    /// The resume token is from a watch of other keys.
    #[error(
        "the resume token belongs to a watch of another key or prefix: watch the same one, or omit the token"
    )]
    OtherPattern,
    /// The lock's key exists and has no time to live.
    #[error(
        "the lock's key exists and never expires, so it is not a lock: choose another name, or delete the key"
    )]
    NotALock,
    /// Renewals of the lock keep taking most of its time to live.
    #[error("the cluster answers too slowly to renew the lock in time: use a longer time to live")]
    TtlTooShort,
}

impl TaskError {
    pub(super) fn unexpected_answer() -> Self {
        mismatch().into()
    }
}

pub(super) fn mismatch() -> Error {
    Error::Protocol("the answer does not match the request".into())
}

/// Whether a request may have been refused because it needs a higher feature level than the cluster has.
pub(super) const fn is_unsupported(error: &Error) -> bool {
    matches!(error, Error::Refused(Refusal::Malformed))
}

/// A transaction for a cluster that is being upgraded, and has no leases yet.
pub(super) fn without_lease(mut transaction: Transaction) -> Transaction {
    transaction.conditions.retain(|condition| !matches!(condition.test, Test::Lease | Test::Lock { .. }));
    transaction
}

/// Whether the same request may succeed later.
pub(super) const fn is_transient(error: &Error) -> bool {
    if let Error::Refused(refusal) = error {
        return !refusal.is_final();
    }
    !matches!(
        error,
        Error::Usage(Usage::KeyTooLong { .. } | Usage::ValueTooLong { .. } | Usage::NoAddress)
            | Error::Invalid(_)
            | Error::ClusterConflict(_)
            | Error::Unresolvable
            | Error::Protocol(_)
            | Error::Io { .. }
    )
}

pub(super) fn contains(slots: SlotRange, slot: Slot) -> bool {
    (slots.first..=slots.last).contains(&slot)
}
