//! The reads and latches that precede a commit (docs/internals/partitions.md#latches).

mod codec;

use bytes::Bytes;

use super::data::Wanted;
use super::rows::Selection;
use crate::ids::LogIndex;

/// A request about keys of one partition. It travels like a [`Query`](super::data::Query), and may be repeated.
///
/// `Fetch` needs the right to read, `Release` and `Progress` the right to write, and `Take` both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRequest {
    /// Like [`Query::Observe`](super::data::Query::Observe), and also reads rows of collections.
    Fetch {
        /// Whether the leader answers without confirming that it still leads. The answer may then be stale, so a commit
        /// or a second read must validate it.
        is_peek: bool,
        /// The keys to read.
        keys: Vec<Wanted>,
        /// What to read of them.
        selections: Vec<Selector>,
    },
    /// Waits behind earlier writers of the keys, reserves them, and then reads them like `Fetch`. Other writes wait
    /// until the holder commits, releases the latch or times out.
    Take {
        /// A random number that identifies the latch. Only retries and renewals may repeat it in a partition.
        latch: u64,
        /// How long the keys stay reserved.
        hold: Hold,
        /// The keys to reserve and read.
        keys: Vec<Wanted>,
        /// What to read of them.
        selections: Vec<Selector>,
    },
    /// Ends or cancels a latch without a commit. Answered like an `Observe` of no keys.
    Release {
        /// The latch to end.
        latch: u64,
        /// Any key of the latch in this partition, for routing.
        key: Bytes,
    },
    /// Asks whether a renewable latch or a large commit is making progress in the partition of this key. Answered by
    /// [`Response::Progress`](super::data::Response::Progress).
    Progress(Bytes),
}

impl KeyRequest {
    /// Whether the answer may be stale.
    pub const fn is_peek(&self) -> bool {
        matches!(self, Self::Fetch { is_peek: true, .. } | Self::Release { .. } | Self::Progress(_))
    }

    /// The keys that the request names.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let (keys, key) = match self {
            Self::Fetch { keys, .. } | Self::Take { keys, .. } => (&keys[..], None),
            Self::Release { key, .. } | Self::Progress(key) => (&[][..], Some(key)),
        };
        keys.iter().map(|wanted| &wanted.key).chain(key)
    }
}

/// How long a latch lasts after it is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// This long, up to [`HOLD_MAX_MS`](super::latch::HOLD_MAX_MS).
    Millis(u32),
    /// Each further such `Take` renews the latch, and adds its keys without waiting.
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
    /// The read only looks at its keys, so a cache does not count it as a use.
    Look,
    /// Like [`Self::Look`], for a client that will ask whether the keys have changed since. It needs feature level 10.
    Watch,
    /// As the last selector, the [dates](super::data::Item::date) of all keys.
    Dates,
    /// Like [`Self::Dates`], and asks for a [`Response::Timed`](super::data::Response::Timed). It needs feature level 10.
    Moment,
    /// The read continues one that found the hash at this time, so fields that are due only later need not be removed for it.
    /// It needs feature level 10.
    DueAt(u32, u64),
}

impl Selector {
    /// The position of the key, unless the selector applies to all.
    pub const fn key(&self) -> Option<u32> {
        match self {
            Self::Rows(Selection { key, .. })
            | Self::Parts(key)
            | Self::Pin(key, _)
            | Self::DueAt(key, _) => Some(*key),
            Self::Look | Self::Watch | Self::Dates | Self::Moment => None,
        }
    }

    /// The same for a request that has the key at another position.
    #[must_use]
    #[inline]
    pub fn at(&self, position: u32) -> Self {
        let mut moved = self.clone();
        if let Self::Rows(Selection { key, .. })
        | Self::Parts(key)
        | Self::Pin(key, _)
        | Self::DueAt(key, _) = &mut moved
        {
            *key = position;
        }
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
