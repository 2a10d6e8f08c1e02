//! Operations and their results.

use std::net::SocketAddr;

use bytes::Bytes;
use haystack_wire::ids::{GroupId, LogIndex, NodeId, SessionId, Version, ViewId};
use haystack_wire::message::admin::{AdminReply, SlotRange};
use haystack_wire::message::client::{Effect, Expect, Pair, VALUE_LIMIT, Versioned, Write};
use haystack_wire::message::inspection::Findings;
use haystack_wire::unlisted_variant;

use crate::config::Limits;
use crate::error::{Error, Ticket, Usage};

/// Bytes of a message that are reserved for everything but keys and values.
const MESSAGE_ROOM: usize = 256;

/// Identifies an operation within its client. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub(crate) u64);

/// A read or write that a client can submit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
        /// Whether any replica may answer from its local state, which may be out of date.
        stale: bool,
    },
    /// Writes a key at most once, however often the request is retried.
    Write(Write),
    /// Reads a page of a partition's keys in order. If the partition has split, this fails with
    /// [`Usage::NoPartition`]: continue both halves from the same key.
    Scan {
        /// The partition's slots, from the map.
        slots: SlotRange,
        /// Return only keys after this one; `None` starts at the first key.
        after: Option<Bytes>,
        /// The approximate page size in bytes of keys and values. A page has at least one pair if any remain.
        limit: u32,
    },
    /// Determines the outcome of a write that ended as unknown. If the write was applied, the answer is its original
    /// result. Otherwise the write is fenced, so that it can never be applied.
    ///
    /// A transaction is reported as [`Effect::Written`] if its conditions held and it did not fail, and otherwise as an
    /// empty [`Effect::Mismatch`]. Use [`data::Request::Resolve`](super::data::Request::Resolve) to get its full
    /// results.
    Resolve(Ticket),
}

impl Operation {
    /// Reads `key`, linearizably.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Get { key: key.into(), stale: false }
    }

    /// Sets `key` to `value`.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Write(Write::Put { key: key.into(), value: value.into() })
    }

    /// Removes `key`.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::Write(Write::Delete { key: key.into() })
    }

    /// Sets `key` to `value` if its current state matches `expect`.
    pub fn cas(key: impl Into<Bytes>, expect: Expect, value: impl Into<Bytes>) -> Self {
        Self::Write(Write::Cas { key: key.into(), expect, value: value.into() })
    }

    /// The key that decides which group serves the operation.
    pub(super) const fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get { key, .. } => Some(key),
            Self::Write(write) => Some(write.key()),
            Self::Resolve(ticket) => Some(&ticket.key),
            Self::Scan { .. } => None,
        }
    }

    /// The total size of the operation's keys and values.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        let more = match self {
            Self::Write(Write::Put { value, .. }) => value.len(),
            Self::Write(Write::Cas { expect, value, .. }) => {
                value.len() + expected(expect).map_or(0, Bytes::len)
            }
            Self::Scan { after, .. } => after.as_ref().map_or(0, Bytes::len),
            Self::Write(Write::Delete { .. }) | Self::Get { .. } | Self::Resolve(_) => 0,
            _ => unlisted_variant(),
        };
        self.key().map_or(0, Bytes::len) + more
    }

    /// Checks the operation against the limits, and against the size of one message.
    pub(super) fn check(&self, limits: &Limits, message_bytes: usize) -> Result<(), Usage> {
        let limits = &Limits { value: limits.value.min(VALUE_LIMIT), ..*limits };
        let key = match self {
            Self::Scan { after, .. } => after.as_ref(),
            other => other.key(),
        };
        let key_bytes = key.map_or(0, Bytes::len);
        if key_bytes > limits.key {
            return Err(Usage::KeyTooLong { bytes: key_bytes, limit: limits.key });
        }
        // An operation must fit into one message.
        let room = message_bytes.saturating_sub(MESSAGE_ROOM + key_bytes);
        let value = |bytes: usize, limit: usize| match bytes {
            bytes if bytes > limit => Err(Usage::ValueTooLong { bytes, limit }),
            _ => Ok(()),
        };
        let Self::Write(write) = self else { return Ok(()) };
        match write {
            Write::Put { value: new, .. } => value(new.len(), limits.value.min(room)),
            Write::Delete { .. } => Ok(()),
            Write::Cas { expect, value: new, .. } => {
                let old = expected(expect).map_or(0, Bytes::len);
                value(new.len().max(old), limits.value)?;
                value(new.len() + old, room)
            }
            _ => unlisted_variant(),
        }
    }
}

/// The daemon to which an admin request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminTarget {
    /// Any reachable daemon.
    Any,
    /// The daemon at this address.
    Address(SocketAddr),
    /// The daemon with this node ID.
    Node(NodeId),
}

/// The answer to an operation. Its positions are log indexes in the group that the operation's completion names.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// The write was applied at `at`, by this attempt or an earlier one.
    Applied {
        /// The write's log position, which is the new version if it changed the key.
        at: Version,
        /// The effect of the write.
        effect: Effect,
    },
    /// The result of a read, which reflects all log entries below `at`.
    Read {
        /// The position of the read.
        at: LogIndex,
        /// The value, or `None` if the key does not exist.
        found: Option<Versioned>,
    },
    /// A page of a scan, which reflects all log entries below `at`.
    Page {
        /// The position of the read.
        at: LogIndex,
        /// The pairs in key order. They share the page's receive buffer, so copy any that you keep for long.
        pairs: Vec<Pair>,
        /// Whether keys are left after the last one.
        more: bool,
    },
    /// A stale read.
    Stale {
        /// The view of the replica that answered.
        view: ViewId,
        /// The position of the read.
        at: LogIndex,
        /// Milliseconds since that replica last heard from a leader.
        age_ms: u64,
        /// The value, or `None` if the key did not exist.
        found: Option<Versioned>,
    },
    /// A `Resolve` established that the write was never applied and never will be.
    NeverApplies,
    /// A `Resolve` arrived after the session expired. The write may have been applied, but cannot be applied later.
    Expired,
    /// The answer to an admin request.
    Admin(Box<AdminReply>),
}

/// A completed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The ID that was returned when the operation was submitted.
    pub op: OpId,
    /// The operation's result.
    pub outcome: Result<Answer, Error>,
    /// How many times the request was sent.
    pub attempts: u32,
    /// The group that answered or was tried last. It is the directory for admin requests and for unrouted operations.
    pub group: GroupId,
    /// The session and sequence number of a write, if assigned. Tests use them to check that no write is applied twice.
    pub session: Option<(SessionId, u64)>,
}

/// A question's ID and its result. These have a queue of their own, since [`Answer`] cannot grow.
pub type Inspected = (OpId, Result<Findings, Error>);

/// The value that a CAS expects, if it compares by value.
const fn expected(expect: &Expect) -> Option<&Bytes> {
    match expect {
        Expect::Value(value) => Some(value),
        Expect::Absent | Expect::Version(_) => None,
        _ => unlisted_variant(),
    }
}
