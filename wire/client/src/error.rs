//! Errors, classified by whether the operation may have been applied.

use std::fmt;
use std::io;

use bytes::Bytes;
use haystack_wire::ids::{ClusterId, GroupId, HistoryId, SessionId, Slot};
use haystack_wire::message::client::{COMMAND_LIMIT, Refusal};
use haystack_wire::message::data::TRANSACTION_BYTES_MAX;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use haystack_wire::unlisted_variant;
use thiserror::Error;

use crate::conflict::ClusterConflict;

/// The message for a request that the cluster refuses because its feature level is too low.
#[doc(hidden)]
pub const FEATURE_LEVEL_TOO_LOW: &str = "this operation needs a feature level that the cluster has not reached: upgrade all \
    daemons, then run `haystackctl upgrade finalize`";

/// Identifies a write of unknown outcome, for [`Operation::Resolve`](crate::Operation::Resolve) or `resolve`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The cluster that the write was sent to. Session IDs are unique only within a cluster.
    pub cluster: ClusterId,
    /// The session under which the write was sent.
    pub session: SessionId,
    /// The write's sequence number in the session.
    pub seq: u64,
    /// The key that the write targets.
    pub key: Bytes,
}

/// The reason an operation failed.
///
/// | variant | was the write applied? |
/// |---|---|
/// | `Refused`, `Unreachable`, `Usage`, `Invalid`, `Busy`, `NeverApplied`, `ClusterConflict` | no |
/// | `SessionExpired`, `HistoryForked` | only if `maybe_applied` |
/// | `Unknown` | possibly, now or later: resolve the [`Ticket`] to find out |
/// | `Unresolvable` | possibly, now or later |
/// | `Protocol`, `Io` in the middle of a call | possibly |
/// | `Timeout` | not a write: a read, a `Resolve`, or an admin request, which may have been applied |
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Error {
    /// Every attempt was refused before it reached the log. Contains the last reason.
    #[error("refused: {}", Reason(.0))]
    Refused(Refusal),
    /// At least one attempt got no response: the write may have been applied, or may still be applied.
    #[error("the outcome is unknown: the write may have been applied, or may still be applied (session {}.{}, number {})",
        .0.session.group, .0.session.index, .0.seq)]
    Unknown(Ticket),
    /// The `otherwise` operations of a large transaction got no response. They have no ticket, so read their keys.
    #[error(
        "the outcome is unknown: the transaction's conditions failed, and its `otherwise` operations may have been \
        applied, or may still be applied"
    )]
    Unresolvable,
    /// The write's session has expired, so the write cannot be applied later. Subsequent writes use a new session.
    #[error("the client session expired; the write was {}", perhaps(*.maybe_applied))]
    SessionExpired {
        /// Identifies the affected write.
        ticket: Ticket,
        /// Whether an unanswered attempt may have been applied before the session expired.
        maybe_applied: bool,
    },
    /// The partition started a new history in a recovery that may have lost data, or the cluster was replaced.
    #[error("the partition was recovered or recreated (history {history}); the write was {}", perhaps(*.maybe_applied))]
    HistoryForked {
        /// The current history.
        history: HistoryId,
        /// The write, if it was sent under a session.
        ticket: Option<Ticket>,
        /// Whether the write may have been applied in the old history.
        maybe_applied: bool,
    },
    /// A fence guarantees that the write was not applied and never will be.
    #[error("the write was cancelled by a resolve request and will never be applied")]
    NeverApplied,
    /// The operation timed out before it was sent, or no daemon's release works with this client.
    #[error("request not sent: {} {}", if .0.is_upgrade() { "it needs" } else { "timed out waiting for" }, .0)]
    Unreachable(Wait),
    /// A read, a `Resolve` or an admin request was sent but got no response. It wrote no key.
    #[error("no response: timed out waiting for {0}")]
    Timeout(Wait),
    /// The request is invalid.
    #[error(transparent)]
    Usage(#[from] Usage),
    /// The request is invalid for a reason that [`Usage`] does not cover, which the string describes.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The client's addresses lead to several clusters.
    #[error("cannot choose a cluster: {0}")]
    ClusterConflict(ClusterConflict),
    /// This client has too many operations in flight.
    #[error("too many operations are in flight")]
    Busy,
    /// A node sent an unexpected response, described by the string.
    #[error("unexpected response from a daemon: {0}")]
    Protocol(String),
    /// An operating system call failed.
    #[error("{doing}: {reason}")]
    Io {
        /// What the client was doing.
        doing: &'static str,
        /// The kind of the error.
        kind: io::ErrorKind,
        /// The error message.
        reason: String,
    },
}

