//! Identifies the requests that queue for keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::SessionId;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::client::BorrowedWrite;
use haystack_wire::message::data::{Action, Call, TransactionId};
use haystack_wire::message::large::LargeCall;
use smallvec::SmallVec;

use crate::store::Store;

/// A position in the queue: the arrival of a request's first attempt, and a serial number that breaks ties.
pub(super) type Rank = (Instant, u64);

/// The identity of a request, which all its attempts share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriterId {
    Latch(u64),
    Prepare(TransactionId),
    /// A plain write or an `Execute`, with its sequence number.
    Write(SessionId, u64),
    /// A large commit's `Stage`, with the number of its first part.
    Stage(SessionId, u32),
    /// A flush, with its sequence number.
    Flush(SessionId, u64),
}

/// A request, with the keys and scopes of this partition that it needs.
#[derive(Debug)]
pub(in crate::group) struct Writer {
    pub(super) id: WriterId,
    pub(in crate::group) keys: SmallVec<Bytes, 1>,
    pub(super) scopes: Vec<Scope>,
    /// Whether the request only changes deadlines, as the holder of a lock does. No listing shows that.
    pub(super) only_renews: bool,
}

impl Writer {
    pub(super) fn of_keys(id: WriterId, keys: impl IntoIterator<Item = Bytes>) -> Self {
        Self { id, keys: keys.into_iter().collect(), scopes: Vec::new(), only_renews: false }
    }

    /// Identifies a `Prepare`, without its keys.
    pub(in crate::group) fn of_prepare(id: TransactionId) -> Self {
        Self::of_keys(WriterId::Prepare(id), [])
    }

    /// Identifies an `Execute`, without its keys.
    pub(in crate::group) fn of_write(session: SessionId, seq: u64) -> Self {
        Self::of_keys(WriterId::Write(session, seq), [])
    }

    pub(in crate::group) fn is_attempt_of(&self, other: &Self) -> bool {
        self.id == other.id
    }

    pub(in crate::group) const fn is_flush(&self) -> bool {
        matches!(self.id, WriterId::Flush(..))
    }

    pub(in crate::group) fn of_latch(latch: u64, keys: Vec<Bytes>, scopes: Vec<Scope>) -> Self {
        Self { id: WriterId::Latch(latch), keys: keys.into(), scopes, only_renews: false }
    }

    /// Decodes a plain write, an `Execute`, a `Prepare`, a `Stage` or a flush. Other commands never wait.
    ///
    /// A held scope stops only these commands and blind writes. The others write only keys that are locked, expire or
    /// are evicted, and a new kind of write must be added here.
    pub(in crate::group) fn of(command: &Bytes) -> Option<Self> {
        if let Some(write) = BorrowedWrite::of(command) {
            let key = command.slice_ref(write.change.key());
            return Some(Self::of_keys(WriterId::Write(write.session, write.seq), [key]));
        }
        if LargeCall::is_stage(command) {
            return Self::of_stage(command);
        }
        match decode_whole(command, "call").ok()? {
            Call::Prepare { id, keys, .. } => {
                Some(Self::of_keys(WriterId::Prepare(id), keys.into_iter().map(|wanted| wanted.key)))
            }
            Call::Execute { session, seq, transaction, remote, .. }
            | Call::ExecuteFor { session, seq, transaction, remote, .. } => {
                let mut keys: BTreeSet<&Bytes> = transaction.keys().map(|(key, _)| key).collect();
                for remote in &remote {
                    keys.remove(&remote.key);
                }
                // Posts never conflict, so a waiting transaction must not hold up other publishers.
                if let Some((key, ..)) = transaction.post() {
                    keys.remove(key);
                }
                let only_renews = transaction.ops().all(|op| matches!(op.action, Action::Expire(_)))
                    && !transaction.then.is_empty()
                    && remote.is_empty();
                Some(Self {
                    only_renews,
                    ..Self::of_keys(WriterId::Write(session, seq), keys.into_iter().cloned())
                })
            }
            Call::Flush { session, seq, flush, .. } => {
                Some(Self { scopes: flush.scopes, ..Self::of_keys(WriterId::Flush(session, seq), []) })
            }
            _ => None,
        }
    }

    #[cold]
    fn of_stage(command: &Bytes) -> Option<Self> {
        let LargeCall::Stage { id, parts, .. } = LargeCall::of(command)? else { return None };
        let pieces = parts.iter().flat_map(|part| &part.pieces).filter(|piece| piece.step.locks());
        let keys: BTreeSet<&Bytes> = pieces.map(|piece| &piece.key).collect();
        Some(Self::of_keys(WriterId::Stage(id.session, parts.first()?.number), keys.into_iter().cloned()))
    }

    /// Whether the request takes unlocked keys whoever has reserved them. A `Stage` must, since the reservation may be
    /// its own client's latch.
    pub(super) const fn ignores_reservations(&self) -> bool {
        matches!(self.id, WriterId::Stage(..))
    }

    /// Copies the keys, so that a long wait does not keep a receive buffer alive.
    pub(in crate::group) fn detached(&self) -> Self {
        let mut scopes = self.scopes.clone();
        scopes.iter_mut().for_each(|scope| scope.prefix = Bytes::copy_from_slice(&scope.prefix));
        Self { keys: self.keys.iter().map(|key| Bytes::copy_from_slice(key)).collect(), scopes, ..*self }
    }

    /// The memory of the keys and scopes.
    pub(super) fn bytes(&self) -> usize {
        let scopes = self.scopes.iter().map(|scope| size_of::<Scope>() + scope.prefix.len());
        self.keys.iter().map(Bytes::len).chain(scopes).sum()
    }

    /// Whether a key in the request's scopes is locked.
    pub(super) fn meets_locked_scope(&self, store: &Store) -> bool {
        !self.scopes.is_empty() && store.locks().first_in(&self.scopes).is_some()
    }

    /// Whether this is a repeated `Prepare`, or a `Stage`, whose transaction has already locked `key`.
    pub(super) fn has_locked(&self, store: &Store, key: &[u8]) -> bool {
        match self.id {
            WriterId::Prepare(id) => store.locks().lock_of(id, key).is_some(),
            WriterId::Stage(commit, _) => {
                store.large_commits().holder_of(key).is_some_and(|id| id.session == commit)
            }
            WriterId::Latch(_) | WriterId::Write(..) | WriterId::Flush(..) => false,
        }
    }
}
