//! The errors of the handle.

use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::{Error, FEATURE_LEVEL_TOO_LOW, Ticket};
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::Failure;
use haystack_wire::message::rows::Type;
use thiserror::Error;

use crate::core::DOWNLOAD_LIMIT;
use crate::core::data::{Invalid, TaskError};

/// The reason a call of [`Client`](super::Client) failed.
///
/// Only [`Request`](Self::Request) can leave the outcome of a write unknown; see [`is_definite`](Self::is_definite).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The request was refused, timed out, or has an unknown outcome.
    #[error(transparent)]
    Request(#[from] Error),
    /// The operation needs a higher feature level than the cluster's.
    #[error("{FEATURE_LEVEL_TOO_LOW}")]
    FeatureLevel,
    /// A transaction or a time to live exceeds a limit.
    #[error(transparent)]
    Invalid(Invalid),
    /// An increment found a value that is not a number. Nothing was changed.
    #[error(
        "the value of `{}` is not a decimal 64-bit integer; the usual causes are a trailing newline, leading zeros \
         and a plus sign. Set it to a plain number such as 42, or delete the key",
        .key.escape_ascii()
    )]
    #[non_exhaustive]
    NotANumber {
        /// The counter's key.
        key: Bytes,
    },
    /// An increment would overflow. Nothing was changed.
    #[error(
        "the counter `{}` would leave the range from {} to {}: reset it, or use a smaller step",
        .key.escape_ascii(), i64::MIN, i64::MAX
    )]
    #[non_exhaustive]
    Overflow {
        /// The counter's key.
        key: Bytes,
    },
    /// The values that a transaction reads and writes are too large together. Nothing was changed.
    #[error(
        "the transaction reads more than {DOWNLOAD_LIMIT} bytes: split it, or compare versions instead of values"
    )]
    TooLarge,
    /// The call's timeout passed while it waited for earlier calls of this client. It was not sent.
    #[error(
        "request not sent: timed out behind other calls; at most {operations} operations or {bytes} bytes are in \
         flight. If the cluster is healthy, make fewer calls at once, or raise the timeout or the client's limits"
    )]
    #[non_exhaustive]
    Backlog {
        /// The limit on operations in flight.
        operations: usize,
        /// The limit on bytes of keys and values in flight.
        bytes: usize,
    },
    /// The cluster no longer has some changes that a watch has not seen.
    #[error("{}", TaskError::HistoryLost)]
    HistoryLost,
    /// A partition has as many watchers as it allows.
    #[error("{}", TaskError::TooManyWatchers)]
    TooManyWatchers,
    /// A resume token, or a running watch or listing, belongs to another cluster.
    #[error("{}", TaskError::OtherCluster)]
    OtherCluster,
    /// A resume token is from a watch of other keys.
    #[error("{}", TaskError::OtherPattern)]
    OtherPattern,
    /// A lock's key exists and has no time to live.
    #[error("{}", TaskError::NotALock)]
    NotALock,
    /// Renewals of a lock keep taking most of its time to live.
    #[error("{}", TaskError::TtlTooShort)]
    TtlTooShort,
    /// The lock is held, and [`LockOptions::no_wait`](super::LockOptions::no_wait) was set.
    #[error("the lock is held by `{}`", .owner.escape_ascii())]
    #[non_exhaustive]
    LockHeld {
        /// The value of the lock's key: the holder's label and a random suffix.
        owner: Bytes,
    },
    /// The lock was not acquired within [`LockOptions::wait`](super::LockOptions::wait).
    #[error("the lock was not acquired within {waited:?}")]
    #[non_exhaustive]
    LockTimeout {
        /// How long the call waited.
        waited: Duration,
    },
    /// The lock was lost before its release, so another client may have held it in the meantime.
    #[error(
        "the lock was lost: it was not renewed within its time to live, or another client changed its key. If the \
         cluster was only slow, use a longer time to live"
    )]
    LockLost,
    /// A listing with values reached a collection of the Redis port, which has no value to return.
    #[error(
        "the key `{}` holds a {}, which has no single value: list with `ListOptions::with_collections` or \
         `keys_only`, and read it through the Redis port",
        .key.escape_ascii(), .kind.name()
    )]
    #[non_exhaustive]
    Collection {
        /// The collection's key. All earlier keys have been returned.
        key: Bytes,
        /// The collection's type.
        kind: Type,
    },
}

impl ClientError {
    /// Returns the ticket to [`resolve`](super::Client::resolve), if the outcome of a write is unknown.
    pub const fn ticket(&self) -> Option<&Ticket> {
        match self {
            Self::Request(error) => error.ticket(),
            _ => None,
        }
    }

    /// Whether the failed request definitely changed nothing and never will.
    pub const fn is_definite(&self) -> bool {
        match self {
            Self::Request(error) => error.is_definite(),
            _ => true,
        }
    }

    /// Converts the error of a transaction or query. A leader refuses as `Malformed` what its feature level lacks.
    pub(super) fn of_data(error: Error) -> Self {
        match error {
            Error::Refused(Refusal::Malformed) => Self::FeatureLevel,
            other => Self::Request(other),
        }
    }

    pub(super) fn failed(failure: Failure) -> Self {
        match failure {
            Failure::NotANumber(key) => Self::NotANumber { key },
            Failure::Overflow(key) => Self::Overflow { key },
            Failure::TooLarge => Self::TooLarge,
            Failure::Empty => Self::unexpected(failure),
        }
    }

    pub(super) fn unexpected(answer: impl std::fmt::Debug) -> Self {
        Error::Protocol(format!("{answer:?}")).into()
    }
}

impl From<Invalid> for ClientError {
    fn from(invalid: Invalid) -> Self {
        match invalid {
            // Report an oversized key or value with the same variant that `get` and `put` use.
            Invalid::Usage(usage) => Self::Request(usage.into()),
            other => Self::Invalid(other),
        }
    }
}

impl From<TaskError> for ClientError {
    fn from(error: TaskError) -> Self {
        match error {
            TaskError::Request(error) => Self::of_data(error),
            TaskError::HistoryLost => Self::HistoryLost,
            TaskError::TooManyWatchers => Self::TooManyWatchers,
            TaskError::OtherCluster => Self::OtherCluster,
            TaskError::OtherPattern => Self::OtherPattern,
            TaskError::NotALock => Self::NotALock,
            TaskError::TtlTooShort => Self::TtlTooShort,
            other => Self::unexpected(other),
        }
    }
}
