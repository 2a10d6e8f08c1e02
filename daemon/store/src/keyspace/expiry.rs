//! Advances the partition's clock, and frees what has expired. Times are microseconds on that clock.

use bytes::Bytes;
use haystack_instrument::mutation::mutate;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::data::{Expiry, Feed, KEYS_MAX};
use haystack_wire::message::flush::covers;

use super::Keyspace;
use crate::deadlines::{TIMER_HORIZON, set_expiry};
use crate::leases;
use crate::origin::Origin;
use crate::tables::{Table, leading_number};
use crate::tree::{COPIED_MAX, Key};
use crate::watches::Happened;

/// The maximum number of rows that one log entry frees, even if it requests more.
const FREE_MAX: usize = 1024;
// The watch history numbers an entry's changes in 16 bits. Each key of a transaction can expire and then be set.
const _: () = assert!(2 * KEYS_MAX + FREE_MAX <= u16::MAX as usize);
/// A log entry stops freeing expired keys once their total length reaches this, so that its changes fit in one reply to
/// a watcher.
pub(super) const FREE_KEY_BYTES: usize = 64 * 1024;
/// This many bytes of a value beyond [`COPIED_MAX`] count as one byte of its key, since returning memory to the kernel takes time.
const VALUE_BYTES_PER_KEY_BYTE: usize = 1024;
/// The maximum number of expired keys that a count examines one by one.
const UNCOUNTED_MAX: usize = 4096;

impl Keyspace {
    /// How many keys have a deadline, including those that have expired and are not freed yet.
    pub fn expiring(&self) -> u64 {
        self.rows.table(Table::Deadlines).len()
    }

    /// Whether any state depends on the clock's progress, or waits for ticks to free it.
    #[inline]
    pub fn is_timed(&self) -> bool {
        self.rows.clock != 0
            && (!self.recorder.subscriptions.is_empty()
                || Table::TIMED.iter().any(|table| self.rows.table(*table).len() > 0)
                || self.has_collections() && self.collections().garbage() > 0
                || self.rows.table(Table::FieldSchedule).len() > 0
                || self.leases().exist()
                || self.is_flushing()
                || self.rows.table(Table::Feeds).len() > 0
                || self.rows.table(Table::Parts).len() > 0)
    }

    /// Whether ticks should free garbage: flushed keys, or the rows of deleted collections.
    fn can_free_garbage(&self) -> bool {
        self.collections().can_free_garbage() || self.can_free_flushed()
    }

    /// Whether garbage or long posts take memory that ticks will free within seconds.
    pub fn frees_memory_soon(&self) -> bool {
        self.can_free_garbage() || self.rows.table(Table::LongPosts).len() > 0
    }

    /// The earliest time at which garbage, an expired key or lease, or an outdated watch change can be freed, if within a year.
    pub fn next_due(&self) -> Option<u64> {
        if self.can_free_garbage() {
            return Some(self.rows.clock);
        }
        let due = self
            .deadlines()
            .scheduled()
            .next()
            .into_iter()
            .chain(self.watches().history_deadlines().next())
            .chain(self.watches().feed_deadlines().next())
            .chain(self.watches().payload_deadline())
            .chain(self.leases().ends().next())
            .min();
        due.filter(|due| *due <= self.rows.clock + TIMER_HORIZON)
    }

    /// How many rows can be freed at `time`, counted up to `limit`. Garbage always counts as `limit`.
    pub fn due(&self, time: u64, limit: usize) -> usize {
        if self.can_free_garbage() {
            return limit;
        }
        let is_due = |deadline: &u64| *deadline <= time;
        let keys = self.deadlines().scheduled().take_while(is_due);
        keys.chain(self.watches().history_deadlines().take_while(is_due))
            .chain(self.watches().feed_deadlines().take_while(is_due))
            .chain(self.watches().payload_deadline().filter(is_due))
            .chain(self.leases().ends().take_while(is_due))
            .take(limit)
            .count()
    }

    /// How many keys exist at `time`. It can be too high while thousands of expired keys and flushed keys with a deadline
    /// are both waiting to be freed.
    pub fn count(&self, time: u64) -> u64 {
        let flushed: u64 = self.rows.tombstones.iter().map(|it| it.expiring).sum();
        let expired =
            self.expired_among(self.expiring() - flushed, time).max(self.uncounted(time).count() as u64);
        self.rows.records().len() - self.rows.tombstones.keys() - expired
    }

    /// How many of any `expiring` keys with a deadline must have expired at `time`, in logarithmic time. All other keys
    /// with a deadline cannot account for more than their own number of the due ones, so no live key is counted.
    pub(super) fn expired_among(&self, expiring: u64, time: u64) -> u64 {
        let due = self.rows.table(Table::Schedule).rank(&time.saturating_add(1).to_be_bytes());
        due.saturating_sub(self.expiring() - expiring)
    }

