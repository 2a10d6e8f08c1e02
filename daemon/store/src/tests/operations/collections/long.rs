//! Values and rows that exceed a log entry.

use std::assert_matches;

use haystack_wire::message::data::OpResult;
use haystack_wire::message::large::{
    self, Expected, LARGE_SEQ, LARGE_VALUE_LIMIT, Piece, SLICE_WORK_MAX, Step, Target,
};

use super::*;
use crate::tree::COPIED_MAX;

const MESSAGES: Pattern = Pattern::Feed(Feed::Messages);

fn pattern(len: usize) -> Bytes {
    let mut value = (0..251).collect::<Vec<u8>>().repeat(len / 251 + 1);
    value.truncate(len);
    value.into()
}

impl Log {
    /// Begins an entry that changes keys directly, as a slice of a large commit does.
    fn slice(&mut self, time: u64) -> &mut Keyspace {
        self.call(time, &Call::Tick { free: 0 });
        &mut self.store.keys
    }

    fn put_long(&mut self, time: u64, key: &Bytes, value: &Bytes) {
        self.slice(time).change(key, &Change::Put { value: value.clone(), expiry: Expiry::Never });
    }

    fn push_long(&mut self, key: &Bytes, value: &Bytes) {
        let Action::Edit(mut edit) = push(0..3) else { unreachable!() };
        edit.rows[1].value = Some(value.clone());
        self.slice(1).change(key, &Change::Edit(edit));
    }
}

fn shares(found: &Bytes, value: &Bytes) -> bool {
    core::ptr::eq(&**found, &**value)
}

#[test]
fn an_entry_that_would_return_a_long_value_fails_without_effect() {
    for value in [VALUE_LIMIT + 1, COPIED_MAX + 1].map(pattern) {
        let mut log = Log::new();
        log.put_long(1, &A, &value);
        let get = all([(B, set("v", Expiry::Never)), (A, Action::Get)]);
        for transaction in [get, all([(A, Action::Get)])] {
            assert!(log.transact(1, transaction, false) == Verdict::Failed(Failure::TooLarge));
        }
        assert!(log.ask(1, &prepare(&A)) == Response::TooLarge);
        let refused = Outcome::Refused(Refusal::TooLarge { limit: VALUE_LIMIT as u64 });
        assert!(log.plain(cas(&A, Expect::Absent, "v")) == refused);
        assert_eq!((log.store.len(), log.store.locks().count()), (1, 0));
        assert!(log.store.session_bytes() < 1000);

        let found = log.store.keys().get(&A).unwrap();
        assert!(found.value == value);
        assert_eq!(
            log.plain(cas(&A, Expect::Version(found.version), "v")),
            applied(log.next - 1, Effect::Written)
        );
    }
}

#[test]
fn readers_watchers_backups_and_touches_share_a_long_value() {
    let mut log = Log::new();
    let value = pattern(TRANSACTION_BYTES_MAX + 1);
    let from = log.subscribe(1, EVERYTHING);
    log.put_long(1, &A, &value);
    log.push_long(&B, &value);
    let previous = log.store.keys().get(&A).map(|found| found.version);
    let touch = all([(A, Action::Touch(Expiry::After(1))), (C, Action::Inspect)]);
    assert_eq!(
        log.transact(1, touch, false),
        Verdict::Then(vec![OpResult::Done { previous }, OpResult::Got(None)])
    );
    assert!(shares(&log.store.keys().get(&A).unwrap().value, &value));
    let (events, next) = log.store.watches().changes(&EVERYTHING, from);
    assert_matches!(&events[..], [event] if matches!(&event.kind, EventKind::Put(put) if shares(put, &value)));
    assert!(next.is_some());

    log.store.backups().begin(7, LogIndex(log.next), 1);
    log.transact(1, all([(A, Action::Delete), (B, pop(0..3))]), false);
    let page = log.store.backups().page(7, None, 1000).unwrap();
    assert!(shares(&page.entries[0].item.value, &value));
    let page = log.store.backups().page(7, page.next.as_deref(), 1000).unwrap();
    assert!(shares(&page.collections[0].rows.rows[1].value, &value));
}

