//! Deletes the keys of a flush in one entry, and frees them in later ones (docs/internals/partitions.md#flushes).
//!
//! The entry only adds [tombstones](crate::tombstones). A hidden record is then treated like an expired one: reads miss
//! it, and whatever writes or locks its key frees it first. The rows stay as they are until then, so digests, frozen
//! states and the sizes of caches need no special case.
//!
//! Except for [`BACKUP_BYTES_MAX`], the constants affect the replicated state, so changing one needs a new feature level.
//!
//! | A flush meets | What happens |
//! |---|---|
//! | A locked key | The flush waits, since the transaction may have committed. Later `Prepare` calls for its keys rank behind it |
//! | A named lock | The tombstone lists its key as an exception. A lock that has expired is deleted like any key |
//! | An optimistic commit | Its test of a flushed key's version fails, so it runs again |
//! | A split | Both halves keep the tombstone. A large partition splits only once the keys are freed |
//! | A snapshot or backup | It keeps the tombstones that existed when it began. Freeing [may pause](super::discarded) while it would only move records to the frozen state |

use std::sync::Arc;

use bytes::Bytes;
use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::data::{Change, Pattern, Verdict};
use haystack_wire::message::flush::Flush;

use super::Keyspace;
use super::expiry::FREE_KEY_BYTES;
use crate::backup::Backup;
use crate::named_locks::key_bytes;
use crate::scopes;
use crate::tables::Table;
use crate::tombstones::{SPARED_BYTES_MAX, Tombstone};
use crate::tree::{Key, Record};

/// The most keys of unacknowledged deliveries in a partition that flushes in one entry. There is one for each gateway
/// and queue with unacknowledged pops, and the entry deletes them one by one.
const UNACKED_KEYS_MAX: u64 = 4096;
/// The most watched keys that the entry examines.
const WATCHED_MAX: usize = 1024;
/// The hidden records that a tick frees in place of one expired key. Neighbors are cheaper to free.
const RECORDS_PER_KEY: usize = 4;
/// Freeing a record costs as much as passing this many later ones.
const FREE_COST: usize = 8;
/// Freeing this many bytes costs as much as passing one record.
const BYTES_PER_COST: usize = 256;
/// Freeing pauses while a backup from before the flush retains more than this.
const BACKUP_BYTES_MAX: u64 = 64 << 10;

/// Accepts keys until their changes might not fit in one reply to a watcher.
fn fits_reply() -> impl FnMut(&[u8]) -> bool {
    let mut bytes = 0;
    move |key| {
        let fits = bytes < FREE_KEY_BYTES;
        bytes += key.len();
        fits
    }
}

impl Keyspace {
    /// Whether flushed keys are waiting to be freed.
    #[inline]
    pub const fn is_flushing(&self) -> bool {
        !self.rows.tombstones.is_empty()
    }

    /// Whether a leader should propose ticks that free flushed keys. While a frozen state needs the keys, freeing only
    /// moves them to its overlay, and would end it by exceeding the overlay's limit.
    pub(crate) fn can_free_flushed(&self) -> bool {
        let Some(oldest) = self.rows.tombstones.iter().next() else { return false };
        let overlays = &self.rows.overlays;
        let is_backup_behind =
            |it: &Backup| it.reads_keys_before(oldest.below) && it.bytes() > BACKUP_BYTES_MAX;
        self.rows.limits.is_memory_wanted
            || overlays.bytes() <= self.rows.limits.overlay / 4
                && !overlays.backups.iter().any(is_backup_behind)
    }

    /// Estimates the memory of the flushed keys, as if all keys were equally large.
    pub(crate) fn flushed_bytes(&self) -> u64 {
        let all = self.record_bytes() + self.rows.memory_of_tables([Table::Schedule, Table::FieldSchedule]);
        all / self.rows.records().len().max(1) * self.rows.tombstones.keys()
    }

    /// A key of the flush that a transaction has locked. This partition cannot tell whether that has committed, and so whether
    /// its writes must be deleted or must stay.
    pub(crate) fn blocks_flush(&self, flush: &Flush) -> Option<Bytes> {
        mutate!(self.rows.limits, FlushIgnoresLocks => return None);
        self.locks().first_in(&flush.scopes)
    }

