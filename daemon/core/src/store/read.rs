//! Reads keys and pages. Each `time` parameter is the leader's estimate of the partition's clock, and is never behind
//! the clock of the applied state.

use bytes::{Bytes, BytesMut};
use haystack_wire::ids::LogIndex;
use haystack_wire::message::client::{Pair, Versioned};
use haystack_wire::message::data::{Item, Listed, Observed};

use super::Store;
use super::tables::Table;
use super::tree::Record;
use crate::mutation::mutated;

/// Maximum bytes per page, about a millisecond of work. A single larger pair gets its own page.
pub const PAGE_LIMIT: usize = 1024 * 1024;
/// Maximum encoded bytes of a pair's lengths and version.
pub(super) const PAIR_OVERHEAD: usize = 24;
/// Skipping an expired key costs about as much as returning this many bytes, and is charged accordingly.
pub(super) const BYTES_PER_SKIP: usize = 64;

/// Why a linearizable read must wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// A transaction has locked this key, and may already have committed a change to it.
    Lock(Bytes),
    /// Like [`Self::Lock`], but a lock that is taken at or after this index is no obstacle.
    EarlierLock(Bytes, LogIndex),
    /// A key's deadline has passed, but it expires only once an entry with this time stamp is decided.
    Clock(u64),
}

/// The result of reading one page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Page {
    /// Keys, and whether more may follow.
    Entries(Vec<Listed>, bool),
    /// The scan found only expired keys that are not freed yet. It stopped at this key, after which the next page
    /// starts.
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

/// The time to live of a key that has not expired, rounded up.
pub(super) fn remaining_ms(deadline: u64, time: u64) -> u64 {
    deadline.saturating_sub(time).div_ceil(1000).max(1)
}

impl Store {
    /// A key's value and version. Values below about 2 KiB are copied, larger ones shared.
    pub fn get(&self, key: &[u8]) -> Option<Versioned> {
        let record = self.records.get(key).filter(|_| !self.is_expired(key))?;
        Some(Versioned { value: record.share(), version: record.version })
    }

    /// Like [`Self::get`], but also returns the key's remaining time to live at `time`.
    pub fn item(&self, key: &[u8], needs_value: bool, time: u64) -> Option<Item> {
        let record = self.records.get(key)?;
        let deadline = self.deadline(key);
        let decided = if mutated!(self.limits, ExpiredWithoutTick) { time } else { self.clock };
        if deadline.is_some_and(|deadline| deadline <= decided && !self.is_locked(key)) {
            return None;
        }
        let value = if needs_value { record.share() } else { Bytes::new() };
        Some(Item { value, version: record.version, ttl_ms: self.ttl_ms(deadline, time) })
    }

    /// Like [`Self::item`], but for an absent key returns a position since which it has not been set.
    pub fn observe(&self, key: &[u8], needs_value: bool, time: u64) -> Observed {
        let absent = || {
            let expired = self.records.get(key).map(|record| record.version.index + 1);
            Observed::Absent { unset_from: self.removals.bound(key).max(expired.unwrap_or_default()) }
        };
        self.item(key, needs_value, time).map_or_else(absent, Observed::Present)
    }

    fn ttl_ms(&self, deadline: Option<u64>, time: u64) -> Option<u64> {
        deadline.map(|deadline| remaining_ms(deadline, time.max(self.clock)))
    }

    /// The reason why a read of `key` at `time` must wait, if any.
    pub fn obstacle(&self, key: &Bytes, time: u64) -> Option<Obstacle> {
        if self.is_locked(key) {
            return (!mutated!(self.limits, ReadIgnoresLock)).then(|| Obstacle::Lock(key.clone()));
        }
        let is_overdue = self.deadline(key).is_some_and(|deadline| self.clock < deadline && deadline <= time);
        (is_overdue && !mutated!(self.limits, ExpiredWithoutTick)).then_some(Obstacle::Clock(time))
    }

    /// Checks that a count at `time` covers every transaction that had committed when the log was decided up to
    /// `confirmed`. Later locks belong to concurrent transactions, and a busy partition is never free of those.
    pub(crate) fn check_count(
        &self,
        confirmed: LogIndex,
        time: u64,
        is_counted: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Obstacle> {
        if self.has_overdue(time) {
            return Err(Obstacle::Clock(time));
        }
        let lock = self
            .table(Table::Locks)
            .iter(None)
            .find(|row| row.version.index < confirmed && is_counted(row.key));
        let lock = lock.filter(|_| !mutated!(self.limits, ReadIgnoresLock));
        lock.map_or(Ok(()), |row| Err(Obstacle::EarlierLock(row.share_key(), confirmed)))
    }

    /// The pairs after the key `after`, or from the start, as [`Self::list`] gives them.
    pub fn scan(&self, after: Option<&[u8]>, limit: usize) -> (Vec<Pair>, bool) {
        let (entries, more) = self.list(Listing { prefix: &[], after, limit, values: true });
        (entries.into_iter().map(Pair::from).collect(), more)
    }

    /// A page of the decided state in key order, regardless of locks, and whether more may follow.
    pub fn list(&self, listing: Listing<'_>) -> (Vec<Listed>, bool) {
        let (entries, end) = self.page(listing, None, usize::MAX, self.clock);
        (entries, end.is_some())
    }

    /// A page for a linearizable read at `time`. It ends before the first locked key.
    ///
    /// # Errors
    /// If the read must wait.
    pub fn read_page(&self, listing: Listing<'_>, time: u64) -> Result<Page, Obstacle> {
        if self.has_overdue(time) {
            return Err(Obstacle::Clock(time));
        }
        let lock = self.table(Table::Locks).range(listing.prefix, listing.after).next();
        let lock = lock.filter(|_| !mutated!(self.limits, ReadIgnoresLock));
        let skips = (listing.limit.min(PAGE_LIMIT) / BYTES_PER_SKIP).max(1);
        let (entries, end) = self.page(listing, lock.map(|row| row.key), skips, time);
        match (end, lock) {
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
    ) -> (Vec<Listed>, Option<&[u8]>) {
        let (mut left, mut page) = (listing.limit.min(PAGE_LIMIT), Vec::new());
        let (mut last, mut end) = (None, None);
        for record in self.records.range(listing.prefix, listing.after) {
            if until.is_some_and(|until| record.key >= until) {
                break;
            }
            let size = PAIR_OVERHEAD + if listing.values { record.size() } else { record.key.len() };
            if skips == 0 || size > left && !page.is_empty() {
                end = last;
                break;
            }
            last = Some(record.key);
            if self.is_expired(record.key) {
                skips -= 1;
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
                (false, _) => (own(record.key), Bytes::new()),
                (true, 0) => (record.share_key(), record.share()),
                (true, _) => (own(record.key), own(record.value)),
            };
            let ttl_ms = self.ttl_ms(self.deadline(record.key), time);
            Listed { key, item: Item { value, version: record.version, ttl_ms } }
        });
        (entries.collect(), end)
    }
}
