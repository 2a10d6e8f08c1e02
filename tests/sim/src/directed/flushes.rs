//! Scripted logs with a flush, for one replica's store. No tick frees the flushed keys.

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_core::store::{Limits, Restore, Store};
use haystack_wire::codec::encode_whole;
use haystack_wire::database::Database;
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Slot};
use haystack_wire::message::client::{Command, Outcome};
use haystack_wire::message::data::{Call, TransactionId, Wanted, stamp};
use haystack_wire::message::flush::Flush;
use haystack_wire::message::snapshot::Part;
use haystack_wire::named_lock;

use crate::check::{Check, ensure};
use crate::operations::calls::{all, op, put};

pub(super) const SESSION: SessionId = SessionId { group: GroupId(1), index: LogIndex(0) };
pub(super) const KEY: Bytes = Bytes::from_static(b"b");

pub(super) fn set(seq: u64) -> Call {
    let transaction = all([op(&KEY, put("cached"))]);
    Call::Execute { session: SESSION, seq, ack_below: 1, transaction, remote: Vec::new() }
}

pub(super) fn flush(seq: u64) -> Call {
    let flush = Flush::new(Slot(0), [(Database::default(), Bytes::new())]).expect("one database fits");
    Call::Flush { session: SESSION, seq, ack_below: 1, flush }
}

pub(super) fn store_after(calls: &[Call], mutations: Mutations) -> Store {
    let mut store = Store::new(SESSION.group, Slot(0), Slot(8191), Limits { mutations, ..Limits::default() });
    store.apply(SESSION.index, &encode_whole(&Command::OpenSession));
    for (index, call) in (1..).zip(calls) {
        store.apply(LogIndex(index), &stamp(index, &encode_whole(call)));
    }
    store
}

/// A retry is appended behind a write that has followed the first attempt.
pub(super) fn a_flush_that_is_repeated(mutations: Mutations) -> Check {
    let store = store_after(&[set(1), flush(2), set(3), flush(2)], mutations);
    ensure!(store.keys().get(&KEY).is_some(), Linearizable, "a flush deleted a later write");
    Ok(())
}

/// A lock is applied between a flush's admission and its entry.
pub(super) fn a_flush_behind_a_lock(mutations: Mutations) -> Check {
    let id = TransactionId { session: SESSION, seq: 3, primary: Slot(16_000) };
    let prepare =
        Call::Prepare { id, timeout_ms: 1000, growth: 0, keys: vec![Wanted { key: KEY, needs_value: true }] };
    let store = store_after(&[set(1), prepare, flush(2)], mutations);
    ensure!(
        store.keys().get(&KEY).is_some(),
        Lock,
        "a key was flushed after a transaction was told that it exists"
    );
    Ok(())
}

/// A split moves a flushed key before it is freed.
pub(super) fn a_split_behind_a_flush(mutations: Mutations) -> Check {
    let half = store_after(&[set(1), flush(2)], mutations).divide(LogIndex(3), Slot(1), GroupId(2));
    ensure!(
        half.is_some_and(|it| it.keys().get(&KEY).is_none()),
        Linearizable,
        "a split revived a flushed key"
    );
    Ok(())
}

fn store_with_lock(mutations: Mutations) -> Store {
    let transaction = all([op(&KEY, put(named_lock::owner("job", 1)))]);
    let acquire = Call::Execute { session: SESSION, seq: 1, ack_below: 1, transaction, remote: Vec::new() };
    store_after(&[acquire], mutations)
}

/// Flushes a store that has got its lock from another one.
fn flush_beside_lock(mut store: Store) -> Check {
    let mut flush = Flush::new(store.slots().first, [(Database::default(), Bytes::new())]).expect("it fits");
    flush.spares_locks = true;
    let call = Call::Flush { session: SESSION, seq: 2, ack_below: 1, flush };
    let outcome = store.apply(store.applied(), &stamp(2, &encode_whole(&call)));
    ensure!(matches!(outcome, Outcome::Executed { .. }), Live, "the flush has failed: {outcome:?}");
    ensure!(store.keys().get(&KEY).is_some(), Lock, "a flush deleted a named lock");
    Ok(())
}

/// A split moves a named lock, and the new half is flushed.
pub(super) fn a_flush_behind_a_split(mutations: Mutations) -> Check {
    let half = store_with_lock(mutations).divide(LogIndex(2), Slot(1), GroupId(2));
    flush_beside_lock(half.expect("the split is valid"))
}

/// A replica reads a named lock from its checkpoint, and is flushed.
pub(super) fn a_flush_behind_a_restart(mutations: Mutations) -> Check {
    let mut store = store_with_lock(mutations);
    let id = store.freeze(store.applied());
    let mut restore = Restore::new(SESSION.group, Slot(0), Slot(8191), *store.limits(), id);
    store.begin_checkpoint(id.index);
    let mut next = Some(Part::Contents);
    while let Some(part) = next {
        let bytes;
        (bytes, next) = store.checkpoint_piece(&part, usize::MAX).expect("no split has ended the checkpoint");
        restore.push(&part, &bytes, false).expect("the piece is valid");
    }
    flush_beside_lock(restore.finish().expect("the checkpoint is whole"))
}
