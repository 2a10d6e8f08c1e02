//! Feeds known violations to each checker, to show that it can fail.

use std::assert_matches;

use bytes::Bytes;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{GroupId, LogIndex, SessionId, ViewId};
use haystack_wire::message::broadcast::EntryKind;
use haystack_wire::message::client::{Command, RequestBody, Write};
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::view::{Division, StopSign};
use haystack_wire::slot::slot_of;

use super::linear::{Action, Answer, Call, Verdict, search};
use super::reference::Applied;
use super::references::ReferenceLogs;
use super::witness::{self, Placed, of_read, of_write};
use super::{Check, Property, Violation};

const BUDGET: usize = 100_000;

fn call(start: u64, end: u64, action: Action, answer: Answer) -> Call {
    Call { start, end: Some(end), action, answer }
}

fn open(start: u64, action: Action) -> Call {
    Call { start, end: None, action, answer: Answer::Unknown }
}

fn get(start: u64, end: u64, saw: Option<u64>) -> Call {
    call(start, end, Action::Get, Answer::Done(saw))
}

fn put(start: u64, end: u64, value: u64) -> Call {
    call(start, end, Action::Put(value), Answer::Done(None))
}

fn cas(start: u64, end: u64, expect: Option<u64>, new: u64, answer: Answer) -> Call {
    call(start, end, Action::Cas { expect, new }, answer)
}

fn delete(start: u64, end: u64, saw: Option<u64>) -> Call {
    call(start, end, Action::Delete, Answer::Done(saw))
}

fn assert_linearizable(calls: &[Call]) {
    assert_eq!(search(calls, BUDGET), Verdict::Linearizable, "{calls:?}");
}

fn assert_violation(calls: &[Call]) {
    assert_matches!(search(calls, BUDGET), Verdict::Violation(_), "{calls:?}");
}

#[test]
fn search_finds_a_stale_read() {
    assert_linearizable(&[put(0, 1, 1), put(2, 3, 2), get(4, 5, Some(2))]);
    assert_violation(&[put(0, 1, 1), put(2, 3, 2), get(4, 5, Some(1))]);
    assert_linearizable(&[put(0, 1, 1), put(2, 9, 2), get(4, 5, Some(1)), get(6, 7, Some(2))]);
    assert_violation(&[put(0, 1, 1), put(2, 9, 2), get(4, 5, Some(2)), get(6, 7, Some(1))]);
}

#[test]
fn search_finds_a_lost_write() {
    assert_violation(&[put(0, 1, 1), get(2, 3, None)]);
    assert_violation(&[put(0, 1, 1), cas(2, 3, Some(1), 2, Answer::Done(None)), get(4, 5, Some(1))]);
    assert_linearizable(&[put(0, 1, 1), open(2, Action::Delete), get(4, 5, None)]);
    assert_violation(&[put(0, 1, 1), open(6, Action::Delete), get(4, 5, None)]);
}

#[test]
fn search_finds_a_write_that_is_applied_twice() {
    // Value 1 comes back after value 2 had replaced it.
    assert_violation(&[put(0, 1, 1), put(2, 3, 2), get(4, 5, Some(2)), get(6, 7, Some(1))]);
    // A delete that is applied twice removes a later value.
    assert_violation(&[put(0, 1, 1), delete(2, 3, Some(1)), put(4, 5, 2), get(6, 7, None)]);
    // A write of unknown outcome may apply at any time, but only once.
    assert_linearizable(&[open(0, Action::Put(1)), put(2, 3, 2), get(4, 5, Some(1))]);
    assert_violation(&[open(0, Action::Put(1)), get(1, 2, Some(1)), put(3, 4, 2), get(5, 6, Some(1))]);
}

