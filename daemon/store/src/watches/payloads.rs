//! The values of changes and posts that exceed a message (daemon/store/src/restore/long.rs).
//!
//! Such an event has an ordinary row without a value, and a row with the same key in a second table. That table shares the
//! value's buffer and has its own limits, so a long event displaces no short one. Events may be dropped in any order,
//! because dropping one invalidates every position before it for the subscriptions that it matches.
//!
//! The watch history keeps such a value for 60 s, or until memory is short, and a feed keeps it for 5 s. The values count
//! towards `memory_limit`.

use bytes::Bytes;

use super::{Recorder, Watches};
use crate::rows::Rows;
use crate::tables::{Table, leading_number};
use crate::tree::Key;

/// Beyond this many bytes in one table, the oldest payloads are dropped, except for the last one.
const PAYLOAD_BYTES_MAX: u64 = 129 << 20;

/// A table of events, and the table of their long values.
#[derive(Clone, Copy)]
pub(super) struct Payloads {
    events: Table,
    values: Table,
    /// How long a value is kept at most, in microseconds.
    age_max: u64,
}

impl Payloads {
    pub(super) const CHANGES: Self =
        Self { events: Table::History, values: Table::LongChanges, age_max: 60_000_000 };
    pub(super) const POSTS: Self =
        Self { events: Table::Feeds, values: Table::LongPosts, age_max: 5_000_000 };
    const ALL: [Self; 2] = [Self::CHANGES, Self::POSTS];

    /// The long value of the event with this row key, if it has one.
    pub(super) fn get(self, rows: &Rows, row_key: &[u8]) -> Option<Bytes> {
        rows.row(self.values, row_key).map(|row| row.share())
    }

    pub(super) fn bytes(self, rows: &Rows) -> u64 {
        rows.table(self.values).size().unpacked()
    }

    /// Removes an event's row, and its long value if it has one.
    pub(super) fn remove_event(self, rows: &mut Rows, row_key: &[u8]) {
        rows.set_row(self.events, row_key, None);
        if rows.table(self.values).len() > 0 {
            rows.set_row(self.values, row_key, None);
        }
    }

    /// The row key of the oldest event that has a long value.
    fn oldest(self, rows: &Rows) -> Option<Key> {
        rows.table(self.values).first_key()
    }

    fn deadline(self, rows: &Rows) -> Option<u64> {
        let event = rows.row(self.events, &self.oldest(rows)?);
        let time = event.map_or(0, |event| leading_number(event.value));
        Some(rows.partition_time(time.saturating_add(self.age_max)))
    }
}

impl Watches<'_> {
    /// The earliest time at which a long value may be dropped.
    pub(crate) fn payload_deadline(self) -> Option<u64> {
        Payloads::ALL.into_iter().filter_map(|payloads| payloads.deadline(self.rows)).min()
    }
}

impl Recorder {
    /// Stores the value of the event that has just been added.
    #[cold]
    pub(super) fn add_payload(&mut self, rows: &mut Rows, payloads: Payloads, row_key: &[u8], value: &Bytes) {
        rows.set(Some(payloads.values), row_key, Some(value));
        while payloads.bytes(rows) > PAYLOAD_BYTES_MAX && rows.table(payloads.values).len() > 1 {
            self.drop_oldest_payload(rows, payloads);
        }
    }

    /// The work is bounded by [`PAYLOAD_BYTES_MAX`].
    pub(crate) fn drop_due_payloads(&mut self, rows: &mut Rows) {
        for payloads in Payloads::ALL {
            while payloads.deadline(rows).is_some_and(|deadline| deadline <= rows.clock) {
                self.drop_oldest_payload(rows, payloads);
            }
        }
    }

    pub(super) fn drop_oldest_payload(&mut self, rows: &mut Rows, payloads: Payloads) {
        let Some(row_key) = payloads.oldest(rows) else { return };
        if payloads.events == Table::History {
            self.drop_change(rows, &row_key)
        } else {
            self.drop_feed_entry(rows, &row_key)
        }
    }
}
