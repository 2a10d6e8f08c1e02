//! Changes the rows that hold the deadlines of a hash's [fields](crate::fields).

use bytes::Bytes;
use haystack_wire::layout::hash::expiry_of;
use haystack_wire::message::data::Expiry;
use haystack_wire::message::rows::{Index, RowState};

use super::Editor;
use crate::deadlines::{Deadlines, deadline_row};
use crate::field_rows::{by_field, by_time};
use crate::fields::{Fields, set_scheduled};
use crate::layout::Collection;
use crate::rows::Rows;
use crate::tables::Table;

impl Editor {
    fn set_row(rows: &mut Rows, hash: &mut Collection, index: Index, subkey: Bytes, value: Option<Bytes>) {
        let key = hash.id.row_key(index, &subkey);
        Self::edit_row(rows, &mut hash.head, &key, &RowState { index, subkey, value });
    }

    /// Changes a row, whose key is `key`, in a hash with deadlines. Every deadline keeps a field, since expiry compares their
    /// numbers to find that all fields are due. The caller must [reschedule](Self::reschedule) the hash.
    #[inline(never)]
    pub(super) fn edit_field(&mut self, rows: &mut Rows, hash: &mut Collection, key: &[u8], row: &RowState) {
        let RowState { index, subkey, value } = row;
        if *index == Index::Names {
            Self::edit_row(rows, &mut hash.head, key, row);
            if value.is_none() {
                self.set_deadline(rows, hash, subkey, Expiry::Never);
            }
        } else if *index == Index::Deadlines
            && rows.row(Table::Rows, &hash.id.row_key(Index::Names, subkey)).is_some()
        {
            self.set_deadline(rows, hash, subkey, expiry_of(value.as_deref()));
        }
    }

    fn set_deadline(&mut self, rows: &mut Rows, hash: &mut Collection, subkey: &[u8], expiry: Expiry) {
        let old = Fields(rows).deadline(hash.id, subkey);
        let new = Deadlines(rows).of(expiry);
        let value = new.map(|deadline| Bytes::copy_from_slice(&deadline_row(deadline, expiry.date())));
        Self::set_row(rows, hash, Index::Deadlines, by_field(subkey), value);
        for (deadline, value) in [(old, None), (new, Some(Bytes::new()))] {
            if let Some(deadline) = deadline {
                Self::set_row(rows, hash, Index::Deadlines, by_time(deadline, subkey), value);
            }
        }
        self.deadlines_set += u64::from(new.is_some());
    }

    /// Removes a field that has this deadline, and returns the bytes that were freed. The caller must
    /// [reschedule](Self::reschedule) the hash.
    pub(crate) fn remove_field(rows: &mut Rows, hash: &mut Collection, deadline: u64, subkey: &Bytes) -> u64 {
        let before = hash.head.bytes;
        Self::set_row(rows, hash, Index::Names, subkey.clone(), None);
        Self::set_row(rows, hash, Index::Deadlines, by_field(subkey), None);
        Self::set_row(rows, hash, Index::Deadlines, by_time(deadline, subkey), None);
        rows.stats.rows_changed += 3;
        before - hash.head.bytes
    }

    /// Brings the earliest deadline up to date in the schedule and in `hash`, whose head the caller must store.
    #[inline(never)]
    pub(crate) fn reschedule(rows: &mut Rows, key: &[u8], hash: &mut Collection) {
        let first = Fields(rows).in_order(hash.id).next().map(|(deadline, _)| deadline);
        if first != hash.first_deadline {
            set_scheduled(rows, key, hash.first_deadline, false);
            set_scheduled(rows, key, first, true);
            hash.first_deadline = first;
        }
    }
}
