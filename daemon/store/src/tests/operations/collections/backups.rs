//! The frozen rows of backups.

use haystack_wire::layout::part::{Part, group_row};
use haystack_wire::layout::stream::Id;
use haystack_wire::layout::stream::groups::{Pending, Record};
use haystack_wire::message::rows::Row;

use super::*;

const BACKUP: u64 = 7;

/// Three lists of 100 rows, which a backup has just frozen.
fn frozen(prepare: impl FnOnce(&mut Log)) -> (Log, Vec<Row>) {
    let mut log = Log::new();
    log.transact(1, all([A, B, C].map(|key| (key, push(0..100)))), false);
    prepare(&mut log);
    log.store.backups().begin(BACKUP, LogIndex(log.next), 1);
    let rows = log.store.collections().rows_of(&A, Index::Order).collect();
    (log, rows)
}

fn frozen_rows(log: &mut Log, key: Bytes) -> Vec<Row> {
    let mut page = |after: Option<&[u8]>| log.store.backups().rows(BACKUP, &key, after, 500).unwrap();
    std::iter::successors(page(None), |last| page(Some(last.next.as_ref()?))).flat_map(|it| it.rows).collect()
}

#[test]
fn a_backup_keeps_rows_that_are_edited_moved_or_deleted_even_if_their_id_is_reused() {
    let (mut log, rows) = frozen(|_| {});
    let page = log.store.backups().page(BACKUP, None, usize::MAX);
    for transaction in [
        all([(A, pop(0..30)), (B, edit(Base::Own, 50..150, Some(3)))]),
        all([(C, take_from(A)), (A, Action::Delete)]),
        all([(B, Action::Delete), (C, Action::Delete)]),
        all([(B, edit(Base::Own, 90..120, Some(1)))]),
    ] {
        log.transact(1, transaction, false);
        assert!([A, B, C].into_iter().all(|key| frozen_rows(&mut log, key) == rows));
        assert_eq!(log.store.backups().page(BACKUP, None, usize::MAX), page);
    }
}

#[test]
fn a_backup_stops_saving_the_rows_of_an_acknowledged_key_unless_it_was_locked() {
    let (mut log, rows) = frozen(|log| _ = log.prepare(1, &B));
    assert_eq!(log.store.backups().page(BACKUP, Some(&A), usize::MAX).unwrap().locked.len(), 1);
    log.run(1, &A, pop(0..1));
    let saved = log.store.overlays().backup_bytes();
    log.run(1, &A, pop(1..90));
    assert_eq!(log.store.overlays().backup_bytes(), saved);

    log.store.backups().acknowledge(BACKUP);
    log.transact(1, all([(B, Action::Delete)]), true);
    assert_eq!((log.list_len(B), frozen_rows(&mut log, B)), (None, rows));
}

#[test]
fn a_backup_of_one_key_saves_nothing_else() {
    let (mut log, rows) = frozen(|_| {});
    log.store.backups().restrict(BACKUP, &B);
    let saved = log.store.overlays().backup_bytes();
    log.transact(1, all([(A, pop(0..50)), (C, Action::Delete)]), false);
    assert_eq!(log.store.overlays().backup_bytes(), saved);
    log.run(1, &B, Action::Delete);
    let page = log.store.backups().page(BACKUP, None, usize::MAX).unwrap();
    assert!(page.collections.into_iter().map(|it| (it.listed.key, it.rows.rows)).eq([(B, rows)]));
}

#[test]
fn a_backup_neither_saves_nor_holds_up_garbage_that_is_older_than_it() {
    let (mut log, _) = frozen(|log| {
        log.run(1, &B, push(0..1000));
        log.run(1, &B, Action::Delete);
    });
    assert!(log.store.collections().can_free_garbage());
    log.call(1, &Call::Tick { free: 200 });
    assert!(log.store.collections().garbage() == 0 && log.store.overlays().backup_bytes() < 100);
}

#[test]
fn a_backup_holds_up_only_the_garbage_that_it_may_still_read() {
    for (only, is_needed) in [(None, true), (Some(A), true), (Some(B), false)] {
        let (mut log, rows) = frozen(|log| _ = log.run(1, &A, push(0..1000)));
        only.inspect(|key| log.store.backups().restrict(BACKUP, key));
        log.run(1, &A, Action::Delete);
        assert_eq!(log.store.collections().can_free_garbage(), !is_needed);
        log.call(1, &Call::Tick { free: 200 });
        assert_eq!(frozen_rows(&mut log, A) == rows, is_needed);
    }
}

#[test]
fn a_streams_pages_have_its_frozen_groups_and_then_its_entries() {
    let id = |ms| Id { ms, seq: 0 };
    let pending = (1..50).map(|ms| {
        let group = "group".into();
        let consumer = "consumer".into();
        group_row(&Record::Pending(Pending { group, id: id(ms), consumer, delivered_ms: 0, deliveries: 1 }))
    });
    let entries = (1..50).map(|ms| Row { subkey: id(ms).subkey(), value: "entry".into() });
    let rows = pending.chain(entries).collect();
    let part = Part {
        kind: Type::Stream,
        metadata: Bytes::new(),
        offset: 0,
        rows,
        deadlines: [].into(),
        is_last: true,
    };
    let write = |rows| {
        let edit =
            Edit { kind: part.kind, base: Base::Own, metadata: Bytes::new(), expiry: Expiry::Keep, rows };
        all([(A, Action::Edit(Box::new(edit)))])
    };
    let mut log = Log::new();
    log.transact(1, write(part.stored_rows().collect()), false);
    log.store.backups().begin(BACKUP, LogIndex(log.next), 1);
    log.transact(
        2,
        write(part.stored_rows().step_by(3).map(|row| RowState { value: None, ..row }).collect()),
        false,
    );
    assert_eq!(frozen_rows(&mut log, A), part.rows);
}
