//! Commits that exceed one log entry (docs/internals/partitions.md#large-commits).

use bytes::{BufMut as _, Bytes};

use super::access::Principal;
use super::data::{Change, Expiry, Feed, TransactionId};
use super::directory::SlotRange;
use super::format::{Amount, Blob, Counter, Flag, Many, Maybe, Plain, record, tagged};
pub use super::limits::LARGE_VALUE_LIMIT;
use super::limits::{KEY_LIMIT, VALUE_LIMIT};
use super::rows::{Index, SUBKEY_BYTES_MAX};
use crate::codec::{Encode as _, decode_whole};
use crate::ids::{LogIndex, SessionId, Slot, Version};

/// The most bytes in a row's value: a hash's longest field and value, and their framing.
pub const LARGE_ROW_LIMIT: usize = 2 * LARGE_VALUE_LIMIT + 64;
/// The most pieces in one [`LargeCall::Stage`], where each row of an edit counts as one more.
pub const STAGED_WORK_MAX: usize = 4096;
/// The most bytes in one [`LargeCall::Stage`].
pub const STAGED_BYTES_MAX: usize = 1 << 20;
/// A slice begins no further part after this much work, where 512 bytes count as a piece. Its changes then fit one reply to
/// a watcher.
pub const SLICE_WORK_MAX: u32 = 2048;
/// A primary partition aborts an open commit that its client has not renewed for this long.
pub const OPEN_TIMEOUT_MS: u64 = 5000;
/// The sequence number in the ID of every large commit. No session uses it.
pub const LARGE_SEQ: u64 = 0;
/// Only the parts with a lower number may contain a [`Step::Move`].
pub const FIRST_PLAIN_PART: u32 = 1 << 30;

const KEY: Blob = Blob(KEY_LIMIT);
const SUBKEY: Blob = Blob(SUBKEY_BYTES_MAX);
/// The format of a list with at most one element per partition.
const PER_PARTITION: Many<Plain> = Many::of(1024, 4, Plain);
const PER_STAGE: Many<Plain> = Many::of(STAGED_WORK_MAX, 4, Plain);

/// Consecutive rows to remove from a collection. It also loses their [companions](crate::layout::companion).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Cut {
    /// The rows' index.
    pub index: Index,
    /// The lowest subkey to remove.
    pub first: Bytes,
    /// The highest subkey to remove.
    pub last: Bytes,
}

/// The state that a key must have when it is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Any state.
    Any,
    /// The key does not exist.
    Absent,
    /// The key does not exist, and no entry at or after this index has set it.
    AbsentSince(LogIndex),
    /// The key has this version.
    Version(Version),
}

/// What the bytes of consecutive [fragments](Step::Fragment) become.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The key's value, with this expiry.
    Value(Expiry),
    /// A row of the key's collection.
    Row {
        /// The row's index.
        index: Index,
        /// The row's key within the index.
        subkey: Bytes,
    },
    /// An entry of a feed.
    Post(Feed),
}

/// A bounded portion of the change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing: the key is only tested.
    Keep,
    /// An ordinary change. An edit must not have a moved base, and only a key's last piece may be anything but an edit.
    Change(Change),
    /// Some bytes of a value. The value's next fragment is in the next part.
    Fragment {
        /// Where the value goes.
        target: Target,
        /// The length of the whole value.
        len: u32,
        /// The next bytes.
        bytes: Bytes,
    },
    /// Removes rows, however many.
    Cut(Cut),
    /// Moves all rows of another key of the same partition into this key's empty collection.
    Move(Bytes),
}

/// One step for one key. A key's first piece locks it, and applying its last piece unlocks it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The key.
    pub key: Bytes,
    /// The key's state before the commit.
    pub expected: Expected,
    /// What to do.
    pub step: Step,
    /// Whether the commit has no further piece for the key.
    pub is_last: bool,
}

impl Step {
    /// Whether the step's key is locked. Posts never conflict, so theirs is not.
    pub const fn locks(&self) -> bool {
        !matches!(self, Self::Fragment { target: Target::Post(_), .. })
    }

    /// Whether the step must be the only piece of its part, because it spans several parts or slices.
    pub const fn is_alone(&self) -> bool {
        matches!(self, Self::Fragment { .. } | Self::Cut(_) | Self::Move(_))
    }

    /// About how many bytes of memory the step adds to its key.
    pub fn growth(&self, key: &[u8]) -> u64 {
        const OVERHEAD: usize = 40;
        let bytes = match self {
            Self::Change(Change::Put { value, .. }) => OVERHEAD + key.len() + value.len(),
            Self::Change(Change::Edit(edit)) => edit
                .rows
                .iter()
                .filter_map(|row| Some(OVERHEAD + row.subkey.len() + row.value.as_ref()?.len()))
                .sum(),
            Self::Fragment { bytes, .. } if self.locks() => bytes.len(),
            _ => 0,
        };
        bytes as u64
    }
}

