//! Tells a Redis gateway of changes to the keys that its clients cache (docs/internals/redis.md#client-side-caching).
//!
//! A *tracker* is volatile state of one leader. A request that names an unknown one is answered by
//! [`Response::Ended`](super::data::Response::Ended), since changes may then have been missed.

use bytes::Bytes;

use super::admin::SlotRange;
use super::format::{Amount, Blob, Fixed, Flag, Many, Maybe, Plain, record, tagged};
use super::limits::KEY_LIMIT;
use crate::ids::{LogIndex, Version};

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

/// The starts of the names, in any database, of which a tracker reports every change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefixes {
    /// A list replaces only one of a lower generation, so that a delayed request changes nothing.
    pub generation: u64,
    /// The prefixes, in any order.
    pub list: Vec<Bytes>,
}

/// A request to a partition's trackers. It travels like a [`Query`](super::query::Query).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackRequest {
    /// What to do.
    pub step: Step,
    /// The slots that the client expects the partition to own. A mismatch is refused with `WrongGroup`.
    pub slots: SlotRange,
}

impl TrackRequest {
    /// Whether a command has the tag of such a request.
    pub const fn matches(command: &[u8]) -> bool {
        matches!(command, [60..=62, ..])
    }

    /// How long the leader may hold the request.
    pub const fn wait_ms(&self) -> u32 {
        if let Step::Poll { wait_ms, .. } = self.step { wait_ms } else { 0 }
    }
}

/// What a [`TrackRequest`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Creates a tracker. Answered by [`Response::Tracker`](super::data::Response::Tracker).
    ///
    /// The answer is `Response::TooManyWatchers` if the leader has no room for another tracker.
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
    /// Waits for changes. After a timeout, an empty [`Response::Woken`](super::data::Response::Woken) proves that the leader
    /// still leads. Otherwise the answer is [`Response::Changes`](super::data::Response::Changes), whose position counts
    /// the tracker's changes, and whose events are all deletions: the client must drop those keys.
    ///
    /// A key that had changed before it was added has a version of group 0, at or after the position of its read.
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
const BATCH: Many<Plain> = Many::of(BATCH_KEYS_MAX, 2, Plain);

record!(CachedKey { key: KEY, at: Plain, version: Maybe(Plain), expires: Flag });
record!(TrackRequest { step: Plain, slots: Plain });
record!(Prefixes { generation: Amount, list: Many::of(BATCH_KEYS_MAX, 1, KEY) });
tagged!(Step {
    60 => Open { nonce: Fixed },
    61 => Add { token: Fixed, number: Amount, keys: BATCH, prefixes: Maybe(Plain) },
    62 => Poll { token: Fixed, from: Amount, wait_ms: Amount },
});
