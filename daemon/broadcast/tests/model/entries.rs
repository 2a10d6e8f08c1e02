//! The model's log entries. Each is one printable byte, and the state machine is the list of applied entries.

use bytes::Bytes;
use haystack_broadcast::digest;
use haystack_broadcast::paxos::Broadcast;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::SnapshotId;
use haystack_wire::message::broadcast::{Entry, EntryKind};

pub(crate) const fn is_stop_sign(value: u8) -> bool {
    value.is_ascii_punctuation()
}

pub(crate) fn entry(value: u8) -> Entry {
    let kind = if is_stop_sign(value) { EntryKind::StopSign } else { EntryKind::Command };
    Entry { kind, body: Bytes::from(vec![value]) }
}

/// The entries in a replica's log from index `first` to `end`.
pub(crate) fn read(core: &Broadcast, first: usize, end: LogIndex) -> impl Iterator<Item = u8> {
    (first as u64..end.0).map(|index| {
        let entry = core.entry(LogIndex(index)).expect("an entry that is still needed was compacted");
        let &[value] = entry.body else { panic!("validity: the body of entry {index} has changed") };
        let has_kind = is_stop_sign(value) == (entry.kind == EntryKind::StopSign);
        assert!(has_kind, "validity: the kind of entry {index} has changed");
        value
    })
}

pub(crate) fn chain(log: &[u8]) -> u64 {
    log.iter().fold(digest::EMPTY, |before, value| digest::chain(before, &entry(*value)))
}

/// A snapshot of `state`. The digest holds the state itself, so the model needs no transfer.
pub(crate) fn snapshot(state: &[u8]) -> SnapshotId {
    let mut digest = [0; 16];
    digest[..state.len()].copy_from_slice(state);
    SnapshotId {
        index: LogIndex(state.len() as u64),
        digest: u128::from_le_bytes(digest),
        chain: chain(state),
    }
}

/// The inverse of [`snapshot`].
pub(crate) fn restore(snapshot: SnapshotId) -> Vec<u8> {
    snapshot.digest.to_le_bytes()[..snapshot.index.0 as usize].to_vec()
}

pub(crate) fn show(log: &[u8]) -> String {
    format!("[{}]", String::from_utf8_lossy(log))
}