impl Piece {
    /// The piece's share of [`STAGED_WORK_MAX`].
    pub fn work(&self) -> usize {
        1 + if let Step::Change(Change::Edit(edit)) = &self.step { edit.rows.len() } else { 0 }
    }
}

/// Pieces for keys of one slot. A partition applies a commit's parts in the order of their numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// Unique within the commit.
    pub number: u32,
    /// The pieces, in order.
    pub pieces: Vec<Piece>,
}

/// A partition's share of a decided commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The slots that have parts.
    pub slots: SlotRange,
    /// The parts that were staged below this log index are applied. Any others are discarded.
    pub below: LogIndex,
}

/// The state of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The client is staging parts.
    Open,
    /// The commit was decided under this session and sequence number.
    Committed {
        /// The session.
        session: SessionId,
        /// The sequence number.
        seq: u64,
    },
    /// The commit can never be decided.
    Aborted,
}

/// What a primary stores about a commit, until no partition has parts of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitRecord {
    /// The commit's state.
    pub phase: Phase,
    /// The partitions that may have parts. Unless the commit is decided, they apply none.
    pub shares: Vec<Share>,
}

/// A command for the log. It travels like a [`Call`](super::data::Call), and is answered by a [`LargeReply`].
///
/// It is encoded behind the byte 25, needs the right to write, and holds at most 1 MiB. A commit's ID has the sequence
/// number 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LargeCall {
    /// Creates a commit's record in its primary. Answered by [`LargeReply::Opened`].
    Open {
        /// The slot whose owner decides the commit.
        primary: Slot,
        /// The slots that will have parts, by partition.
        slots: Vec<SlotRange>,
    },
    /// Keeps an open commit from being aborted. It is not logged. Answered by [`LargeReply::Done`].
    Renew {
        /// The commit.
        id: TransactionId,
    },
    /// Locks keys and stores parts, all or none. Idempotent. Answered by [`LargeReply::Staged`],
    /// [`LargeReply::Conflict`] or [`LargeReply::Locked`].
    Stage {
        /// The commit.
        id: TransactionId,
        /// The bytes that all parts of the commit add to this partition's data, for the memory limit.
        growth: u64,
        /// Whether the commit removes about as much as it adds, so that a full partition may admit it.
        is_draining: bool,
        /// The parts.
        parts: Vec<Part>,
    },
    /// Commits, if the commit is still open and the sequence number unused. Answered by [`LargeReply::Applying`] until
    /// all parts are applied, and then like a [`Call::Execute`](super::data::Call::Execute) without results.
    Decide {
        /// A session of the primary.
        session: SessionId,
        /// The sequence number in that session.
        seq: u64,
        /// Acknowledges the replies below this sequence number.
        ack_below: u64,
        /// The commit.
        id: TransactionId,
        /// What each partition must apply.
        shares: Vec<Share>,
    },
    /// Aborts a commit that is still open. Answered by [`LargeReply::Done`].
    Abort {
        /// The commit.
        id: TransactionId,
    },
    /// Tells a primary that a partition has old parts. If the commit has ended, the primary has them discarded.
    /// Answered by [`LargeReply::Done`].
    Report {
        /// The commit.
        id: TransactionId,
        /// The partition's slots.
        slots: SlotRange,
    },
    /// Applies or discards the next slice of a closed commit. Answered by [`LargeReply::Sliced`].
    Slice {
        /// The commit.
        id: TransactionId,
        /// The share. The partition must own its first slot.
        share: Share,
        /// The size of the slice, in pieces and rows. At most [`SLICE_WORK_MAX`] count.
        work: u32,
        /// Repeated in the reply, so that the primary can ignore the replies to earlier slices.
        serial: u32,
    },
    /// Removes the record of a closed commit that has no parts left. Only leaders propose it.
    Forget {
        /// The commit.
        id: TransactionId,
    },
    /// Like [`Self::Slice`], but a long cut of a stream may hide its rows and unlock the key. Later slices free them.
    HidingSlice {
        /// The commit.
        id: TransactionId,
        /// The share. The partition must own its first slot.
        share: Share,
        /// The size of the slice.
        work: u32,
        /// Repeated in the reply.
        serial: u32,
    },
    /// Like [`Self::Open`], and also opens the session in the commit's ID, which records the owner until the commit is
    /// forgotten. A leader appends it in place of a user's `Open`. It needs feature level 9.
    OpenAs {
        /// The client's key.
        owner: Principal,
        /// See [`Self::Open`].
        primary: Slot,
        /// See [`Self::Open`].
        slots: Vec<SlotRange>,
    },
}

