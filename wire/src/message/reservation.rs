//! Reservations, by which a leader tells whether a read still holds (docs/internals/partitions.md#reservations).
//!
//! None of this enters the log.

use bytes::Bytes;

use super::admin::SlotRange;
use super::caches::Scope;
use super::data::KEYS_MAX;
use super::format::{Amount, Blob, Fixed, Flag, Many, Maybe, Pair, Plain, record, request};
use super::limits::KEY_LIMIT;
use crate::ids::LogIndex;

/// The most scopes of one request.
pub const SCOPES_MAX: usize = 64;
/// The most keys that a latch reserves in one partition beside its scopes.
pub const LATCHED_KEYS_MAX: usize = 1024;

pub(super) const SCOPES: Many<Plain> = Many::of(SCOPES_MAX, 2, Plain);
pub(super) const LATCHED_KEYS: Many<Blob> = Many::of(LATCHED_KEYS_MAX, 1, Blob(KEY_LIMIT));
pub(super) const POSITIONS: Many<Amount> = Many::of(KEYS_MAX, 1, Amount);
const RESERVED: Many<Plain> = Many::of(SCOPES_MAX, 7, Plain);

/// Reserves scopes in one partition. It needs all rights.
///
/// Answered by [`Response::Held`](super::data::Response::Held) with the position at which the reservation begins, or by
/// [`Response::Ended`](super::data::Response::Ended) if its latch has been released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserve {
    /// The slots that the client expects the partition to own. A mismatch is refused with `WrongGroup`.
    pub slots: SlotRange,
    /// The scopes to reserve.
    pub scopes: Vec<Scope>,
    /// Without a latch, a write breaks the reservation. With one, the request waits behind earlier writers, and later ones
    /// wait for it. It is a [renewable](super::fetch::Hold::Renewable) latch with this random ID.
    pub latch: Option<u64>,
    /// Further keys for the latch.
    pub keys: Vec<Bytes>,
}

/// A scope that was reserved without a latch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserved {
    /// The slots of the partition that has reserved it.
    pub slots: SlotRange,
    /// The scope.
    pub scope: Scope,
    /// The position at which the reservation began.
    pub since: LogIndex,
}

/// Asks whether reservations in one partition are intact. The leader confirms with a majority that it still leads. It needs
/// all rights.
///
/// Answered by [`Response::Held`](super::data::Response::Held) if all are, and otherwise by
/// [`Response::Ended`](super::data::Response::Ended).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// The partition's slots, or if there are only `keys`, a range that contains theirs.
    pub slots: SlotRange,
    /// Keys that must be unlocked, and that no entry may have set at or after the position of their read.
    pub keys: Vec<(Bytes, LogIndex)>,
    /// Scopes in which no key may have changed.
    pub scopes: Vec<Reserved>,
    /// A latch on scopes that must have lasted ever since its grant at this position.
    pub latch: Option<(u64, LogIndex)>,
    /// Whether that latch also keeps readers out from now on.
    pub excludes_readers: bool,
}

impl Check {
    /// A check of nothing.
    pub const fn of(slots: SlotRange) -> Self {
        Self { slots, keys: Vec::new(), scopes: Vec::new(), latch: None, excludes_readers: false }
    }
}

/// The reservations that must be intact when a leader appends a commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    /// No entry at or after this index may have set the keys.
    pub since: LogIndex,
    /// The keys, as ascending positions in the keys of a `Prepare` or in the conditions of an `Execute`.
    pub keys: Vec<u32>,
    /// Scopes in which no key may have changed. Only an `Execute` has any.
    pub scopes: Vec<Reserved>,
}

impl Guard {
    /// Whether the guard requires nothing.
    pub const fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.scopes.is_empty()
    }
}

/// Whether every key of `inner` lies in `outer`.
pub fn contains(outer: &Scope, inner: &Scope) -> bool {
    outer.database == inner.database && inner.prefix.starts_with(&outer.prefix)
}

request!(Reserve { slots: Plain, scopes: SCOPES; 1 => latch: Maybe(Fixed), 2 => keys: LATCHED_KEYS });
request!(Check {
    slots: Plain;
    1 => keys: Many::of(KEYS_MAX, 2, Pair(Blob(KEY_LIMIT), Plain)),
    2 => scopes: RESERVED,
    3 => latch: Maybe(Pair(Fixed, Plain)),
    4 => excludes_readers: Flag,
});
record!(Reserved { slots: Plain, scope: Plain, since: Plain });
record!(Guard { since: Plain, keys: POSITIONS, scopes: RESERVED });
