//! The deadlines of hash fields (docs/internals/partitions.md#time). Times are microseconds on the partition's clock.
//!
//! A field expires when a log entry removes it, which gives its hash a new version (`keyspace/field_expiry.rs`). Hiding it
//! by the clock would be unsafe: one client could read the field, another find it expired, and the first still commit a
//! write that keeps it. With a new version, conditions, pins, watches and counts need no special case.
//!
//! A hash has [two rows](crate::field_rows) per deadline. Its head holds the earliest deadline, and
//! [`Table::FieldSchedule`] lists the hashes by that. A rename therefore moves one row. A [draft](is_draft) is not
//! scheduled, since its writer relies on its version.

use bytes::Bytes;
use haystack_wire::internal::is_draft;
use haystack_wire::message::data::Expiry;
use haystack_wire::message::rows::Index;

use crate::deadlines::{Deadlines, TIMER_HORIZON, schedule_key};
use crate::field_rows::{BY_TIME, by_time, deadline_key, remaining};
use crate::layout::{Collection, CollectionId};
use crate::rows::Rows;
use crate::tables::{Table, leading_number};

/// Adds a hash to the schedule under its earliest deadline, or removes it.
#[inline]
pub(super) fn set_scheduled(rows: &mut Rows, key: &[u8], first_deadline: Option<u64>, is_scheduled: bool) {
    if let Some(deadline) = first_deadline.filter(|_| !is_draft(key)) {
        rows.set_row(Table::FieldSchedule, &schedule_key(deadline, key), is_scheduled.then_some(&[]));
    }
}

/// Reads the deadlines of hash fields.
#[derive(Clone, Copy, Debug)]
pub struct Fields<'a>(pub(super) &'a Rows);

impl Fields<'_> {
    /// Whether any hash has a field that will expire.
    #[inline]
    pub fn is_any_scheduled(self) -> bool {
        self.0.table(Table::FieldSchedule).len() > 0
    }

    /// The earliest deadline of all, if it lies within a year.
    #[inline]
    pub fn next_due(self) -> Option<u64> {
        let first = leading_number(&self.0.table(Table::FieldSchedule).first_key()?);
        (first <= self.0.clock + TIMER_HORIZON).then_some(first)
    }

    /// The earliest deadline and the key of each hash that is due at `time`, in that order, starting with `from`.
    pub fn due_hashes(self, from: &(u64, Bytes), time: u64) -> impl Iterator<Item = (u64, Bytes)> {
        let rows = self.0.table(Table::FieldSchedule).iter_from(&schedule_key(from.0, &from.1));
        rows.map(|row| {
            (leading_number(&row.key), Bytes::copy_from_slice(Table::FieldSchedule.user_key(&row.key)))
        })
        .take_while(move |(deadline, _)| *deadline <= time)
    }

    /// Whether the key has a field that is due at `time`.
    pub fn is_any_due(self, key: &[u8], time: u64) -> bool {
        self.hash(key).and_then(|hash| hash.first_deadline).is_some_and(|first| first <= time)
    }

    /// How many fields are not due at `time`, if the key is a hash with deadlines.
    pub fn count_live(self, key: &[u8], time: u64) -> Option<u64> {
        self.hash(key).map(|hash| hash.head.names.saturating_sub(self.count_due(hash.id, time)))
    }

    /// The key's hash, if it has deadlines.
    #[inline]
    pub(super) fn hash(self, key: &[u8]) -> Option<Collection> {
        let head = self.is_any_scheduled().then(|| self.0.row(Table::Heads, key))??;
        Collection::decode(key, head.value).filter(|hash| hash.first_deadline.is_some() && !is_draft(key))
    }

    /// How many removals it takes until the key has no field that is due at `time`. Deleting the whole key counts as one.
    /// A locked key has none due, since its transaction relies on its version.
    pub fn backlog(self, key: &[u8], time: u64) -> u64 {
        let is_due = |hash: &Collection| hash.first_deadline.is_some_and(|first| first <= time);
        let Some(hash) = self.hash(key).filter(is_due) else { return 0 };
        if self.0.row(Table::Locks, key).is_some() {
            return 0;
        }
        if Deadlines(self.0).is_expired(key) {
            return 1;
        }
        Some(self.count_due(hash.id, time)).filter(|due| *due < hash.head.names).unwrap_or(1).max(1)
    }

    /// Those of these fields of the key's hash that are due at `time`.
    pub fn due_among<'s>(
        self,
        key: &[u8],
        subkeys: impl Iterator<Item = &'s Bytes>,
        time: u64,
    ) -> impl Iterator<Item = &'s Bytes> {
        let id = self.hash(key).map(|hash| hash.id);
        subkeys.filter(move |subkey| id.and_then(|id| self.deadline(id, subkey)).is_some_and(|it| it <= time))
    }

    /// The expiry of a field as of the last time stamp, if it has one.
    pub fn expiry(self, key: &[u8], subkey: &[u8]) -> Option<Expiry> {
        let row = self.0.row(Table::Rows, &deadline_key(self.hash(key)?.id, subkey))?;
        Some(remaining(row.value, self.0.clock))
    }

    /// The deadlines of the key's hash in their order, each with the subkey of its field.
    pub fn deadlines(self, key: &[u8]) -> impl Iterator<Item = (u64, Bytes)> {
        self.hash(key).into_iter().flat_map(move |hash| self.in_order(hash.id))
    }

    pub(super) fn deadline(self, id: CollectionId, subkey: &[u8]) -> Option<u64> {
        self.0.row(Table::Rows, &deadline_key(id, subkey)).map(|row| leading_number(row.value))
    }

    pub(super) fn count_due(self, id: CollectionId, time: u64) -> u64 {
        let rank =
            |deadline| self.0.table(Table::Rows).rank(&id.row_key(Index::Deadlines, &by_time(deadline, &[])));
        rank(time + 1) - rank(0)
    }

    /// The deadlines of a hash in their order, each with the subkey of its field.
    pub(super) fn in_order(self, id: CollectionId) -> impl Iterator<Item = (u64, Bytes)> {
        let prefix = id.row_key(Index::Deadlines, &[BY_TIME]);
        self.0.table(Table::Rows).iter_from(&prefix).map_while(move |row| {
            let (deadline, subkey) = row.key.strip_prefix(&prefix[..])?.split_first_chunk()?;
            Some((u64::from_be_bytes(*deadline), Bytes::copy_from_slice(subkey)))
        })
    }

    /// Checks that the schedule lists exactly the hashes with deadlines. Reads all heads, so only tests call it.
    pub(super) fn check(self) -> Result<(), &'static str> {
        let mut scheduled = 0;
        for row in self.0.table(Table::Heads).iter(None).filter(|row| !is_draft(&row.key)) {
            let Some(Collection { id, first_deadline: Some(first), .. }) =
                Collection::decode(&row.key, row.value)
            else {
                continue;
            };
            if self.in_order(id).next().is_none_or(|(deadline, _)| deadline != first) {
                return Err("a head does not have the earliest deadline of its fields");
            }
            if self.0.row(Table::FieldSchedule, &schedule_key(first, &row.key)).is_none() {
                return Err("a hash with deadlines is not scheduled");
            }
            scheduled += 1;
        }
        let is_exact = scheduled == self.0.table(Table::FieldSchedule).len();
        if is_exact { Ok(()) } else { Err("the schedule of fields lists a hash without such a deadline") }
    }
}