#[test]
fn search_finds_reordered_cas() {
    assert_linearizable(&[
        cas(0, 1, None, 1, Answer::Done(None)),
        cas(2, 9, Some(1), 2, Answer::Done(None)),
        cas(2, 9, Some(1), 3, Answer::Mismatch(Some(2))),
    ]);
    assert_violation(&[
        cas(0, 1, None, 1, Answer::Done(None)),
        cas(2, 9, Some(1), 2, Answer::Done(None)),
        cas(2, 9, Some(1), 3, Answer::Done(None)),
    ]);
    assert_violation(&[
        cas(0, 1, None, 1, Answer::Done(None)),
        cas(2, 3, Some(1), 2, Answer::Mismatch(Some(1))),
    ]);
    assert_violation(&[
        cas(0, 1, None, 1, Answer::Done(None)),
        cas(2, 3, Some(1), 2, Answer::Done(None)),
        cas(4, 5, Some(1), 3, Answer::Mismatch(Some(1))),
    ]);
}

#[test]
fn search_finds_a_write_that_applies_after_its_fence() {
    let settled = |end| Call { end: Some(end), ..open(0, Action::Put(1)) };
    assert_linearizable(&[settled(3), get(2, 5, Some(1)), get(6, 7, Some(1))]);
    assert_linearizable(&[settled(3), get(4, 5, None), get(6, 7, None)]);
    assert_violation(&[settled(3), get(4, 5, None), get(6, 7, Some(1))]);
}

#[test]
fn search_finds_a_write_visible_before_its_invocation() {
    assert_violation(&[get(0, 1, Some(1)), put(2, 3, 1)]);
    assert_violation(&[get(0, 1, Some(1)), open(2, Action::Put(1))]);
}

#[test]
fn search_reports_an_exhausted_budget() {
    let many: Vec<Call> = (0..40).map(|n| put(0, 100, n + 1)).chain([get(200, 201, Some(99))]).collect();
    assert_eq!(search(&many, 1000), Verdict::TooLarge);
}

#[test]
fn search_handles_many_unknown_outcomes() {
    let mut calls = Vec::new();
    for n in 0..200_u64 {
        let at = n * 10;
        calls.push(open(at, Action::Put(10_000 + n)));
        calls.push(open(at, Action::Delete));
        calls.push(put(at + 1, at + 3, n + 1));
        calls.push(get(at + 4, at + 5, if n % 7 == 0 { None } else { Some(n + 1) }));
    }
    // Check only the first half: its 100 pending deletes fit within `PENDING_MAX`, whereas all 200 would not.
    assert_linearizable(&calls[..400]);
}

#[test]
fn search_agrees_with_brute_force() {
    let mut dice = haystack_kit::Dice::new(1, "planted");
    let mut verdicts = [0; 2];
    for _ in 0..3_000 {
        let calls: Vec<Call> = (0..dice.range(2, 6)).map(|n| draw(&mut dice, n)).collect();
        let expected = any_order(&calls, &mut vec![false; calls.len()], None, 0);
        verdicts[usize::from(expected)] += 1;
        let verdict = search(&calls, BUDGET);
        assert_eq!(verdict == Verdict::Linearizable, expected, "{calls:?}");
    }
    assert!(verdicts.iter().all(|count| *count > 300), "{verdicts:?}");
}

fn draw(dice: &mut haystack_kit::Dice, number: u64) -> Call {
    let start = dice.below(12);
    let end = start + dice.range(1, 6);
    let value = |dice: &mut haystack_kit::Dice| dice.chance(700_000).then(|| dice.range(1, 4));
    let new = number + 1;
    let action = match dice.below(4) {
        0 => Action::Get,
        1 => Action::Put(new),
        2 => Action::Delete,
        _ => Action::Cas { expect: value(dice), new },
    };
    let answer = match (dice.below(8), action) {
        (0, _) => Answer::Unknown,
        (1..4, Action::Cas { .. }) => Answer::Mismatch(value(dice)),
        (_, Action::Get | Action::Delete) => Answer::Done(value(dice)),
        _ => Answer::Done(None),
    };
    let end = match answer {
        Answer::Unknown => dice.coin().then_some(end),
        _ => Some(end),
    };
    Call { start, end, action, answer }
}

