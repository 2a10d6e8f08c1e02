//! The operations of feature level 3: expiry, counters, transactions, prefixes and watches (docs/internals/partitions.md#transactions).
//!
//! A [`Call`] or a [`Query`](super::query::Query) travels as the bytes of a [`RequestBody::Command`](super::client::RequestBody::Command),
//! with tags that no [`Command`](super::client::Command) has.
//!
//! A call needs the right to write. It also needs the right to read if it is a `Recover`, or has a `Get`, an `Inspect` or a
//! key with `needs_value`. Only leaders make the calls `Subscribe`, `Tick`, `SetOrigin`, `Resume`, `EndSession`,
//! `TrimHistory`, `Evict` and `ExpireFields`.
//!
//! A leader appends every call behind the byte 6 or [8](stamp_with) and a varint with the time in microseconds. While the
//! partition has deadlines or collections, it stamps `Write::Delete` and `Write::Cas` in the same way. The declarations of the layouts are in
//! `data/codec.rs`.

mod codec;
mod transaction;
mod verdicts;

use bytes::Bytes;

use super::access::Ownership;
use super::blind_write::BlindWrite;
use super::caches::Victim;
use super::census::Census;
use super::directory::SlotRange;
use super::flush::Flush;
use super::forward::Receipt;
use super::pipelining::Predecessor;
use super::rows::{Excerpt, Type};
use crate::ids::{GroupId, LogIndex, SessionId, Slot, Version};
use crate::slot::slot_of;

pub use super::expiry::{Date, DueFields, EXPIRED_FIELDS_MAX, Expiry, Moment, TTL_MAX_MS};
pub use super::limits::TRANSACTION_BYTES_MAX;
pub use codec::{Kind, passes_on, stamp, stamp_with, unstamp};
pub use transaction::{
    Action, Change, Condition, Failure, KeyChange, Op, OpResult, Test, Transaction, Verdict, evaluate,
    parse_number,
};

/// Maximum conditions and operations of one transaction, both branches together.
pub const OPERATIONS_MAX: usize = 100_000;
/// Maximum distinct keys of one transaction, and maximum keys of one query.
pub const KEYS_MAX: usize = 32_000;
/// Longest time for which a [`Call::Prepare`] may lock keys before their partition recovers the transaction.
pub const TIMEOUT_MAX_MS: u32 = 30_000;
/// Longest time for which a leader holds a [`Query::Watch`](super::query::Query::Watch) or [`Query::Wait`](super::query::Query::Wait) that has no changes to return.
pub const WATCH_WAIT_MAX_MS: u32 = 10_000;
/// Maximum keys of a [`Query::Wait`](super::query::Query::Wait). That many of the longest keys fit one request.
pub const WAIT_KEYS_MAX: usize = 48;
/// Per partition, the maximum number of waiting watchers and of distinct watched patterns.
pub const WATCHERS_MAX: usize = 10_000;
/// Maximum bytes of the distinct patterns of one partition.
pub const PATTERN_BYTES_MAX: usize = 1024 * 1024;
/// The placeholder version that a transaction sees when it reads its own write. No stored value has this version.
pub const UNCOMMITTED: Version = Version { group: GroupId::DIRECTORY, index: LogIndex::ZERO };

/// A stored value.
///
/// It is encoded as the value, the version, and a byte that counts the optional fields: 1 if `ttl_ms` follows as a varint,
/// and 2 if `date` then follows as 8 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The value; empty if it was not asked for.
    pub value: Bytes,
    /// The value's version. Changing only the expiry does not change it.
    pub version: Version,
    /// The remaining time to live, rounded up; `None` if the key does not expire.
    pub ttl_ms: Option<u64>,
    /// The date of an [`Expiry::At`]. Only a read with [`Times::Dates`](super::fetch::Times::Dates) returns it.
    pub date: Option<Date>,
}

