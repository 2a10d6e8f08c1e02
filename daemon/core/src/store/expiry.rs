//! The partition's clock, the keys' deadlines, and freeing what has expired. Times are microseconds on that clock.

use haystack_wire::message::data::{Expiry, Feed, KEYS_MAX};

use super::Store;
use super::history::Happened;
use super::tables::{Table, leading_number};

/// The maximum number of rows that one log entry frees, even if it requests more.
const FREE_MAX: usize = 1024;
// The watch history numbers an entry's changes in 16 bits. Each key of a transaction can expire and then be set.
const _: () = assert!(2 * KEYS_MAX + FREE_MAX <= u16::MAX as usize);
/// Deadlines more than a year ahead get no timer yet, because timers count nanoseconds and could overflow.
const TIMER_HORIZON: u64 = 365 * 24 * 3600 * 1_000_000;
/// A log entry stops freeing expired keys once their total length reaches this, so that its changes fit in one reply to
/// a watcher.
const FREE_KEY_BYTES: usize = 64 * 1024;
/// The maximum number of expired keys that [`Store::count`] subtracts, which bounds its scan.
pub(super) const UNCOUNTED_MAX: usize = 4096;

fn schedule_key(deadline: u64, key: &[u8]) -> Vec<u8> {
    [&deadline.to_be_bytes(), key].concat()
}

impl Store {
    /// The highest time stamp applied, or 0 if the partition has never used an operation of feature level 3.
    pub const fn clock(&self) -> u64 {
        self.clock
    }

    /// How many keys have a deadline, including those that have expired and are not freed yet.
    pub fn expiring(&self) -> u64 {
        self.table(Table::Deadlines).len()
    }

    /// Whether any state depends on the clock's progress, or waits for ticks to free it.
    #[inline]
    pub fn is_timed(&self) -> bool {
        self.clock != 0
            && (!self.subscriptions.is_empty()
                || Table::TIMED.iter().any(|table| self.table(*table).len() > 0)
                || self.has_collections() && self.garbage() > 0
                || self.table(Table::Feeds).len() > 0)
    }

    /// The earliest time at which garbage, an expired key or an outdated watch change can be freed, if within a year.
    pub fn next_due(&self) -> Option<u64> {
        if self.can_free_garbage() {
            return Some(self.clock);
        }
        let due = self
            .key_deadlines()
            .next()
            .into_iter()
            .chain(self.history_deadlines().next())
            .chain(self.feed_deadlines().next())
            .min();
        due.filter(|due| *due <= self.clock + TIMER_HORIZON)
    }

    /// How many rows can be freed at `time`, counted up to `limit`. Garbage always counts as `limit`.
    pub fn due(&self, time: u64, limit: usize) -> usize {
        if self.can_free_garbage() {
            return limit;
        }
        let is_due = |deadline: &u64| *deadline <= time;
        let keys = self.key_deadlines().take_while(is_due);
        keys.chain(self.history_deadlines().take_while(is_due))
            .chain(self.feed_deadlines().take_while(is_due))
            .take(limit)
            .count()
    }

    /// How many keys exist at `time`. Too high if more than `UNCOUNTED_MAX` expired keys are waiting to be freed.
    pub fn count(&self, time: u64) -> u64 {
        let expired = self.key_deadlines().take_while(|deadline| *deadline <= time).take(UNCOUNTED_MAX);
        self.len() - expired.count() as u64
    }

    /// The deadlines of unlocked keys, in order.
    fn key_deadlines(&self) -> impl Iterator<Item = u64> {
        self.table(Table::Schedule).iter(None).map(|row| leading_number(row.key))
    }

    /// Whether any key's deadline lies after the decided clock but not after `time`.
    pub(super) fn has_overdue(&self, time: u64) -> bool {
        let mut later = self.table(Table::Schedule).iter_from(&(self.clock + 1).to_be_bytes());
        later.next().is_some_and(|row| leading_number(row.key) <= time)
    }

    pub(super) fn deadline(&self, key: &[u8]) -> Option<u64> {
        self.row(Table::Deadlines, key).map(|row| leading_number(row.value))
    }

    /// Whether the key has expired, even if its record is not freed yet. A locked key does not expire.
    pub(super) fn is_expired(&self, key: &[u8]) -> bool {
        self.deadline(key).is_some_and(|deadline| deadline <= self.clock && !self.is_locked(key))
    }

    pub(super) fn advance_clock(&mut self, time: u64) {
        let before = self.clock;
        self.clock = before.max(time);
        self.subscriptions.expire(before, self.clock);
    }

    /// Changes the deadline of an unlocked key.
    pub(super) fn set_expiry(&mut self, key: &[u8], expiry: Expiry) {
        let deadline = match expiry {
            Expiry::Keep => return,
            Expiry::Never if self.deadline(key).is_none() => return,
            Expiry::Never => None,
            Expiry::After(ms) => Some((self.clock + ms * 1000).to_be_bytes()),
        };
        self.set_scheduled(key, false);
        self.set_row(Some(Table::Deadlines), key, deadline.as_ref().map(<[u8; 8]>::as_slice));
        self.set_scheduled(key, true);
    }

    /// Adds a key that has a deadline to the expiry schedule, or removes it from the schedule.
    pub(super) fn set_scheduled(&mut self, key: &[u8], is_scheduled: bool) {
        if let Some(deadline) = self.deadline(key) {
            self.set_row(Some(Table::Schedule), &schedule_key(deadline, key), is_scheduled.then_some(&[]));
        }
    }

    /// Removes the key if it has expired. Called before every change to a key, so that no change builds on an expired
    /// value.
    pub(super) fn free_if_expired(&mut self, key: &[u8]) {
        if self.is_expired(key) {
            self.free_key(key);
        }
    }

    fn free_key(&mut self, key: &[u8]) {
        self.set_expiry(key, Expiry::Never);
        self.set_row(None, key, None);
        self.record(key, Happened::Expired);
        self.add_to_feed(Feed::Expiries, key, &[]);
        self.stats.keys_expired += 1;
    }

    /// Frees up to `limit` expired keys and outdated changes, oldest first. Returns the unused part of the limit.
    pub(super) fn free_due(&mut self, limit: usize) -> usize {
        let (mut left, mut bytes) = (limit.min(FREE_MAX), 0);
        while left > 0
            && bytes < FREE_KEY_BYTES
            && let Some(row) = self.table(Table::Schedule).iter(None).next()
            && leading_number(row.key) <= self.clock
        {
            let key = Table::Schedule.user_key(row.key).to_vec();
            self.free_key(&key);
            (left, bytes) = (left - 1, bytes + key.len());
        }
        while left > 0 && self.history_deadlines().next().is_some_and(|deadline| deadline <= self.clock) {
            self.drop_oldest_change();
            left -= 1;
        }
        self.drop_due_feed_entries(left)
    }
}
