//! The keys' deadlines and the expiry schedule. Times are microseconds on the partition's clock.
//!
//! The row of a deadline that was given as a date has that date in eight more bytes.

use haystack_wire::message::data::{Date, Expiry};

use crate::rows::Rows;
use crate::tables::{Table, leading_number};

fn schedule_key(deadline: u64, key: &[u8]) -> Vec<u8> {
    [&deadline.to_be_bytes(), key].concat()
}

/// Reads the deadlines.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadlines<'a>(pub(super) &'a Rows);

impl Deadlines<'_> {
    pub(super) fn get(self, key: &[u8]) -> Option<u64> {
        self.0.row(Table::Deadlines, key).map(|row| leading_number(row.value))
    }

    pub(super) fn date(self, key: &[u8]) -> Option<Date> {
        Date::new(leading_number(self.0.row(Table::Deadlines, key)?.value.get(8..)?))
    }

    /// Whether the key has expired, even if its record is not freed yet. A locked key does not expire.
    pub(super) fn is_expired(self, key: &[u8]) -> bool {
        self.get(key)
            .is_some_and(|deadline| deadline <= self.0.clock && self.0.row(Table::Locks, key).is_none())
    }

    /// Whether any key's deadline lies after the decided clock but not after `time`.
    pub(super) fn has_overdue(self, time: u64) -> bool {
        let mut later = self.0.table(Table::Schedule).iter_from(&(self.0.clock + 1).to_be_bytes());
        later.next().is_some_and(|row| leading_number(row.key) <= time)
    }

    /// The deadlines of unlocked keys, in order.
    pub(super) fn scheduled(self) -> impl Iterator<Item = u64> {
        self.0.table(Table::Schedule).iter(None).map(|row| leading_number(row.key))
    }
}

/// Changes the deadline of an unlocked key.
pub(super) fn set_expiry(rows: &mut Rows, key: &[u8], expiry: Expiry) {
    let (ms, date) = match expiry {
        Expiry::Keep => return,
        Expiry::Never if Deadlines(rows).get(key).is_none() => return,
        _ => (expiry.new_ttl_ms(), expiry.date()),
    };
    let row = ms.map(|ms| [rows.clock + ms * 1000, date.map_or(0, Date::get)].map(u64::to_be_bytes));
    let numbers = 1 + usize::from(date.is_some());
    set_scheduled(rows, key, false);
    rows.set_row(Table::Deadlines, key, row.as_ref().map(|row| row[..numbers].as_flattened()));
    set_scheduled(rows, key, true);
}

/// Adds a key that has a deadline to the expiry schedule, or removes it from the schedule.
pub(super) fn set_scheduled(rows: &mut Rows, key: &[u8], is_scheduled: bool) {
    if let Some(deadline) = Deadlines(rows).get(key) {
        rows.set_row(Table::Schedule, &schedule_key(deadline, key), is_scheduled.then_some(&[]));
    }
}