impl LargeCall {
    /// A tag in the range of calls that no call has.
    const TAG: u8 = 25;

    /// Whether the bytes of a command are a large call, judged by their tag.
    pub const fn matches(command: &[u8]) -> bool {
        matches!(command, [Self::TAG, ..])
    }

    /// Whether the bytes of a command are a [`Self::Open`] or a [`Self::OpenAs`].
    #[inline]
    pub const fn is_open(command: &[u8]) -> bool {
        matches!(command, [Self::TAG, 1 | 10, ..])
    }

    /// Whether the bytes of a command are a [`Self::Stage`].
    pub const fn is_stage(command: &[u8]) -> bool {
        matches!(command, [Self::TAG, 3, ..])
    }

    /// Whether the bytes of a command are a [`Self::Decide`].
    pub const fn is_decision(command: &[u8]) -> bool {
        matches!(command, [Self::TAG, 4, ..])
    }

    /// Whether the bytes of a command are a draining [`Self::Stage`].
    pub const fn is_draining(command: &[u8]) -> bool {
        matches!(command, [Self::TAG, 3, 1, ..])
    }

    /// Encodes the call as the bytes of a command.
    pub fn to_command(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(1 + self.encoded_len());
        bytes.put_u8(Self::TAG);
        self.encode(&mut bytes);
        bytes.into()
    }

    /// Decodes the bytes of a command, if they are a valid large call.
    pub fn of(command: &Bytes) -> Option<Self> {
        Self::matches(command).then(|| decode_whole(&command.slice(1..), "large call").ok())?
    }
}

/// The answer to a [`LargeCall`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LargeReply {
    /// The commit's ID. Its session is the position of the entry that opened it.
    Opened(TransactionId),
    /// The parts are stored, by this entry or an earlier one. Holds the partition's slots, and the index after the entry.
    Staged(Share),
    /// A key is not in the expected state, so the commit must be aborted.
    Conflict,
    /// Nothing was stored, because a key is locked: by this large commit, or else by an ordinary transaction. A key with
    /// hidden rows counts as the latter.
    Locked(Option<TransactionId>),
    /// The commit was decided at this position, and is not applied everywhere yet.
    Applying {
        /// The deciding entry.
        at: Version,
        /// A number that changes while the commit makes progress.
        progress: u64,
    },
    /// A slice is applied or discarded.
    Sliced {
        /// The commit.
        id: TransactionId,
        /// The slots that the partition owns.
        slots: SlotRange,
        /// Whether the partition has further parts of the commit.
        has_more: bool,
        /// The number that the call had.
        serial: u32,
    },
    /// The call has had its effect, if any.
    Done,
}

tagged!(LargeCall {
    1 => Open { primary: Plain, slots: PER_PARTITION },
    2 => Renew { id: Plain },
    3 => Stage { is_draining: Flag, id: Plain, growth: Amount, parts: PER_STAGE },
    4 => Decide { session: Plain, seq: Counter, ack_below: Counter, id: Plain, shares: PER_PARTITION },
    5 => Abort { id: Plain },
    6 => Report { id: Plain, slots: Plain },
    7 => Slice { id: Plain, share: Plain, work: Amount, serial: Amount },
    8 => Forget { id: Plain },
    9 => HidingSlice { id: Plain, share: Plain, work: Amount, serial: Amount },
    10 => OpenAs { owner: Plain, primary: Plain, slots: PER_PARTITION },
});
tagged!(LargeReply {
    1 => Opened(id: Plain),
    2 => Staged(share: Plain),
    3 => Conflict,
    4 => Locked(holder: Maybe(Plain)),
    5 => Applying { at: Plain, progress: Amount },
    6 => Sliced { id: Plain, slots: Plain, has_more: Flag, serial: Amount },
    7 => Done,
});
tagged!(Expected { 1 => Any, 2 => Absent, 3 => AbsentSince(since: Plain), 4 => Version(version: Plain) });
tagged!(Target { 1 => Value(expiry: Plain), 2 => Row { index: Plain, subkey: SUBKEY }, 3 => Post(feed: Plain) });
tagged!(Step {
    1 => Keep,
    2 => Change(change: Plain),
    3 => Fragment { target: Plain, len: Amount, bytes: Blob(VALUE_LIMIT) },
    4 => Cut(cut: Plain),
    5 => Move(source: KEY),
});
record!(Cut { index: Plain, first: SUBKEY, last: SUBKEY });
record!(Piece { key: KEY, expected: Plain, step: Plain, is_last: Flag });
record!(Part { number: Amount, pieces: PER_STAGE });
tagged!(Phase { 1 => Open, 2 => Committed { session: Plain, seq: Counter }, 3 => Aborted });
record!(CommitRecord { phase: Plain, shares: PER_PARTITION });
record!(Share { slots: Plain, below: Plain });
