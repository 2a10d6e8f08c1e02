//! Decides when a cluster raises its feature level without an operator (docs/operations/upgrade.md#finalize).
//!
//! A level cannot be lowered, so raising it ends the time in which a node can be rolled back. This only decides when to
//! ask: [`next_mode`](crate::mode::next_mode) checks every request, whoever sends it.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::level::Level;

/// For how long all members must have supported a level.
pub const FINALIZE_AFTER: Duration = Duration::from_secs(24 * 3600);

/// One node's record of what the members have supported. It is not replicated, so a restart only prolongs the wait.
#[derive(Debug)]
pub struct Finalizer {
    delay: Duration,
    /// A level that all members have supported, and since when no member has reported a lower one.
    common: Option<(Level, Instant)>,
}

impl Finalizer {
    /// Waits for `delay`, which is [`FINALIZE_AFTER`] outside tests.
    pub const fn new(delay: Duration) -> Self {
        Self { delay, common: None }
    }

    /// Notes the level that each member reports now, or `None` for one that is not linked. Returns the level that all
    /// have supported for long enough.
    pub fn review(&mut self, now: Instant, reported: &[Option<Level>]) -> Option<Level> {
        let lowest = reported.iter().flatten().copied().reduce(Level::min)?;
        self.common.take_if(|(level, _)| !lowest.includes(*level));
        // A restart does not reset the wait. The absent node may be rolling back, though, so nothing is due without it.
        if reported.contains(&None) {
            return None;
        }
        self.common.take_if(|(level, _)| *level != lowest);
        let (level, since) = *self.common.get_or_insert((lowest, now));
        (now >= since + self.delay).then_some(level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Option<Level> = Some(Level::LATEST.previous());
    const NEW: Option<Level> = Some(Level::LATEST);

    /// Whether the latest level is due after each of these reports, which are given with their hours.
    fn due(reports: &[(u64, [Option<Level>; 3])]) -> Vec<bool> {
        let mut finalizer = Finalizer::new(FINALIZE_AFTER);
        let at = |hour: u64| Instant::ZERO + Duration::from_secs(hour * 3600);
        reports.iter().map(|(hour, reported)| finalizer.review(at(*hour), reported) == NEW).collect()
    }

    #[test]
    fn the_day_begins_when_the_last_member_is_upgraded() {
        let reports =
            [(0, [NEW, NEW, OLD]), (30, [NEW, NEW, OLD]), (31, [NEW; 3]), (54, [NEW; 3]), (55, [NEW; 3])];
        assert_eq!(due(&reports), [false, false, false, false, true]);
    }

    #[test]
    fn an_absent_member_neither_begins_nor_resets_the_day_and_is_awaited() {
        let absent = [NEW, NEW, None];
        let reports = [(0, absent), (30, [NEW; 3]), (40, absent), (60, absent), (61, [NEW; 3])];
        assert_eq!(due(&reports), [false, false, false, false, true]);
    }

    #[test]
    fn a_rollback_resets_the_day_even_while_another_member_is_absent() {
        let reports = [(0, [NEW; 3]), (10, [NEW, OLD, None]), (20, [NEW; 3]), (30, [NEW; 3]), (44, [NEW; 3])];
        assert_eq!(due(&reports), [false, false, false, false, true]);
    }
}
