//! Identifies the requests that queue for keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::SessionId;
use haystack_wire::message::client::BorrowedWrite;
use haystack_wire::message::data::{Call, TransactionId};
use smallvec::{SmallVec, smallvec};

use crate::store::Store;

/// The identity of a request, which all its attempts share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriterId {
    Turn(u64),
    Prepare(TransactionId),
    /// A plain write or an `Execute`, with its sequence number.
    Write(SessionId, u64),
}

/// A request, with the keys of this partition that it needs.
#[derive(Debug)]
pub(in crate::group) struct Writer {
    pub(super) id: WriterId,
    pub(super) keys: SmallVec<[Bytes; 1]>,
}

impl Writer {
    /// Decodes a plain write, an `Execute` or a `Prepare`. Other commands never wait.
    pub(in crate::group) fn of(command: &Bytes) -> Option<Self> {
        if let Some(write) = BorrowedWrite::of(command) {
            let keys = smallvec![command.slice_ref(write.change.key())];
            return Some(Self { id: WriterId::Write(write.session, write.seq), keys });
        }
        match decode_whole(command, "call").ok()? {
            Call::Prepare { id, keys, .. } => Some(Self {
                id: WriterId::Prepare(id),
                keys: keys.into_iter().map(|wanted| wanted.key).collect(),
            }),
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
                Some(Self { id: WriterId::Write(session, seq), keys: keys.into_iter().cloned().collect() })
            }
            _ => None,
        }
    }

    /// Copies the keys, so that a long wait does not keep a receive buffer alive.
    pub(super) fn detached(&self) -> Self {
        Self { id: self.id, keys: self.keys.iter().map(|key| Bytes::copy_from_slice(key)).collect() }
    }

    /// Whether this is a repeated `Prepare` whose transaction has already locked `key`.
    pub(super) fn has_locked(&self, store: &Store, key: &[u8]) -> bool {
        matches!(self.id, WriterId::Prepare(id) if store.locks().lock_of(id, key).is_some())
    }
}
