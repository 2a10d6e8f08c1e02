//! Keys with their deadlines, locks, collections and watchers. [`Keyspace`] keeps these components consistent with each other.

mod blind_write;
mod census;
mod commit;
mod deliveries;
mod discarded;
mod eviction;
mod expiry;
mod field_expiry;
mod flush;
mod moves;
mod participant;
mod read;
mod sizes;
mod slice;
mod stage;

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::ids::{GroupId, LogIndex, Slot, Version};
use haystack_wire::message::client::VALUE_LIMIT;
use haystack_wire::message::data::{Change, Expiry, Feed, TransactionId};

use crate::collections::{Collections, Editor};
use crate::deadlines::{Deadlines, set_expiry, set_scheduled};
use crate::large::LargeCommits;
use crate::layout::LockRow;
use crate::leases::Leases;
use crate::locks::{Locker, Locks};
use crate::rows::Rows;
use crate::tables::Table;
use crate::tree::Lookup;
use crate::watches::{Happened, Recorder, Watches};

pub(super) use commit::{Remotes, local_keys, remotes};
pub(super) use deliveries::Fate;
pub use read::{Listing, Obstacle, Page};

/// The state of a partition apart from its sessions.
#[derive(Debug)]
pub struct Keyspace {
    pub(super) rows: Rows,
    pub(super) locker: Locker,
    pub(super) editor: Editor,
    pub(super) recorder: Recorder,
    /// Whether the deleted collections may include flushed ones. It is not replicated, and only affects local snapshots.
    has_flushed_garbage: bool,
    /// Whether the entry being applied passes its changes on to [deliveries].
    pub(super) passes_on: bool,
}

impl Keyspace {
    pub(super) fn new(rows: Rows) -> Self {
        let (editor, recorder) = Default::default();
        Self {
            locker: Locker::of(&rows),
            editor,
            recorder,
            rows,
            has_flushed_garbage: false,
            passes_on: false,
        }
    }

    /// See [`Rows::divide`].
    pub(super) fn divide(&mut self, index: LogIndex, at: Slot, new: GroupId) -> Option<Self> {
        let rows = self.rows.divide(index, at, new)?;
        self.locker = Locker::of(&self.rows);
        let editor = self.editor.divide(&self.rows, &rows);
        let recorder = self.recorder.divide(at);
        Some(Self { editor, recorder, ..Self::new(rows) })
    }

