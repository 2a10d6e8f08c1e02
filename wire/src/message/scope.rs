//! Latches on all keys with a prefix, which isolate the listings of a script or a transaction
//! (daemon/resp/src/execution/optimistic/scopes.rs).
//!
//! None of this enters the log.

use bytes::{BufMut as _, Bytes};

use super::admin::SlotRange;
use super::caches::Scope;
use super::format::{Blob, Fixed, Many, Plain, record, tagged};
use super::limits::KEY_LIMIT;
use crate::codec::{Encode as _, decode_whole};
use crate::ids::LogIndex;

/// The most scopes of one latch.
pub const SCOPES_MAX: usize = 64;
/// The most keys that a latch reserves in one partition beside its scopes.
pub const KEYS_MAX: usize = 1024;

/// A request about a latch in one partition. It travels like a [`Query`](super::data::Query) behind the byte 63, and may
/// be repeated. It needs all rights.
///
/// Answered by [`Response::Held`](super::data::Response::Held) or [`Response::Ended`](super::data::Response::Ended).
/// A latch is renewed and released like any other that is renewable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScopeRequest {
    /// A random number that identifies the latch.
    pub latch: u64,
    /// The slots that the client expects the partition to own. A mismatch is refused with `WrongGroup`.
    pub slots: SlotRange,
    /// What to do.
    pub step: Step,
}

/// What a [`ScopeRequest`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Waits behind earlier writers, and then keeps all others out. The answer has the log position of the grant.
    Take {
        /// The scopes to reserve.
        scopes: Vec<Scope>,
        /// Further keys to reserve.
        keys: Vec<Bytes>,
    },
    /// Asks whether the latch has lasted ever since its grant. The leader confirms with a majority that it still leads.
    Check {
        /// The log position of the grant.
        since: LogIndex,
    },
}

impl ScopeRequest {
    const TAG: u8 = 63;

    /// Whether the bytes of a command are such a request, judged by their tag.
    pub const fn matches(command: &[u8]) -> bool {
        matches!(command, [Self::TAG, ..])
    }

    /// Encodes the request as the bytes of a command.
    pub fn to_command(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(1 + self.encoded_len());
        bytes.put_u8(Self::TAG);
        self.encode(&mut bytes);
        bytes.into()
    }

    /// Decodes the bytes of a command, if they are a valid request.
    pub fn of(command: &Bytes) -> Option<Self> {
        Self::matches(command).then(|| decode_whole(&command.slice(1..), "scope request").ok())?
    }
}

/// Whether every key of `inner` lies in `outer`.
pub fn contains(outer: &Scope, inner: &Scope) -> bool {
    outer.database == inner.database && inner.prefix.starts_with(&outer.prefix)
}

record!(ScopeRequest { latch: Fixed, slots: Plain, step: Plain });
tagged!(Step {
    1 => Take { scopes: Many::of(SCOPES_MAX, 2, Plain), keys: Many::of(KEYS_MAX, 1, Blob(KEY_LIMIT)) },
    2 => Check { since: Plain },
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Slot;
    use crate::message::data::Kind;

    #[test]
    fn requests_have_fixed_bytes() {
        let scopes = vec![Scope { prefix: "p".into(), ..Scope::default() }];
        for (step, golden) in [
            (
                Step::Take { scopes, keys: vec!["k".into()] },
                "3f 0000000000000007 0001 0002 01 01 00 0170 01 016b",
            ),
            (Step::Check { since: LogIndex(9) }, "3f 0000000000000007 0001 0002 02 09"),
        ] {
            let request = ScopeRequest { latch: 7, slots: SlotRange { first: Slot(1), last: Slot(2) }, step };
            let bytes = request.to_command();
            assert_eq!(format!("{bytes:x}"), golden.replace(' ', ""));
            assert_eq!((Kind::of(&bytes), ScopeRequest::of(&bytes)), (Kind::Query, Some(request)));
            assert_eq!(ScopeRequest::of(&bytes.slice(..bytes.len() - 1)), None);
        }
    }
}
