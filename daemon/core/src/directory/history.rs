//! Numbers the history that a group starts after data loss. Its indexes and views begin far above those of the previous
//! history, so that lost numbers are never reused.

pub use haystack_wire::history::first_of;
use haystack_wire::history::{RANDOM_BITS, TIMED_MIN, clock_floor, counted_after, is_timed, position_at};
use haystack_wire::ids::{HistoryId, ViewId};
use haystack_wire::rng::Rng;

/// The gap between the log indexes of two histories: enough for years of writes.
const POSITIONS_APART: u64 = 1 << 48;
/// The minimum jump in view number when a new history starts, so large that replicas still running the old history
/// never catch up.
const VIEWS_APART: u32 = 1 << 16;

/// The history after `old`, without a clock.
pub fn next(old: HistoryId, rng: &mut Rng) -> HistoryId {
    randomized(if is_timed(old) { old.0 + POSITIONS_APART } else { counted_after(old).0 }, rng)
}

/// The clock-based history ID that follows `old`. `reached` is the highest known log index of `old`.
pub fn next_timed(old: HistoryId, reached: u64, unix_ms: u64, rng: &mut Rng) -> HistoryId {
    let (floor, clock) = (clock_floor(old).max(reached), position_at(unix_ms));
    if clock >> RANDOM_BITS > floor >> RANDOM_BITS {
        return randomized(clock, rng);
    }
    // The log is ahead of the clock, which therefore does not bound it. Adding the time still orders successors of `old`.
    randomized(floor + POSITIONS_APART + (clock - TIMED_MIN), rng)
}

fn randomized(number: u64, rng: &mut Rng) -> HistoryId {
    HistoryId((number >> RANDOM_BITS << RANDOM_BITS) | rng.below(1 << RANDOM_BITS))
}

/// The first view of the history after `old`'s. Messages carry a view but no history, so histories must not share
/// views.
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
    fn positions_rise_through_any_order_of_restores_and_recoveries_and_fit_a_double() {
        for seed in 0..100 {
            let rng = &mut Rng::from_u64(seed);
            let (mut backups, mut current) = (vec![HistoryId(0)], HistoryId(0));
            let (mut time, mut reached) = (TODAY_MS + seed % 30 * YEAR_MS, 0);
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
                // A new leader waits for a second, and then takes four million writes per second.
                let busy_ms = rng.below(2) * rng.below(3_600_000);
                (time, reached) = (time + 1000 + busy_ms, first_of(current) + 4000 * busy_ms);
            }
        }
    }

    #[test]
    fn a_wrong_clock_does_not_put_a_history_below_its_predecessor() {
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
    fn a_floor_covers_a_counted_history_that_is_ahead_of_a_timed_one() {
        let floor = covering(counted_at(1 << 55), HistoryId(position_at(TODAY_MS)));
        assert!(first_of(next_timed(floor, 0, TODAY_MS + YEAR_MS, &mut Rng::from_u64(7))) > 1 << 55);
    }

    #[test]
    fn new_history_starts_above_all_earlier_log_indexes() {
        let mut rng = Rng::from_u64(7);
        let (mut old, mut reached) = (HistoryId(0), 0);
        for _ in 0..100 {
            let (one, other) = (next(old, &mut rng), next(old, &mut rng));
            assert!(one != other && one > old && other > old);
            assert!(first_of(one.min(other)) > reached, "after years of writes");
            (old, reached) = (one, first_of(one) + (1 << 47));
            assert!(first_of(next(one, &mut rng)) < 1 << 62, "the wire format's limit");
        }
    }

    #[test]
    fn the_views_of_two_histories_differ() {
        let mut rng = Rng::from_u64(7);
        let (one, other) = (next_view(ViewId(3), &mut rng), next_view(ViewId(3), &mut rng));
        assert!(one != other && one.0.min(other.0) >= 3 + VIEWS_APART);
    }
}
