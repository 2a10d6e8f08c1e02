//! Collections: native operations on them, garbage, reads, admission and snapshots.

mod backups;
mod caches;
mod fields;
mod flushes;
mod large;
mod long;
mod moves;
mod patches;
mod pins;
mod random;
mod released;

use std::assert_matches;
use std::ops::Range;

use haystack_wire::message::data::{Failure, Feed, TRANSACTION_BYTES_MAX, Verdict};
use haystack_wire::message::fetch::Selector;
use haystack_wire::message::rows::{
    Base, EDITED_ROWS_MAX, Edit, End, Found, Index, ROW_BYTES_MAX, RowState, Select, Selection, Type,
};

use super::*;

/// Keys of one slot of the test group.
const A: Bytes = Bytes::from_static(b"{bar}a");
const B: Bytes = Bytes::from_static(b"{bar}b");
const C: Bytes = Bytes::from_static(b"{bar}c");

/// Sets the list's rows with these numbers to values of `len` bytes, or removes the rows.
fn edit(base: Base, numbers: Range<u32>, len: Option<usize>) -> Action {
    let value = len.map(|len| Bytes::from(vec![b'v'; len]));
    let row = |number: u32| RowState {
        index: Index::Order,
        subkey: number.to_be_bytes().to_vec().into(),
        value: value.clone(),
    };
    let rows = numbers.map(row).collect();
    Action::Edit(Box::new(Edit {
        kind: Type::List,
        base,
        metadata: Bytes::new(),
        expiry: Expiry::Keep,
        rows,
    }))
}

fn push(numbers: Range<u32>) -> Action {
    edit(Base::Own, numbers, Some(10))
}

fn pop(numbers: Range<u32>) -> Action {
    edit(Base::Own, numbers, None)
}

fn take_from(source: Bytes) -> Action {
    edit(Base::Moved(source), 0..0, None)
}

fn all(ops: impl IntoIterator<Item = (Bytes, Action)>) -> Transaction {
    Transaction {
        then: ops.into_iter().map(|(key, action)| Op { key, action }).collect(),
        ..Transaction::default()
    }
}

fn with_list(rows: u32) -> Log {
    let mut log = Log::new();
    log.run(1, &A, push(0..rows));
    log
}

fn fetch(store: &Store, key: &Bytes, select: Select, ahead: u32) -> Vec<Found> {
    let wanted = Wanted { key: key.clone(), needs_value: true };
    let observed = store.keys().observe(key, true, 0);
    let selection = Selector::Rows(Selection { key: 0, select, ahead });
    let mut budget = FetchBudget::new(TRANSACTION_BYTES_MAX);
    store
        .collections()
        .excerpts(&[wanted], &mut [observed], &[selection], store.clock(), &mut budget)
        .remove(0)
        .found
}

impl Log {
    /// Runs a transaction on keys of this partition, either as their primary or as a participant of another partition.
    fn transact(&mut self, time: u64, transaction: Transaction, is_participant: bool) -> Verdict {
        let decision = |outcome| match outcome {
            Outcome::Executed { decision, .. } => decode_whole::<Decision>(&decision, "decision").unwrap(),
            other => panic!("{other:?}"),
        };
        if !is_participant {
            return decision(self.call(time, &self.execute(transaction, Vec::new()))).verdict;
        }
        let names: Vec<Bytes> = transaction.keys().map(|(key, _)| key.clone()).collect();
        let keys = names.iter().map(|key| Wanted { key: key.clone(), needs_value: true }).collect();
        let prepared = self.ask(time, &Call::Prepare { id: FOREIGN, timeout_ms: 1000, growth: 0, keys });
        let Response::Prepared(locks) = prepared else { panic!("{prepared:?}") };
        let remote = names.iter().cloned().zip(locks).map(|(key, locked)| Remote { key, locked }).collect();
        let mut primary = Self::new();
        let Decision { updates, verdict } =
            decision(primary.call(time, &primary.execute(transaction, remote)));
        self.call(time, &Call::Finish { id: FOREIGN, updates, unchanged: names });
        verdict
    }

    fn refusal_of(&self, transaction: Transaction, remote: Vec<Remote>) -> Option<Refusal> {
        self.store.admit(&encode_whole(&self.execute(transaction, remote)), &mut Pending::default()).err()
    }

    fn list_len(&self, key: Bytes) -> Option<u64> {
        self.store.collections().head(&key).map(|head| head.order)
    }
}

