//! The rows that hold the deadlines of hash fields.
//!
//! A hash keeps two rows per deadline in its second index. Clients see only the first, with the time that remains.
//!
//! | Subkey | Value |
//! |---|---|
//! | [`BY_FIELD`], and the field's subkey | The deadline and any date, as for a key |
//! | [`BY_TIME`], the deadline, and the field's subkey | |

use bytes::Bytes;
use haystack_wire::message::data::{Expiry, TTL_MAX_MS};
use haystack_wire::message::rows::Index;

use crate::layout::{CollectionId, RowKey, date_in, remaining_ms};
use crate::tables::leading_number;

const BY_FIELD: u8 = 0;
pub(super) const BY_TIME: u8 = 1;

/// The subkey of the row that holds a field's deadline.
pub(super) fn by_field(subkey: &[u8]) -> Bytes {
    [&[BY_FIELD], subkey].concat().into()
}

/// The subkey of the row that lists a field under its deadline.
pub(super) fn by_time(deadline: u64, subkey: &[u8]) -> Bytes {
    [&[BY_TIME][..], &deadline.to_be_bytes(), subkey].concat().into()
}

/// The key of the row that holds a field's deadline.
pub(super) fn deadline_key(id: CollectionId, subkey: &[u8]) -> RowKey {
    let mut key = id.row_key(Index::Deadlines, &[BY_FIELD]);
    key.extend_from_slice_copy(subkey);
    key
}

/// The expiry that the value of such a row amounts to at `time`. A read or a backup may measure from before the
/// entry that set it, and a longer time to live could not be decoded.
pub(super) fn remaining(row: &[u8], time: u64) -> Expiry {
    Expiry::of(Some(remaining_ms(leading_number(row), time).min(TTL_MAX_MS)), date_in(row))
}
