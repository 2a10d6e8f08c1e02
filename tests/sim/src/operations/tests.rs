//! Tests the history checkers on histories with known anomalies.

use haystack_wire::message::data::{Action, Item, OpResult, UNCOMMITTED, Verdict};

use super::calls::{self, Call, Outcome, op};
use super::{Workload, appends, expiry};
use crate::check::excuses::Excuses;
use crate::scenario::MILLIS;

/// Builds a completed transaction from `steps`. The step `"x=1 "` reads the list `"1 "` from key `x`, and `"x+1 2 "`
/// writes the list `"1 2 "` to it.
fn call((start, end): (u64, u64), steps: &[&'static str]) -> Call {
    let step = |step: &&'static str| {
        let key = step[..1].into();
        let list = &step[2..];
        if &step[1..2] == "+" {
            return (op(&key, calls::put(list)), OpResult::Done { previous: None });
        }
        let item = Item { value: list.into(), version: UNCOMMITTED, ttl_ms: None, date: None };
        (op(&key, Action::Get), OpResult::Got(Some(item)))
    };
    let (ops, results): (Vec<_>, Vec<_>) = steps.iter().map(step).unzip();
    let outcome = Outcome::Done(Verdict::Then(results));
    Call { workload: Workload::Appends, transaction: calls::all(ops), is_large: false, start, end, outcome }
}

fn anomaly(calls: &[Call]) -> Option<String> {
    appends::check(&calls.iter().collect::<Vec<_>>()).err().map(|violation| violation.what)
}

const AT_ONCE: (u64, u64) = (0, 9);

#[test]
fn a_serial_history_has_no_cycle() {
    let history =
        [call((0, 1), &["x+1 ", "y="]), call((2, 5), &["x+1 2 ", "y+2 "]), call((3, 4), &["x=1 ", "y="])];
    assert_eq!(anomaly(&history), None);
}

#[test]
fn checker_finds_cycles_through_each_kind_of_dependency() {
    let cycles = [
        ("WriteWrite", vec![call(AT_ONCE, &["x+1 ", "y+2 1 "]), call(AT_ONCE, &["x+1 2 ", "y+2 "])]),
        ("WriteRead", vec![call(AT_ONCE, &["x+1 ", "y=2 "]), call(AT_ONCE, &["x=1 ", "y+2 "])]),
        ("ReadWrite", vec![call(AT_ONCE, &["x+1 ", "y="]), call(AT_ONCE, &["x=", "y+2 "])]),
        ("RealTime", vec![call((0, 1), &["x+1 "]), call((2, 3), &["z="]), call((4, 5), &["x="])]),
    ];
    for (edge, history) in cycles {
        assert!(anomaly(&history).is_some_and(|what| what.contains(edge)), "{edge}");
    }
}

#[test]
fn checker_detects_a_lost_update() {
    let history = [call(AT_ONCE, &["x+1 "]), call(AT_ONCE, &["x+2 "])];
    assert!(anomaly(&history).is_some_and(|what| what.contains("held both")));
}

#[test]
fn checker_rejects_reads_that_see_part_of_a_transaction_or_a_failed_transaction() {
    let write = |outcome| Call { outcome, ..call((0, u64::MAX), &["x+1 ", "y+1 "]) };
    let read = |steps: &[&'static str]| call((5, 6), steps);
    assert_eq!(anomaly(&[write(Outcome::Unknown), read(&["x=", "y="])]), None);
    assert_eq!(anomaly(&[write(Outcome::Unknown), read(&["x=1 ", "y=1 "])]), None);
    assert!(anomaly(&[write(Outcome::Unknown), read(&["x=1 ", "y="])]).is_some());
    assert!(anomaly(&[write(Outcome::Failed), read(&["x=1 ", "y=1 "])]).is_some());
}

#[test]
fn checker_rejects_a_key_that_outlives_its_last_time_to_live() {
    let at = |ms| (ms * MILLIS, ms * MILLIS + 1);
    let write = |ms| Call { transaction: expiry::create(&"x".into(), 1_000), ..call(at(ms), &["x+0"]) };
    let read = |ms| call(at(ms), &["x=0"]);
    let allows = |calls: &[&Call]| expiry::check_lateness(calls, &Excuses::none()).is_ok();
    assert!(allows(&[&write(0), &read(1_002)]));
    assert!(!allows(&[&write(0), &read(1_003)]));
    assert!(allows(&[&write(0), &write(900), &read(1_200)]));
    let unknown = Call { end: u64::MAX, outcome: Outcome::Unknown, ..write(900) };
    assert!(allows(&[&write(0), &unknown, &read(9_000)]));
    assert!(!allows(&[&write(0), &Call { outcome: Outcome::Failed, ..write(900) }, &read(1_200)]));
}
