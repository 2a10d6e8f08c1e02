//! Requests that need no session and no log entry of their own. They travel as the bytes of a
//! [`RequestBody::Command`](super::client::RequestBody::Command), and may be repeated.

use bytes::Bytes;

#[cfg(doc)]
use super::data::Response;
use super::data::{AwaitedKey, Pattern, TransactionId, WAIT_KEYS_MAX};
use super::directory::SlotRange;
use super::fetch::Fetch;
use super::format::{Amount, Blob, Counter, Fixed, Flag, Many, Maybe, Plain, request, tagged};
use super::limits::KEY_LIMIT;
use super::reservation::{Check, Reserve};
use crate::ids::{HistoryId, LogIndex, Slot};

const KEY: Blob = Blob(KEY_LIMIT);

/// A request to a partition's leader. Unless it says otherwise, it needs the right to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads keys.
    Fetch(Fetch),
    /// Reads a page of keys.
    List(List),
    /// Waits for changes.
    Watch(Watch),
    /// Reserves scopes.
    Reserve(Reserve),
    /// Asks whether reservations are intact.
    Check(Check),
    /// Ends or cancels a latch without a commit. It needs the right to write. Answered like a [`Fetch`] of no keys.
    Release {
        /// The latch to end.
        latch: u64,
        /// Any key of the partition, for routing.
        key: Bytes,
    },
    /// Asks whether a renewable latch or a large commit is making progress in the partition of this key. It needs the right
    /// to write. Answered by [`Response::Progress`].
    Progress(Bytes),
    /// Counts a partition's keys by database. Answered by [`Response::Census`].
    Census {
        /// Any slot of the partition. The slot of one of databases 1 to 15 asks about that database alone, unless it is
        /// the partition's first: the other counts may then lack transactions that still hold their locks.
        slot: Slot,
    },
    /// Waits until one of these keys of one partition is written as a collection. A key that is not as it was seen
    /// ends the wait at once. Answered by [`Response::Woken`].
    Wait {
        /// The keys.
        keys: Vec<AwaitedKey>,
        /// How long the leader may hold the request.
        wait_ms: u32,
    },
    /// Queues for a [named lock](crate::named_lock). Answered by [`Response::Woken`], with position 0 once the client
    /// should try to take the lock.
    AwaitRelease {
        /// The lock's key.
        key: Bytes,
        /// How long the leader may hold the request.
        wait_ms: u32,
    },
    /// Like [`Self::AwaitRelease`], but the client keeps its place from one request to the next. Earlier releases refuse it.
    AwaitTurn {
        /// The lock's key.
        key: Bytes,
        /// How long the leader may hold the request. With 0, the client leaves the queue.
        wait_ms: u32,
        /// The client's place. `None` asks for one, and is answered at once by [`Response::Queued`].
        place: Option<u64>,
    },
    /// Asks for how long a key has been unused, which does not count as a use. The answer is an estimate, so the leader does
    /// not confirm that it leads. Answered by [`Response::IdleTime`]. It needs feature level 9.
    IdleTime(Bytes),
    /// Counts a partition's keys. Answered by [`Response::Count`].
    Count {
        /// The slots that the client expects the partition to own. A mismatch is refused with `WrongGroup`.
        slots: SlotRange,
    },
    /// Asks a transaction's primary partition who owns its ID. Answered by [`Response::Owner`]. It needs feature level 9.
    Owner(TransactionId),
}

impl Query {
    /// The keys that the query names, and the prefix and the start of a listing or watch.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let mut wanted: &[_] = &[];
        let mut awaited: &[_] = &[];
        let mut checked: &[_] = &[];
        let mut latched: &[_] = &[];
        let mut others = [None; 2];
        match self {
            Self::Fetch(fetch) => wanted = &fetch.keys,
            Self::Wait { keys, .. } => awaited = keys,
            Self::Check(check) => checked = &check.keys,
            Self::Reserve(reserve) => latched = &reserve.keys,
            Self::List(list) => others = [Some(&list.prefix), list.after.as_ref()],
            Self::Watch(watch) => others[0] = Some(watch.pattern.bytes()),
            Self::Release { key, .. }
            | Self::Progress(key)
            | Self::AwaitRelease { key, .. }
            | Self::AwaitTurn { key, .. }
            | Self::IdleTime(key) => others[0] = Some(key),
            Self::Census { .. } | Self::Count { .. } | Self::Owner(_) => {}
        }
        (wanted.iter().map(|it| &it.key))
            .chain(awaited.iter().map(|it| &it.key))
            .chain(checked.iter().map(|(key, _)| key))
            .chain(latched)
            .chain(others.into_iter().flatten())
    }
}

