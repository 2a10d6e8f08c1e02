//! Draws a stratified random sample of a tree's records, at a cost that does not grow with their number.

use haystack_wire::rng::Rng;

use super::{Node, Record, Tree};

/// Several records are taken from each leaf, because reaching the leaf costs more than reading them.
const RECORDS_PER_LEAF: usize = 4;

impl Tree {
    /// Samples up to `leaves` leaves. Returns records, each with the number of records that it stands for.
    pub(crate) fn sample(&self, leaves: usize, rng: &mut Rng) -> Vec<(Record<'_>, u64)> {
        let mut sample = Vec::new();
        let mut pending = vec![(&self.root, leaves, 1)];
        while let Some((node, budget, weight)) = pending.pop() {
            match node {
                Node::Inner(inner) => {
                    let count = inner.children().count();
                    let picks = pick(count, budget, rng);
                    pending.extend(
                        picks.map(|(at, run)| (inner.child(at), (budget / count).max(1), weight * run)),
                    );
                }
                Node::Leaf(leaf) => {
                    let picks = pick(leaf.len(), budget * RECORDS_PER_LEAF, rng);
                    sample.extend(picks.map(|(at, run)| (self.heap.record(leaf.address(at)), weight * run)));
                }
            }
        }
        sample
    }
}

/// Divides `0..count` into up to `budget` runs. Yields a random index from each run, with the run's length.
fn pick(count: usize, budget: usize, rng: &mut Rng) -> impl Iterator<Item = (usize, u64)> {
    let runs = count.min(budget);
    (0..runs).map(move |run| {
        let start = run * count / runs;
        let len = ((run + 1) * count / runs - start) as u64;
        (start + rng.below(len) as usize, len)
    })
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::{GroupId, LogIndex, Version};

    use super::super::{Contents, Shape};
    use super::*;

    #[test]
    fn sample_estimates_the_counts_of_small_and_large_records() {
        let mut tree = Tree::new(GroupId(1), Shape::DEFAULT);
        let version = Version { group: GroupId(1), index: LogIndex(1) };
        let kinds = [(10, 60_000), (400, 20_000)];
        for (size, count) in kinds {
            for number in 0..count {
                tree.put(format!("{size}/{number}").as_bytes(), version, Contents::Copy(&vec![0; size]));
            }
        }
        let sample = tree.sample(512, &mut Rng::from_u64(1));
        assert!(sample.len() <= 512 * RECORDS_PER_LEAF);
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
