//! Large commits: staging, deciding, slices and admission.

mod hidden;

use std::assert_matches;

use haystack_wire::layout::names;
use haystack_wire::layout::sorted_set::{Scored, sortable};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::large::{
    Cut, Expected, FIRST_PLAIN_PART, LargeCall, LargeReply, Part, Piece, Share, Step, Target,
};

use super::*;

const SLOTS: SlotRange = SlotRange { first: FIRST, last: LAST };

fn piece(key: &Bytes, step: Step, is_last: bool) -> Piece {
    Piece { key: key.clone(), expected: Expected::Any, step, is_last }
}

fn putting(key: &Bytes, value: &str) -> Piece {
    piece(key, Step::Change(Change::Put { value: bytes(value), expiry: Expiry::Never }), true)
}

fn editing(key: &Bytes, action: Action, is_last: bool) -> Piece {
    let Action::Edit(edit) = action else { panic!("{action:?}") };
    piece(key, Step::Change(Change::Edit(edit)), is_last)
}

/// A `Stage` with one part per piece, numbered from `first`.
fn stage(id: TransactionId, first: u32, pieces: &[Piece]) -> LargeCall {
    let parts = (first..).zip(pieces).map(|(number, piece)| Part { number, pieces: vec![piece.clone()] });
    LargeCall::Stage { id, growth: 0, is_draining: false, parts: parts.collect() }
}

fn reply(outcome: Outcome) -> LargeReply {
    let Outcome::Large(reply) = outcome else { panic!("{outcome:?}") };
    *reply
}

impl Log {
    fn large(&mut self, call: &LargeCall) -> Outcome {
        self.next += 1;
        self.store.apply(LogIndex(self.next - 1), &stamp(1, &call.to_command()))
    }