#[test]
#[ignore = "tests/run full-size"]
fn long_values_survive_snapshots_checkpoints_and_splits_while_they_change() {
    let mut log = Log::new();
    let mut rng = Rng::from_u64(1);
    let value = pattern(COPIED_MAX + 1);
    let [_, from] = [Pattern::Key(A), MESSAGES].map(|pattern| log.subscribe(1, pattern));
    let last = key(true, 0);
    log.put_long(1, &last, &value.slice(1..));
    log.put_long(1, &A, &value);
    log.push_long(&B, &value);
    log.slice(1).post(Feed::Messages, &C, &value);
    let part = [&b"part"[..], &slot_of(&A).0.to_be_bytes()].concat();
    log.slice(1).rows.set_row(Table::Parts, &part, Some(b"staged"));
    let check = |store: &Store| {
        assert!(store.keys().get(&A).unwrap().value == value);
        assert!(store.collections().rows_of(&B, Index::Order).nth(1).unwrap().value == value);
        for pattern in [Pattern::Key(A), MESSAGES] {
            assert!(store.watches().changes(&pattern, from).0[0].kind == EventKind::Put(value.clone()));
        }
        assert_eq!(store.rows().row(Table::Parts, &part).unwrap().value, b"staged");
    };

    let id = log.store.freeze(LogIndex(log.next));
    let bytes = log.store.unpacked_bytes();
    log.store.begin_checkpoint(id.index);
    let mut pieces = 0;
    let from_checkpoint = read_checkpoint(&mut log, id, |log| {
        pieces += 1;
        // By then, the checkpoint has written a part of the first long value.
        if pieces == 100 {
            log.transact(1, all([(A, Action::Delete), (B, Action::Delete)]), false);
            log.call(10 * SECOND, &Call::Tick { free: 100 });
        }
    });
    let pieces = pull(&log.store, id, &mut rng);
    assert!(pieces.iter().all(|(_, bytes, _)| bytes.len() <= COPIED_MAX + 100));
    let from_snapshot = restore(&log.store, id, &pieces).unwrap();
    for mut store in [from_checkpoint, from_snapshot] {
        assert_eq!(store.unpacked_bytes(), bytes);
        check(&store);
        let half = store.divide(id.index, slot_of(&A), GroupId(4)).unwrap();
        check(&half);
        assert_eq!(store.rows().memory_of_tables(Table::LEVEL_5), 0);
    }
}

#[test]
fn a_long_value_with_a_missing_repeated_or_damaged_piece_is_rejected() {
    let mut log = Log::new();
    log.put_long(1, &A, &pattern(COPIED_MAX + 1));
    let id = log.store.freeze(LogIndex(log.next));
    let pieces = pull(&log.store, id, &mut Rng::from_u64(1));
    let at = pieces.iter().position(|(part, ..)| matches!(part, Part::Long { offset: 1.., .. })).unwrap();
    let error = |change: fn(&mut Vec<(Part, Bytes, bool)>, usize)| {
        let mut pieces = pieces.clone();
        change(&mut pieces, at);
        restore(&log.store, id, &pieces).err()
    };
    let invalid = Some(RestoreError::Malformed("invalid piece of a long value"));
    assert_eq!(error(|pieces, at| drop(pieces.remove(at))), invalid);
    assert_eq!(error(|pieces, at| pieces.insert(at, pieces[at].clone())), invalid);
    assert_eq!(error(|pieces, at| pieces.truncate(at)), Some(RestoreError::Incomplete));
    assert_eq!(
        error(|pieces, at| pieces[at].1 = vec![255; pieces[at].1.len()].into()),
        Some(RestoreError::Digest)
    );
}