    /// The records of the deliveries that a flush deletes.
    fn unacked(&self, flush: &Flush) -> impl Iterator<Item = Record<'_>> {
        self.rows.records().range(UNACKED_PREFIX.as_bytes(), None).filter(|row| flush.covers(&row.key))
    }

    /// The named locks that a flush spares in a scope, in key order. `None` if they are too many.
    fn spared_locks(&self, flush: &Flush, scope: &Scope) -> Option<Arc<[Bytes]>> {
        if !flush.spares_locks || mutated!(self.rows.limits, LocksFlushed) {
            return Some(Arc::default());
        }
        let mut spared = Vec::new();
        let mut bytes = 0;
        for key in self.rows.named_locks.within(scope) {
            bytes += key_bytes(key);
            if bytes > SPARED_BYTES_MAX {
                return None;
            }
            // An earlier tombstone may hide a lock, and the new one that takes its place must not bring that back.
            spared.extend((!self.deadlines().is_expired(key)).then(|| key.clone()));
        }
        Some(spared.into())
    }

    /// Applies a flush that no lock [blocks](Self::blocks_flush).
    pub(crate) fn flush(&mut self, flush: &Flush) -> Verdict {
        let slots = SlotRange { first: flush.slot, last: self.rows.last };
        let below = self.rows.current_version().index;
        mutate!(self.rows.limits, FlushHidesLaterWrites => let below = below + 1000);
        let tombstones = flush.scopes.iter().try_fold(self.rows.tombstones.clone(), |all, scope| {
            match Tombstone::new(&self.rows.trees, scope, below, self.spared_locks(flush, scope)?) {
                Some(new) => all.with(new),
                None => Some(all),
            }
        });
        let has_few_unacked =
            scopes::count_prefix(self.rows.records(), UNACKED_PREFIX.as_bytes()) <= UNACKED_KEYS_MAX;
        let Some(tombstones) = tombstones.filter(|_| has_few_unacked) else {
            return Flush::verdict(slots, false);
        };
        if tombstones.keys() > self.rows.tombstones.keys() {
            self.rows.note_flush();
        }
        self.rows.tombstones = tombstones;
        // Elements move between a queue and its deliveries, so both must go in the same entry.
        for key in self.unacked(flush).map(|row| row.key).collect::<Vec<_>>() {
            let deadline = self.free_if_expired(&key);
            self.change_found(&key, deadline, &Change::Delete);
        }
        // Watchers learn of a deletion when its record is freed, which the waiters for a lock should not have to await.
        for key in self.watched_flushed_keys() {
            self.free_if_expired(&key);
        }
        let prefixes = self.recorder.watches(&self.rows).prefixes();
        let torn = prefixes.filter(|prefix| self.just_flushed(prefix).next().is_some()).collect();
        self.rows.tears.note(torn, self.rows.applied, None, &self.recorder.subscriptions);
        Flush::verdict(slots, true)
    }

    /// The records with a prefix that the current entry has hidden. Its tombstones hide all records of their scopes but a
    /// few locks, so little time goes to passing others.
    fn just_flushed<'a>(&'a self, prefix: &'a Bytes) -> impl Iterator<Item = Record<'a>> {
        let own = self.rows.tombstones.iter().filter(|it| it.below == self.rows.current_version().index);
        own.flat_map(move |it| {
            scopes::walk(self.rows.records(), &it.scope, prefix)
                .take_while(move |row| row.key.starts_with(prefix))
                .filter(move |row| it.hides(&row.key, row.version))
        })
    }

    /// As many of the hidden keys that have watchers as one entry may free. A key may be listed twice.
    fn watched_flushed_keys(&self) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for pattern in self.recorder.subscriptions.patterns() {
            match pattern {
                _ if keys.len() == WATCHED_MAX => break,
                Pattern::Key(key) => keys.extend(self.rows.is_flushed(&key).then_some(key)),
                Pattern::Prefix(prefix) => {
                    let rows = self.just_flushed(&prefix);
                    keys.extend(rows.take(WATCHED_MAX - keys.len()).map(|row| row.share_key()));
                }
                Pattern::Feed(_) => {}
            }
        }
        let mut fits = fits_reply();
        keys.retain(|key| fits(key));
        keys
    }

    /// Frees records of the oldest tombstone, with the budget that a tick has for this many expired keys.
    pub(super) fn free_flushed(&mut self, keys: usize) {
        let Some(oldest) = self.rows.tombstones.iter().next().filter(|_| keys > 0) else { return };
        let mut budget = keys * RECORDS_PER_KEY * FREE_COST;
        let mut fits = fits_reply();
        let mut hidden: Vec<Key> = Vec::new();
        let mut next = None;
        for record in scopes::walk(self.rows.records(), &oldest.scope, &oldest.from) {
            let is_hidden = oldest.hides(&record.key, record.version);
            if budget == 0 || is_hidden && !fits(&record.key) {
                next = Some(record.key);
                break;
            }
            budget =
                budget.saturating_sub(if is_hidden { FREE_COST + record.size() / BYTES_PER_COST } else { 1 });
            hidden.extend(is_hidden.then_some(record.key));
        }
        // This comes first, because freeing the last record ends the tombstone.
        if let Some(next) = next {
            self.rows.tombstones.advance(&next);
        }
        // A replica that is catching up pauses after a number of rows.
        self.rows.stats.rows_changed += hidden.len() as u64;
        for key in hidden {
            self.free_flushed_key(&key, self.deadlines().get(&key));
        }
    }

    /// Frees a hidden record, and tells its watchers. It has not expired, even if its deadline has passed since.
    pub(super) fn free_flushed_key(&mut self, key: &[u8], deadline: Option<u64>) {
        // The flush has already invalidated what clients had cached, and woken the blocked ones.
        let journal = self.rows.journal.take();
        self.change_found(key, deadline, &Change::Delete);
        self.rows.journal = journal;
        self.rows.tombstones.note_freed(key, deadline.is_some());
    }
}
