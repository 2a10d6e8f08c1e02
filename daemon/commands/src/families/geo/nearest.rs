//! Selects the first results of a search.
//!
//! Members often share a position, and then the sorting algorithm decides which of them `COUNT` keeps. Redis uses the
//! quicksort of Bentley and McIlroy ("Engineering a Sort Function", 1993), and skips the parts beyond the count.

use std::cmp::Ordering::{Equal, Greater, Less};

/// Fewer items are sorted without partitioning, and equal ones keep their order.
const PARTITIONED_ITEMS_MIN: usize = 7;
/// For more items, the pivot is the median of three medians.
const SINGLE_MEDIAN_ITEMS_MAX: usize = 40;

/// Keeps the `count` items with the lowest keys, in ascending order.
pub(super) fn keep_lowest<T>(items: &mut Vec<T>, count: usize, key: impl Fn(&T) -> f64 + Copy) {
    // Only crafted input reaches this depth. A stable sort then finishes in less than quadratic time.
    let depth = if count < items.len() { 4 * items.len().ilog2() } else { 0 };
    sort_front(items, count, depth, key);
    items.truncate(count);
}

fn sort_front<T>(items: &mut [T], count: usize, depth: u32, key: impl Fn(&T) -> f64 + Copy) {
    if items.len() < PARTITIONED_ITEMS_MIN || depth == 0 {
        return items.sort_by(|a, b| key(a).total_cmp(&key(b)));
    }
    items.swap(0, pivot(items, key));
    let (lower, higher) = partition(items, key);
    sort_front(&mut items[..lower], count, depth - 1, key);
    let start = items.len() - higher;
    if start < count {
        sort_front(&mut items[start..], count - start, depth - 1, key);
    }
}

fn pivot<T>(items: &[T], key: impl Fn(&T) -> f64) -> usize {
    let median = |[first, second, third]: [usize; 3]| {
        let [a, b, c] = [first, second, third].map(|at| key(&items[at]));
        if a < b && b < c || a >= b && b > c {
            second
        } else if (a < b) == (a < c) {
            third
        } else {
            first
        }
    };
    let [middle, last, step] = [items.len() / 2, items.len() - 1, items.len() / 8];
    match items.len() {
        ..=PARTITIONED_ITEMS_MIN => middle,
        len if len <= SINGLE_MEDIAN_ITEMS_MAX => median([0, middle, last]),
        _ => median([step, middle, last - step].map(|at| median([at - step, at, at + step]))),
    }
}

/// Splits the items into those below, equal to and above the first one. Returns how many are below and above.
fn partition<T>(items: &mut [T], key: impl Fn(&T) -> f64) -> (usize, usize) {
    let pivot = key(&items[0]);
    // Equal items collect at both ends, outside `unequal`.
    let mut unequal = 1..items.len();
    let mut unseen = unequal.clone();
    while !unseen.is_empty() {
        match key(&items[unseen.start]).total_cmp(&pivot) {
            Less => unseen.start += 1,
            Equal => {
                items.swap(unequal.start, unseen.start);
                unequal.start += 1;
                unseen.start += 1;
            }
            Greater => {
                unseen.end -= 1;
                match key(&items[unseen.end]).total_cmp(&pivot) {
                    Greater => {}
                    Equal => {
                        unequal.end -= 1;
                        items.swap(unseen.end, unequal.end);
                    }
                    Less => {
                        items.swap(unseen.start, unseen.end);
                        unseen.start += 1;
                    }
                }
            }
        }
    }
    let (front, back) = items.split_at_mut(unseen.start);
    let [lower, higher] = [front.len() - unequal.start, unequal.end - front.len()];
    swap_ends(front, lower);
    swap_ends(back, higher);
    (lower, higher)
}

/// Exchanges a run of `len` items at one end with the rest, in the fewest swaps.
fn swap_ends<T>(items: &mut [T], len: usize) {
    let moved = len.min(items.len() - len);
    let (front, back) = items.split_at_mut(items.len() - moved);
    front[..moved].swap_with_slice(back);
}

#[cfg(test)]
mod tests {
    use haystack_wire::rng::Rng;

    use super::*;

    #[test]
    fn the_kept_items_are_the_lowest_in_order() {
        let mut rng = Rng::from_u64(0);
        for len in 0..200 {
            let distinct = 1 + rng.below(2 * len + 1);
            let mut items = Vec::from_iter((0..len).map(|_| rng.below(distinct)));
            let count = 1 + rng.below(len + 2) as usize;
            let mut expected = items.clone();
            expected.sort_unstable();
            expected.truncate(count);
            keep_lowest(&mut items, count, |item| *item as f64);
            assert_eq!(items, expected);
        }
    }
}
