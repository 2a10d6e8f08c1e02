//! Tests the checker on known histories, and against brute force on small random ones.

use haystack_kit::scaled;
use haystack_wire::rng::Rng;

use super::*;

const fn ms(time: u64) -> Duration {
    Duration::from_millis(time)
}

fn done(begun: u64, ended: u64, action: Action, answer: Answer) -> Operation {
    Operation { begun: ms(begun), action, ended: Some((ms(ended), answer)) }
}

fn unknown(begun: u64, action: Action) -> Operation {
    Operation { begun: ms(begun), action, ended: None }
}

fn read(begun: u64, ended: u64, found: Option<u64>) -> Operation {
    done(begun, ended, Action::Get, Answer::Found(found))
}

fn put(begun: u64, ended: u64, value: u64) -> Operation {
    done(begun, ended, Action::Put(value), Answer::Written)
}

fn cas(begun: u64, ended: u64, expect: Option<u64>, new: u64, answer: Answer) -> Operation {
    done(begun, ended, Action::Cas { expect, new }, answer)
}

#[test]
fn linearizable_histories_are_accepted() {
    let delete = |begun, ended, was| done(begun, ended, Action::Delete, Answer::Deleted(was));
    let histories: &[&[Operation]] = &[
        &[],
        &[read(0, 1, None), put(2, 3, 1), read(4, 5, Some(1)), delete(6, 7, true), read(8, 9, None)],
        // Reads may miss a pending write, but once one read has seen it, all later reads must.
        &[put(0, 9, 1), read(1, 2, None), read(3, 4, Some(1)), read(5, 6, Some(1))],
        // Concurrent writes may apply in either order.
        &[put(0, 5, 1), put(0, 5, 2), read(6, 7, Some(1))],
        &[put(0, 5, 1), put(0, 5, 2), read(6, 7, Some(2))],
        &[put(0, 1, 1), cas(2, 3, Some(1), 2, Answer::Written), cas(4, 5, Some(1), 3, Answer::Kept(Some(2)))],
        // A read that begins exactly when a write ends counts as concurrent with it.
        &[put(0, 2, 1), read(2, 3, None)],
    ];
    for history in histories {
        assert_eq!(check(history), Ok(()), "{history:?}");
    }
}

#[test]
fn non_linearizable_histories_are_rejected() {
    let histories: &[&[Operation]] = &[
        // A value that was never written, a lost write, a stale read, and two cases of reads that disagree on the
        // order.
        &[read(0, 1, Some(7))],
        &[put(0, 1, 1), read(2, 3, None)],
        &[put(0, 1, 1), put(2, 3, 2), read(4, 5, Some(1))],
        &[put(0, 9, 1), read(1, 2, Some(1)), read(3, 4, None)],
        &[put(0, 5, 1), put(0, 5, 2), read(6, 7, Some(1)), read(8, 9, Some(2))],
        // The first write is applied again after the second.
        &[put(0, 1, 1), put(2, 3, 2), read(4, 5, Some(2)), read(6, 7, Some(1))],
        // Two CAS operations cannot both find the key absent.
        &[cas(0, 9, None, 1, Answer::Written), cas(0, 9, None, 2, Answer::Written)],
        &[put(0, 1, 1), done(2, 3, Action::Delete, Answer::Deleted(false))],
    ];
    for history in histories {
        assert!(check(history).is_err(), "{history:?}");
    }
}

#[test]
fn write_of_unknown_outcome_applies_at_most_once_and_only_after_its_invocation() {
    let lost = unknown(2, Action::Put(1));
    for found in [None, Some(1)] {
        assert_eq!(check(&[lost, read(5, 6, found)]), Ok(()));
    }
    assert_eq!(check(&[lost, read(5, 6, None), read(50, 60, Some(1))]), Ok(()));
    assert!(check(&[read(0, 1, Some(1)), lost]).is_err());
    assert!(check(&[lost, read(3, 4, Some(1)), put(5, 6, 2), read(7, 8, Some(1))]).is_err());
    let lost = unknown(0, Action::Cas { expect: Some(1), new: 2 });
    assert_eq!(check(&[lost, put(1, 2, 1), read(3, 4, Some(2))]), Ok(()));
    assert!(check(&[lost, put(1, 2, 3), read(3, 4, Some(2))]).is_err());
}

/// Checks linearizability by brute force, trying every order of the operations in `left`.
fn any_order(history: &[Operation], left: &[usize], value: Option<u64>) -> bool {
    left.iter().all(|place| history[*place].ended.is_none())
        || left.iter().any(|place| {
            let next = &history[*place];
            let waits = |other: &usize| history[*other].ended.is_some_and(|(ended, _)| ended < next.begun);
            let rest: Vec<usize> = left.iter().copied().filter(|other| other != place).collect();
            !rest.iter().any(waits) && next.apply(value).is_some_and(|value| any_order(history, &rest, value))
        })
}

#[test]
fn checker_agrees_with_brute_force_on_small_random_histories() {
    let mut rng = Rng::from_u64(1);
    let mut accepted = 0;
    for _ in 0..scaled(20_000) {
        let mut value = || Some(rng.below(3)).filter(|value| *value > 0);
        let mut history = Vec::new();
        for _ in 0..5 {
            let expect = value();
            let found = value();
            let new = value().unwrap_or(1);
            let (action, answer) = match value() {
                None => (Action::Get, Answer::Found(found)),
                Some(1) => (Action::Put(new), Answer::Written),
                _ if expect == found => (Action::Cas { expect, new }, Answer::Written),
                _ => (Action::Cas { expect, new }, Answer::Kept(found)),
            };
            history.push((action, answer));
        }
        let history: Vec<Operation> = history
            .into_iter()
            .map(|(action, answer)| {
                let begun = rng.below(8);
                let ended = (rng.below(8) > 0).then(|| (ms(begun + rng.below(5)), answer));
                Operation { begun: ms(begun), action, ended }
            })
            .collect();
        let all: Vec<usize> = (0..history.len()).collect();
        let expected = any_order(&history, &all, None);
        assert_eq!(check(&history).is_ok(), expected, "{history:#?}");
        accepted += usize::from(expected);
    }
    assert!(
        (scaled(1000)..scaled(19_000)).contains(&accepted),
        "{accepted} accepted: the sample is too one-sided"
    );
}
