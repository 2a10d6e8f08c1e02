//! Checks that keys have stayed as a client has read them, before its commit is appended
//! (daemon/resp/src/execution/optimistic/commit.rs).
//!
//! An entry is decided only together with the entries that preceded it in its leader's log. The leader can therefore
//! check a guard before it appends the call, from its applied state and its unapplied entries.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{LogIndex, SessionId};
use haystack_wire::message::client::{BorrowedWrite, Decline, Refusal};
use haystack_wire::message::data::{Call, Condition, Observed, Test, unstamp};
use haystack_wire::message::latch::Guard;
use xxhash_rust::xxh3::xxh3_64;

use super::replica::Replica;

/// A key that an unapplied entry may set.
#[derive(Debug)]
struct Written {
    index: LogIndex,
    /// The session and the sequence number of the entry's write or transaction. `None` for a blind write.
    writer: Option<(SessionId, u64)>,
    key_hash: u64,
}

/// The keys of a leader's unapplied entries. Entries are decoded only when a guard needs them, and only once.
#[derive(Debug, Default)]
pub(super) struct Guards {
    /// In log order. The log's limit on undecided bytes bounds the length.
    written: VecDeque<Written>,
    /// The log index after the last entry that `written` covers.
    pub(super) end: LogIndex,
}

impl Guards {
    /// Checks the guard of a call that is about to be appended.
    pub(super) fn check(&mut self, replica: &Replica, guard: &Guard, call: &Bytes) -> Result<(), Refusal> {
        let store = replica.store().filter(|_| replica.is_settled()).ok_or(Refusal::NotReady)?;
        let (writer, keys): (_, Vec<Bytes>) = match decode_whole(call, "call") {
            Ok(Call::Prepare { id, keys, .. }) => {
                ((id.session, id.seq), keys.into_iter().map(|it| it.key).collect())
            }
            Ok(
                Call::Execute { session, seq, transaction, .. }
                | Call::ExecuteFor { session, seq, transaction, .. },
            ) => ((session, seq), transaction.conditions.into_iter().map(|it| it.key).collect()),
            _ => return Err(Refusal::Malformed),
        };
        // Repeating the position of a long key would multiply the work.
        if !guard.keys.is_sorted_by(|a, b| a < b) {
            return Err(Refusal::Malformed);
        }
        let mut hashes = BTreeSet::new();
        for position in &guard.keys {
            let key = keys.get(*position as usize).ok_or(Refusal::Malformed)?;
            match store.keys().observe(key, false, store.clock()) {
                Observed::Absent { unset_from } if unset_from <= guard.since => hashes.insert(xxh3_64(key)),
                _ => return Err(Refusal::Declined(Decline::Guard)),
            };
        }
        self.check_unwritten(replica, writer, &hashes, Decline::Guard)
    }

    /// Refuses an `Execute` that would probably fail its tests of versions. Safety does not depend on this, since the
    /// replicas test them again.
    pub(super) fn check_versions(&mut self, replica: &Replica, call: &Bytes) -> Result<(), Refusal> {
        let store = replica.store().ok_or(Refusal::NotReady)?;
        let Ok(
            Call::Execute { session, seq, transaction, .. }
            | Call::ExecuteFor { session, seq, transaction, .. },
        ) = decode_whole(call, "call")
        else {
            return Err(Refusal::Malformed);
        };
        let mut hashes = BTreeSet::new();
        for Condition { key, test } in &transaction.conditions {
            let has_changed = match (test, store.keys().observe(key, false, store.clock())) {
                (Test::Version(version), Observed::Present(item)) => item.version != *version,
                (Test::Version(_), _) | (Test::Absent, Observed::Present(_)) => true,
                _ => false,
            };
            if has_changed {
                return Err(Refusal::Declined(Decline::Contended));
            }
            hashes.insert(xxh3_64(key));
        }
        self.check_unwritten(replica, (session, seq), &hashes, Decline::Contended)
    }

    /// Refuses a call if an unapplied entry may write a key with one of these hashes.
    fn check_unwritten(
        &mut self,
        replica: &Replica,
        writer: (SessionId, u64),
        hashes: &BTreeSet<u64>,
        reason: Decline,
    ) -> Result<(), Refusal> {
        self.catch_up(replica);
        // An earlier attempt of the same call is no conflict: at most one of them takes effect.
        let conflicts = |it: &Written| it.writer != Some(writer) && hashes.contains(&it.key_hash);
        if self.written.iter().any(conflicts) { Err(Refusal::Declined(reason)) } else { Ok(()) }
    }

    /// Whether an unapplied entry other than a blind write may write the key.
    pub(super) fn has_transaction_on(&mut self, replica: &Replica, key: &[u8]) -> bool {
        self.catch_up(replica);
        let key_hash = xxh3_64(key);
        self.written.iter().any(|it| it.key_hash == key_hash && it.writer.is_some())
    }

    fn catch_up(&mut self, replica: &Replica) {
        let applied = replica.broadcast.applied();
        let end = replica.broadcast.len();
        self.written.drain(..self.written.partition_point(|it| it.index < applied));
        for index in (self.end.max(applied).0..end.0).map(LogIndex) {
            if let Some(entry) = replica.broadcast.entry(index) {
                self.add(index, unstamp(entry.body).map_or(entry.body, |(_, command)| command));
            }
        }
        self.end = end;
    }

    fn add(&mut self, index: LogIndex, command: &[u8]) {
        let mut add =
            |writer, key: &[u8]| self.written.push_back(Written { index, writer, key_hash: xxh3_64(key) });
        if Call::is_add(command) {
            return Call::first_key(command).into_iter().for_each(|key| add(None, key));
        }
        if let Some(write) = BorrowedWrite::of(command) {
            return add(Some((write.session, write.seq)), write.change.key());
        }
        match decode_whole(&Bytes::copy_from_slice(command), "call") {
            Ok(
                Call::Execute { session, seq, transaction, .. }
                | Call::ExecuteFor { session, seq, transaction, .. },
            ) => {
                transaction
                    .ops()
                    .filter(|op| !op.action.is_read())
                    .for_each(|op| add(Some((session, seq)), &op.key));
            }
            Ok(Call::Finish { id, updates, .. }) => {
                updates.iter().for_each(|it| add(Some((id.session, id.seq)), &it.key))
            }
            // A `Prepare` sets nothing, and a guarded call that meets its locks has no effect.
            _ => {}
        }
    }
}