#[test]
fn every_replacement_frees_a_small_collection_at_once_and_a_large_one_by_ticks() {
    let replacements: [fn(&mut Log); 7] = [
        |log| _ = log.plain(put(&A, "")),
        |log| _ = log.plain(cas(&A, Expect::Version(version(1)), "v")),
        |log| _ = log.plain(Write::Delete { key: A }),
        |log| _ = log.run(1, &A, set("", Expiry::Never)),
        |log| _ = log.run(1, &A, Action::Delete),
        |log| _ = log.transact(1, all([(A, Action::Delete)]), true),
        |log| {
            log.run(1, &A, Action::Expire(Expiry::After(1)));
            log.call(SECOND, &Call::Tick { free: 1 });
        },
    ];
    for replace in replacements {
        let [mut small, mut large] = [100, 1000].map(with_list);
        assert!(!large.store.keys().is_timed());
        [&mut small, &mut large].into_iter().for_each(replace);
        assert_eq!((large.list_len(A), large.store.collections().row_count()), (None, 1000));
        for left in [200, 0] {
            assert!(large.store.keys().is_timed() && large.store.keys().due(1, 100) == 100);
            large.call(1, &Call::Tick { free: 100 });
            assert_eq!(large.store.collections().row_count(), left);
        }
        assert!(!small.store.keys().has_collections() && !large.store.keys().has_collections());
    }
}

#[test]
fn an_entry_that_deletes_many_small_collections_frees_only_some() {
    let mut log = Log::new();
    let keys = (0..60).map(|n| key(true, n));
    log.transact(1, all(keys.clone().map(|key| (key, push(0..100)))), false);
    log.transact(1, all(keys.map(|key| (key, Action::Delete))), false);
    assert_eq!(
        (
            log.store.collections().count(),
            log.store.collections().garbage(),
            log.store.collections().row_count()
        ),
        (0, 20, 2000)
    );
}

#[test]
fn edits_free_garbage_as_fast_as_they_create_it() {
    let mut log = Log::new();
    for _ in 0..5 {
        log.run(1, &A, edit(Base::Empty, 0..1000, Some(10)));
        assert_eq!(log.store.collections().row_count(), 1000);
    }
}

#[test]
fn freeing_garbage_pauses_for_frozen_states_and_never_overruns_them() {
    let mut log = with_list(2000);
    log.store.set_limits(Limits { overlay: 4096, ..Limits::default() });
    let id = log.store.freeze(LogIndex(log.next));
    log.store.begin_checkpoint(id.index);
    log.run(1, &A, Action::Delete);
    log.call(1, &Call::Tick { free: 200 });
    assert!(log.store.keys().next_due().is_none() && !log.store.is_checkpoint_overrun());
    let copy = restore(&log.store, id, &pull(&log.store, id, &mut Rng::from_u64(1))).unwrap();
    assert_eq!(copy.collections().rows_of(&A, Index::Order).count(), 2000);
    log.store.thaw();
    log.store.end_checkpoint();
    assert!(log.store.keys().next_due().is_some());
}

#[test]
fn value_tests_and_increments_fail_on_a_collection_and_expiry_changes_keep_it() {
    for is_participant in [false, true] {
        let mut log = with_list(3);
        let run = |log: &mut Log, transaction| log.transact(1, transaction, is_participant);
        assert_eq!(
            log.plain(cas(&A, Expect::Value(Bytes::new()), "v")),
            applied(2, Effect::Mismatch { actual: found("", 1) })
        );
        let conditions = vec![Condition { key: A, test: Test::Value(Bytes::new()) }];
        let delete_if_empty = Transaction { conditions, ..all([(A, Action::Delete)]) };
        assert_eq!(run(&mut log, delete_if_empty.clone()), Verdict::Otherwise(Vec::new()));
        assert_eq!(run(&mut log, all([(A, Action::Increment(1))])), Verdict::Failed(Failure::NotANumber(A)));
        assert_eq!(
            run(&mut log, all([(A, Action::GetNonEmpty), (A, Action::Delete)])),
            Verdict::Failed(Failure::Empty)
        );
        run(&mut log, all([(A, Action::Expire(Expiry::After(5)))]));
        assert_eq!(log.store.keys().get(&A), found("", 1));

        let from = log.subscribe(1, EVERYTHING);
        for action in [Action::Touch(Expiry::After(9)), push(3..4)] {
            run(&mut log, all([(A, action)]));
            assert_eq!(log.store.keys().get(&A), found("", log.next - 1));
        }
        assert_eq!(
            (log.list_len(A), log.store.keys().item(&A, false, 1).unwrap().ttl_ms),
            (Some(4), Some(9))
        );
        assert_eq!(kinds(&log.store, from), vec![EventKind::Put(Bytes::new()); 2]);

        run(&mut log, all([(A, set("", Expiry::Never)), (A, Action::Touch(Expiry::Never))]));
        assert_matches!(run(&mut log, delete_if_empty), Verdict::Then(_), "the key is now an empty string");
    }
}