/// Identifies a transaction across partitions by the session and sequence number of its [`Call::Execute`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId {
    /// A session of the primary partition.
    pub session: SessionId,
    /// The sequence number in that session.
    pub seq: u64,
    /// The highest slot among the transaction's keys. The partition that owns it is the transaction's primary,
    /// which decides the outcome.
    pub primary: Slot,
}

/// A key to lock or read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The key.
    pub key: Bytes,
    /// Whether the transaction reads its value.
    pub needs_value: bool,
}

/// A key of a [`Query::Wait`](super::query::Query::Wait).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwaitedKey {
    /// The key.
    pub key: Bytes,
    /// The log position of a version that the client has no use for, or `None` if it has seen no key.
    pub seen: Option<LogIndex>,
}

/// A key that another partition has locked for a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The key.
    pub key: Bytes,
    /// The lock, and the key's state at the time it was locked.
    pub locked: Locked,
}

/// The state of a locked key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Locked {
    /// The log entry that took the lock. If a delayed duplicate Prepare locks the key again, the new lock has a
    /// different version, so the transaction's updates are not applied twice. Clients pass this field on unchanged,
    /// so it can also carry the mark of [`Self::marked_as_collection`].
    pub lock: Version,
    /// The stored data.
    pub item: Option<Item>,
}

impl Locked {
    /// A bit that no group ID has.
    const COLLECTION: u32 = 1 << 31;

    /// Tells the primary partition that the key's empty or absent value stands for a collection. The mark is a bit of the lock's
    /// group, because clients of earlier releases could not pass on a new field.
    #[must_use]
    pub const fn marked_as_collection(mut self) -> Self {
        self.lock.group.0 |= Self::COLLECTION;
        self
    }

    const fn is_marked(&self) -> bool {
        self.lock.group.0 & Self::COLLECTION != 0
    }

    /// Whether the key holds a collection, which is only known if the transaction needs the key's value.
    pub const fn is_collection(&self) -> bool {
        self.is_marked() && self.item.is_some()
    }

    /// Whether the key is a queue that has lost its last element, and has [unacknowledged deliveries](crate::unacked).
    pub const fn is_emptied(&self) -> bool {
        self.is_marked() && self.item.is_none()
    }

    /// The log entry that took the lock, for [`Update::lock`].
    pub const fn taken_at(&self) -> Version {
        Version { group: GroupId(self.lock.group.0 & !Self::COLLECTION), index: self.lock.index }
    }
}

/// A decided change to a locked key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// The key.
    pub key: Bytes,
    /// The log entry that took the lock; see [`Locked::lock`].
    pub lock: Version,
    /// The change.
    pub change: Change,
}

/// The result of a [`Call::Execute`], which its session remembers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The updates that other partitions must apply. The client may acknowledge the reply only after all are applied.
    pub updates: Vec<Update>,
    /// The transaction's result.
    pub verdict: Verdict,
}

/// A sequence of short-lived entries that a partition records while the sequence is watched
/// (daemon/store/src/watches/feeds.rs). The numbers are stored, and therefore permanent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feed {
    /// Posts with the messages of pub/sub.
    Messages = 0,
    /// Posts in which Redis gateways announce their subscribers.
    Roster = 1,
    /// The keys that have expired, or as [`EventKind::Deleted`] were evicted. A hash whose fields have expired appears as a
    /// post of [`Self::FIELDS_EXPIRED`] or [`Self::LAST_FIELDS_EXPIRED`]. Only the replicas add to this feed.
    Expiries = 2,
}

impl Feed {
    /// All feeds, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Messages, Self::Roster, Self::Expiries];
    /// The payload for a hash that has lost fields, and still has others.
    pub const FIELDS_EXPIRED: Bytes = Bytes::from_static(b"f");
    /// The payload for a hash that has lost its last fields, and so is deleted.
    pub const LAST_FIELDS_EXPIRED: Bytes = Bytes::from_static(b"l");
}

/// The keys that a watch covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pattern {
    /// One key.
    Key(Bytes),
    /// All keys that start with these bytes.
    Prefix(Bytes),
    /// The entries of a feed, and no change to any key. A post appears as an [`EventKind::Put`].
    Feed(Feed),
}

