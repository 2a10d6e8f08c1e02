//! Chooses the ID and first view of the new history that a group starts after data loss. The new log indexes and view
//! numbers begin far above those of the previous history, so that no number of a lost entry or view is reused.

pub use haystack_wire::history::first_of;
use haystack_wire::history::{RANDOM_BITS, TIMED_MIN, clock_floor, counted_after, is_timed, position_at};
use haystack_wire::ids::{HistoryId, ViewId};
use haystack_wire::rng::Rng;

/// The jump in log index when a new history starts, so large that the old history would need years of writes to catch
/// up.
const POSITIONS_APART: u64 = 1 << 48;
/// The minimum jump in view number when a new history starts, so large that replicas still running the old history
/// never catch up.
const VIEWS_APART: u32 = 1 << 16;

/// The history ID that follows `old`, chosen without using the wall clock.
pub fn next(old: HistoryId, rng: &mut Rng) -> HistoryId {
    randomized(if is_timed(old) { old.0 + POSITIONS_APART } else { counted_after(old).0 }, rng)
}

/// The clock-based history ID that follows `old`. `reached` is the highest known log index of `old`.
pub fn next_timed(old: HistoryId, reached: u64, unix_ms: u64, rng: &mut Rng) -> HistoryId {
    let floor = clock_floor(old).max(reached);
    let clock = position_at(unix_ms);
    if clock >> RANDOM_BITS > floor >> RANDOM_BITS {
        return randomized(clock, rng);
    }
    // The old log index is ahead of the clock-based index, so jump far beyond it instead. Adding the time ensures that
    // a later successor of `old` still gets a higher ID.
    randomized(floor + POSITIONS_APART + (clock - TIMED_MIN), rng)
}

fn randomized(number: u64, rng: &mut Rng) -> HistoryId {
    HistoryId((number >> RANDOM_BITS << RANDOM_BITS) | rng.below(1 << RANDOM_BITS))
}

/// The first view number of a new history, given the last known view `old` of the previous history. Messages carry a
/// view number but no history ID, so two histories must never use the same view number.
pub fn next_view(old: ViewId, rng: &mut Rng) -> ViewId {
    ViewId(old.0 + VIEWS_APART + rng.below(u64::from(VIEWS_APART)) as u32)
}

#[cfg(test)]
mod tests {
    use haystack_wire::history::{counted_at, covering};

    use super::*;

    /// 2027-01-15.
    const TODAY_MS: u64 = 1_800_000_000_000;
    const YEAR_MS: u64 = 365 * 86_400_000;

    #[test]
    fn log_indexes_increase_across_restores_and_recoveries_and_fit_in_53_bits() {
        for seed in 0..100 {
            let rng = &mut Rng::from_u64(seed);
            let mut backups = vec![HistoryId(0)];
            let mut current = HistoryId(0);
            let mut time = TODAY_MS + seed % 30 * YEAR_MS;
            let mut reached = 0;
            for step in 0..2000 {
                current = if step >= seed % 7 && rng.chance(0.5) {
                    next_timed(backups[rng.below(backups.len() as u64) as usize], 0, time, rng)
                } else if step >= seed % 7 {
                    next_timed(current, 0, time, rng)
                } else {
                    next(current, rng)
                };
                assert!((reached + 1..1 << 53).contains(&first_of(current)), "seed {seed}, step {step}");
                backups.push(current);
                // Model a new leader that waits for one second, and then serves four million writes per second.
                let busy_ms = rng.below(2) * rng.below(3_600_000);
                time = time + 1000 + busy_ms;
                reached = first_of(current) + 4000 * busy_ms;
            }
        }
    }

    #[test]
    fn new_history_starts_above_its_predecessor_even_with_a_wrong_clock() {
        let rng = &mut Rng::from_u64(7);
        for old in [HistoryId(position_at(TODAY_MS)), counted_at(1 << 55), HistoryId(1 << 59)] {
            let known = first_of(old) + (1 << 30);
            for time in [0, TODAY_MS - YEAR_MS, TODAY_MS, TODAY_MS + 60_000, u64::MAX] {
                let new = next_timed(old, known, time, rng);
                assert!(
                    new > old && (known + (1 << 47)..1 << 60).contains(&first_of(new)),
                    "{old} at {time}"
                );
            }
            assert!(first_of(next(old, rng)) > known + (1 << 47));
            assert!(next_timed(old, 0, TODAY_MS - 1000, rng) < next_timed(old, 0, TODAY_MS, rng));
        }
    }

    #[test]
    fn new_timed_history_starts_above_a_counted_history_that_is_ahead_of_the_clock() {
        let floor = covering(counted_at(1 << 55), HistoryId(position_at(TODAY_MS)));
        assert!(first_of(next_timed(floor, 0, TODAY_MS + YEAR_MS, &mut Rng::from_u64(7))) > 1 << 55);
    }

    #[test]
    fn new_history_starts_above_all_earlier_log_indexes() {
        let mut rng = Rng::from_u64(7);
        let mut old = HistoryId(0);
        let mut reached = 0;
        for _ in 0..100 {
            let one = next(old, &mut rng);
            let other = next(old, &mut rng);
            assert!(one != other && one > old && other > old);
            assert!(first_of(one.min(other)) > reached, "after years of writes");
            old = one;
            reached = first_of(one) + (1 << 47);
            assert!(first_of(next(one, &mut rng)) < 1 << 62, "the wire format's limit");
        }
    }

    #[test]
    fn new_histories_get_distinct_first_views_far_above_the_old_view() {
        let mut rng = Rng::from_u64(7);
        let one = next_view(ViewId(3), &mut rng);
        let other = next_view(ViewId(3), &mut rng);
        assert!(one != other && one.0.min(other.0) >= 3 + VIEWS_APART);
    }
}
