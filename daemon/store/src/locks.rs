//! The locks that transactions hold on keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::caches::Scope;
use haystack_wire::message::data::{Call, KEYS_MAX, TransactionId, Update, Wanted};
use haystack_wire::message::flush::covers;
use haystack_wire::message::large::LARGE_SEQ;

use crate::large::LargeCommits;
use crate::layout::{LockRow, holder, is_large, reserved};
use crate::rows::Rows;
use crate::scopes;
use crate::tables::{Table, leading_number};

/// Maximum bytes of unchanged keys that one call unlocks for an overdue transaction. Later calls unlock the rest.
const RELEASE_BYTES_MAX: usize = 64 * 1024;

/// Reads the locks.
#[derive(Clone, Copy, Debug)]
pub struct Locks<'a>(pub(super) &'a Rows);

impl Locks<'_> {
    /// How many keys transactions have locked.
    pub fn count(self) -> u64 {
        self.0.table(Table::Locks).len()
    }

    /// Whether a transaction has locked the key.
    pub fn is_locked(self, key: &[u8]) -> bool {
        self.0.row(Table::Locks, key).is_some()
    }

    /// Whether the key has a lock that was taken below the log index `end`.
    pub fn is_locked_before(self, key: &[u8], end: LogIndex) -> bool {
        self.0.row(Table::Locks, key).is_some_and(|row| row.version.index < end)
    }

    /// A locked key in these scopes, or among the unacknowledged deliveries of their keys.
    pub fn first_in(self, scopes: &[Scope]) -> Option<Bytes> {
        let locks = self.0.table(Table::Locks);
        let of_unacked = || locks.range(UNACKED_PREFIX.as_bytes(), None).find(|row| covers(scopes, &row.key));
        let first = scopes.iter().find_map(|scope| scopes::walk(locks, scope, &[]).next());
        first.or_else(of_unacked).map(|row| row.share_key())
    }

    /// The transactions whose lock timeout has passed at `time`, with their locked keys. The primary partition of a
    /// large commit releases its locks instead, unless it has left some without parts.
    pub fn overdue_transactions(self, time: u64) -> BTreeMap<TransactionId, Vec<Bytes>> {
        let mut overdue: BTreeMap<TransactionId, Vec<Bytes>> = BTreeMap::new();
        let staged: BTreeSet<_> = LargeCommits(self.0).staged().collect();
        // A timeout never releases a lock, since its transaction may have committed. It only starts recovery, which asks
        // the transaction's primary partition for the decision.
        for row in self.0.table(Table::Locks).iter(None).filter(|row| leading_number(row.value) <= time) {
            if let Some(id) = holder(&row).filter(|id| !staged.contains(id)) {
                overdue.entry(id).or_default().push(row.share_key());
            }
        }
        overdue
    }

    /// Builds the `Finish` call that applies an overdue transaction's decision and releases its locks in this
    /// partition. `updates` covers all partitions, and `keys` lists the keys that the transaction may have locked here.
    /// Returns `None` if the transaction holds none of these locks.
    pub fn finish_call(self, id: TransactionId, mut updates: Vec<Update>, keys: Vec<Bytes>) -> Option<Call> {
        // The other updates belong to other partitions, or are applied already.
        updates.retain(|update| self.lock_of(id, &update.key).is_some());
        let updated: BTreeSet<&Bytes> = updates.iter().map(|update| &update.key).collect();
        let mut bytes = 0;
        let unchanged: Vec<Bytes> = (keys.into_iter())
            // An updated key must not be listed as unchanged, which would release it without its update.
            .filter(|key| self.lock_of(id, key).is_some() && !updated.contains(key))
            .take(KEYS_MAX)
            .take_while(|key| {
                bytes += key.len();
                bytes <= RELEASE_BYTES_MAX
            })
            .collect();
        (!updates.is_empty() || !unchanged.is_empty()).then_some(Call::Finish { id, updates, unchanged })
    }

    /// The log position at which transaction `id` locked `key`, if it holds that lock.
    pub fn lock_of(self, id: TransactionId, key: &[u8]) -> Option<Version> {
        // The row's version is the entry that wrote it, so it tells two locks of one transaction apart.
        self.0.table(Table::Locks).get(key).filter(|row| holder(row) == Some(id)).map(|row| row.version)
    }

    /// The first of the keys that another transaction has locked.
    pub(super) fn first_conflict(self, id: TransactionId, keys: &[Wanted]) -> Option<&Bytes> {
        keys.iter()
            .map(|wanted| &wanted.key)
            // The transaction's own lock is no conflict, so that a repeated `Prepare` succeeds.
            .find(|key| self.is_locked(key) && self.lock_of(id, key).is_none())
    }

    pub(super) fn blocks_writes(self, key: &[u8]) -> bool {
        self.is_locked(key) && !mutated!(self.0.limits, WriteIgnoresLock)
    }
}

/// Takes and releases locks. Its callers keep locked keys out of the expiry schedule.
#[derive(Debug)]
pub(super) struct Locker {
    /// The sum of the bytes that the locks reserve for their updates.
    reserved: u64,
    /// The number of locks that large commits hold.
    large: u64,
}

impl Locker {
    /// Takes over the locks of rows that are new, restored or divided.
    pub(super) fn of(rows: &Rows) -> Self {
        let mut locker = Self { reserved: 0, large: 0 };
        rows.table(Table::Locks).iter(None).for_each(|row| locker.count(row.value));
        locker
    }

    fn count(&mut self, lock: &[u8]) {
        self.reserved += reserved(lock);
        self.large += u64::from(is_large(lock));
    }

    pub(super) const fn large(&self) -> u64 {
        self.large
    }

    pub(super) const fn reserved(&self) -> u64 {
        self.reserved
    }

    /// Locks a key that is neither locked nor expired.
    pub(super) fn lock(&mut self, rows: &mut Rows, key: &[u8], lock: &LockRow) {
        rows.set_row(Table::Locks, key, Some(&lock.0));
        self.count(&lock.0);
    }

    /// Releases the transaction's lock on a key, and returns the log position at which it was taken.
    pub(super) fn unlock(&mut self, rows: &mut Rows, id: TransactionId, key: &[u8]) -> Option<Version> {
        // Only the holder releases a lock. A delayed `Finish` must not free a key that another transaction has locked
        // since.
        let row = rows.row(Table::Locks, key).filter(|row| holder(row) == Some(id))?;
        let lock = row.version;
        self.reserved -= reserved(row.value);
        self.large -= u64::from(id.seq == LARGE_SEQ);
        rows.set_row(Table::Locks, key, None);
        Some(lock)
    }
}
