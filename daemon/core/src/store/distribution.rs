//! Estimates how a store's records and subscriptions are spread over its slots, so that a split can divide them evenly.

use haystack_wire::ids::Slot;
use haystack_wire::message::data::{PATTERN_BYTES_MAX, WATCHERS_MAX};
use haystack_wire::rng::Rng;

use super::records::SlotRule;
use super::tables::Table;
use super::{RECORD_OVERHEAD, Store};

/// The maximum number of leaves that a sample reads in one tree.
const LEAVES_MAX: usize = 1024;
/// A sample hashes about this many bytes of keys at most.
const HASHED_BYTES_MAX: usize = 1 << 20;
/// The pattern length at which the limits on the number and on the bytes of subscriptions are reached together.
const PATTERN_SHARE: usize = PATTERN_BYTES_MAX / WATCHERS_MAX;

impl Store {
    /// The slots of a random sample of the records and rows, each with the bytes that it stands for.
    pub fn sample_slots(&self, rng: &mut Rng) -> Vec<(Slot, u64)> {
        let tables = [Table::Heads, Table::Rows].map(|table| (self.table(table), table.slot_rule()));
        let mut slots = Vec::new();
        for (records, rule) in [(&self.records, SlotRule::UserKeyAt(0))].into_iter().chain(tables) {
            let sample: Vec<_> = records.trees().flat_map(|tree| tree.sample(LEAVES_MAX, rng)).collect();
            let step =
                1 + sample.iter().map(|(record, _)| record.key.len()).sum::<usize>() / HASHED_BYTES_MAX;
            slots.extend(sample.into_iter().step_by(step).map(|(record, count)| {
                (rule.slot(record.key), step as u64 * count * (record.size() as u64 + RECORD_OVERHEAD))
            }));
        }
        slots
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