#[test]
fn long_events_have_their_own_budget_and_age() {
    let mut log = Log::new();
    let value = Bytes::from(vec![0; LARGE_VALUE_LIMIT]);
    let patterns = [Pattern::Key(A), Pattern::Key(B), MESSAGES];
    let [_, _, from] = patterns.clone().map(|pattern| log.subscribe(1, pattern));
    let kept = |log: &Log, from| {
        patterns.each_ref().map(|it| log.store.watches().coverage(it, from, 0) != Coverage::Lost)
    };
    log.run(1, &B, set("short", Expiry::Never));
    log.put_long(1, &A, &value);
    let second = LogIndex(log.next);
    log.put_long(1, &A, &value);
    log.slice(1).post(Feed::Messages, &C, &value.slice(..=VALUE_LIMIT));
    assert_eq!(kept(&log, from), [true; 3]);
    log.put_long(1, &A, &value);
    assert_eq!((kept(&log, from), kept(&log, second)), ([false, true, true], [true; 3]));

    assert!(log.store.keys().frees_memory_soon());
    log.call(log.store.keys().next_due().unwrap(), &Call::Tick { free: 1 });
    assert_eq!(kept(&log, second), [true, true, false]);
    log.call(6 * SECOND, &Call::TrimHistory);
    assert_eq!(log.store.keys().table_bytes() >> 20, 64);
    assert_eq!(log.store.keys().due(61 * SECOND, 10), 1);
    log.call(61 * SECOND, &Call::Tick { free: 1 });
    assert_eq!((log.store.keys().table_bytes() >> 20, kept(&log, from)), (0, [false, true, false]));
}

#[test]
fn one_tick_frees_a_bounded_share_of_expired_long_values() {
    let mut log = Log::new();
    let value = Bytes::from(vec![0; LARGE_VALUE_LIMIT / 2]);
    for key in [A, B, C] {
        log.slice(1).change(&key, &Change::Put { value: value.clone(), expiry: Expiry::After(1) });
    }
    for left in [1, 0] {
        log.call(SECOND, &Call::Tick { free: 100 });
        assert_eq!(log.store.len(), left);
    }
}

#[test]
fn a_value_is_joined_over_several_slices_despite_late_copies_snapshots_and_splits() {
    const FRAGMENT_BYTES: usize = 1 << 20;
    let mut log = Log::new();
    let value = pattern(9 * FRAGMENT_BYTES);
    let commit = TransactionId { seq: LARGE_SEQ, ..FOREIGN };
    let stage = |log: &mut Log, number: u32| {
        let bytes = value.slice(number as usize * FRAGMENT_BYTES..).slice(..FRAGMENT_BYTES);
        let step = Step::Fragment { target: Target::Value(Expiry::Never), len: value.len() as u32, bytes };
        let pieces = vec![Piece { key: A, expected: Expected::Any, step, is_last: number == 8 }];
        log.slice(1).stage(commit, &[large::Part { number, pieces }]);
    };
    (0..9).for_each(|number| stage(&mut log, number));
    let below = LogIndex(log.next);
    let staged = log.store.bytes();
    let slice = |log: &mut Log| log.slice(1).slice(commit, below, SLICE_WORK_MAX, false);
    slice(&mut log);
    assert!(log.store.locks().is_locked(&A) && log.store.is_empty() && log.store.bytes() <= staged);
    stage(&mut log, 0);

    let id = log.store.freeze(LogIndex(log.next));
    let restored = restore(&log.store, id, &pull(&log.store, id, &mut Rng::from_u64(1))).unwrap();
    let digests = [Log { store: restored, next: log.next }, log].map(|mut log| {
        slice(&mut log);
        let store = log.store.divide(LogIndex(log.next), slot_of(&A), GroupId(4)).unwrap();
        let mut half = Log { store, next: log.next + 1 };
        let slices = (1..5).find(|_| {
            slice(&mut half);
            half.store.large_commits().is_empty()
        });
        assert_eq!(
            (slices, log.store.keys().table_bytes(), half.store.keys().table_bytes()),
            (Some(2), 0, 0)
        );
        assert!(half.store.keys().get(&A).unwrap().value == value);
        half.store.digest()
    });
    assert_eq!(digests[0], digests[1]);
}