impl Pattern {
    /// The slot of all matching keys, if the pattern is a key or a prefix with a complete `{tag}`.
    pub fn slot(&self) -> Option<Slot> {
        let bytes = self.bytes();
        let inside = bytes.iter().position(|byte| *byte == b'{').map(|open| &bytes[open + 1..]);
        let tag_len = inside.and_then(|inside| inside.iter().position(|byte| *byte == b'}'));
        (matches!(self, Self::Key(_)) || tag_len.is_some_and(|len| len > 0)).then(|| slot_of(bytes))
    }

    /// The key or the prefix. A feed can tell of any key, so it has the empty prefix.
    pub const fn bytes(&self) -> &Bytes {
        static EMPTY: Bytes = Bytes::new();
        match self {
            Self::Key(bytes) | Self::Prefix(bytes) => bytes,
            Self::Feed(_) => &EMPTY,
        }
    }

    /// Whether the pattern matches a key.
    pub fn matches(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(own) => own == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Feed(_) => false,
        }
    }
}

/// A command for the log. The leader appends it [with a time stamp](stamp).
///
/// A call that meets a locked key waits briefly at the leader, and is then refused as `Overloaded`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Evaluates and applies a transaction, at most once per session and sequence number. Answered by
    /// [`Outcome::Executed`](super::client::Outcome::Executed), or by any of the failure outcomes of a plain write.
    Execute {
        /// A session of the partition that owns the transaction's highest slot.
        session: SessionId,
        /// The sequence number in the session.
        seq: u64,
        /// Acknowledges the replies below this sequence number.
        ack_below: u64,
        /// The transaction.
        transaction: Transaction,
        /// The transaction's keys that other partitions own and have locked.
        remote: Vec<Remote>,
    },
    /// Locks all of these keys or none. Idempotent while the locks are held. Answered by [`Response::Prepared`] or
    /// [`Response::TooLarge`].
    Prepare {
        /// The transaction.
        id: TransactionId,
        /// How long to hold the locks before asking the transaction's primary partition for the decision. The primary
        /// partition aborts the transaction if it is still undecided.
        timeout_ms: u32,
        /// Bytes of the keys and values that the transaction may add here, for the memory limit.
        growth: u32,
        /// The keys.
        keys: Vec<Wanted>,
    },
    /// Applies updates and releases locks. Idempotent. The partition must own all keys. Answered by [`Response::Finished`].
    Finish {
        /// The transaction.
        id: TransactionId,
        /// Keys to change and unlock.
        updates: Vec<Update>,
        /// Keys to unlock unchanged.
        unchanged: Vec<Bytes>,
    },
    /// Asks a transaction's primary partition for its decision, and aborts the transaction if there is none.
    /// Answered by [`Response::Recovered`].
    Recover {
        /// The transaction.
        id: TransactionId,
    },
    /// Starts or continues recording changes for a watch. The leader proposes this call for a [`Query::Watch`](super::query::Query::Watch), and the
    /// responses are those of that query.
    Subscribe {
        /// See [`Query::Watch`](super::query::Query::Watch).
        slots: SlotRange,
        /// The watched keys.
        pattern: Pattern,
        /// The log position to resume from, or `None` for a new watch.
        from: Option<LogIndex>,
    },
    /// Advances the partition's clock. Only leaders propose it.
    Tick {
        /// Maximum expired keys and outdated changes to free.
        free: u32,
    },
    /// Ends an idle session whose decisions have reached all partitions. Only leaders propose it.
    EndSession {
        /// The session.
        session: SessionId,
        /// The session is kept if it holds a transaction decision made at or after this log index.
        below: LogIndex,
    },
    /// Drops some of the oldest recorded changes, because memory is short. Only leaders propose it.
    TrimHistory,
    /// Like [`Self::Execute`], on behalf of forwarded commands. If a receipt's number cannot be used, nothing changes,
    /// and the verdict is `Otherwise` with the positions of all such receipts.
    ExecuteFor {
        /// Unless all of these have succeeded, the transaction's conditions count as failed. Any need feature level 6.
        after: Vec<Predecessor>,
        /// The replies to cache if the verdict is `Then`.
        receipts: Vec<Receipt>,
        /// See [`Self::Execute`].
        session: SessionId,
        /// See [`Self::Execute`].
        seq: u64,
        /// See [`Self::Execute`].
        ack_below: u64,
        /// See [`Self::Execute`].
        transaction: Transaction,
        /// See [`Self::Execute`].
        remote: Vec<Remote>,
    },
    /// Deletes those of these keys that are still as they were chosen, and not locked. Only leaders propose it. It needs
    /// feature level 7.
    Evict(Vec<Victim>),
    /// Deletes databases, or prefixes in them, once none of their keys is locked. It is numbered and answered like
    /// [`Self::Execute`], and needs feature level 8 and all rights.
    Flush {
        /// See [`Self::Execute`].
        session: SessionId,
        /// See [`Self::Execute`].
        seq: u64,
        /// See [`Self::Execute`].
        ack_below: u64,
        /// The keys.
        flush: Flush,
    },
    /// Adds elements to a collection. It is numbered and answered like [`Self::Execute`], and needs feature level 8.
    Add {
        /// See [`Self::Execute`].
        session: SessionId,
        /// See [`Self::Execute`].
        seq: u64,
        /// See [`Self::Execute`].
        ack_below: u64,
        /// The key and the elements.
        write: BlindWrite,
    },
    /// Relates the partition's clock to the wall clocks, so that a later leader can measure an outage. Only leaders propose
    /// it. It needs feature level 9.
    SetOrigin {
        /// The latest date at which the clock may have read zero, in microseconds since 1970, or 0 if that is unknown.
        origin: u64,
        /// The microseconds of an outage that this entry's time stamp adds to the clock.
        outage: u64,
    },
    /// Removes expired fields from those of these hashes that are not locked. A hash that loses a field gets a new version.
    /// Only leaders propose it, and only for hashes with deadlines, which need feature level 9.
    ExpireFields(Vec<DueFields>),
    /// Like [`Self::SetOrigin`], as a leader's first time stamp or its first after a stall. It also gives the holders of
    /// [leases](Test::Lease) the time to renew them.
    ///
    /// Only leaders propose it, and only if there are leases, which need feature level 10.
    Resume {
        /// See [`Self::SetOrigin`].
        origin: u64,
        /// See [`Self::SetOrigin`].
        outage: u64,
    },
}

