//! A scripted log for one replica's store.

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_core::store::{Limits, Store};
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::caches::Victim;
use haystack_wire::message::client::Command;
use haystack_wire::message::data::{Call, TransactionId, Wanted, stamp};

use crate::check::{Check, ensure};
use crate::operations::calls::{all, op, put};

/// A lock is appended between a victim's choice and its eviction. A leader reserves the keys of an appended `Prepare`, so a
/// cluster gets here only if its queue of reservations is full, or through a large commit.
pub(super) fn a_victim_that_is_locked(mutations: Mutations) -> Check {
    let group = GroupId(1);
    let mut store = Store::new(group, Slot(0), Slot(8191), Limits { mutations, ..Limits::default() });
    let session = SessionId { group, index: LogIndex(0) };
    store.apply(session.index, &encode_whole(&Command::OpenSession));
    let keys = ["{b}locked", "{b}free"].map(Bytes::from);
    let transaction = all(keys.iter().map(|key| op(key, put("cached"))));
    let id = TransactionId { session, seq: 2, primary: Slot(16_000) };
    let version = Version { group, index: LogIndex(1) };
    let calls = [
        Call::Execute { session, seq: 1, ack_below: 1, transaction, remote: Vec::new() },
        Call::Prepare {
            id,
            timeout_ms: 1000,
            growth: 0,
            keys: vec![Wanted { key: keys[0].clone(), needs_value: true }],
        },
        Call::Evict(keys.clone().map(|key| Victim { key, version, is_volatile: false }).into()),
    ];
    for (index, call) in (1..).zip(calls) {
        store.apply(LogIndex(index), &stamp(index, &encode_whole(&call)));
    }
    let [locked, free] = keys.map(|key| store.keys().get(&key));
    ensure!(locked.is_some(), Lock, "a key was evicted after a transaction was told that it exists");
    ensure!(free.is_none(), Live, "nothing was evicted");
    Ok(())
}
