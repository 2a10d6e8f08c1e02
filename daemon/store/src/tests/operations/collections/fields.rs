//! The deadlines of hash fields.

use haystack_wire::layout::hash::deadline_value;
use haystack_wire::message::data::{Date, DueFields, EXPIRED_FIELDS_MAX, TTL_MAX_MS};

use super::*;

const START: u64 = SECOND;
const DUE: u64 = START + SECOND;
const FROM_START: (u64, Bytes) = (0, Bytes::new());

fn subkey(number: u32) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

/// Sets the hash's fields with these numbers.
pub(super) fn set_fields(numbers: Range<u32>, expiry: Expiry) -> Action {
    let rows = [(Index::Names, Some(bytes("value"))), (Index::Deadlines, deadline_value(expiry))];
    let rows = rows.into_iter().flat_map(|(index, value)| {
        numbers.clone().map(move |number| RowState { index, subkey: subkey(number), value: value.clone() })
    });
    Action::Edit(Box::new(Edit {
        kind: Type::Hash,
        base: Base::Own,
        metadata: Bytes::new(),
        expiry: Expiry::Keep,
        rows: rows.collect(),
    }))
}

/// A hash with one field that stays, and `count` fields that expire at [`DUE`].
pub(super) fn with_hash(count: u32) -> Log {
    let mut log = Log::new();
    log.run(START, &A, set_fields(0..count, Expiry::After(1000)));
    log.run(START, &A, set_fields(count..count + 1, Expiry::Never));
    log
}

/// Asks for the removal of every field, and returns how many remain.
fn expire(log: &mut Log, time: u64, key: Bytes) -> Option<u64> {
    let due = DueFields { key: key.clone(), named: vec![subkey(0)], earliest: u32::MAX };
    log.call(time, &Call::ExpireFields(vec![due]));
    assert_eq!(log.store.collections().check(), Ok(()));
    log.store.collections().head(&key).map(|head| head.names)
}

#[test]
fn an_entry_removes_a_bounded_number_of_fields_and_none_early() {
    let mut log = with_hash(1500);
    let before = log.store.keys().get(&A);
    assert_eq!(expire(&mut log, DUE - 1, A), Some(1501));
    assert_eq!(log.store.keys().get(&A), before);
    assert!(expire(&mut log, DUE, A) >= Some(1501 - EXPIRED_FIELDS_MAX as u64));
    assert_eq!(log.store.keys().get(&A), found("", log.next - 1));
    assert_eq!(expire(&mut log, DUE, A), Some(1));
    assert!(!log.store.fields().is_any_scheduled());
}

#[test]
fn a_hash_whose_fields_are_all_due_is_deleted_by_one_entry() {
    let mut log = Log::new();
    log.run(START, &A, set_fields(0..1500, Expiry::After(1000)));
    assert_eq!(expire(&mut log, DUE, A), None);
    assert!(!log.store.fields().is_any_scheduled());
}

#[test]
fn a_locked_hash_keeps_its_fields_until_its_transaction_finishes() {
    let mut log = with_hash(3);
    log.prepare(START, &A);
    assert_eq!(expire(&mut log, DUE, A), Some(4));
    assert_eq!(log.store.fields().backlog(&A, DUE), 0, "no read waits for the removal");
    log.call(DUE, &Call::Finish { id: FOREIGN, updates: Vec::new(), unchanged: vec![A] });
    assert_eq!(expire(&mut log, DUE, A), Some(1));
}

#[test]
fn a_participant_sets_and_moves_deadlines() {
    let mut log = with_hash(3);
    log.transact(START, all([(A, set_fields(0..1, Expiry::After(2000)))]), true);
    let Action::Edit(mut edit) = set_fields(0..0, Expiry::Never) else { unreachable!() };
    edit.base = Base::Moved(A);
    log.transact(START, all([(A, Action::Delete), (B, Action::Edit(edit))]), true);
    assert_eq!(Vec::from_iter(log.store.fields().due_hashes(&FROM_START, DUE)), [(DUE, B)]);
    assert_eq!([DUE, DUE + SECOND].map(|time| expire(&mut log, time, B)), [Some(2), Some(1)]);
}

#[test]
fn a_snapshot_and_a_checkpoint_have_the_fields_that_expire_while_they_are_read() {
    let mut log = with_hash(300);
    let id = log.store.freeze(LogIndex(log.next));
    log.store.begin_checkpoint(id.index);
    let next = log.next;
    assert_eq!(expire(&mut log, DUE, A), Some(1));
    let snapshot = restore(&log.store, id, &pull(&log.store, id, &mut Rng::from_u64(1))).unwrap();
    for store in [snapshot, read_checkpoint(&mut log, id, |_| {})] {
        assert_eq!(store.fields().next_due(), Some(DUE));
        let mut copy = Log { store, next };
        assert_eq!([DUE - 1, DUE].map(|time| expire(&mut copy, time, A)), [Some(301), Some(1)]);
    }
}