impl Error {
    /// Returns the ticket to resolve, if the outcome of the write is unknown.
    pub const fn ticket(&self) -> Option<&Ticket> {
        match self {
            Self::Unknown(ticket) => Some(ticket),
            _ => None,
        }
    }

    /// Whether the operation was rejected because the client's addresses lead to several clusters. The message lists them.
    pub const fn is_cluster_conflict(&self) -> bool {
        matches!(self, Self::ClusterConflict(_))
    }

    /// Whether the operation definitely changed nothing and never will.
    pub const fn is_definite(&self) -> bool {
        match self {
            // An admin request that timed out may have been applied.
            Self::Unknown(_)
            | Self::Unresolvable
            | Self::Timeout(_)
            | Self::Protocol(_)
            | Self::Io { .. } => false,
            Self::SessionExpired { maybe_applied, .. } | Self::HistoryForked { maybe_applied, .. } => {
                !*maybe_applied
            }
            Self::Refused(_)
            | Self::NeverApplied
            | Self::Unreachable(_)
            | Self::Usage(_)
            | Self::Invalid(_)
            | Self::ClusterConflict(_)
            | Self::Busy => true,
        }
    }

    #[doc(hidden)]
    pub fn io(doing: &'static str, error: &io::Error) -> Self {
        Self::Io { doing, kind: error.kind(), reason: error.to_string() }
    }
}

impl From<ClusterConflict> for Error {
    fn from(conflict: ClusterConflict) -> Self {
        Self::ClusterConflict(conflict)
    }
}

/// An invalid request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Usage {
    /// The key is too long.
    #[error("the key has {bytes} bytes; the maximum is {limit}")]
    KeyTooLong {
        /// The actual length in bytes.
        bytes: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// The value, or the value that a CAS expects, is too long.
    #[error("the value has {bytes} bytes; the maximum is {limit}: compress it, or split it across keys")]
    ValueTooLong {
        /// The actual length in bytes.
        bytes: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// No address was given to connect to.
    #[error("no address to connect to was given")]
    NoAddress,
    /// No partition currently covers exactly these slots; see the [map](crate::Client::map).
    #[error("no partition covers exactly the slots {first} to {last}")]
    NoPartition {
        /// The first slot.
        first: Slot,
        /// The last slot, inclusive.
        last: Slot,
    },
}

/// What an operation was waiting for when it timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Wait {
    /// Nothing: the deadline had already passed.
    Nothing,
    /// A connection to any node. A daemon also stays silent if the client's key or cluster name is wrong.
    Connection,
    /// The partition map. The cluster may not be bootstrapped yet.
    Map,
    /// A client session of the group.
    Session(GroupId),
    /// Space in the session's window of in-flight operations.
    Window(GroupId),
    /// Space in a link's send window.
    Link,
    /// A response from the group's leader.
    Answer(GroupId),
    /// A response from a node.
    Daemon,
    /// An upgrade of the daemons, whose release is too old for this client.
    DaemonUpgrade,
    /// An upgrade of this client, whose release is too old for the daemons.
    ClientUpgrade,
}

impl Wait {
    const fn is_upgrade(self) -> bool {
        matches!(self, Self::DaemonUpgrade | Self::ClientUpgrade)
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing => f.write_str("the operation to start (the deadline had already passed)"),
            Self::Connection => f.write_str(
                "a daemon to answer (check the addresses, the cluster name and the key: daemons ignore a client whose \
                 key is missing, wrong, revoked or from before a rotation)",
            ),
            Self::Map => f.write_str("the partition map (is the cluster bootstrapped?)"),
            Self::Session(group) => write!(f, "a client session of partition {group}"),
            Self::Window(group) => write!(f, "earlier operations on partition {group}"),
            Self::Link => f.write_str("space in the send window"),
            Self::Answer(group) => write!(f, "partition {group} to answer"),
            Self::Daemon => f.write_str("the daemon to answer"),
            Self::DaemonUpgrade => {
                f.write_str("an upgrade of haystackd, whose release is too old for this client")
            }
            Self::ClientUpgrade => {
                f.write_str("an upgrade of this client, whose release is too old for the daemon")
            }
        }
    }
}

const fn perhaps(maybe_applied: bool) -> &'static str {
    if maybe_applied { "possibly applied" } else { "not applied" }
}

struct Reason<'a>(&'a Refusal);

