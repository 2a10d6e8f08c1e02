//! How history numbers map to log positions, and thereby to versions and fencing tokens.
//!
//! The number of a *counted* history consists of a counter followed by 20 random bits, so it is only guaranteed to
//! exceed the numbers of its ancestors. The number of a *timed* history is its first log position, which is derived
//! from the wall clock. A timed history is therefore also ordered after unrelated older histories, such as an earlier
//! restore of the same backup. See `docs/internals/consensus.md`.

use crate::ids::HistoryId;

/// The low bits of a history's number are random, so that concurrent recoveries begin different histories.
pub const RANDOM_BITS: u32 = 20;
/// The lowest timed history. Seven successive counted histories fit below it.
pub const TIMED_MIN: u64 = 1 << 52;
/// A restore starts its logs above a given position or fencing token, which may be at most this. The limit leaves room
/// for the logs to grow, since messages carry positions only up to 2^60.
pub const RESTORABLE_MAX: u64 = 1 << 59;
/// The status counter with a daemon's wall clock, in milliseconds since 1970.
pub const CLOCK_COUNTER: &str = "clock.unix_ms";
/// The status counter with the date by most of the wall clocks that a daemon hears. It is absent if they disagree.
pub const MAJORITY_CLOCK_COUNTER: &str = "clock.majority_unix_ms";

/// Multiplier from a counted history's ID to its first log position.
const COUNTED_SCALE: u64 = 1 << 28;
/// The wall-clock time that maps to position [`TIMED_MIN`]: 2024-01-01 UTC.
const ORIGIN_UNIX_MS: u64 = 1_704_067_200_000;
/// How fast the clock advances log positions. This is faster than any partition appends entries, yet
/// positions stay below 2^53, and so exact as doubles, until 2058.
const POSITIONS_PER_MS: u64 = 4096;
/// Caps the elapsed time at 278 years, which keeps an absurd clock from exhausting the positions.
const ELAPSED_MAX_MS: u64 = 1 << 43;

/// Whether a history is numbered by its first position.
pub const fn is_timed(history: HistoryId) -> bool {
    history.0 >= TIMED_MIN
}

/// The first log position of `history`. For the directory group, this is also the history's first map epoch.
pub const fn first_of(history: HistoryId) -> u64 {
    if is_timed(history) { history.0 } else { history.0.saturating_mul(COUNTED_SCALE) }
}

/// The log position that corresponds to a wall-clock time. No timed history created by then with a correct
/// clock starts above it.
pub fn position_at(unix_ms: u64) -> u64 {
    TIMED_MIN + unix_ms.saturating_sub(ORIGIN_UNIX_MS).min(ELAPSED_MAX_MS) * POSITIONS_PER_MS
}

/// The counted history number that corresponds to `position`. Any successor of that history starts above `position`.
pub const fn counted_at(position: u64) -> HistoryId {
    HistoryId(position / COUNTED_SCALE)
}

/// The lowest possible successor of a counted history. The counter rises by two, so that `history` has room for at
/// least 2^48 log positions regardless of the random bits.
pub const fn counted_after(history: HistoryId) -> HistoryId {
    HistoryId(((history.0 >> RANDOM_BITS) + 2) << RANDOM_BITS)
}

/// The position that [`position_at`] must exceed before a timed successor of `history` can be derived from the clock.
pub const fn clock_floor(history: HistoryId) -> u64 {
    if is_timed(history) { history.0 } else { counted_after(history).0.saturating_mul(COUNTED_SCALE) }
}

/// Returns a history whose successors start above both `a` and `b`. Taking the maximum is not enough, because a high
/// counted history can have higher log positions than a timed history.
pub fn covering(a: HistoryId, b: HistoryId) -> HistoryId {
    if is_timed(a.max(b)) { HistoryId(clock_floor(a).max(clock_floor(b))) } else { a.max(b) }
}
