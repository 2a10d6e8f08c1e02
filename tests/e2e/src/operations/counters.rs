//! Every increment is applied exactly once.

use haystack_client::{BlockingClient, Op, OpResult, Txn};

use super::{Worker, numbers, spread_keys};

pub(super) const PREFIX: &str = "ops/counter/";

/// For each applied increment, the counter's index and its new value.
pub(super) type Seen = Vec<(usize, i64)>;

fn keys() -> Vec<String> {
    spread_keys(PREFIX, 4)
}

pub(super) fn increment(mut worker: Worker) -> Seen {
    let keys = keys();
    let mut seen = Seen::new();
    while worker.keep_running() {
        let index = worker.rng.below(keys.len() as u64) as usize;
        let Some(outcome) = worker.settle(Txn::new().then(Op::incr(&keys[index], 1))) else { continue };
        let [OpResult::Number(value)] = outcome.results[..] else { panic!("{outcome:?}") };
        seen.push((index, value));
        worker.count("increments");
    }
    seen
}

/// Checks that each counter's increments returned every value from 1 to its final value exactly once.
pub(super) fn check(client: &BlockingClient, seen: &[Seen]) {
    for (index, stored) in numbers(client, &keys()).into_iter().enumerate() {
        let own = seen.iter().flatten().filter(|(counter, _)| *counter == index);
        let mut values: Vec<i64> = own.map(|(_, value)| *value).collect();
        values.sort_unstable();
        assert_eq!(stored, values.len() as i64, "counter {index} differs from the number of its increments");
        let wrong = values.iter().zip(1..).find(|(value, expected)| **value != *expected);
        assert_eq!(wrong, None, "counter {index} skipped or repeated a value");
    }
}
