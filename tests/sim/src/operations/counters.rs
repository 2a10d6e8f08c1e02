//! The counter workload, which checks that every increment is applied exactly once.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::message::data::{Action, Item, OpResult, Test, Transaction, parse_number};

use super::Workload::Counters;
use super::calls::{self, Call, op};
use super::io::Io;
use crate::check::{Check, ensure};

const COUNTERS: u64 = 3;

fn key(number: u64) -> Bytes {
    format!("c/{number}").into()
}

/// The number that a key holds; 0 if it is absent.
pub(crate) fn number_in(item: Option<&Item>) -> i64 {
    item.and_then(|item| parse_number(&item.value)).unwrap_or(0)
}

/// Reads all counters.
pub(crate) fn audit() -> Transaction {
    calls::all((0..COUNTERS).map(|number| op(&key(number), Action::Get)))
}

/// Increments by unique amounts, which identify the increments in the log.
pub(crate) async fn work(mut io: Io) -> Check {
    while io.think().await {
        let number = io.dice.below(COUNTERS);
        let by = io.unique().cast_signed();
        let increment = |number| op(&key(number % COUNTERS), Action::Increment(by));
        let transaction = match io.dice.below(8) {
            0 => calls::all([increment(number), increment(number + 1)]),
            1 => {
                let read = io.run(Counters, calls::all([op(&key(number), Action::Get)])).await?;
                let Some(Some(old)) = read.items().next() else { continue };
                let new = number_in(Some(old)) + by;
                calls::cas(&key(number), Test::Value(old.value.clone()), new.to_string())
            }
            _ => calls::all([increment(number)]),
        };
        io.run(Counters, transaction).await?;
    }
    Ok(())
}

/// One call's access to a counter: the value before the call, if known, and the amount that the call added.
#[derive(Debug)]
struct Step<'a> {
    call: &'a Call,
    before: Option<i64>,
    by: i64,
}

fn steps(call: &Call) -> Vec<(&Bytes, Step<'_>)> {
    let read = call.reads().map(|(key, item)| (key, Step { call, before: Some(number_in(item)), by: 0 }));
    let writes = call.transaction.then.iter().enumerate().filter(|_| call.may_apply());
    let added = writes.filter_map(|(at, op)| {
        let (before, by) = match (&op.action, call.outcome.then().map(|results| &results[at])) {
            (Action::Increment(by), Some(OpResult::Number(after))) => (Some(after - by), *by),
            (Action::Increment(by), _) => (None, *by),
            (Action::Put { value, .. }, result) => {
                let Test::Value(old) = &call.transaction.conditions.first()?.test else { return None };
                let old = parse_number(old)?;
                (result.map(|_| old), parse_number(value)? - old)
            }
            _ => return None,
        };
        Some((&op.key, Step { call, before, by }))
    });
    read.chain(added).collect()
}

/// Checks that each observed counter value is at least the sum of the increments acknowledged so far and at most the
/// sum of those requested so far. Also checks that no two increments cover overlapping ranges of values, which would
/// indicate a lost update.
pub(super) fn check(calls: &[&Call]) -> Check {
    let mut counters: BTreeMap<&Bytes, Vec<Step<'_>>> = BTreeMap::new();
    for (key, step) in calls.iter().flat_map(|call| steps(call)) {
        counters.entry(key).or_default().push(step);
    }
    for (key, steps) in counters {
        let sum = |counts: &dyn Fn(&Call) -> bool| -> i64 {
            steps.iter().filter(|step| counts(step.call)).map(|step| step.by).sum()
        };
        let mut seen: Vec<_> = steps.iter().filter_map(|step| Some((step.before?, step))).collect();
        for (before, step) in &seen {
            let least = sum(&|other| other.end < step.call.start);
            let most = sum(&|other| other.start <= step.call.end) - step.by;
            ensure!(
                (least..=most).contains(before),
                Counter,
                "{key:?} held {before}, but {least} was acknowledged and {most} requested: {step:?}"
            );
        }
        seen.sort_by_key(|(before, step)| (*before, step.by));
        for pair in seen.windows(2) {
            let (low, first) = pair[0];
            let (high, second) = pair[1];
            ensure!(
                low + first.by <= high,
                Counter,
                "two calls on {key:?} overlap: {first:?} and {second:?}"
            );
        }
    }
    Ok(())
}
