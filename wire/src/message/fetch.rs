//! The reads and latches that precede a commit (docs/internals/partitions.md#reservations).

use super::data::{KEYS_MAX, Wanted};
use super::format::{Amount, Fixed, Flag, Many, Maybe, Pair, Plain, request, tagged};
use super::rows::{SELECTIONS_MAX, Selection};
use crate::ids::LogIndex;

/// The longest time for which a leader holds a latch for a silent client.
pub const HOLD_MAX_MS: u32 = 2000;

/// Reads keys of one partition atomically. It needs the right to read, and with a latch also the right to write.
///
/// The answer lets the client detect writes between two reads, even of absent keys. It is
/// [`Response::Observed`](super::data::Response::Observed), `Fetched` if a key holds a collection, or `TooLarge`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fetch {
    /// The keys to read.
    pub keys: Vec<Wanted>,
    /// What else to read of them.
    pub selections: Vec<Selector>,
    /// Whether the answer is [`Response::Items`](super::data::Response::Items). The other options are then ignored.
    pub is_plain: bool,
    /// Whether the leader answers without confirming that it still leads. The answer may then be stale, so a commit or a
    /// second read must validate it.
    pub is_peek: bool,
    /// Whether the read only looks at its keys, so that a cache does not count it as a use.
    pub is_look: bool,
    /// Whether the leader reserves the keys, because the client will ask whether they have changed since.
    pub reserves: bool,
    /// How the answer gives deadlines.
    pub times: Times,
    /// Makes the read wait behind earlier writers of the keys. Later ones then wait until the holder commits, releases the
    /// latch or times out. The number is random, and only retries and renewals may repeat it in a partition.
    pub latch: Option<(u64, Hold)>,
}

impl Fetch {
    /// A linearizable read without options.
    pub fn of(keys: Vec<Wanted>) -> Self {
        Self { keys, ..Self::default() }
    }

    /// A read that [is plain](Self::is_plain).
    pub fn plain(keys: Vec<Wanted>) -> Self {
        Self { is_plain: true, ..Self::of(keys) }
    }

    /// A read that [is a peek](Self::is_peek).
    pub fn peek(keys: Vec<Wanted>) -> Self {
        Self { is_peek: true, ..Self::of(keys) }
    }
}

/// How the answer to a read gives deadlines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Times {
    /// As times to live.
    #[default]
    Remaining,
    /// Also with their [dates](super::data::Item::date).
    Dates,
    /// Like [`Self::Dates`], in a [`Response::Timed`](super::data::Response::Timed). It needs feature level 10.
    Moment,
}

/// How long a latch lasts after it is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// This long, up to [`HOLD_MAX_MS`].
    Millis(u32),
    /// Each further such read renews the latch, and adds its keys without waiting.
    Renewable,
}

/// Something that a read asks for. A number is the position of a key in the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selector {
    /// Rows of a collection, or bytes of a string whose parts are selected.
    Rows(Selection),
    /// [`Parts`](super::patch::Parts) instead of the whole value of a long string.
    Parts(u32),
    /// One version of a collection.
    Pin(u32, Pinning),
    /// The read continues one that found the hash at this time, so fields that are due only later need not be removed for it.
    /// It needs feature level 10.
    DueAt(u32, u64),
}

impl Selector {
    /// The position of the key.
    pub const fn key(&self) -> u32 {
        let (Self::Rows(Selection { key, .. }) | Self::Parts(key) | Self::Pin(key, _) | Self::DueAt(key, _)) =
            self;
        *key
    }

    /// The same for a request that has the key at another position.
    #[must_use]
    #[inline]
    pub fn at(&self, position: u32) -> Self {
        let mut moved = self.clone();
        let (Self::Rows(Selection { key, .. }) | Self::Parts(key) | Self::Pin(key, _) | Self::DueAt(key, _)) =
            &mut moved;
        *key = position;
        moved
    }

    /// The selected rows, if any.
    pub const fn rows(&self) -> Option<&Selection> {
        if let Self::Rows(selection) = self { Some(selection) } else { None }
    }
}

/// Lets a client read one version of a collection in many requests, while others write it (daemon/store/src/pins.rs).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pinning {
    /// Asks the leader to keep the version that this read finds.
    Keep,
    /// Reads the version that the entry at this index has written if the leader has kept it, and else the current one.
    AsOf(LogIndex),
}

request!(Fetch {
    keys: Many::of(KEYS_MAX, 1, Plain);
    1 => selections: Many::of(SELECTIONS_MAX, 2, Plain),
    2 => is_plain: Flag,
    3 => is_peek: Flag,
    4 => is_look: Flag,
    5 => reserves: Flag,
    6 => times: Plain,
    7 => latch: Maybe(Pair(Fixed, Plain)),
});
tagged!(Times { 1 => Remaining, 2 => Dates, 3 => Moment });
tagged!(Hold { 1 => Millis(millis: Amount), 2 => Renewable });
tagged!(Selector {
    1 => Rows(selection: Plain),
    2 => Parts(key: Amount),
    3 => Pin(key: Amount, pinning: Plain),
    4 => DueAt(key: Amount, time: Amount),
});
tagged!(Pinning { 1 => Keep, 2 => AsOf(index: Plain) });
