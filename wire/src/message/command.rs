//! The log commands for sessions and for writes to a single key.

use bytes::Bytes;

use super::access::Principal;
use super::format::{Blob, Counter, Many, Plain, Shared, tagged};
use super::limits::{KEY_LIMIT, VALUE_LIMIT};
use crate::ids::{SessionId, Version};

/// Maximum sessions that one command ends.
pub const EXPIRE_LIMIT: usize = 16 * 1024;

const KEY: Blob = Blob(KEY_LIMIT);
const VALUE: Shared = Shared(VALUE_LIMIT);

/// A command of a data group's state machine: the body of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Opens a session, whose id is the position of this entry.
    OpenSession,
    /// A write that applies at most once per (session, seq), however often it is retried.
    Write {
        /// The client's session in this group.
        session: SessionId,
        /// The operation's sequence number in its session. Starts at 1 and is never reused.
        seq: u64,
        /// Acknowledges the replies below this sequence number, so the session can drop them.
        ack_below: u64,
        /// What to write.
        write: Write,
    },
    /// Determines whether the write (session, seq) was applied. If not, prevents it from applying later.
    Resolve {
        /// The session.
        session: SessionId,
        /// The operation's number.
        seq: u64,
        /// The operation's key, which the group must own to answer.
        key: Bytes,
    },
    /// Ends sessions that the leader found idle for too long.
    ExpireSessions {
        /// The sessions to end. They may include sessions inherited from another group in a split.
        sessions: Vec<SessionId>,
    },
    /// Closes a session at its client's request, unless it still caches an unacknowledged reply, which a retry may
    /// need.
    CloseSession {
        /// The session.
        session: SessionId,
        /// The first unused sequence number. Acknowledges all replies below it.
        ack_below: u64,
    },
    /// Like [`Self::OpenSession`], for a session that belongs to this key. From feature level 9 on, a leader appends it in
    /// place of a client's `OpenSession`.
    OpenSessionAs(Principal),
}

impl Command {
    /// Whether the bytes of a command open a session, judged by their tag.
    #[inline]
    pub const fn is_open(command: &[u8]) -> bool {
        matches!(command, [1 | 7, ..])
    }
}

/// A write to a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Write {
    /// Sets the value.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
    },
    /// Removes the key.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Compare-and-swap: sets the value if the key is in the expected state.
    Cas {
        /// The key.
        key: Bytes,
        /// The expected state of the key.
        expect: Expect,
        /// The new value.
        value: Bytes,
    },
}

impl Write {
    /// The key that is written.
    pub const fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Cas { key, .. } => key,
        }
    }
}

/// What a CAS expects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expect {
    /// The key does not exist.
    Absent,
    /// The key has this value.
    Value(Bytes),
    /// The key has this version.
    Version(Version),
}

tagged!(Command {
    1 => OpenSession,
    2 => Write { session: Plain, seq: Counter, ack_below: Counter, write: Plain },
    3 => Resolve { session: Plain, seq: Counter, key: KEY },
    4 => ExpireSessions { sessions: Many::of(EXPIRE_LIMIT, 2, Plain) },
    5 => CloseSession { session: Plain, ack_below: Counter },
    7 => OpenSessionAs(owner: Plain),
});

tagged!(Write {
    1 => Put { key: KEY, value: VALUE },
    2 => Delete { key: KEY },
    3 => Cas { key: KEY, expect: Plain, value: VALUE },
});

tagged!(Expect {
    1 => Absent,
    2 => Value(value: VALUE),
    3 => Version(version: Plain),
});
