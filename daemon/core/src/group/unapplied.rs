//! What a leader's unapplied entries may write. Entries are decoded only when a commit needs them, and only once.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::data::{Call, unstamp};
use haystack_wire::message::flush::covers;

use super::latches::Writer;
use super::replica::Replica;

/// The keys that an entry may write or lock.
#[derive(Debug)]
enum Written {
    By(Writer),
    /// The key of a blind write.
    Blindly(Bytes),
    /// The leader's own entry may delete any key, but creates none.
    Deletions,
}

#[derive(Debug, Default)]
pub(super) struct Unapplied {
    /// In log order. The log's limit on undecided bytes bounds the length.
    entries: VecDeque<(LogIndex, Written)>,
    /// The log index after the last entry that `entries` covers.
    pub(super) end: LogIndex,
}

impl Unapplied {
    /// Whether an entry may set one of these keys, or change a key in these scopes. An earlier attempt of the call `own` does
    /// not count, since at most one attempt takes effect.
    pub(super) fn may_write(
        &mut self,
        replica: &Replica,
        own: &Writer,
        keys: &BTreeSet<&Bytes>,
        scopes: &[Scope],
    ) -> bool {
        let is_reserved = |key: &Bytes| keys.contains(key) || !scopes.is_empty() && covers(scopes, key);
        self.read(replica).any(|written| match written {
            Written::By(writer) if writer.is_attempt_of(own) => false,
            Written::By(writer) => {
                writer.keys.iter().any(is_reserved) || writer.is_flush() && !scopes.is_empty()
            }
            Written::Blindly(key) => is_reserved(key),
            Written::Deletions => !scopes.is_empty(),
        })
    }

    /// Whether an entry other than a blind write uses the key.
    pub(super) fn has_transaction_on(&mut self, replica: &Replica, key: &[u8]) -> bool {
        self.read(replica)
            .any(|it| matches!(it, Written::By(writer) if writer.keys.iter().any(|own| own == key)))
    }

    fn read(&mut self, replica: &Replica) -> impl Iterator<Item = &Written> {
        let applied = replica.broadcast.applied();
        let end = replica.broadcast.len();
        self.entries.drain(..self.entries.partition_point(|(index, _)| *index < applied));
        for index in (self.end.max(applied).0..end.0).map(LogIndex) {
            let Some(entry) = replica.broadcast.entry(index) else { continue };
            let command = unstamp(entry.body).map_or(entry.body, |(_, command)| command);
            self.entries.extend(written_by(command).map(|written| (index, written)));
        }
        self.end = end;
        self.entries.iter().map(|(_, written)| written)
    }
}

/// `None` for an entry that writes only keys which are locked or have expired. A reservation of those is broken already.
fn written_by(command: &[u8]) -> Option<Written> {
    if Call::is_add(command) {
        Call::first_key(command).map(|key| Written::Blindly(Bytes::copy_from_slice(key)))
    } else if Call::is_leaders_deletion(command) {
        Some(Written::Deletions)
    } else {
        // A copy of the keys alone, so that the values are freed.
        Writer::of(&Bytes::copy_from_slice(command)).map(|writer| Written::By(writer.detached()))
    }
}