impl From<Fetch> for Query {
    fn from(fetch: Fetch) -> Self {
        Self::Fetch(fetch)
    }
}

/// Reads a page of a partition's keys in order, atomically. Answered by [`Response::Page`] or [`Response::Skipped`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    /// The slots that the client expects the partition to own. A mismatch is refused with `WrongGroup`.
    pub slots: SlotRange,
    /// Approximate bytes to return. At least one key is returned.
    pub limit: u32,
    /// Return only keys with this prefix.
    pub prefix: Bytes,
    /// Return only keys after this one.
    pub after: Option<Bytes>,
    /// Whether to return the values of strings.
    pub values: bool,
    /// Whether to answer with a [`Response::TypedPage`], which tells which keys hold collections.
    pub is_typed: bool,
    /// Whether the listing is for a flush, and so omits [named locks](crate::named_lock). It then has no values or types.
    pub omits_locks: bool,
    /// Whether to list the absent keys that have [unacknowledged deliveries](crate::unacked) instead, each with the version of
    /// one of those. It needs feature level 10.
    pub is_of_emptied: bool,
}

impl List {
    /// A listing of names alone.
    pub const fn of(slots: SlotRange, prefix: Bytes, after: Option<Bytes>, limit: u32) -> Self {
        Self {
            slots,
            limit,
            prefix,
            after,
            values: false,
            is_typed: false,
            omits_locks: false,
            is_of_emptied: false,
        }
    }
}

/// Asks for changes. Answered by [`Response::Changes`], [`Response::HistoryLost`] or [`Response::TooManyWatchers`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    /// The slots that the client expects the partition to own. After a split the request is refused with `WrongGroup`, and
    /// `from` is valid in each resulting partition.
    pub slots: SlotRange,
    /// The history that `from` belongs to. If the partition is in another history, the answer is [`Response::HistoryLost`].
    pub history: HistoryId,
    /// The keys.
    pub pattern: Pattern,
    /// The `next` of the previous answer. `None` begins a watch, and is answered at once.
    pub from: Option<LogIndex>,
    /// How long the leader may hold the request.
    pub wait_ms: u32,
    /// Whether to read the changes of a running watch again, without waiting. The answer is [`Response::TypedChanges`] if a
    /// collection has changed.
    pub is_typed: bool,
    /// Whether the watcher keeps a copy. The answer is then also [`Response::HistoryLost`] if a flush or a large commit may
    /// begin to arrive in steps at or after `from`.
    pub is_whole: bool,
}

impl Watch {
    /// A request that does not wait.
    pub const fn of(slots: SlotRange, history: HistoryId, pattern: Pattern, from: Option<LogIndex>) -> Self {
        Self { slots, history, pattern, from, wait_ms: 0, is_typed: false, is_whole: false }
    }
}

tagged!(Query {
    36 => Count { slots: Plain },
    47 => Wait { keys: Many::of(WAIT_KEYS_MAX, 2, Plain), wait_ms: Amount },
    49 => Census { slot: Plain },
    66 => Owner(id: Plain),
    67 => AwaitRelease { key: KEY, wait_ms: Amount },
    70 => IdleTime(key: KEY),
    71 => AwaitTurn { key: KEY, wait_ms: Amount, place: Maybe(Counter) },
    73 => Fetch(fetch: Plain),
    74 => List(list: Plain),
    75 => Watch(watch: Plain),
    76 => Reserve(reserve: Plain),
    77 => Check(check: Plain),
    78 => Release { latch: Fixed, key: KEY },
    79 => Progress(key: KEY),
});

request!(List {
    slots: Plain, limit: Amount;
    1 => prefix: KEY,
    2 => after: Maybe(KEY),
    3 => values: Flag,
    4 => is_typed: Flag,
    5 => omits_locks: Flag,
    6 => is_of_emptied: Flag,
});

request!(Watch {
    slots: Plain, history: Plain, pattern: Plain;
    1 => from: Maybe(Plain),
    2 => wait_ms: Amount,
    3 => is_typed: Flag,
    4 => is_whole: Flag,
});
