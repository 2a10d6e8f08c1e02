//! The keys' deadlines and the expiry schedule. Times are microseconds on the partition's clock.
//!
//! The row of a deadline that was given as a date has that date in eight more bytes. It is stored only to be returned to
//! clients.
//!
//! # The partition's clock
//!
//! The clock counts elapsed time. The leader's part is in `daemon/core/src/group/clock.rs`.
//!
//! 1. A leader stamps each call as it appends it. Applying an entry advances the clock to its stamp.
//! 2. A new leader stamps nothing until it has applied its predecessors' entries. It continues from the last stamp, plus
//!    a lower bound on that stamp's age from the replicas' clocks. Two stamps therefore never differ by more than the
//!    time between them, and no key expires early.
//! 3. Only a decided stamp expires a key. A read that finds a key overdue by the leader's time waits for a `Tick` entry,
//!    so a later leader cannot revive the key.
//! 4. While a partition has deadlines, locks or watches, its leader appends a `Tick` every 5 s.
//! 5. A replica that starts from a split, a snapshot or its disk cannot tell the age of the last stamp. The partition
//!    therefore also stores its [origin](crate::origin), from which a new leader measures that age by a majority's wall clocks. The
//!    rules are in `daemon/core/src/group/clock/origin.rs`.
//!
//! An expired key is invisible at once, and later ticks free it at a limited pace. Each write of a deadline also frees
//! two expired keys, so freeing always keeps up with writing.

use haystack_wire::message::data::{Date, Expiry};
use smallvec::SmallVec;

use crate::layout::{date_in, remaining_ms};
use crate::rows::Rows;
use crate::tables::{Table, leading_number};
use crate::tree::{Key, Lookup};

/// Deadlines more than a year ahead get no timer yet, because timers count nanoseconds and could overflow.
pub(super) const TIMER_HORIZON: u64 = 365 * 24 * 3600 * 1_000_000;

impl Rows {
    /// Converts a time on the partition's clock to the *watch clock*, which leaves out the outages. No watcher can read
    /// during an outage, so subscriptions, the history and the feeds must not age in it.
    pub(super) const fn watch_time(&self, time: u64) -> u64 {
        time.saturating_sub(self.origin.outages)
    }

    /// The decided time on the watch clock.
    pub(super) const fn watch_clock(&self) -> u64 {
        self.watch_time(self.clock)
    }

    /// The inverse of [`Self::watch_time`].
    pub(super) const fn partition_time(&self, watch_time: u64) -> u64 {
        watch_time.saturating_add(self.origin.outages)
    }
}

pub(super) fn schedule_key(deadline: u64, key: &[u8]) -> Key {
    let mut row_key = Key::from(&deadline.to_be_bytes());
    row_key.extend_from_slice_copy(key);
    row_key
}

/// Reads the deadlines.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadlines<'a>(pub(super) &'a Rows);

impl Deadlines<'_> {
    #[inline]
    pub(super) fn get(self, key: &[u8]) -> Option<u64> {
        self.0.row(Table::Deadlines, key).map(|row| leading_number(row.value))
    }

    /// The time to live at `time`, and the date that was given.
    pub(super) fn remaining(self, key: &[u8], time: u64) -> Option<(u64, Option<Date>)> {
        let row = self.0.row(Table::Deadlines, key)?;
        Some((remaining_ms(leading_number(row.value), time), date_in(row.value)))
    }

    /// Whether the key has expired or been flushed, although its record is not freed yet. A locked key does not expire.
    pub(super) fn is_expired(self, key: &[u8]) -> bool {
        self.has_passed(key, self.get(key))
    }

    /// Like [`Self::is_expired`], for a caller that has the key's deadline.
    #[inline(always)]
    pub(super) fn has_passed(self, key: &[u8], deadline: Option<u64>) -> bool {
        deadline.is_some_and(|deadline| deadline <= self.0.clock && self.0.row(Table::Locks, key).is_none())
            || self.0.is_flushed(key)
    }

    /// The deadline that an expiry sets now, if any.
    pub(super) fn of(self, expiry: Expiry) -> Option<u64> {
        expiry.deadline(self.0.clock)
    }

    /// Prefetches the rows of the schedule that [`set_expiry`] will change for these arguments. They are scattered over a
    /// tree with as many rows as there are expiring keys.
    pub(super) fn prefetch<'k>(self, changes: impl Iterator<Item = (&'k [u8], Option<u64>, Expiry)>) {
        let mut row_keys = Vec::new();
        for (key, old, expiry) in changes.filter(|(_, _, expiry)| *expiry != Expiry::Keep) {
            row_keys
                .extend(old.into_iter().chain(self.of(expiry)).map(|deadline| schedule_key(deadline, key)));
        }
        if row_keys.len() > 1 {
            Lookup::prefetch_all(row_keys.iter().map(|key| self.0.table(Table::Schedule).lookup(key)));
        }
    }

    /// Whether any key's deadline lies after the decided clock but not after `time`.
    pub(super) fn has_overdue(self, time: u64) -> bool {
        let mut later = self.0.table(Table::Schedule).iter_from(&(self.0.clock + 1).to_be_bytes());
        later.next().is_some_and(|row| leading_number(&row.key) <= time)
    }

    /// The deadlines of unlocked keys, in order.
    pub(super) fn scheduled(self) -> impl Iterator<Item = u64> {
        self.0.table(Table::Schedule).iter(None).map(|row| leading_number(&row.key))
    }
}

/// Changes the deadline of an unlocked key, which is `old`.
#[inline]
pub(super) fn set_expiry(rows: &mut Rows, key: &[u8], old: Option<u64>, expiry: Expiry) {
    debug_assert_eq!(old, Deadlines(rows).get(key));
    if !matches!((old, expiry), (_, Expiry::Keep) | (None, Expiry::Never)) {
        replace_deadline(rows, key, old, expiry);
    }
}

/// The value of a row with this deadline and date.
pub(super) fn deadline_row(deadline: u64, date: Option<Date>) -> SmallVec<u8, 16> {
    let numbers = [deadline, date.map_or(0, Date::get)].map(u64::to_be_bytes);
    SmallVec::from(numbers[..1 + usize::from(date.is_some())].as_flattened())
}

fn replace_deadline(rows: &mut Rows, key: &[u8], old: Option<u64>, expiry: Expiry) {
    let new = Deadlines(rows).of(expiry);
    rows.set_row(Table::Deadlines, key, new.map(|deadline| deadline_row(deadline, expiry.date())).as_deref());
    for (deadline, row) in [(old, None), (new, Some(&[][..]))] {
        if let Some(deadline) = deadline {
            rows.set_row(Table::Schedule, &schedule_key(deadline, key), row);
        }
    }
}

/// Gives a key a later deadline, without a date. The key may be locked.
pub(super) fn move_deadline(rows: &mut Rows, key: &[u8], old: u64, new: u64) {
    rows.set_row(Table::Deadlines, key, Some(&deadline_row(new, None)));
    if rows.set_row(Table::Schedule, &schedule_key(old, key), None).is_some() {
        rows.set_row(Table::Schedule, &schedule_key(new, key), Some(&[]));
    }
}

/// Adds a key that has a deadline to the expiry schedule, or removes it from the schedule.
pub(super) fn set_scheduled(rows: &mut Rows, key: &[u8], deadline: Option<u64>, is_scheduled: bool) {
    debug_assert_eq!(deadline, Deadlines(rows).get(key));
    if let Some(deadline) = deadline {
        rows.set_row(Table::Schedule, &schedule_key(deadline, key), is_scheduled.then_some(&[]));
    }
}