    fn open_commit(&mut self) -> TransactionId {
        match reply(self.large(&LargeCall::Open { primary: slot_of(&A), slots: vec![SLOTS] })) {
            LargeReply::Opened(id) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Stages the pieces, and returns the `Decide` with its share.
    fn stage_all(&mut self, commit: TransactionId, pieces: &[Piece]) -> (LargeCall, Share) {
        let call = stage(commit, 0, pieces);
        assert_matches!(self.admit_large(&call), Ok(Admitted::Append(_)));
        let LargeReply::Staged(share) = reply(self.large(&call)) else { panic!("not staged") };
        let seq = self.next;
        let shares = vec![share];
        (LargeCall::Decide { session: id(0), seq, ack_below: seq, id: commit, shares }, share)
    }

    /// Returns whether parts are left.
    fn next_slice(&mut self, id: TransactionId, share: Share, work: u32) -> bool {
        let sliced = reply(self.large(&LargeCall::Slice { id, share, work, serial: 0 }));
        self.store.collections().check().unwrap();
        matches!(sliced, LargeReply::Sliced { has_more: true, .. })
    }

    /// Runs a whole commit, and returns how many slices it took.
    fn commit_large(&mut self, pieces: &[Piece], work: u32) -> usize {
        let id = self.open_commit();
        let (decide, share) = self.stage_all(id, pieces);
        self.large(&decide);
        let slices = 1 + (0..).take_while(|_| self.next_slice(id, share, work)).count();
        self.large(&LargeCall::Forget { id });
        assert_eq!((self.store.large_commits().len(), self.store.locks().count()), (0, 0));
        slices
    }

    fn admit_large(&self, call: &LargeCall) -> Result<Admitted, Refusal> {
        self.store.admit(&call.to_command(), &mut Pending::default())
    }
}

#[test]
fn fragments_become_one_value_whose_version_the_cached_reply_names() {
    let mut log = Log::new();
    let fragment = |text, is_last| {
        piece(
            &A,
            Step::Fragment { target: Target::Value(Expiry::Never), len: 6, bytes: bytes(text) },
            is_last,
        )
    };
    let commit = log.open_commit();
    let (decide, share) =
        log.stage_all(commit, &[fragment("ab", false), fragment("cd", false), fragment("ef", true)]);
    let resolve = Command::Resolve { session: id(0), seq: log.next, key: A };
    assert_eq!(log.large(&decide), log.large(&decide));
    assert_eq!(log.apply(&resolve), Outcome::Refused(Refusal::Overloaded));
    assert_eq!(log.store.keys().read(&A, true, 1).err(), Some(Obstacle::Lock(A)));

    assert!(!log.next_slice(commit, share, 1));
    let written = log.next - 1;
    assert_eq!(log.store.keys().get(&A), found("abcdef", written));
    log.large(&LargeCall::Forget { id: commit });
    for outcome in [log.large(&decide), log.apply(&resolve)] {
        assert_matches!(outcome, Outcome::Executed { at, .. } if at == version(written));
    }
}

#[test]
fn a_stage_that_meets_a_changed_or_locked_key_stores_nothing() {
    let mut log = Log::new();
    log.run(1, &A, set("old", Expiry::Never));
    log.prepare(1, &C);
    let first = log.open_commit();
    let second = log.open_commit();
    let absent = Piece { expected: Expected::Absent, ..putting(&A, "new") };
    assert_eq!(reply(log.large(&stage(first, 0, &[putting(&B, "b"), absent]))), LargeReply::Conflict);
    assert_eq!(
        reply(log.large(&stage(first, 0, &[putting(&B, "b"), putting(&C, "c")]))),
        LargeReply::Locked(None)
    );
    assert_eq!((log.store.large_commits().staged().count(), log.store.locks().count()), (0, 1));
    log.stage_all(first, &[putting(&B, "b")]);
    assert_eq!(reply(log.large(&stage(second, 0, &[putting(&B, "b")]))), LargeReply::Locked(Some(first)));
}

#[test]
fn a_key_that_has_come_and_gone_fails_every_attempt_to_stage_it() {
    let mut log = Log::new();
    let watched = Piece { expected: Expected::AbsentSince(LogIndex(log.next)), ..putting(&A, "new") };
    log.run(1, &A, set("brief", Expiry::Never));
    log.run(1, &A, Action::Delete);
    let call = stage(log.open_commit(), 0, &[watched]);
    assert_eq!([0; 2].map(|_| reply(log.large(&call))), [LargeReply::Conflict, LargeReply::Conflict]);
}

#[test]
fn an_aborted_commit_cannot_be_decided_and_leaves_nothing() {
    let mut log = Log::new();
    let commit = log.open_commit();
    let (decide, share) = log.stage_all(commit, &[putting(&A, "a")]);
    // Recovery must not take the locks for abandoned ones.
    let finish = Call::Finish { id: commit, updates: Vec::new(), unchanged: vec![A] };
    assert_eq!(log.call(100 * SECOND, &finish), Outcome::Refused(Refusal::Forbidden));
    assert!(
        log.store.locks().is_locked(&A) && log.store.locks().overdue_transactions(100 * SECOND).is_empty()
    );
    log.large(&LargeCall::Abort { id: commit });
    assert_eq!(log.large(&decide), Outcome::NeverApplies);
    assert_eq!(log.store.large_commits().record(commit).unwrap().shares[0].below, LogIndex::ZERO);
    assert!(!log.next_slice(commit, Share { below: LogIndex::ZERO, ..share }, 10));
    assert_eq!((log.store.len(), log.store.locks().count()), (0, 0));
}

#[test]
fn late_copies_of_parts_are_discarded_and_release_only_their_own_locks() {
    let mut log = Log::new();
    let commit = log.open_commit();
    let first = editing(&B, edit(Base::Empty, 0..2, Some(1)), false);
    let pieces = [putting(&A, "first"), first, editing(&B, push(2..4), false), editing(&B, push(4..6), true)];
    let (decide, share) = log.stage_all(commit, &pieces);
    log.large(&decide);
    assert!((0..3).all(|_| log.next_slice(commit, share, 1)));
    log.run(1, &A, set("second", Expiry::Never));
    log.large(&stage(commit, 0, &pieces));
    assert!((0..3).all(|_| log.next_slice(commit, share, 1)));
    assert_eq!([&A, &B].map(|key| log.store.locks().is_locked(key)), [false, true]);
    assert!(!log.next_slice(commit, share, 1));
    assert_eq!((log.store.keys().view(&A).unwrap().0, log.list_len(B)), (&b"second"[..], Some(6)));

    log.large(&LargeCall::Forget { id: commit });
    log.large(&stage(commit, 0, &pieces));
    log.large(&LargeCall::Report { id: commit, slots: SLOTS });
    assert!(!log.next_slice(commit, log.store.large_commits().record(commit).unwrap().shares[0], 100));
    assert_eq!((log.store.locks().count(), log.list_len(B)), (0, Some(6)));
}

#[test]
fn a_count_that_began_between_two_stages_waits_for_the_whole_commit() {
    let mut log = Log::new();
    let commit = log.open_commit();
    log.large(&stage(commit, 0, &[putting(&A, "a")]));
    let confirmed = LogIndex(log.next);
    let (decide, share) = log.stage_all(commit, &[putting(&A, "a"), putting(&B, "b")]);
    log.large(&decide);
    for is_partial in [true, false] {
        assert_eq!(log.next_slice(commit, share, 1), is_partial);
        assert_eq!(log.store.keys().check_count(confirmed, 1, |_| true).is_err(), is_partial);
    }
}

#[test]
fn a_cut_removes_members_with_their_names_in_slices_and_is_one_event() {
    let mut log = Log::new();
    let set = |rows| {
        let kind = Type::SortedSet;
        let metadata = Bytes::new();
        Action::Edit(Box::new(Edit { kind, base: Base::Own, metadata, expiry: Expiry::Keep, rows }))
    };
    let rows = (0..100).flat_map(|n| {
        let scored = Scored { member: format!("{n:>0$}", n * 20).into(), score: n as f64 };
        let order = scored.order_row();
        let name = names::subkey(&scored.member);
        [(Index::Order, order.subkey, order.value), (Index::Names, name, scored.name_value())]
    });
    log.run(
        1,
        &A,
        set(rows.map(|(index, subkey, value)| RowState { index, subkey, value: Some(value) }).collect()),
    );
    let from = log.subscribe(1, EVERYTHING);
    let [first, last] = [10.0, 89.5].map(|score| Bytes::copy_from_slice(&sortable(score).to_be_bytes()));
    let pieces = [
        piece(&A, Step::Cut(Cut { index: Index::Order, first, last }), false),
        editing(&A, set(Vec::new()), true),
    ];
    assert!(log.commit_large(&pieces, 20) >= 8);
    let head = log.store.collections().head(&A).unwrap();
    assert_eq!((head.names, head.order, kinds(&log.store, from).len()), (20, 20, 1));
}

#[test]
fn a_move_takes_one_slice_within_a_slot_and_many_between_slots() {
    for (target, slices) in [(B, 1..2), (key(true, 0), 10..13)] {
        let mut log = with_list(100);
        let pieces = [
            editing(&target, edit(Base::Empty, 0..0, None), false),
            piece(&target, Step::Move(A), false),
            piece(&A, Step::Change(Change::Delete), true),
            editing(&target, push(100..101), true),
        ];
        assert!(slices.contains(&log.commit_large(&pieces, 20)));
        assert_eq!(
            (log.list_len(target), log.store.len(), log.store.collections().row_count()),
            (Some(101), 1, 101)
        );
    }
}

#[test]
fn touching_strings_keeps_their_values_and_bounds_each_slice() {
    let mut log = Log::new();
    let value = "v".repeat(600_000);
    let pieces = [A, B, C].map(|key| {
        log.run(1, &key, set(&value, Expiry::Never));
        piece(&key, Step::Change(Change::Touch(Expiry::After(5))), true)
    });
    let id = log.open_commit();
    let parts = vec![Part { number: 0, pieces: pieces.into() }];
    log.large(&LargeCall::Stage { id, growth: 0, is_draining: false, parts });
    let share = Share { slots: SLOTS, below: LogIndex(log.next) };
    for expiring in 1..=3 {
        log.next_slice(id, share, 100);
        assert_eq!(log.store.keys().expiring(), expiring);
    }
    assert!(!log.next_slice(id, share, 100));
    assert_eq!(log.store.keys().view(&C).unwrap().0, value.as_bytes());
}

#[test]
fn records_parts_and_locks_survive_a_snapshot_and_follow_their_slots_in_a_split() {
    let mut log = Log::new();
    let mut rng = Rng::from_u64(1);
    let commit = log.open_commit();
    let pieces: Vec<_> = (0..20).map(|n| putting(&key(true, n), "v")).collect();
    let LargeReply::Staged(share) = reply(log.large(&stage(commit, FIRST_PLAIN_PART, &pieces))) else {
        panic!()
    };
    assert!(!log.store.large_commits().has_move());
    let frozen = log.store.freeze(LogIndex(log.next));
    log.store = restore(&log.store, frozen, &pull(&log.store, frozen, &mut rng)).unwrap();
    let store = log.store.divide(LogIndex(log.next), Slot(8000), GroupId(4)).unwrap();
    let mut halves = [Log { store, next: log.next + 1 }, Log { next: log.next + 1, ..log }];
    assert_eq!(
        halves.each_ref().map(|half| half.store.large_commits().record(commit).is_some()),
        [false, true]
    );
    for half in &mut halves {
        assert!(!half.next_slice(commit, Share { slots: half.store.slots(), ..share }, 100));
        assert!(!half.store.is_empty() && half.store.locks().count() == 0);
    }
    assert_eq!(halves[0].store.len() + halves[1].store.len(), 20);
}

#[test]
fn a_full_store_stages_pieces_that_add_nothing_whatever_growth_their_commit_announces() {
    let mut log = Log::new();
    log.transact(1, all([(A, set("old", Expiry::Never)), (B, push(0..2))]), false);
    let id = log.open_commit();
    log.store.set_limits(Limits { memory: 0, ..Limits::default() });
    let fragment = |len| {
        piece(&A, Step::Fragment { target: Target::Value(Expiry::Never), len, bytes: bytes("n") }, false)
    };
    for (piece, is_admitted) in [
        (putting(&A, "new"), true),
        (putting(&A, "more"), false),
        (fragment(3), true),
        (fragment(4), false),
        (editing(&B, push(0..2), true), true),
        (editing(&B, push(0..3), true), false),
        (editing(&B, edit(Base::Empty, 0..1, Some(1)), false), false),
    ] {
        let parts = vec![Part { number: 0, pieces: vec![piece] }];
        let call = LargeCall::Stage { id, growth: 1 << 20, is_draining: false, parts };
        assert_eq!(log.admit_large(&call).is_ok(), is_admitted, "{call:?}");
    }
}

#[test]
fn a_full_store_refuses_growth_and_stages_deletions_one_commit_at_a_time() {
    let mut log = Log::new();
    let low = log.open_commit();
    let high = log.open_commit();
    log.store.set_limits(Limits { memory: 0, ..Limits::default() });
    let deleting = |id, key| stage(id, 0, &[piece(key, Step::Change(Change::Delete), true)]);
    let parts = vec![Part { number: 0, pieces: vec![putting(&A, "v")] }];
    assert_eq!(
        log.admit_large(&LargeCall::Stage { id: low, growth: 50, is_draining: false, parts }),
        Err(Refusal::Full)
    );
    let a = A;
    let b = B;
    let c = C;
    log.large(&deleting(high, &a));
    assert_matches!(log.admit_large(&deleting(low, &b)), Ok(Admitted::Append(_)));
    log.large(&deleting(low, &b));
    assert_eq!(
        log.admit_large(&deleting(high, &c)),
        Ok(Admitted::Answer(LargeReply::Locked(Some(low)).into()))
    );
}

#[test]
fn admission_refuses_invalid_parts_long_values_and_too_many_open_commits() {
    let mut log = Log::new();
    let id = log.open_commit();
    let refusal = |number, pieces| {
        let parts = vec![Part { number, pieces }];
        log.admit_large(&LargeCall::Stage { id, growth: 0, is_draining: false, parts }).err()
    };
    let moving = piece(&A, Step::Move(B), false);
    for (number, pieces) in [
        (0, Vec::new()),
        (0, vec![putting(&A, "v"), putting(&key(true, 0), "v")]),
        (0, vec![moving.clone(), putting(&B, "v")]),
        (0, vec![editing(&A, take_from(B), true)]),
        (FIRST_PLAIN_PART, vec![moving]),
    ] {
        assert_eq!(refusal(number, pieces), Some(Refusal::Malformed));
    }
    let limit = log.store.limits().value;
    let long =
        Step::Fragment { target: Target::Value(Expiry::Never), len: limit as u32 + 1, bytes: bytes("v") };
    assert_eq!(refusal(0, vec![piece(&A, long, false)]), Some(Refusal::TooLarge { limit: limit as u64 }));
    assert_matches!(
        refusal(0, vec![piece(&A, Step::Move(key(false, 0)), false)]),
        Some(Refusal::WrongGroup { .. })
    );
    assert_eq!(log.admit_large(&LargeCall::Forget { id }), Err(Refusal::Forbidden));
    let slots = vec![SlotRange { first: LAST, last: FIRST }];
    assert_eq!(log.admit_large(&LargeCall::Open { primary: FIRST, slots }), Err(Refusal::Malformed));
    (1..64).for_each(|_| _ = log.open_commit());
    assert_eq!(
        log.admit_large(&LargeCall::Open { primary: FIRST, slots: Vec::new() }),
        Err(Refusal::Overloaded)
    );
}

#[test]
fn a_large_commit_cannot_part_fields_from_their_deadlines() {
    let mut log = fields::with_hash(3);
    let commit = log.open_commit();
    let other = editing(&A, fields::set_row(Index::Order, 7, Some(bytes("other"))), true);
    assert_matches!(log.admit_large(&stage(commit, 0, &[other])), Err(Refusal::Malformed));
    for index in Index::ALL {
        log = fields::with_hash(3);
        let cut = Step::Cut(Cut { index, first: Bytes::new(), last: vec![u8::MAX].into() });
        let last = editing(&A, fields::set_fields(0..0, Expiry::Never), true);
        log.commit_large(&[piece(&A, cut, false), last], 100);
        assert_eq!(log.store.collections().head(&A).map(|head| (head.names, head.order)), Some((4, 3)));
    }
}
