//! Bounds how long keys and hash fields may be seen.

use std::ops::Range;

use crate::check::excuses::Excuses;
use crate::check::{Check, ensure};
use crate::operations::Observed;
use crate::scenario::{MILLIS, Scenario};

/// A read that found a field with a time to live.
#[derive(Debug)]
pub(super) struct Sighting {
    pub(super) field: String,
    /// From the reply that set the time to live until the start of the read.
    pub(super) life: Range<u64>,
    pub(super) ttl_ms: u64,
}

impl Sighting {
    pub(super) fn check(&self, excuses: &Excuses) -> Check {
        let Self { field, life, ttl_ms } = self;
        ensure!(
            !excuses.is_overdue(life, *ttl_ms),
            Expiry,
            "{field} had {ttl_ms} ms, and lived during {life:?}"
        );
        Ok(())
    }
}

/// What a client has seen of one key.
#[derive(Debug)]
pub(super) struct Life {
    /// Its last name.
    pub(super) key: String,
    pub(super) ttl_ms: u64,
    /// The request that has created the key.
    pub(super) created: Range<u64>,
    /// The start of the last request that has found it.
    pub(super) found: u64,
    /// The end of the request that has missed it.
    pub(super) missed: Option<u64>,
    /// The time that its renames have taken.
    pub(super) renaming: u64,
}

impl Life {
    pub(super) fn check(
        &self,
        scenario: &Scenario,
        observed: &Observed,
        excuses: &Excuses,
        is_evicted: bool,
    ) -> Check {
        let clocks = observed.clocks(scenario);
        // Only exact clocks relate two partitions exactly.
        let wall_clocks = scenario.wall_clocks.as_ref();
        let are_exact =
            clocks.are_exact() && wall_clocks.is_some_and(|it| it.skew_ms() == 0 && it.wrong.is_empty());
        let shift = if are_exact { 0 } else { 2 * self.renaming };
        // A deadline that is written again may move within its millisecond.
        let is_early =
            |end| clocks.may_count(self.created.start, end) + shift + MILLIS < self.ttl_ms * MILLIS;
        ensure!(
            is_evicted || !self.missed.is_some_and(is_early),
            Expiry,
            "a key has expired early: {self:?}"
        );
        let life = self.created.end..self.found;
        let is_late = observed.began_finalized
            && !excuses.has_fault(&life)
            && excuses.is_overdue(&life, self.ttl_ms + shift.div_ceil(MILLIS));
        ensure!(!is_late, Expiry, "its uses have prolonged a key: {self:?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_that_outlives_its_deadline_needs_a_fault() {
        let seen_after = |ms| Sighting { field: "h f".to_owned(), life: 0..ms * MILLIS, ttl_ms: 1_000 };
        assert!(seen_after(1_002).check(&Excuses::none()).is_ok());
        assert!(seen_after(1_003).check(&Excuses::none()).is_err());
        assert!(seen_after(1_003).check(&Excuses::default()).is_ok());
    }
}