impl fmt::Display for Reason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Refusal::NotLeader => f.write_str("the partition has no reachable leader; check that a majority of its replicas is up"),
            Refusal::WrongGroup { slot, epoch } => {
                write!(f, "slot {slot} moved to another partition in epoch {epoch}")
            }
            Refusal::Overloaded => f.write_str("the partition is overloaded, or a transaction has locked the key; try again later"),
            Refusal::Full => f.write_str(
                "the memory limit is reached or the disk is full on a node that holds this partition (`haystackctl \
                 status` shows which). For a disk, free up space on it or enlarge it. For memory, delete keys, add \
                 nodes, or raise `memory_limit`. Keys, values, sessions and cached replies count towards the memory limit",
            ),
            Refusal::TooLarge { limit } if (TRANSACTION_BYTES_MAX..=COMMAND_LIMIT).contains(&(*limit as usize)) => {
                write!(f, "the transaction reads or writes more than {limit} bytes: split it")
            }
            Refusal::TooLarge { limit } => write!(
                f,
                "the value exceeds the limit of {limit} bytes: shorten it, or raise `value_limit` in the daemons' \
                 configuration (to at most {LARGE_VALUE_LIMIT} bytes) and restart them"
            ),
            Refusal::OutOfWindow => f.write_str("the operation's sequence number is outside its session's window"),
            Refusal::NotReady => f.write_str("the cluster is not ready: the partition has no leader, as during an election or while a majority of its replicas is down, or a restore is unfinished; see `haystackctl status`"),
            Refusal::Forbidden => f.write_str("permission denied: the key file does not allow this operation"),
            Refusal::Denied(denial) => write!(f, "permission denied: {denial}"),
            Refusal::Collection => f.write_str(
                "the page holds a hash, list or other collection of the Redis port, which a scan cannot return: use \
                 `Client::list_with` and `ListOptions::with_collections`, or `haystackctl dump`",
            ),
            Refusal::RestoreEnded => f.write_str("the restore has ended, or another restore has taken over"),
            Refusal::Declined(reason) => write!(f, "the leader has declined the write ({reason:?})"),
            Refusal::HistoryForked { history } => write!(f, "the partition was recovered (history {history})"),
            Refusal::TooFewReplicas { answer, needed } => write!(
                f,
                "only {answer} replicas of the partition are reachable, but writes need {needed}: start the \
                 daemons that `haystackctl status` reports as down, or lower `min_replicas_for_writes` with \
                 `haystackctl config set`"
            ),
            Refusal::UnknownOption(tag) => write!(f, "the daemon does not know option {tag} of the request: upgrade it"),
            Refusal::Malformed => f.write_str("the daemon does not understand the request; it may run an older version"),
            _ => unlisted_variant(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haystack_wire::ids::LogIndex;

    fn ticket() -> Ticket {
        Ticket {
            cluster: ClusterId([7; 16]),
            session: SessionId { group: GroupId(2), index: LogIndex(9) },
            seq: 4,
            key: Bytes::from_static(b"k"),
        }
    }

    #[test]
    fn an_error_is_indefinite_only_if_the_write_may_have_been_applied() {
        assert!(!Error::Unknown(ticket()).is_definite());
        assert!(!Error::SessionExpired { ticket: ticket(), maybe_applied: true }.is_definite());
        assert!(Error::SessionExpired { ticket: ticket(), maybe_applied: false }.is_definite());
        assert!(!Error::Unresolvable.is_definite());
        assert!(Error::Refused(Refusal::Full).is_definite());
        assert!(crate::data::Invalid::TooManyKeys { count: 2, limit: 1 }.into_error().is_definite());
        assert!(Error::Unreachable(Wait::Connection).is_definite());
    }

    #[test]
    fn error_messages_name_the_remedy_and_the_cause_of_a_timeout() {
        assert_eq!(
            Error::Unknown(ticket()).to_string(),
            "the outcome is unknown: the write may have been applied, or may still be applied (session 2.9, number 4)"
        );
        let full = Error::Refused(Refusal::Full).to_string();
        assert!(full.contains("cached replies") && full.contains("delete keys"), "{full}");
        let silence = Error::Unreachable(Wait::Connection).to_string();
        assert!(silence.contains("whose key is missing, wrong"), "{silence}");
        assert!(Error::Unreachable(Wait::Map).to_string().contains("is the cluster bootstrapped?"));
        assert!(
            Error::from(Usage::KeyTooLong { bytes: 9, limit: 8 }).to_string().contains("the maximum is 8")
        );
    }
}
