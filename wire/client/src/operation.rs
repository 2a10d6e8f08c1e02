//! The requests that the library's users can name.

use bytes::Bytes;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Expect, Write};

use crate::data::{Form, Request};
use crate::error::Ticket;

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
    /// A transaction is reported as `Effect::Written` if its conditions held and it did not fail, and otherwise as an
    /// empty `Effect::Mismatch`. Use `Client::resolve` to get its full results.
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
}

impl From<Operation> for Request {
    #[inline]
    fn from(operation: Operation) -> Self {
        match operation {
            Operation::Get { key, stale } => Self::Get { key, stale },
            Operation::Write(write) => Self::Write(write),
            Operation::Scan { slots, after, limit } => Self::Scan { slots, after, limit },
            Operation::Resolve(ticket) => Self::Resolve(ticket, Form::Plain),
        }
    }
}
