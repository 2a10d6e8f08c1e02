//! Point-in-time backups (docs/internals/storage.md#backups).
//!
//! A [`BackupRequest`] travels like a [`Query`](super::query::Query), with a tag that no query has. It is therefore forwarded
//! like any read.

use std::time::Duration;

use bytes::{BufMut, Bytes};

use super::MESSAGE_LIMIT;
use super::caches::CacheRules;
use super::data::{Expiry, Item, Listed, TransactionId, Update};
use super::directory::SlotRange;
use super::format::{Amount, Blob, Fixed, Flag, Format as _, Many, Maybe, Pair, Plain, record, tagged};
use super::limits::KEY_LIMIT;
use super::rows::{DEADLINES_MARK, GROUPS_MARK, METADATA_BYTES_MAX, Marked, Row, SUBKEY_BYTES_MAX, Type};
use crate::codec::{Decode, DecodeError, Encode, Reader};
use crate::ids::{LogIndex, NodeId, Version};

/// The longest that a leader delays deciding log entries after a [`Step::Hold`]. It chooses a lower limit if the hold
/// quickly follows the attempt's first [`Step::Probe`].
pub const HOLD_MAX: Duration = Duration::from_secs(2);
/// A replica drops a frozen state that no request has named for this long.
pub const IDLE_MAX: Duration = Duration::from_secs(30);

const KEY: Blob = Blob(KEY_LIMIT);
const SUBKEY: Blob = Blob(SUBKEY_BYTES_MAX);
/// The list format of a page, limited only by the message size.
const PAGE: Many<Plain> = Many::of(MESSAGE_LIMIT / 3, 3, Plain);

/// One step of a backup in one partition. It needs the right to read, and may be repeated.
///
/// `Probe`, `Hold` and `HoldWithout` also need the right to administer. Any step may be answered by `BackupReply::Lost`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRequest {
    /// The backup step to perform.
    pub step: Step,
    /// A random number that identifies the attempt.
    pub backup: u64,
    /// The partition's slots.
    pub slots: SlotRange,
    /// The node and position returned by [`Step::Hold`], or `None` before that step. If set, the request is forwarded
    /// to that node.
    pub source: Option<Source>,
}

impl BackupRequest {
    /// Whether the bytes of a command are an encoded backup request, judged by their tag.
    pub const fn matches(command: &[u8]) -> bool {
        matches!(command, [40..=46 | 52..=54, ..])
    }

    /// Whether the bytes of a command are a [`Step::Probe`] or a hold. These begin a backup that delays writes,
    /// so they need the right to administer. Later steps only work with that backup's random number.
    pub const fn needs_admin(command: &[u8]) -> bool {
        matches!(command, [40 | 41 | 54, ..])
    }
}

/// What a [`BackupRequest`] asks for. The answer is [`BackupReply::Done`] unless noted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Checks that the partition serves reads and would accept a `Hold`. It also delays new large commits for a second.
    Probe,
    /// Freezes the state and pauses deciding log entries. Answered by [`BackupReply::Held`].
    Hold,
    /// Resumes deciding log entries, and confirms that the partition has not changed since it was frozen.
    Release,
    /// Reads frozen keys in order. Answered by [`BackupReply::Page`].
    Read {
        /// Read the keys after this one. This also acknowledges all keys up to it, which cannot be read
        /// again.
        after: Option<Bytes>,
        /// About how many bytes to return.
        limit: u32,
    },
    /// Asks a transaction's primary partition for the decision in its frozen state. Answered by
    /// [`BackupReply::Updates`].
    Resolve {
        /// The transaction.
        transaction: TransactionId,
        /// The transaction's locks whose updates are requested.
        locks: Vec<KeyLock>,
    },
    /// Keeps the frozen state for another [`IDLE_MAX`].
    Renew {
        /// Whether the client has read all keys, and now needs only transaction decisions and the rows of locked keys.
        is_read: bool,
    },
    /// Resumes deciding log entries and drops the frozen state.
    End,
    /// Reads frozen rows of a key that is not yet acknowledged, or was locked. Answered by [`BackupReply::Rows`].
    Rows {
        /// The key.
        key: Bytes,
        /// Read the rows after this subkey.
        after: Option<Bytes>,
        /// About how many bytes to return.
        limit: u32,
    },
    /// Like [`Self::Hold`], but freezes only one key, ignores its lock, and delays no write.
    Freeze {
        /// The key.
        key: Bytes,
    },
    /// Like [`Self::Hold`], but the frozen state lacks the keys that these rules let be evicted, unless they are locked.
    /// It needs feature level 7.
    HoldWithout(CacheRules),
}

/// The node and log position at which a partition's state is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source {
    /// The node that holds the frozen state. It was the leader when the state was frozen.
    pub node: NodeId,
    /// The frozen state includes all log entries below this index.
    pub index: LogIndex,
}

/// A transaction's lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLock {
    /// The key.
    pub key: Bytes,
    /// The position of the log entry that took the lock.
    pub version: Version,
}

/// A key whose value in the backup depends on a transaction's decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedKey {
    /// The transaction.
    pub transaction: TransactionId,
    /// The transaction's lock on the key.
    pub lock: KeyLock,
    /// The locked key's stored value, if it has one. An empty value may stand for a collection.
    pub item: Option<Item>,
}

