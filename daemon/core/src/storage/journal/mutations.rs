//! Deliberately wrong checkpoints and log transactions, for mutation tests.

use haystack_wire::codec::{Decode as _, Reader};
use haystack_wire::ids::Ballot;
use haystack_wire::message::SnapshotId;
use haystack_wire::rope::Rope;
use haystack_wire::storage::Record;

use super::recorder::Effects;
use crate::group::Group;

pub(super) fn one_later(group: &Group, snapshot: SnapshotId) -> SnapshotId {
    let index = snapshot.index + 1;
    group.broadcast().chain(index).map_or(snapshot, |chain| SnapshotId { index, chain, ..snapshot })
}

pub(super) fn has_sync(transaction: &Rope) -> bool {
    sync_offset(&transaction.clone().into_parts().concat()) > 0
}

/// Seals the ballots of the last Sync, and leaves its entries for the next transaction.
pub(super) fn tear_sync(transaction: &mut Rope) -> (Rope, Effects) {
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