#[test]
fn moves_can_swap_and_chain() {
    for is_participant in [false, true] {
        let mut log = with_list(1);
        log.transact(1, all([(B, push(0..2)), (C, push(0..3))]), false);
        for (transaction, lens) in [
            (all([(A, take_from(B)), (B, take_from(A))]), [Some(2), Some(1), Some(3)]),
            (all([(A, Action::Delete), (B, take_from(A)), (C, take_from(B))]), [None, Some(2), Some(1)]),
        ] {
            assert_eq!(log.refusal_of(transaction.clone(), Vec::new()), None);
            log.transact(1, transaction, is_participant);
            assert_eq!(
                ([A, B, C].map(|key| log.list_len(key)), log.store.collections().check()),
                (lens, Ok(()))
            );
        }
    }
}

#[test]
fn invalid_edits_are_refused_and_would_leave_a_sound_state() {
    for transaction in [
        all([(B, take_from(A))]),
        all([(A, take_from(A))]),
        all([(B, take_from(A)), (A, pop(0..1))]),
        all([(B, take_from(A)), (C, take_from(A)), (A, Action::Delete)]),
        all([(key(true, 0), take_from(A)), (A, Action::Delete)]),
        all([(A, pop(0..1)), (A, Action::Touch(Expiry::Never))]),
        all([(B, pop(0..1)), (A, pop(0..EDITED_ROWS_MAX as u32))]),
    ] {
        let mut log = with_list(3);
        assert_eq!(log.refusal_of(transaction.clone(), Vec::new()), Some(Refusal::Malformed));
        log.transact(1, transaction, false);
        assert_eq!(log.store.collections().check(), Ok(()));
    }
    let long = all([(A, edit(Base::Own, 0..1, Some(ROW_BYTES_MAX)))]);
    assert_eq!(Log::new().refusal_of(long, Vec::new()), Some(Refusal::TooLarge { limit: (2 << 20) + 64 }));
}

#[test]
fn a_full_store_without_overdraft_admits_edits_that_do_not_grow_it() {
    let mut log = Log::new();
    log.transact(1, all([(A, push(0..100)), (B, push(0..1))]), false);
    log.store.set_limits(Limits { memory: 0, ..Limits::default() });
    let notification = Action::Post { feed: Feed::Messages, payload: "moved".into() };
    let read_at = |index, transaction| Transaction {
        conditions: [A, B].map(|key| Condition { key, test: Test::Version(version(index)) }).into(),
        ..transaction
    };
    for (transaction, refusal) in [
        (all([(A, pop(0..1))]), None),
        (all([(A, push(0..1))]), None),
        (all([(A, set("shorter than the list", Expiry::Never))]), None),
        // The rows would take more unpacked, but take less in their blocks.
        (all([(A, set(&"long".repeat(1000), Expiry::Never))]), Some(Refusal::Full)),
        (all([(A, edit(Base::Empty, 0..1, Some(4000)))]), Some(Refusal::Full)),
        (read_at(1, all([(A, pop(0..100)), (B, edit(Base::Own, 1..2, Some(4000)))])), Some(Refusal::Full)),
        (read_at(1, all([(A, pop(0..1)), (B, push(1..2))])), None),
        (read_at(0, all([(B, push(1..2))])), None),
        (read_at(1, all([(A, pop(0..1)), (B, push(1..3))])), Some(Refusal::Full)),
        (read_at(1, all([(A, pop(100..200)), (B, push(1..2))])), Some(Refusal::Full)),
        (
            read_at(1, all([(A, Action::Delete), (B, edit(Base::Moved(A), 100..150, Some(10)))])),
            Some(Refusal::Full),
        ),
        (all([(C, push(0..1))]), Some(Refusal::Full)),
        (read_at(1, all([(A, take_from(B)), (B, take_from(A))])), None),
        (
            read_at(1, all([(A, edit(Base::Moved(B), 1..50, Some(10))), (B, take_from(A))])),
            Some(Refusal::Full),
        ),
        (read_at(1, all([(A, pop(0..1)), (B, push(1..2)), (C, notification)])), None),
    ] {
        assert_eq!(log.refusal_of(transaction.clone(), Vec::new()), refusal, "{transaction:?}");
    }
    let remote = vec![Remote { key: C, locked: Locked { lock: version(0), item: None } }];
    assert_eq!(
        log.refusal_of(all([(C, pop(0..1000))]), remote),
        None,
        "the home caches a participant's removals"
    );
}