#[test]
fn a_split_schedules_each_hash_in_its_own_half() {
    let mut log = Log::new();
    let keys = Vec::from_iter((0..20).map(|n| key(true, n)));
    log.transact(
        START,
        all(keys.iter().map(|key| (key.clone(), set_fields(0..2, Expiry::After(1000))))),
        false,
    );
    log.next += 1;
    let store = log.store.divide(LogIndex(log.next - 1), Slot(8192), GroupId(9)).unwrap();
    let mut removed = 0;
    for mut half in [Log { store, next: log.next }, log] {
        let due = Vec::from_iter(half.store.fields().due_hashes(&FROM_START, DUE).map(|(_, key)| key));
        assert!(!due.is_empty() && due.len() as u64 == half.store.collections().count());
        removed += due.into_iter().filter(|key| expire(&mut half, DUE, key.clone()).is_none()).count();
    }
    assert_eq!(removed, keys.len());
}

#[test]
fn a_backup_has_the_remaining_time_and_the_date_as_of_its_freeze() {
    let date = Date::new(4_000_000_000_000);
    let mut log = Log::new();
    log.run(START, &A, set_fields(0..100, Expiry::of(Some(1000), date)));
    log.run(START, &A, set_fields(50..60, Expiry::Never));
    log.call(START + SECOND / 4, &Call::Tick { free: 1 });
    log.store.backups().begin(7, LogIndex(log.next), START + SECOND / 4);
    assert_eq!(expire(&mut log, DUE, A), Some(10));
    let mut page = |after: Option<&[u8]>| log.store.backups().rows(7, &A, after, 300).unwrap();
    let pages = Vec::from_iter(std::iter::successors(page(None), |last| page(Some(last.next.as_ref()?))));
    assert!(pages.len() > 2 && pages.iter().map(|page| page.rows.len()).sum::<usize>() == 100);
    let expected = (0..50).chain(60..100).map(|number| (subkey(number), Expiry::of(Some(750), date)));
    assert!(pages.into_iter().flat_map(|page| page.deadlines).eq(expected));
}

#[test]
fn a_hash_whose_deadlines_are_removed_has_the_rows_and_the_format_of_one_that_never_had_any() {
    let states = [Expiry::After(1000), Expiry::Never].map(|expiry| {
        let mut log = Log::new();
        log.run(START, &A, set_fields(0..10, expiry));
        log.run(START, &A, set_fields(0..10, Expiry::Never));
        log.store.begin_checkpoint(LogIndex(log.next));
        let contents = log.store.checkpoint_piece(&Part::Contents, usize::MAX).unwrap().0;
        (contents[0], log.store.collections().row_count())
    });
    assert_eq!(states, [(4, 10); 2]);
}

/// Sets or removes one row of a hash.
pub(super) fn set_row(index: Index, number: u32, value: Option<Bytes>) -> Action {
    let Action::Edit(mut edit) = set_fields(0..0, Expiry::Never) else { unreachable!() };
    edit.rows.push(RowState { index, subkey: subkey(number), value });
    Action::Edit(edit)
}

#[test]
fn a_deadline_without_a_field_never_deletes_the_other_fields() {
    let removal = set_row(Index::Names, 1, None);
    let orphan = set_row(Index::Deadlines, 9, deadline_value(Expiry::After(1000)));
    for action in [removal, orphan] {
        let mut log = with_hash(2);
        log.run(START, &A, action);
        assert_eq!(expire(&mut log, DUE, A), Some(1));
    }
}

#[test]
fn other_rows_never_share_an_index_with_deadlines() {
    let other = set_row(Index::Order, 7, Some(bytes("other")));
    let mut log = with_hash(2);
    assert_eq!(log.refusal_of(all([(A, other.clone())]), Vec::new()), Some(Refusal::Malformed));
    log.run(START, &A, other.clone());
    assert_eq!(log.store.collections().row_count(), 3 + 4);
    // An earlier release has admitted this.
    log.run(START, &B, other);
    log.run(START, &B, set_fields(0..2, Expiry::After(1000)));
    assert_eq!(log.list_len(B), Some(1));
}

#[test]
fn no_time_to_live_is_reported_beyond_the_longest() {
    let row = (START + 1000 * TTL_MAX_MS).to_be_bytes();
    assert_eq!(field_rows::remaining(&row, 0), Expiry::After(TTL_MAX_MS));
}

#[test]
fn admission_charges_a_first_deadline_for_its_row_in_the_schedule() {
    let log = Log::new();
    let growth = |key: &Bytes, expiry| {
        let call = log.execute(all([(key.clone(), set_fields(0..1, expiry))]), Vec::new());
        let verdict = log.store.admit(&encode_whole(&call), &mut Pending::default());
        let Ok(Admitted::Append(admission)) = verdict else { panic!("{verdict:?}") };
        admission.growth
    };
    let key = Bytes::from([&A[..], &[b'x'; 500]].concat());
    assert!(growth(&key, Expiry::After(1000)) > growth(&key, Expiry::Never) + 500);
}
