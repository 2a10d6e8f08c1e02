//! Finds the most frequent items among recent samples, in bounded memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use crate::Instant;

/// A tally covers the current period and the previous one.
const PERIOD: Duration = Duration::from_secs(10);
/// When a period has this many items, the less frequent half is forgotten.
const ITEMS_MAX: usize = 1024;
/// Fewer samples are no evidence: they also occur by chance under an even load.
const SAMPLES_MIN: u64 = 3;

#[derive(Clone, Debug)]
struct Item<T> {
    label: T,
    weight: u64,
    samples: u64,
}

/// Weighted samples of the last 10 to 20 seconds. Each item has a label of type `T`.
#[derive(Debug)]
pub struct Tally<T> {
    /// The items by the hash of their identity.
    current: BTreeMap<u64, Item<T>>,
    previous: BTreeMap<u64, Item<T>>,
    /// When the current period began.
    since: Instant,
}

impl<T> Default for Tally<T> {
    fn default() -> Self {
        Self { current: BTreeMap::new(), previous: BTreeMap::new(), since: Instant::ZERO }
    }
}

impl<T: Clone> Tally<T> {
    /// Adds a sample that stands for `weight` occurrences, and returns its item's label.
    pub fn add(&mut self, now: Instant, identity: &[u8], weight: u64, label: impl FnOnce() -> T) -> &mut T {
        self.advance(now);
        if self.current.is_empty() && self.previous.is_empty() {
            self.since = now;
        }
        if self.current.len() >= ITEMS_MAX {
            let mut ranks: Vec<_> = self.current.iter().map(|(hash, item)| (item.weight, *hash)).collect();
            let median = *ranks.select_nth_unstable(ITEMS_MAX / 2).1;
            self.current.retain(|hash, item| (item.weight, *hash) >= median);
        }
        let new = || Item { label: label(), weight: 0, samples: 0 };
        let item = self.current.entry(xxh3_64(identity)).or_insert_with(new);
        item.weight += weight;
        item.samples += 1;
        &mut item.label
    }

    /// The items with their occurrences per minute, the most frequent first.
    pub fn rates(&mut self, now: Instant) -> Vec<(T, u64)> {
        self.advance(now);
        let earlier = if self.previous.is_empty() { Duration::ZERO } else { PERIOD };
        let millis = (now.saturating_since(self.since) + earlier).as_millis().max(1000) as u64;
        let mut items = self.current.clone();
        for (hash, old) in &self.previous {
            let item = items.entry(*hash).or_insert_with(|| Item { weight: 0, samples: 0, ..old.clone() });
            item.weight += old.weight;
            item.samples += old.samples;
        }
        let frequent = items.into_values().filter(|item| item.samples >= SAMPLES_MIN);
        let mut rates: Vec<_> = frequent.map(|item| (item.label, item.weight * 60_000 / millis)).collect();
        rates.sort_by_key(|(_, rate)| Reverse(*rate));
        rates
    }

    fn advance(&mut self, now: Instant) {
        if self.since + 2 * PERIOD <= now {
            *self = Self { since: now, ..Self::default() };
        } else if self.since + PERIOD <= now {
            self.previous = std::mem::take(&mut self.current);
            self.since += PERIOD;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn frequent_item_stands_out_among_any_number_of_rare_ones() {
        let mut tally = Tally::default();
        for number in 0..100_000_u64 {
            let item = if number % 100 == 0 { 0 } else { number };
            tally.add(at(100), &item.to_be_bytes(), 16, || item);
            assert!(tally.current.len() <= ITEMS_MAX);
        }
        assert_eq!(tally.rates(at(106)), [(0, 160_000)]);
    }

    #[test]
    fn samples_are_forgotten_after_two_periods() {
        let mut tally = Tally::default();
        for (second, item) in [(100, "old"), (109, "new"), (111, "new")] {
            (0..3).for_each(|_| _ = tally.add(at(second), item.as_bytes(), 5, || item));
        }
        assert_eq!(tally.rates(at(115)), [("new", 120), ("old", 60)]);
        assert_eq!(tally.rates(at(120)), [("new", 90)]);
        assert_eq!(tally.rates(at(130)), []);
    }
}