    pub(super) const fn locks(&self) -> Locks<'_> {
        Locks(&self.rows)
    }

    pub(super) const fn large_commits(&self) -> LargeCommits<'_> {
        LargeCommits(&self.rows)
    }

    pub(super) const fn deadlines(&self) -> Deadlines<'_> {
        Deadlines(&self.rows)
    }

    pub(super) const fn leases(&self) -> Leases<'_> {
        Leases(&self.rows)
    }

    pub(super) const fn collections(&self) -> Collections<'_> {
        Collections(&self.rows)
    }

    pub(super) fn watches(&self) -> Watches<'_> {
        self.recorder.watches(&self.rows)
    }

    /// Whether the partition has any collection, or rows of a deleted one.
    pub const fn has_collections(&self) -> bool {
        self.editor.next_number != 0
    }

    /// The memory of the expiry schedules, leases, locks, watches, long posts, the parts of large commits, and the slots of displaced
    /// collections.
    pub fn table_bytes(&self) -> u64 {
        if self.rows.clock == 0 {
            return 0;
        }
        self.rows.memory_of_tables([Table::Schedule, Table::FieldSchedule, Table::Locks, Table::History])
            + if self.leases().exist() { self.rows.memory_of_tables([Table::Leases]) } else { 0 }
            + self.rows.memory_of_tables(Table::LEVEL_5)
            + self.rows.table(Table::Rows).tree.displaced_bytes()
            + self.locker.reserved()
            + self.recorder.subscriptions.bytes()
    }

    /// The memory of keys, values, deadlines and collections.
    pub fn record_bytes(&self) -> u64 {
        let rows = self.has_collections().then(|| self.rows.memory_of_tables([Table::Rows, Table::Garbage]));
        self.rows.memory_of_keys() + rows.unwrap_or(0)
    }

    /// The part of [`Self::record_bytes`] that is never evicted.
    pub fn protected_record_bytes(&self) -> u64 {
        self.record_bytes().saturating_sub(self.rows.evictable_record_bytes() + self.rows.garbage_bytes())
    }

    /// The tree lookup to prefetch before `key` is read.
    pub fn read_lookup<'a>(&'a self, key: &'a [u8]) -> Lookup<'a> {
        self.rows.records().lookup(key)
    }

    /// Prefetches the records and deadlines of these keys, unless there is only one.
    pub fn prefetch_keys<'k>(&self, keys: impl Iterator<Item = &'k Bytes> + Clone) {
        let records = self.rows.records();
        if keys.clone().nth(1).is_some() && records.len() > 0 {
            Lookup::prefetch_all(keys.map(|key| records.lookup(key)));
        }
    }

    /// Also prefetches the locks of these keys, of which a large commit has too many to stay in the cache.
    fn prefetch_locked<'k>(&self, keys: impl Iterator<Item = &'k Bytes> + Clone) {
        Lookup::prefetch_all(keys.clone().map(|key| self.rows.table(Table::Locks).lookup(key)));
        self.prefetch_keys(keys);
    }

    /// Locks a key that is not locked.
    pub(super) fn lock(&mut self, key: &[u8], lock: &LockRow) {
        let deadline = self.free_if_expired(key);
        self.lock_alive(key, deadline, lock);
    }

    /// Like [`Self::lock`], for a key with this deadline that has not expired.
    fn lock_alive(&mut self, key: &[u8], deadline: Option<u64>, lock: &LockRow) {
        // The primary partition decides on the state that was read under this lock, so the key must not expire meanwhile.
        set_scheduled(&mut self.rows, key, deadline, false);
        self.locker.lock(&mut self.rows, key, lock);
    }

    /// Like [`Locker::unlock`], and lets the key expire again.
    pub(super) fn unlock(&mut self, id: TransactionId, key: &[u8]) -> Option<Version> {
        let lock = self.locker.unlock(&mut self.rows, id, key)?;
        let deadline = self.deadlines().get(key);
        set_scheduled(&mut self.rows, key, deadline, true);
        Some(lock)
    }

    /// Sets or removes a user's record, and returns its previous version. The key loses its collection.
    #[inline]
    fn set_record(&mut self, key: &[u8], value: Option<&Bytes>) -> Option<Version> {
        let (version, len) = self.rows.set(None, key, value)?;
        if len == 0 {
            self.editor.retire(&mut self.rows, key);
        }
        Some(version)
    }

    /// Changes an unlocked key.
    pub(super) fn change(&mut self, key: &[u8], change: &Change) {
        self.change_found(key, self.deadlines().get(key), change);
    }

    /// Like [`Self::change`], for a caller that has the key's deadline.
    fn change_found(&mut self, key: &[u8], deadline: Option<u64>, change: &Change) {
        match change {
            Change::Put { value, expiry } => {
                self.set_record(key, Some(value));
                self.end_put(key, value, deadline, *expiry);
            }
            Change::Expire(_)
                if self.rows.records().get(key).is_none() || mutated!(self.rows.limits, RenewalIgnored) => {}
            Change::Patch(patch) => {
                if let Some(value) = self.rows.patch(key, patch) {
                    self.end_put(key, &value, deadline, patch.expiry);
                }
            }
            Change::Edit(edit) => {
                self.editor.edit(&mut self.rows, key, edit);
                self.touch_collection(key, deadline, edit.expiry);
            }
            Change::Touch(expiry) if self.collections().is_collection(key) => {
                self.touch_collection(key, deadline, *expiry)
            }
            Change::Touch(_) => {}
            Change::Expire(expiry) => set_expiry(&mut self.rows, key, deadline, *expiry),
            Change::Delete | Change::Emptied(_) => {
                set_expiry(&mut self.rows, key, deadline, Expiry::Never);
                if self.set_record(key, None).is_some() {
                    self.recorder.record(&mut self.rows, key, Happened::Deleted);
                } else {
                    // The net change to an absent key is a deletion only if the transaction has set the key first.
                    self.rows.reservations.note_write(key, Some(self.rows.current_version().index));
                }
            }
        }
    }

    /// Sets the expiry of a string that has just been written, and records its value for the watchers.
    #[inline]
    fn end_put(&mut self, key: &[u8], value: &Bytes, deadline: Option<u64>, expiry: Expiry) {
        set_expiry(&mut self.rows, key, deadline, expiry);
        let happened = if value.len() > VALUE_LIMIT { Happened::Long(value) } else { Happened::Put(value) };
        self.recorder.record(&mut self.rows, key, happened);
    }

    /// Adds an entry to a feed, if the feed is watched.
    pub(super) fn post(&mut self, feed: Feed, key: &[u8], payload: &Bytes) {
        self.recorder.add_to_feed(&mut self.rows, feed, key, payload);
    }

    /// Writes a collection's empty record, which gives the collection a new version.
    pub(super) fn touch_collection(&mut self, key: &[u8], deadline: Option<u64>, expiry: Expiry) {
        self.rows.set(None, key, Some(&Bytes::new()));
        set_expiry(&mut self.rows, key, deadline, expiry);
        if self.watches().is_watched(key) {
            let edited = self.collections().get(key).map(|collection| Happened::Edited(collection.head.kind));
            self.recorder.record(&mut self.rows, key, edited.unwrap_or(Happened::Put(&[])));
        }
    }
}
