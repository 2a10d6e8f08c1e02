//! Draws a stratified random sample of a tree's records, at a cost that does not grow with their number.

use haystack_wire::rng::Rng;

use super::{Record, View};

/// Several neighbors are taken from each stratum, because reaching a block costs more than reading it.
const RECORDS_PER_STRATUM: u64 = 4;

impl<'a> View<'a> {
    /// Samples up to `strata` equal ranges of ranks. Returns records, each with the number of records that it stands for.
    pub(crate) fn sample(self, strata: u64, rng: &mut Rng) -> Vec<(Record<'a>, u64)> {
        let mut sample = Vec::new();
        for (start, len) in divide(self.len(), strata.min(self.len().div_ceil(RECORDS_PER_STRATUM))) {
            let taken = len.min(RECORDS_PER_STRATUM);
            let records = self.iter_at(start + rng.below(len - taken + 1));
            sample.extend(divide(len, taken).zip(records).map(|((_, weight), record)| (record, weight)));
        }
        sample
    }
}

/// The start and the length of each of the equal `parts` of `0..len`.
fn divide(len: u64, parts: u64) -> impl Iterator<Item = (u64, u64)> {
    (0..parts).map(move |part| (part * len / parts, (part + 1) * len / parts - part * len / parts))
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::{GroupId, LogIndex, Version};

    use super::super::{Column, Contents, Shape, Tree};
    use super::*;

    #[test]
    fn sample_estimates_the_counts_of_small_and_large_records() {
        let mut tree = Tree::new(GroupId(1), Shape::DEFAULT);
        let version = Version { group: GroupId(1), index: LogIndex(1) };
        let kinds = [(10, 60_000), (400, 20_000)];
        for (size, count) in kinds {
            for number in 0..count {
                let key = format!("{size}/{number}");
                tree.put(Column::Main, key.as_bytes(), version, Contents::Copy(&vec![0; size]));
            }
        }
        let sample = tree.main().sample(512, &mut Rng::from_u64(1));
        assert!(sample.len() as u64 <= 512 * RECORDS_PER_STRATUM);
        for (size, count) in kinds {
            let estimate: u64 = sample
                .iter()
                .filter(|(record, _)| record.value.len() == size)
                .map(|(_, weight)| weight)
                .sum();
            assert!(estimate.abs_diff(count) < count / 10, "{estimate} instead of {count}");
        }
    }
}
