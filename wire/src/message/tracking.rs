//! Tells a Redis gateway of changes to the keys that its clients cache (docs/internals/tracking.md).
//!
//! A *tracker* is volatile state of one leader. A request that names an unknown one is answered by
//! [`Response::HistoryLost`](super::data::Response::HistoryLost), since changes may then have been missed.

use bytes::Bytes;

use super::format::{Amount, Blob, Fixed, Flag, Many, Maybe, Plain, record, tagged};
use super::limits::KEY_LIMIT;
use crate::ids::{LogIndex, Version};

/// The feature level at which all nodes can serve and forward these requests.
pub const LEVEL_TRACKING: u32 = 6;
/// The most keys in one request or response, and the most prefixes of one tracker.
pub const BATCH_KEYS_MAX: usize = 2048;
/// A request or response takes no further key once its keys have this many bytes.
pub const BATCH_BYTES: usize = 128 << 10;

/// The state in which a client has read a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedKey {
    /// The stored key.
    pub key: Bytes,
    /// The read reflected all log entries below this index.
    pub at: LogIndex,
    /// `None` if the key was absent.
    pub version: Option<Version>,
    /// Whether the key had a deadline, which can change while the version stays.
    pub expires: bool,
}

/// A key that has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedKey {
    /// The stored key.
    pub key: Bytes,
    /// The log entry that changed it. If that happened before the key was added, the version has group 0, and a position
    /// that is at least that of the key's read.
    pub version: Version,
}

/// The starts of the names, in any database, of which a tracker reports every change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefixes {
    /// A list replaces only one of a lower generation, so that a delayed request changes nothing.
    pub generation: u64,
    /// The prefixes, in any order.
    pub list: Vec<Bytes>,
}

/// What a [`Query::Track`](super::data::Query::Track) does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Creates a tracker. Answered by [`Response::Tracker`](super::data::Response::Tracker).
    Open {
        /// A random number, from which the leader derives the token.
        nonce: u64,
    },
    /// Asks for the next change of each key, which may have happened since its read. Answered like [`Self::Open`].
    Add {
        /// The tracker.
        token: u64,
        /// Identifies the request among its tracker's, so that a delayed copy does not report its keys again.
        number: u64,
        /// The keys.
        keys: Vec<CachedKey>,
        /// New prefixes, if they have changed.
        prefixes: Option<Prefixes>,
    },
    /// Waits for changes. Answered by [`Response::Invalidated`](super::data::Response::Invalidated), or after a timeout
    /// by an empty [`Response::Woken`](super::data::Response::Woken), which proves that the leader still leads.
    Poll {
        /// The tracker.
        token: u64,
        /// The number of changes received so far, which the leader may forget.
        from: u64,
        /// How long the leader may hold the request.
        wait_ms: u32,
    },
}

const KEY: Blob = Blob(KEY_LIMIT);
pub(super) const BATCH: Many<Plain> = Many::of(BATCH_KEYS_MAX, 2, Plain);

record!(CachedKey { key: KEY, at: Plain, version: Maybe(Plain), expires: Flag });
record!(ChangedKey { key: KEY, version: Plain });
record!(Prefixes { generation: Amount, list: Many::of(BATCH_KEYS_MAX, 1, KEY) });
tagged!(Step {
    1 => Open { nonce: Fixed },
    2 => Add { token: Fixed, number: Amount, keys: BATCH, prefixes: Maybe(Plain) },
    3 => Poll { token: Fixed, from: Amount, wait_ms: Amount },
});