/// Consecutive rows of a frozen collection, as its [parts](crate::layout::part) hold them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowPage {
    /// The collection's type.
    pub kind: Type,
    /// The collection's metadata.
    pub metadata: Bytes,
    /// The rows, in ascending order.
    pub rows: Vec<Row>,
    /// The subkeys of those rows that are fields with deadlines, each with the time that remained at the freeze.
    pub deadlines: Vec<(Bytes, Expiry)>,
    /// The subkey to continue after, unless this page is the last. Any page may be empty.
    pub next: Option<Bytes>,
}

/// A collection in a [`FrozenPage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrozenCollection {
    /// The key, with its version and time to live.
    pub listed: Listed,
    /// The first rows. If more follow, this key ends the page.
    pub rows: RowPage,
}

/// Consecutive keys of a frozen state. Times to live are those at the moment of freezing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrozenPage {
    /// The strings that were not locked.
    pub entries: Vec<Listed>,
    /// The collections that were not locked.
    pub collections: Vec<FrozenCollection>,
    /// The keys that transactions had locked.
    pub locked: Vec<LockedKey>,
    /// The key to continue after, unless this page is the last. Any page may be empty.
    pub next: Option<Bytes>,
}

/// The answer to a [`BackupRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BackupReply {
    /// The step succeeded.
    Done,
    /// The state is frozen.
    Held(Source),
    /// A page of frozen keys.
    Page(FrozenPage),
    /// The committed updates that apply to the given locks.
    Updates(Vec<Update>),
    /// The backup attempt cannot continue in this partition.
    Lost(Loss),
    /// A page of rows, or `None` if the key held no collection.
    Rows(Option<RowPage>),
}

/// Why a backup attempt cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// The source failed, lost its leadership before the release, or no longer has the frozen state.
    Source,
    /// The hold timed out, and the partition changed before [`Step::Release`] arrived.
    HoldExpired,
    /// The old values kept for keys overwritten since the freeze exceeded the node's memory budget.
    Overrun,
}

tagged!(Step {
    40 => Probe,
    41 => Hold,
    42 => Release,
    43 => Read { after: Maybe(KEY), limit: Amount },
    44 => Resolve { transaction: Plain, locks: PAGE },
    45 => Renew { is_read: Flag },
    46 => End,
    52 => Rows { key: KEY, after: Maybe(SUBKEY), limit: Amount },
    53 => Freeze { key: KEY },
    54 => HoldWithout(caches: Plain),
});

tagged!(BackupReply {
    1 => Done,
    2 => Held(source: Plain),
    3 => Page(page: Plain),
    4 => Updates(updates: PAGE),
    5 => Lost(loss: Plain),
    6 => Rows(page: Maybe(ROWS)),
});

tagged!(Loss { 1 => Source, 2 => HoldExpired, 3 => Overrun });

record!(BackupRequest { step: Plain, backup: Fixed, slots: Plain, source: Maybe(Plain) });
/// The rows of groups come first, and their subkeys are longer than the 16 bytes of an entry's ID.
const ROWS: Marked<RowPage> = Marked(&[(GROUPS_MARK, |page| {
    page.kind == Type::Stream && page.rows.first().is_some_and(|row| row.subkey.len() > 16)
})]);
const METADATA: Blob = Blob(METADATA_BYTES_MAX);
const ROW_LIST: Many<Plain> = Many::of(MESSAGE_LIMIT / 2, 2, Plain);
const DEADLINES: Many<Pair<Blob, Plain>> = Many::of(MESSAGE_LIMIT / 3, 3, Pair(SUBKEY, Plain));

/// A page with deadlines begins with a mark and those deadlines. Any other has the bytes of earlier releases.
impl Encode for RowPage {
    fn encode<B: BufMut>(&self, out: &mut B) {
        if !self.deadlines.is_empty() {
            out.put_u8(DEADLINES_MARK);
            DEADLINES.put(&self.deadlines, out);
        }
        self.kind.encode(out);
        METADATA.put(&self.metadata, out);
        ROW_LIST.put(&self.rows, out);
        Maybe(SUBKEY).put(&self.next, out);
    }

    fn encoded_len(&self) -> usize {
        let deadlines = if self.deadlines.is_empty() { 0 } else { 1 + DEADLINES.len(&self.deadlines) };
        let rows = ROW_LIST.len(&self.rows) + Maybe(SUBKEY).len(&self.next);
        deadlines + self.kind.encoded_len() + METADATA.len(&self.metadata) + rows
    }
}

impl Decode for RowPage {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut deadlines = Vec::new();
        if reader.rest().first() == Some(&DEADLINES_MARK) {
            reader.take(1, "RowPage.deadlines")?;
            deadlines = DEADLINES.get(reader, "RowPage.deadlines")?;
        }
        Ok(Self {
            kind: Type::decode(reader)?,
            metadata: METADATA.get(reader, "RowPage.metadata")?,
            rows: ROW_LIST.get(reader, "RowPage.rows")?,
            deadlines,
            next: Maybe(SUBKEY).get(reader, "RowPage.next")?,
        })
    }
}

record!(Source { node: Plain, index: Plain });
record!(KeyLock { key: KEY, version: Plain });
record!(LockedKey { transaction: Plain, lock: Plain, item: Maybe(Plain) });
record!(FrozenCollection { listed: Plain, rows: ROWS });
record!(FrozenPage { entries: PAGE, collections: PAGE, locked: PAGE, next: Maybe(KEY) });