    /// The first keys that have expired at `time`. Flushed keys are subtracted by their tombstones.
    pub(super) fn uncounted(&self, time: u64) -> impl Iterator<Item = Key> {
        let due = self
            .rows
            .table(Table::Schedule)
            .iter(None)
            .take_while(move |row| leading_number(&row.key) <= time);
        let keys = due.take(UNCOUNTED_MAX).map(|row| Key::from(Table::Schedule.user_key(&row.key)));
        keys.filter(|key| !self.rows.is_flushed(key))
    }

    /// Whether a key in these scopes may have expired at `time` without being freed.
    pub(super) fn may_have_expired(&self, scopes: &[Scope], time: u64) -> bool {
        let due =
            self.rows.table(Table::Schedule).iter(None).take_while(|row| leading_number(&row.key) <= time);
        due.enumerate()
            .any(|(at, row)| at == UNCOUNTED_MAX || covers(scopes, Table::Schedule.user_key(&row.key)))
    }

    pub(crate) fn advance_clock(&mut self, time: u64) {
        let before = self.rows.watch_clock();
        self.rows.clock = self.rows.clock.max(time);
        self.recorder.subscriptions.expire(before, self.rows.watch_clock());
    }

    /// Stores the origin, and advances the clock by the part of the way to `time` that an outage has taken.
    pub(crate) fn set_origin(&mut self, time: u64, origin: u64, outage: u64) {
        // The watch clock stands still for this part, and must not go back.
        let outage = outage.min(time.saturating_sub(self.rows.clock));
        mutate!(self.rows.limits, OutageAgesWatches => let outage = outage.min(1));
        self.rows.clock += outage;
        self.rows.origin = Origin { date: origin, outages: self.rows.origin.outages + outage };
    }

    /// Removes the key if it has expired or been flushed. Called before every change to a key, so that no change builds
    /// on such a value. Returns the deadline that the key still has.
    #[inline(always)]
    pub(crate) fn free_if_expired(&mut self, key: &[u8]) -> Option<u64> {
        self.free_if_passed(key, self.deadlines().get(key))
    }

    /// Like [`Self::free_if_expired`], for a caller that has the key's deadline.
    #[inline(always)]
    pub(super) fn free_if_passed(&mut self, key: &[u8], deadline: Option<u64>) -> Option<u64> {
        if !self.deadlines().has_passed(key, deadline) {
            return deadline;
        }
        self.free_key(key, deadline);
        None
    }

    /// Returns the length of the freed value.
    fn free_key(&mut self, key: &[u8], deadline: Option<u64>) -> usize {
        let before = self.rows.records().size().bytes;
        if self.rows.is_flushed(key) {
            self.free_flushed_key(key, deadline);
        } else {
            set_expiry(&mut self.rows, key, deadline, Expiry::Never);
            self.set_record(key, None);
            self.recorder.record(&mut self.rows, key, Happened::Expired);
            self.recorder.add_to_feed(&mut self.rows, Feed::Expiries, key, &Bytes::new());
            self.rows.stats.keys_expired += 1;
        }
        ((before - self.rows.records().size().bytes) as usize).saturating_sub(key.len())
    }

    /// Frees up to `limit` expired keys and outdated changes, oldest first. Returns the unused part of the limit.
    pub(crate) fn free_due(&mut self, limit: usize) -> usize {
        let mut left = limit.min(FREE_MAX);
        let mut bytes = 0;
        while left > 0
            && bytes < FREE_KEY_BYTES
            && let Some(row_key) = self.rows.table(Table::Schedule).first_key()
            && leading_number(&row_key) <= self.rows.clock
        {
            let key = Table::Schedule.user_key(&row_key);
            let freed = self.free_key(key, Some(leading_number(&row_key)));
            let long = Some(freed).filter(|len| *len > COPIED_MAX).unwrap_or(0);
            left -= 1;
            bytes = bytes + key.len() + long / VALUE_BYTES_PER_KEY_BYTE;
        }
        if self.leases().exist() {
            left = leases::free_ended(&mut self.rows, left);
        }
        if left > 0 {
            self.recorder.drop_due_payloads(&mut self.rows);
        }
        while left > 0
            && self.watches().history_deadlines().next().is_some_and(|deadline| deadline <= self.rows.clock)
        {
            self.recorder.drop_oldest_change(&mut self.rows);
            left -= 1;
        }
        self.recorder.drop_due_feed_entries(&mut self.rows, left)
    }
}
