//! Deliberately wrong ends of log transactions, for mutation tests.

use haystack_wire::codec::{Decode as _, Reader};
use haystack_wire::ids::Ballot;

use super::{Effects, Record, Rope};

pub(super) fn has_sync(transaction: &Rope) -> bool {
    sync_offset(&transaction.clone().into_parts().concat()) > 0
}

/// Seals the ballots of the last Sync, and leaves its entries for the next transaction.
pub(super) fn tear(transaction: &mut Rope) -> (Rope, Effects) {
    let mut first = std::mem::take(transaction).into_parts().concat();
    *transaction = first.split_off(sync_offset(&first)).into();
    (first.into(), Effects::default())
}

/// Where the entries of the last Sync start, or 0. The ballots that follow a `Begin` are only a copy.
fn sync_offset(records: &[u8]) -> usize {
    let mut reader = Reader::new(records);
    let mut offset = 0;
    let mut is_copy = false;
    while let Ok(record) = Record::decode(&mut reader) {
        if let Record::Ballots { promised, accepted_round, .. } = record
            && accepted_round == promised
            && promised != Ballot::default()
            && !is_copy
        {
            offset = records.len() - reader.remaining();
        }
        is_copy = matches!(record, Record::Begin { .. });
    }
    offset
}
