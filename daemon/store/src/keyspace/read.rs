//! Reads keys and pages. Each `time` parameter is the leader's estimate of the partition's clock, and is never behind
//! the clock of the applied state.

use bytes::{Bytes, BytesMut};
use haystack_instrument::mutation::{mutate, mutated};
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::client::{Pair, Versioned};
use haystack_wire::message::data::{Date, DueFields, Item, Listed, Observed};
use haystack_wire::message::reservation::Reserved;
use haystack_wire::message::tracking::CachedKey;

use super::Keyspace;
use crate::layout::{holder, remaining_ms};
use crate::limits::{BYTES_PER_SKIP, PAGE_LIMIT, PAIR_OVERHEAD};
use crate::tables::Table;
use crate::tree::{Key, Record, Stored};

/// The flushed keys that a page of any size may pass, which takes about a millisecond.
const FLUSHED_SKIPS_MAX: usize = 32 << 10;

/// Why a linearizable read must wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// A transaction has locked this key, and may already have committed a change to it.
    Lock(Bytes),
    /// Like [`Self::Lock`], but a lock that is taken at or after this index is no obstacle.
    EarlierLock(Bytes, LogIndex),
    /// A key's deadline has passed, but it expires only once an entry with this time stamp is decided.
    Clock(u64),
    /// The deadlines of these fields have passed, but they expire only once an entry removes them.
    Fields(Vec<DueFields>),
}

/// The result of reading one page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Page {
    /// Keys, and whether more may follow.
    Entries(Vec<Listed>, bool),
    /// The scan found only expired or flushed keys that are not freed yet. It stopped at this key, after which the
    /// next page starts.
    Skipped(Bytes),
}

/// The parameters of a request for one page of keys.
#[derive(Clone, Copy, Debug)]
pub struct Listing<'a> {
    /// Lists only the keys that start with this prefix.
    pub prefix: &'a [u8],
    /// Lists only the keys that sort after this key.
    pub after: Option<&'a [u8]>,
    /// Approximate bytes to return, up to [`PAGE_LIMIT`]. At least one key is returned.
    pub limit: usize,
    /// Whether to return values.
    pub values: bool,
}

impl Keyspace {
    /// Borrows a key's value and version.
    pub fn view(&self, key: &[u8]) -> Option<(&[u8], Version)> {
        self.live_record(key).map(|record| (record.value, record.version))
    }

    /// A key's value and version. Values below about 2 KiB are copied, larger ones shared.
    pub fn get(&self, key: &[u8]) -> Option<Versioned> {
        self.live_record(key).map(|record| Versioned { value: record.share(), version: record.version })
    }