#[test]
fn the_bytes_that_rows_share_do_not_pay_for_a_string_in_a_full_store() {
    let mut log = Log::new();
    let Action::Edit(mut edit) = push(0..100) else { unreachable!() };
    edit.rows.iter_mut().for_each(|row| row.subkey = [&[0; 200], &row.subkey[..]].concat().into());
    log.run(1, &A, Action::Edit(edit));
    log.store.set_limits(Limits { memory: 0, ..Limits::default() });
    let refusal = |len| log.refusal_of(all([(A, set(&"v".repeat(len), Expiry::Never))]), Vec::new());
    assert_eq!([refusal(1000), refusal(10_000)], [None, Some(Refusal::Full)]);
}

#[test]
fn reads_are_cut_at_their_limits_but_return_one_required_row() {
    let spans = |log: &Log, select, ahead| -> Vec<_> {
        let span = |found| {
            if let Found::Rows { first, rows, .. } = found {
                (first, rows.len())
            } else {
                panic!("{found:?}")
            }
        };
        fetch(&log.store, &A, select, ahead).into_iter().map(span).collect()
    };
    let range = |from, skip, count| Select::Range { index: Index::Order, from, skip, count };
    let mut log = with_list(128);
    assert_eq!(spans(&log, Select::Preview, 2), [(0, 128)]);
    log.run(1, &A, push(128..17_000));
    assert_eq!(spans(&log, Select::Preview, 2), [(0, 2), (16_998, 2)]);
    assert_eq!(spans(&log, range(End::Front, 1, u64::MAX), 9), [(1, 16_384)]);
    assert_eq!(spans(&log, range(End::Back, 1, u64::MAX), 9), [(615, 16_384)]);
    assert_eq!(spans(&log, range(End::Front, 0, 1), u32::MAX), [(0, 1), (1, 4096)]);
    assert_eq!(spans(&log, range(End::Back, u64::MAX, u64::MAX), u32::MAX), []);
    log.run(1, &A, edit(Base::Own, 0..1, Some(ROW_BYTES_MAX)));
    assert_eq!(spans(&log, range(End::Front, 0, 5), 9), [(0, 1)]);
}

#[test]
fn one_large_collection_is_copied_in_ranges_and_weighs_on_its_slot() {
    let mut log = Log::new();
    let mut rng = Rng::from_u64(1);
    log.run(1, &A, edit(Base::Own, 0..2000, Some(1000)));
    log.run(1, &A, edit(Base::Own, 0..1, Some(ROW_BYTES_MAX)));
    let id = log.store.freeze(LogIndex(log.next));
    let pieces = pull(&log.store, id, &mut rng);
    assert!(
        pieces.iter().filter(|piece| matches!(piece, (Part::Range { table: 5, .. }, _, false))).count() > 4
    );
    assert_eq!(restore(&log.store, id, &pieces).unwrap().collections().check(), Ok(()));
    let sample = log.store.rows().sample_slots(&mut rng);
    assert!(sample.iter().all(|(slot, _)| *slot == slot_of(&A)));
    let bytes: u64 = sample.iter().map(|(_, bytes)| bytes).sum();
    assert!(bytes.abs_diff(log.store.keys().record_bytes()) <= sample.len() as u64, "each is rounded up");
}

/// Checkpoints in this format exist on users' disks. Never change the expected hashes: a new encoding needs a new
/// format number.
#[test]
fn the_snapshot_format_with_collections_is_stable_and_used_only_while_there_are_any() {
    let encoding = |log: &mut Log| {
        log.store.begin_checkpoint(LogIndex(log.next));
        let mut bytes = Vec::new();
        let mut next = Some(Part::Contents);
        while let Some((piece, rest)) = next.and_then(|part| log.store.checkpoint_piece(&part, usize::MAX)) {
            bytes.extend(piece);
            next = rest;
        }
        bytes
    };
    let mut log = with_list(300);
    log.transact(1, all([(A, Action::Delete), (B, push(0..2))]), false);
    let bytes = encoding(&mut log);
    assert_eq!(
        (bytes[0], xxhash_rust::xxh3::xxh3_64(&bytes), log.store.digest()),
        (4, 0xc2010a4d7daa25b3, 0x6cf2bbd4c766efbdbe509a414f83cc10)
    );
    log.run(1, &B, Action::Delete);
    log.call(1, &Call::Tick { free: 100 });
    assert_eq!(encoding(&mut log)[0], 3);
}
