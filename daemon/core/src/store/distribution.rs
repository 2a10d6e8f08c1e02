//! Estimates how a store's records and subscriptions are spread over its slots, so that a split can divide them evenly.

use haystack_wire::ids::Slot;
use haystack_wire::message::data::{PATTERN_BYTES_MAX, WATCHERS_MAX};
use haystack_wire::rng::Rng;
use haystack_wire::slot::slot_of;

use super::{RECORD_OVERHEAD, Store};

/// The maximum number of leaves that a sample reads in one tree.
const LEAVES_MAX: usize = 1024;
/// A sample hashes about this many bytes of keys at most.
const HASHED_BYTES_MAX: usize = 1 << 20;
/// The pattern length at which the limits on the number and on the bytes of subscriptions are reached together.
const PATTERN_SHARE: usize = PATTERN_BYTES_MAX / WATCHERS_MAX;

impl Store {
    /// The slots of a random sample of the records, each with a weight in proportion to the bytes that it stands for.
    pub fn sample_slots(&self, rng: &mut Rng) -> Vec<(Slot, u64)> {
        let sample: Vec<_> = self.records.trees().flat_map(|tree| tree.sample(LEAVES_MAX, rng)).collect();
        let key_bytes: usize = sample.iter().map(|(record, _)| record.key.len()).sum();
        let thinned = sample.into_iter().step_by(1 + key_bytes / HASHED_BYTES_MAX);
        thinned
            .map(|(record, count)| (slot_of(record.key), count * (record.size() as u64 + RECORD_OVERHEAD)))
            .collect()
    }

    /// How close the subscriptions are to the nearer of their two limits, on a scale up to [`WATCHERS_MAX`].
    pub fn subscription_usage(&self) -> usize {
        (self.subscriptions.len() as usize).max(self.subscriptions.pattern_bytes() / PATTERN_SHARE)
    }

    /// The slots of the subscriptions that match only one slot, each with its part of [`Self::subscription_usage`].
    pub fn subscribed_slots(&self) -> Vec<(Slot, u64)> {
        let slots = self.subscriptions.patterns().filter_map(|pattern| {
            let weight = pattern.bytes().len().div_ceil(PATTERN_SHARE);
            Some((self.owned(pattern.slot()?).ok()?, weight as u64))
        });
        slots.collect()
    }
}
