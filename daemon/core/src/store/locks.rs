//! A participant's side of a cross-partition transaction: locking keys, and applying the home partition's decision to
//! them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::codec::{Decode, Encode, Reader};
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::client::{Outcome, Refusal};
use haystack_wire::message::data::{
    Call, LEVEL_3_OPERATIONS_MAX, Locked, PATIENCE_MAX_MS, Response, TRANSACTION_BYTES_MAX, TransactionId,
    Update, Wanted,
};
use haystack_wire::slot::slot_of;
use smallvec::SmallVec;

use super::Store;
use super::tables::{Table, leading_number};
use super::tree::Record;
use crate::mutation::mutated;

/// Maximum bytes of unchanged keys that one call unlocks for an overdue transaction. Later calls unlock the rest.
const RELEASE_BYTES_MAX: usize = 64 * 1024;

pub(super) fn holder(row: &Record<'_>) -> Option<TransactionId> {
    TransactionId::decode(&mut Reader::new(row.value.get(16..)?)).ok()
}

/// Bytes that a locked key's update may add.
fn reserved(row: &Record<'_>) -> u64 {
    leading_number(row.value.get(8..).unwrap_or_default()).min(u32::MAX.into())
}

impl Store {
    /// Recounts the reserved bytes, after the locks were restored or divided.
    pub(super) fn count_reserved(&mut self) {
        self.reserved = self.table(Table::Locks).iter(None).map(|row| reserved(&row)).sum();
    }

    /// How many keys transactions have locked.
    pub fn locks(&self) -> u64 {
        self.table(Table::Locks).len()
    }

    /// Whether a transaction has locked the key.
    pub fn is_locked(&self, key: &[u8]) -> bool {
        self.row(Table::Locks, key).is_some()
    }

    /// Whether the key has a lock that was taken below the log index `end`.
    pub(crate) fn is_locked_before(&self, key: &[u8], end: LogIndex) -> bool {
        self.row(Table::Locks, key).is_some_and(|row| row.version.index < end)
    }

    /// The transactions whose lock timeout has passed at `time`, with their locked keys.
    pub fn overdue_transactions(&self, time: u64) -> BTreeMap<TransactionId, Vec<Bytes>> {
        let mut overdue: BTreeMap<TransactionId, Vec<Bytes>> = BTreeMap::new();
        for row in self.table(Table::Locks).iter(None).filter(|row| leading_number(row.value) <= time) {
            if let Some(id) = holder(&row) {
                overdue.entry(id).or_default().push(row.share_key());
            }
        }
        overdue
    }

    /// Builds the `Finish` call that applies an overdue transaction's decision and releases its locks in this
    /// partition. `updates` covers all partitions, and `keys` lists the keys that the transaction may have locked here.
    /// Returns `None` if the transaction holds none of these locks.
    pub fn finish_call(&self, id: TransactionId, mut updates: Vec<Update>, keys: Vec<Bytes>) -> Option<Call> {
        updates.retain(|update| self.lock_of(id, &update.key).is_some());
        let updated: BTreeSet<&Bytes> = updates.iter().map(|update| &update.key).collect();
        let mut bytes = 0;
        let unchanged: Vec<Bytes> = (keys.into_iter())
            .filter(|key| self.lock_of(id, key).is_some() && !updated.contains(key))
            // The leader appends this call without checking the feature level.
            .take(LEVEL_3_OPERATIONS_MAX)
            .take_while(|key| {
                bytes += key.len();
                bytes <= RELEASE_BYTES_MAX
            })
            .collect();
        (!updates.is_empty() || !unchanged.is_empty()).then_some(Call::Finish { id, updates, unchanged })
    }

    /// The log position at which transaction `id` locked `key`, if it holds that lock.
    pub(crate) fn lock_of(&self, id: TransactionId, key: &[u8]) -> Option<Version> {
        self.table(Table::Locks).get(key).filter(|row| holder(row) == Some(id)).map(|row| row.version)
    }

    /// The first of the keys that another transaction has locked.
    pub(super) fn first_conflict<'k>(&self, id: TransactionId, keys: &'k [Wanted]) -> Option<&'k Bytes> {
        keys.iter()
            .map(|wanted| &wanted.key)
            .find(|key| self.is_locked(key) && self.lock_of(id, key).is_none())
    }

    pub(super) fn prepare(
        &mut self,
        id: TransactionId,
        patience_ms: u32,
        growth: u32,
        keys: &[Wanted],
    ) -> Outcome {
        if let Err(refusal) = self.owns_all(keys.iter().map(|wanted| &wanted.key)) {
            return self.refuse_slot(refusal);
        }
        if self.first_conflict(id, keys).is_some() {
            return Outcome::Refused(Refusal::Overloaded);
        }
        self.prefetch_keys(keys.iter().map(|wanted| &wanted.key));
        let state = |wanted: &Wanted| {
            let locked = Locked {
                lock: self.lock_of(id, &wanted.key).unwrap_or(self.current_version()),
                item: self.item(&wanted.key, wanted.needs_value, self.clock),
            };
            let is_empty =
                wanted.needs_value && locked.item.as_ref().is_some_and(|item| item.value.is_empty());
            if is_empty && self.is_collection(&wanted.key) { locked.marked_as_collection() } else { locked }
        };
        let response = Response::Prepared(keys.iter().map(state).collect());
        if response.encoded_len() > TRANSACTION_BYTES_MAX {
            return Response::TooLarge.into();
        }
        let mut row =
            (self.clock + u64::from(patience_ms.min(PATIENCE_MAX_MS)) * 1000).to_be_bytes().to_vec();
        let share = u64::from(growth).div_ceil(keys.len().max(1) as u64);
        row.extend_from_slice(&share.to_be_bytes());
        id.encode(&mut row);
        for Wanted { key, .. } in keys {
            if !self.is_locked(key) {
                self.free_if_expired(key);
                self.set_scheduled(key, false);
                self.set_row(Some(Table::Locks), key, Some(&row));
                self.reserved += share;
            }
        }
        self.stats.prepares += 1;
        response.into()
    }

    pub(super) fn finish(&mut self, id: TransactionId, updates: &[Update], unchanged: &[Bytes]) -> Outcome {
        if let Err(refusal) = self.owns_all(updates.iter().map(|update| &update.key).chain(unchanged)) {
            return self.refuse_slot(refusal);
        }
        self.prefetch_keys(updates.iter().map(|update| &update.key));
        let mut changes = SmallVec::<[_; 8]>::new();
        for Update { key, lock, change } in updates {
            if self
                .unlock(id, key)
                .is_some_and(|held| held == *lock || mutated!(self.limits, UpdateIgnoresLockVersion))
            {
                changes.push((key, change));
            }
        }
        if changes.iter().any(|(_, change)| change.moved_from().is_some()) {
            self.move_collections(changes.iter().copied());
        }
        changes.into_iter().for_each(|(key, change)| self.change(key, change));
        for key in unchanged {
            self.unlock(id, key);
        }
        Response::Finished { id, slot: updates.first().map(|update| slot_of(&update.key)) }.into()
    }

    /// Releases the transaction's lock on a key, and returns the log position at which it was taken.
    fn unlock(&mut self, id: TransactionId, key: &[u8]) -> Option<Version> {
        let lock = self.lock_of(id, key)?;
        self.reserved -= self.row(Table::Locks, key).map_or(0, |row| reserved(&row));
        self.set_row(Some(Table::Locks), key, None);
        self.set_scheduled(key, true);
        Some(lock)
    }
}