fn any_order(calls: &[Call], done: &mut Vec<bool>, held: Option<u64>, now: u64) -> bool {
    if calls.iter().zip(done.iter()).all(|(call, done)| *done || call.answer == Answer::Unknown) {
        return true;
    }
    for at in 0..calls.len() {
        let call = calls[at];
        let late = call.end.is_some_and(|end| end < now);
        if done[at] || late {
            continue;
        }
        let after = match (call.action, call.answer) {
            (Action::Get, Answer::Done(saw)) if saw == held => Some(held),
            (Action::Put(value), _) => Some(Some(value)),
            (Action::Delete, Answer::Done(saw)) if saw == held => Some(None),
            (Action::Delete, Answer::Unknown) => Some(None),
            (Action::Cas { expect, new }, Answer::Done(_)) if expect == held => Some(Some(new)),
            (Action::Cas { expect, new }, Answer::Unknown) => {
                Some(if expect == held { Some(new) } else { held })
            }
            (Action::Cas { expect, .. }, Answer::Mismatch(saw)) if saw == held && expect != held => {
                Some(held)
            }
            (Action::Get, Answer::Unknown) => Some(held),
            _ => None,
        };
        let Some(after) = after else { continue };
        // Every answered call that ended before this one began must be placed first.
        let overtakes = calls.iter().zip(done.iter()).enumerate().any(|(other, (call_before, done))| {
            other != at
                && !*done
                && call_before.answer != Answer::Unknown
                && call_before.end.is_some_and(|end| end < call.start)
        });
        if overtakes {
            continue;
        }
        done[at] = true;
        let found = any_order(calls, done, after, now.max(call.start));
        done[at] = false;
        if found {
            return true;
        }
    }
    false
}

fn placed(op: usize, start: u64, end: u64, position: u64, action: Action, answer: Answer) -> Placed {
    Placed { op, start, end: Some(end), position, key: 0, action, answer }
}

fn check_positions(mut history: Vec<Placed>) -> Result<(), Property> {
    witness::check(&mut history).map_err(|Violation { property, .. }| property)
}

#[test]
fn position_check_finds_a_stale_read() {
    let history = |at, saw| {
        vec![
            placed(0, 0, 1, of_write(0), Action::Put(1), Answer::Done(None)),
            placed(1, 2, 3, of_write(1), Action::Put(2), Answer::Done(None)),
            placed(2, 4, 5, of_read(at), Action::Get, Answer::Done(saw)),
        ]
    };
    assert_eq!(check_positions(history(2, Some(2))), Ok(()));
    assert_eq!(check_positions(history(1, Some(1))), Err(Property::Linearizable), "an old position");
    assert_eq!(
        check_positions(history(2, Some(1))),
        Err(Property::Linearizable),
        "a new position, an old value"
    );
}

#[test]
fn position_check_finds_a_lost_write() {
    let history = vec![
        placed(0, 0, 1, of_write(0), Action::Put(1), Answer::Done(None)),
        placed(1, 2, 3, of_read(1), Action::Get, Answer::Done(None)),
    ];
    assert_eq!(check_positions(history), Err(Property::Linearizable));
}

#[test]
fn position_check_finds_two_writes_at_one_index() {
    let history = vec![
        placed(0, 0, 1, of_write(0), Action::Put(1), Answer::Done(None)),
        placed(1, 2, 3, of_write(0), Action::Put(2), Answer::Done(None)),
    ];
    assert_eq!(check_positions(history), Err(Property::Once));
}

#[test]
fn position_check_finds_a_real_time_order_violation() {
    let history = vec![
        placed(0, 0, 1, of_write(5), Action::Put(1), Answer::Done(None)),
        placed(1, 2, 3, of_write(4), Action::Put(2), Answer::Done(None)),
    ];
    assert_eq!(check_positions(history), Err(Property::Linearizable));
}