/// The state of a key, from which a reader can tell whether it was written since an earlier read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observed {
    /// The key exists.
    Present(Item),
    /// The key does not exist.
    Absent {
        /// The key was not set at or after this position. The bound is conservative, since several keys share it.
        unset_from: LogIndex,
    },
}

/// A key and its stored value in a page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The key.
    pub key: Bytes,
    /// The stored data.
    pub item: Item,
}

/// A key in a page of a typed listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypedEntry {
    /// The key and its stored data. A collection has an empty value.
    pub listed: Listed,
    /// The type of the collection, or `None` for a string.
    pub kind: Option<Type>,
}

impl From<Listed> for TypedEntry {
    fn from(listed: Listed) -> Self {
        Self { listed, kind: None }
    }
}

/// A change that a watcher sees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// The log entry that changed the key. A key changes at most twice in one entry: it expires, and is then
    /// set.
    pub version: Version,
    /// What happened.
    pub kind: EventKind,
}

/// What happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was set to this value.
    Put(Bytes),
    /// The key was deleted.
    Deleted,
    /// The key's time to live ended.
    Expired,
}

/// The answer to a [`Query`](super::query::Query), or to a [`Call`] other than `Execute`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The state of the keys, in the order of the request.
    Items {
        /// The read reflects all log entries below this index.
        at: LogIndex,
        /// The stored data.
        items: Vec<Option<Item>>,
    },
    /// The values together exceed [`TRANSACTION_BYTES_MAX`]. Nothing was locked.
    TooLarge,
    /// The keys are now locked. Holds their states in the order of the request.
    Prepared(Vec<Locked>),
    /// The transaction has no lock on the keys any more.
    Finished {
        /// The transaction.
        id: TransactionId,
        /// The slot of the first update, if there was one.
        slot: Option<Slot>,
    },
    /// The final decision. There are no updates if the transaction was aborted, or is finished everywhere.
    Recovered {
        /// The transaction.
        id: TransactionId,
        /// The updates of all partitions.
        updates: Vec<Update>,
    },
    /// A page of a listing.
    Page {
        /// The applied index at which the page was read.
        at: LogIndex,
        /// The keys, in order. Never empty if `more` is set.
        entries: Vec<Listed>,
        /// Whether more keys may follow.
        more: bool,
    },
    /// A page of a typed listing.
    TypedPage {
        /// The applied index at which the page was read.
        at: LogIndex,
        /// The keys, in order. Never empty if `more` is set.
        entries: Vec<TypedEntry>,
        /// Whether more keys may follow.
        more: bool,
    },
    /// The number of keys in each database.
    Census(Census),
    /// All matching changes from the requested position up to `next`, in log order.
    Changes {
        /// The log position from which to resume the watch.
        next: LogIndex,
        /// The changes.
        events: Vec<Event>,
    },
    /// Like [`Self::Changes`], with types.
    TypedChanges {
        /// The log position from which to resume the watch.
        next: LogIndex,
        /// The changes.
        events: Vec<Event>,
        /// For each event, the type of the collection that it wrote, if any.
        types: Vec<Option<Type>>,
    },
    /// Some changes from the requested position on are no longer recorded.
    HistoryLost,
    /// [`WATCHERS_MAX`] or [`PATTERN_BYTES_MAX`] is reached.
    TooManyWatchers,
    /// The listing found only expired or omitted keys up to this key. The client continues after it.
    Skipped(Bytes),
    /// The state of the keys, in the order of the request.
    Observed {
        /// The applied index at which the keys were read.
        at: LogIndex,
        /// The stored data.
        keys: Vec<Observed>,
    },
    /// The positions of the keys of a [`Query::Wait`](super::query::Query::Wait) that may have changed. It is empty after a timeout.
    Woken(Vec<u32>),
    /// The number of keys. During a mass expiry it includes some that have expired.
    Count(u64),
    /// Like [`Self::Observed`], for keys of which some hold collections.
    Fetched {
        /// The applied index at which the keys were read.
        at: LogIndex,
        /// The stored data. A collection has an empty value.
        keys: Vec<Observed>,
        /// One excerpt for each key that holds a collection.
        excerpts: Vec<Excerpt>,
    },
    /// The token of a [tracker](super::tracking).
    Tracker(u64),
    /// The seconds since a key's last use, or 0 if it is absent. `None` if no cache rule covers its name.
    IdleTime(Option<u64>),
    /// Whether bulk work is making progress in the partition.
    Progress(bool),
    /// A [reservation](super::reservation) begins, or is intact, at this log position.
    Held(LogIndex),
    /// The tracker or the reservation has ended, or is unknown.
    Ended,
    /// The owner of a transaction's ID.
    Owner(TransactionId, Ownership),
    /// Like [`Self::Fetched`], for a read with [`Times::Moment`](super::fetch::Times::Moment).
    Timed {
        /// The time from which all times to live are measured.
        moment: Moment,
        /// See [`Self::Fetched`].
        at: LogIndex,
        /// See [`Self::Fetched`].
        keys: Vec<Observed>,
        /// See [`Self::Fetched`].
        excerpts: Vec<Excerpt>,
        /// The positions of the absent keys that are queues with [unacknowledged deliveries](crate::unacked).
        emptied: Vec<u32>,
    },
    /// A place in the queue for a lock. Lower places come first, and later leaders honor them too.
    Queued(u64),
}
