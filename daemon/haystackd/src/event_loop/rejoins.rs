//! Ends a node that keeps giving up its ID, since a further attempt would fare no better.

use std::time::Duration;

use haystack_wire::Instant;

/// More rejoins than this within [`REJOIN_WINDOW`] end the process.
pub(super) const REJOINS_MAX: usize = 5;
pub(super) const REJOIN_WINDOW: Duration = Duration::from_secs(600);

/// The times of the recent rejoins.
#[derive(Debug, Default)]
pub(super) struct Rejoins(Vec<Instant>);

impl Rejoins {
    /// Counts a rejoin, and returns whether it may go ahead.
    pub(super) fn admit(&mut self, now: Instant) -> bool {
        self.0.retain(|at| now < *at + REJOIN_WINDOW);
        self.0.push(now);
        self.0.len() <= REJOINS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rejoins_in_quick_succession_end_the_process() {
        let admitted = |pause: Duration| {
            let mut rejoins = Rejoins::default();
            (0..20).take_while(|count| rejoins.admit(Instant::ZERO + pause * *count)).count()
        };
        assert_eq!(admitted(REJOIN_WINDOW / (REJOINS_MAX as u32 + 1)), REJOINS_MAX);
        assert_eq!(admitted(REJOIN_WINDOW / REJOINS_MAX as u32), 20);
    }
}