#[test]
fn position_check_finds_an_unanswered_write_ordered_before_its_invocation() {
    let late = Placed { end: None, ..placed(1, 9, 0, of_write(0), Action::Put(2), Answer::Unknown) };
    let history = vec![placed(0, 0, 1, of_write(5), Action::Put(1), Answer::Done(None)), late];
    assert_eq!(check_positions(history), Err(Property::Linearizable));
}

#[test]
fn position_check_finds_reordered_cas() {
    let cas = |expect, new| Action::Cas { expect, new };
    let history = |answer| {
        vec![
            placed(0, 0, 1, of_write(0), Action::Put(1), Answer::Done(None)),
            placed(1, 2, 9, of_write(1), cas(Some(1), 2), Answer::Done(None)),
            placed(2, 2, 9, of_write(2), cas(Some(1), 3), answer),
        ]
    };
    assert_eq!(check_positions(history(Answer::Mismatch(Some(2)))), Ok(()));
    assert_eq!(check_positions(history(Answer::Done(None))), Err(Property::Linearizable));
    assert_eq!(check_positions(history(Answer::Mismatch(Some(1)))), Err(Property::Linearizable));
}

/// Applies one entry with a fixed state digest.
fn apply(references: &mut ReferenceLogs, group: u32, index: u64, kind: EntryKind, body: Bytes) -> Check {
    let entry = Applied {
        index: LogIndex(index),
        kind,
        chain: index,
        digest: 7,
        body,
        large_locks: [].into(),
        locked_deadlines: [].into(),
    };
    references.applied("somebody", GroupId(group), &entry)
}

#[test]
fn reference_log_follows_a_split_and_rejects_a_skipped_view() {
    let mut references = ReferenceLogs::default();
    let command = |command: &Command| RequestBody::command(command);
    let session = SessionId { group: GroupId(1), index: LogIndex(0) };
    let key = Bytes::from_static(b"a");
    let put = Write::Put { key: key.clone(), value: Bytes::from_static(b"v") };
    let put = command(&Command::Write { session, seq: 1, ack_below: 1, write: put });
    apply(&mut references, 1, 0, EntryKind::Command, command(&Command::OpenSession)).unwrap();
    apply(&mut references, 1, 1, EntryKind::Command, put.clone()).unwrap();
    let division = Some(Division { at: slot_of(&key), new: GroupId(2) });
    let sign = |view| {
        encode_whole(&StopSign { plan: PlanId(1), view: ViewId(view), replicas: Vec::new(), division })
    };
    let skipped = apply(&mut references, 1, 2, EntryKind::StopSign, sign(2)).unwrap_err();
    assert_eq!(skipped.property, Property::Configuration);
    let mut references = ReferenceLogs::default();
    apply(&mut references, 1, 0, EntryKind::Command, command(&Command::OpenSession)).unwrap();
    apply(&mut references, 1, 1, EntryKind::Command, put.clone()).unwrap();
    apply(&mut references, 1, 2, EntryKind::StopSign, sign(1)).unwrap();
    // The new group inherited the session, so it deduplicates the repeated write.
    apply(&mut references, 2, 3, EntryKind::Command, put).unwrap();
    let half = references.get(GroupId(2)).unwrap();
    assert_eq!((half.len(), half.model.rare.duplicates, half.model.writes.len()), (4, 1, 0));
    assert!(half.model.get(&key, 4).is_some());
    // The split changes the state digest, and all replicas must agree on the new one.
    let old = references.get(GroupId(1)).unwrap();
    old.has_state("one", ViewId(0), LogIndex(3), 7).unwrap();
    old.has_state("one", ViewId(1), LogIndex(3), 8).unwrap();
    assert_eq!(old.has_state("other", ViewId(1), LogIndex(3), 9).unwrap_err().property, Property::Apply);
}
