//! Finds the key prefixes whose Redis transactions and scripts often span partitions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use haystack_wire::message::inspection::KeyRate;

/// Fewer transactions per minute hardly ever wait for each other's locks.
const PER_MINUTE_MIN: u64 = 600;
const PREFIXES_MAX: usize = 3;

/// Adds up the rates of all nodes, and returns the highest.
pub(super) fn frequent<'a>(reported: impl Iterator<Item = &'a KeyRate>) -> Vec<KeyRate> {
    let mut sums = BTreeMap::<_, u64>::new();
    for KeyRate { key, per_minute } in reported {
        let sum = sums.entry(key).or_default();
        *sum = sum.saturating_add(*per_minute);
    }
    sums.retain(|_, rate| *rate >= PER_MINUTE_MIN);
    let mut rates =
        Vec::from_iter(sums.into_iter().map(|(key, per_minute)| KeyRate { key: key.clone(), per_minute }));
    rates.sort_by_key(|rate| Reverse(rate.per_minute));
    rates.truncate(PREFIXES_MAX);
    rates
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::inspection::KeyName;

    use super::*;

    #[test]
    fn the_rates_of_all_nodes_add_up() {
        let rate =
            |(prefix, per_minute): (&str, u64)| KeyRate { key: KeyName::of(prefix.as_bytes()), per_minute };
        let reported = [("a:", 400), ("rare:", 500), ("b:", 900), ("a:", 400)].map(rate);
        assert_eq!(frequent(reported.iter()), [("b:", 900), ("a:", 800)].map(rate));
    }
}
