//! Operations and their results.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::ids::{GroupId, LogIndex, NodeId, SessionId, Slot, Version, ViewId};
use haystack_wire::message::admin::{AdminReply, AdminRequest, SlotRange};
use haystack_wire::message::client::{Effect, Expect, Pair, Versioned, Write};
use haystack_wire::message::inspection::Question;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::splitting::SplitSetting;
use haystack_wire::slot::slot_of;

use super::calls::Data;
use crate::error::{Error, Ticket};

/// Identifies an operation within its client. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub(crate) u64);

/// A read or write that a client can submit.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// [`Usage::NoPartition`](crate::Usage::NoPartition): continue both halves from the same key.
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
        };
        self.key().map_or(0, Bytes::len) + more
    }
}

/// The daemon to which an admin request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// A request to a daemon, and not to a group.
#[derive(Debug)]
pub(super) enum Control {
    Admin(AdminRequest),
    Maintain(Maintenance),
    ReadQuarantine,
    SetSplitting(SplitSetting),
    Inspect(NodeId, Box<Question>),
}

/// The request of a pending operation.
#[derive(Debug)]
pub(super) enum Work {
    User(Operation),
    Admin {
        target: AdminTarget,
        request: Control,
    },
    /// Opens a session in the operation's group.
    Open,
    /// Closes a session in the operation's group.
    Close,
    /// A transaction, query or other request that needs feature level 3 or higher.
    Data(Box<Data>),
}

impl Work {
    /// The slot that decides which group serves the request.
    pub(super) fn slot(&self) -> Option<Slot> {
        match self {
            Self::User(operation) => operation.key().map(|key| slot_of(key)),
            Self::Data(data) => Some(data.slots().last),
            Self::Admin { .. } | Self::Open | Self::Close => None,
        }
    }

    /// Whether [`Self::slot`] returns a slot.
    pub(super) fn has_slot(&self) -> bool {
        match self {
            Self::User(operation) => operation.key().is_some(),
            Self::Data(_) => true,
            Self::Admin { .. } | Self::Open | Self::Close => false,
        }
    }

    pub(super) const fn data(&self) -> Option<&Data> {
        match self {
            Self::Data(data) => Some(data),
            _ => None,
        }
    }

    pub(super) const fn data_mut(&mut self) -> Option<&mut Data> {
        match self {
            Self::Data(data) => Some(data),
            _ => None,
        }
    }

    pub(super) const fn is_inspection(&self) -> bool {
        matches!(self, Self::Admin { request: Control::Inspect(..), .. })
    }

    /// The ticket, if this is a `Resolve`.
    pub(super) const fn resolves(&self) -> Option<&Ticket> {
        match (self, self.data()) {
            (Self::User(Operation::Resolve(ticket)), _)
            | (_, Some(Data::Resolve(ticket) | Data::Fence(ticket, _))) => Some(ticket),
            _ => None,
        }
    }

    /// How long the leader may hold the request, if it is a long poll.
    pub(super) fn wait(&self) -> Option<Duration> {
        self.data()?.wait()
    }

    /// Whether the request needs a session and a sequence number before it is sent.
    pub(super) const fn needs_session(&self) -> bool {
        matches!(self, Self::User(Operation::Write(_)))
            || matches!(self.data(), Some(Data::Forward(_)))
            || matches!(self.data(), Some(Data::Large(run)) if run.is_deciding())
            || matches!(self.data(), Some(Data::Transaction(coordinator)) if coordinator.is_new())
    }

    /// Whether the request may be resent. Admin requests that change the cluster are sent only once, because a delayed
    /// duplicate could undo a later change.
    pub(super) const fn may_repeat(&self) -> bool {
        !matches!(
            self,
            Self::Admin {
                request: Control::Maintain(_)
                    | Control::SetSplitting(_)
                    | Control::Inspect(..)
                    | Control::Admin(AdminRequest::AbandonOldData | AdminRequest::Order { dry: false, .. }),
                ..
            }
        )
    }

    /// The total size of the request's keys and values.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::User(operation) => operation.bytes(),
            Self::Data(data) => data.bytes(),
            Self::Admin { .. } | Self::Open | Self::Close => 0,
        }
    }
}

/// The value that a CAS expects, if it compares by value.
pub(super) const fn expected(expect: &Expect) -> Option<&Bytes> {
    match expect {
        Expect::Value(value) => Some(value),
        Expect::Absent | Expect::Version(_) => None,
    }
}
