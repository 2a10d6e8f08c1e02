//! Bounds how late a hash field may be seen.

use std::ops::Range;

use crate::check::excuses::Excuses;
use crate::check::{Check, ensure};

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::MILLIS;

    #[test]
    fn a_field_that_outlives_its_deadline_needs_a_fault() {
        let seen_after = |ms| Sighting { field: "h f".to_owned(), life: 0..ms * MILLIS, ttl_ms: 1_000 };
        assert!(seen_after(1_002).check(&Excuses::none()).is_ok());
        assert!(seen_after(1_003).check(&Excuses::none()).is_err());
        assert!(seen_after(1_003).check(&Excuses::default()).is_ok());
    }
}