    fn live_record(&self, key: &[u8]) -> Option<Stored<'_>> {
        let (record, deadline) = self.rows.find(key)?;
        (!self.deadlines().has_passed(key, deadline)).then_some(record)
    }

    /// Like [`Self::get`], but also returns the key's remaining time to live at `time`.
    pub fn item(&self, key: &[u8], needs_value: bool, time: u64) -> Option<Item> {
        self.item_and_deadline(key, needs_value, time).0
    }

    /// An expired or flushed key has no item, but keeps its deadline until it is freed.
    #[inline]
    pub(super) fn item_and_deadline(
        &self,
        key: &[u8],
        needs_value: bool,
        time: u64,
    ) -> (Option<Item>, Option<u64>) {
        let Some((record, deadline)) = self.rows.find(key) else { return (None, None) };
        // Only the decided clock expires a key. A later leader's estimate may be lower, and would bring the key back.
        let decided = self.rows.clock;
        mutate!(self.rows.limits, ExpiredWithoutTick => let decided = time);
        // A locked key outlives its deadline, since its transaction was told that it exists.
        if deadline.is_some_and(|deadline| deadline <= decided && !self.locks().is_locked(key))
            || self.rows.tombstones.hide(key, record.version)
        {
            return (None, deadline);
        }
        let value = if needs_value { record.share() } else { Bytes::new() };
        let ttl_ms = self.ttl_ms(deadline, time);
        (Some(Item { value, version: record.version, ttl_ms, date: None }), deadline)
    }

    /// If a key is no longer as it was read, the position of its latest change, as far as that is known. The position is
    /// never before the read.
    pub fn change_since(&self, cached: &CachedKey) -> Option<LogIndex> {
        let Some(item) = self.item(&cached.key, false, 0) else {
            return cached.version.map(|_| self.rows.applied.max(cached.at));
        };
        let deadline = self.rows.row(Table::Deadlines, &cached.key).map(|row| row.version.index);
        let is_current = cached.version == Some(item.version)
            && cached.expires == deadline.is_some()
            && deadline.is_none_or(|index| index < cached.at);
        (!is_current).then(|| item.version.index.max(deadline.unwrap_or_default()).max(cached.at))
    }

    /// Like [`Self::item`], but for an absent key returns a position since which it has not been set.
    pub fn observe(&self, key: &[u8], needs_value: bool, time: u64) -> Observed {
        self.item(key, needs_value, time).map_or_else(|| self.absence(key), Observed::Present)
    }

    /// What [`Self::observe`] returns for a key without an item.
    pub fn absence(&self, key: &[u8]) -> Observed {
        mutate!(self.rows.limits, RemovalForgotten => return Observed::Absent { unset_from: LogIndex::ZERO });
        let expired = self.rows.records().get(key).map(|record| record.version.index + 1);
        Observed::Absent { unset_from: self.rows.reservations.bound(key).max(expired.unwrap_or_default()) }
    }

    /// Whether no applied entry has set the key at or after `since`.
    pub fn is_unset_since(&self, key: &[u8], since: LogIndex) -> bool {
        match self.observe(key, false, self.rows.clock) {
            Observed::Present(item) => item.version.index < since,
            Observed::Absent { unset_from } => unset_from <= since,
        }
    }

    /// Whether a listing of a reserved scope is still right at `time`.
    pub fn is_intact(&self, Reserved { slots, scope, since }: &Reserved, time: u64) -> bool {
        let scopes = core::slice::from_ref(scope);
        // The transaction that has locked a key may have committed, and a key expires without being written.
        *slots == self.rows.slots()
            && self.rows.reservations.has_scope(scope, *since)
            && (self.locks().first_in(scopes).is_none() || mutated!(self.rows.limits, LockKeepsReservation))
            && !self.may_have_expired(scopes, time)
    }

    /// A key's time to live, measured from `time`, and the date of its deadline if it was given as one.
    pub fn remaining(&self, key: &[u8], time: u64) -> Option<(u64, Option<Date>)> {
        self.deadlines().remaining(key, time)
    }

    fn ttl_ms(&self, deadline: Option<u64>, time: u64) -> Option<u64> {
        deadline.map(|deadline| remaining_ms(deadline, time.max(self.rows.clock)))
    }

    /// The item for a linearizable read at `time`.
    ///
    /// # Errors
    /// If the read must wait.
    pub fn read(&self, key: &Bytes, needs_value: bool, time: u64) -> Result<Option<Item>, Obstacle> {
        // The primary partition may have committed, and others may have seen its changes there. The old value would be
        // a stale read.
        if self.locks().is_locked(key) && !mutated!(self.rows.limits, ReadIgnoresLock) {
            return Err(Obstacle::Lock(key.clone()));
        }
        let (item, deadline) = self.item_and_deadline(key, needs_value, time);
        // Returning the key would ignore its deadline, and hiding it needs a decided time stamp. So the read waits.
        let is_overdue = deadline.is_some_and(|deadline| self.rows.clock < deadline && deadline <= time);
        if is_overdue && !mutated!(self.rows.limits, ExpiredWithoutTick) {
            return Err(Obstacle::Clock(time));
        }
        Ok(item)
    }

    /// Checks that a count at `time` covers every transaction that had committed when the log was decided up to
    /// `confirmed`. Later locks belong to concurrent transactions, and a busy partition is never free of those.
    /// The count also waits for the large commits that this partition has decided, since it would show some of their keys.
    pub fn check_count(
        &self,
        confirmed: LogIndex,
        time: u64,
        is_counted: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Obstacle> {
        if self.deadlines().has_overdue(time) {
            return Err(Obstacle::Clock(time));
        }
        let committed: Vec<_> = self.large_commits().committed().collect();
        let obstacle = self.rows.table(Table::Locks).iter(None).find_map(|row| {
            let is_applying =
                || !committed.is_empty() && holder(&row).is_some_and(|id| committed.contains(&id));
            let end = if row.version.index < confirmed {
                confirmed
            } else {
                is_applying().then_some(self.rows.applied)?
            };
            is_counted(&row.key).then(|| Obstacle::EarlierLock(row.share_key(), end))
        });
        obstacle.filter(|_| !mutated!(self.rows.limits, ReadIgnoresLock)).map_or(Ok(()), Err)
    }

    /// The pairs after the key `after`, or from the start, as [`Self::list`] gives them.
    pub fn scan(&self, after: Option<&[u8]>, limit: usize) -> (Vec<Pair>, bool) {
        let (entries, more) = self.list(Listing { prefix: &[], after, limit, values: true });
        (entries.into_iter().map(Pair::from).collect(), more)
    }

    /// A page of the decided state in key order, regardless of locks, and whether more may follow.
    pub fn list(&self, listing: Listing<'_>) -> (Vec<Listed>, bool) {
        let (entries, end) = self.page(listing, None, usize::MAX, self.rows.clock);
        (entries, end.is_some())
    }

    /// A page for a linearizable read at `time`. It ends before the first locked key.
    ///
    /// # Errors
    /// If the read must wait.
    pub fn read_page(&self, listing: Listing<'_>, time: u64) -> Result<Page, Obstacle> {
        if self.deadlines().has_overdue(time) {
            return Err(Obstacle::Clock(time));
        }
        // The locks are searched rather than the records, since a commit may have created a key that has no record yet.
        let lock = self.rows.table(Table::Locks).range(listing.prefix, listing.after).next();
        let lock = lock.filter(|_| !mutated!(self.rows.limits, ReadIgnoresLock));
        let skips = (listing.limit.min(PAGE_LIMIT) / BYTES_PER_SKIP).max(1);
        let (entries, end) = self.page(listing, lock.as_ref().map(|row| &*row.key), skips, time);
        match (&end, &lock) {
            _ if !entries.is_empty() => Ok(Page::Entries(entries, end.is_some() || lock.is_some())),
            (Some(key), _) => Ok(Page::Skipped(Bytes::copy_from_slice(key))),
            (None, Some(row)) => Err(Obstacle::Lock(row.share_key())),
            (None, None) => Ok(Page::Entries(entries, false)),
        }
    }

    /// Reads a page of the keys below `until`, stopping early after `skips` expired keys. If more may follow, also
    /// returns the last key scanned.
    fn page(
        &self,
        listing: Listing<'_>,
        until: Option<&[u8]>,
        mut skips: usize,
        time: u64,
    ) -> (Vec<Listed>, Option<Key>) {
        let mut left = listing.limit.min(PAGE_LIMIT);
        let mut page = Vec::new();
        let mut flushed_skips = skips.max(FLUSHED_SKIPS_MAX);
        let mut skipped = None;
        let mut end = None;
        for record in self.rows.records().range(listing.prefix, listing.after) {
            if until.is_some_and(|until| *record.key >= *until) {
                break;
            }
            let size = PAIR_OVERHEAD + if listing.values { record.size() } else { record.key.len() };
            if skips == 0 || flushed_skips == 0 || size > left && !page.is_empty() {
                end = skipped.max(page.last().map(|last: &Record<'_>| last.key.clone()));
                break;
            }
            if self.rows.tombstones.hide(&record.key, record.version) {
                flushed_skips -= 1;
                skipped = Some(record.key);
            } else if self.deadlines().is_expired(&record.key) {
                skips -= 1;
                skipped = Some(record.key);
            } else {
                left = left.saturating_sub(size);
                page.push(record);
            }
        }
        // Small keys and values share one allocation.
        let copied =
            |record: &Record<'_>| if listing.values { record.packed_size() } else { record.key.len() };
        let mut packed = BytesMut::with_capacity(page.iter().map(copied).sum());
        let mut own = |bytes: &[u8]| {
            packed.extend_from_slice(bytes);
            packed.split().freeze()
        };
        let entries = page.iter().map(|record| {
            let (key, value) = match (listing.values, record.packed_size()) {
                (false, _) => (own(&record.key), Bytes::new()),
                (true, 0) => (record.share_key(), record.share()),
                (true, _) => (own(&record.key), own(record.value)),
            };
            let ttl_ms = self.ttl_ms(self.deadlines().get(&record.key), time);
            Listed { key, item: Item { value, version: record.version, ttl_ms, date: None } }
        });
        (entries.collect(), end)
    }
}
