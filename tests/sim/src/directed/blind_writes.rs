//! Scripted logs with a blind write, for one replica's store.

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_wire::ids::Slot;
use haystack_wire::message::blind_write::{BlindWrite, Elements};
use haystack_wire::message::data::{Call, TransactionId, Wanted};

use super::flushes::{KEY, SESSION, flush, set, store_after};
use crate::check::{Check, ensure};

fn add(seq: u64) -> Call {
    let write = BlindWrite::new(KEY, Elements::Members(vec![Bytes::from(seq.to_string())]));
    Call::Add { session: SESSION, seq, ack_below: 1, write }
}

/// A retry is appended after the collection has been flushed and created again.
pub(super) fn a_blind_write_that_is_repeated(mutations: Mutations) -> Check {
    let head = store_after(&[add(1), flush(2), add(3), add(1)], mutations).collections().head(&KEY);
    ensure!(head.is_some_and(|it| it.names == 1), Linearizable, "a deleted member has returned");
    Ok(())
}

/// A string is applied between a blind write's admission and its entry.
pub(super) fn a_blind_write_behind_a_string(mutations: Mutations) -> Check {
    let store = store_after(&[set(1), add(2)], mutations);
    ensure!(!store.collections().is_collection(&KEY), Linearizable, "a blind write replaced a string");
    Ok(())
}

/// A lock is applied between a blind write's admission and its entry.
pub(super) fn a_blind_write_behind_a_lock(mutations: Mutations) -> Check {
    let id = TransactionId { session: SESSION, seq: 2, primary: Slot(16_000) };
    let keys = vec![Wanted { key: KEY, needs_value: true }];
    let store = store_after(&[Call::Prepare { id, timeout_ms: 1000, growth: 0, keys }, add(1)], mutations);
    ensure!(
        store.keys().get(&KEY).is_none(),
        Lock,
        "a key was created after a transaction was told that it is absent"
    );
    Ok(())
}
