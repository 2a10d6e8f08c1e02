//! The rules by which the hosts agree on who takes a backup. Each function gives the next state of the backups.

use std::time::Duration;

use haystack_wire::message::ledger::Period;
use haystack_wire::message::shared::Backups;

/// After this long without a renewal, another host takes over.
const LEASE_MS: u64 = 120_000;
pub(super) const RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// A recorded time that is further ahead comes from a wrong clock, and must not put off the backups until then.
const SKEW_MAX_MS: u64 = 600_000;

/// A lease. Its end also identifies it.
#[derive(Clone, Copy)]
pub(super) struct Lease {
    end_ms: u64,
}

/// Whether a backup is due, if the last good one began at `good_ms`.
pub(super) fn is_due(good_ms: u64, period: Period, now: u64) -> bool {
    !(period.start_ms..now + SKEW_MAX_MS).contains(&good_ms)
}

/// The state after a run that could not read its settings. Without a deadline, nothing would report that.
pub(super) fn failed_to_start(state: &Backups, now: u64) -> Backups {
    Backups { overdue_ms: if state.overdue_ms == 0 { now } else { state.overdue_ms }, ..state.clone() }
}

impl Lease {
    pub(super) const fn starting(now: u64) -> Self {
        Self { end_ms: now + LEASE_MS }
    }

    pub(super) const fn is_held(self, state: &Backups) -> bool {
        state.lease_ms == self.end_ms
    }

    /// Takes the lease if a backup is wanted and nobody else has it.
    pub(super) fn acquire(
        self,
        state: &Backups,
        period: Period,
        now: u64,
        is_wanted: bool,
    ) -> Option<Backups> {
        if (now..self.end_ms + SKEW_MAX_MS).contains(&state.lease_ms) {
            return None;
        }
        if !is_wanted {
            // The schedule may have changed since the last backup.
            return Some(Backups { overdue_ms: period.next_overdue_ms(), ..state.clone() });
        }
        // If every run dies, this deadline reports it.
        let overdue_ms = if state.overdue_ms == 0 { now + period.grace_ms() } else { state.overdue_ms };
        Some(Backups { lease_ms: self.end_ms, overdue_ms, ..state.clone() })
    }

    /// Takes the place of the `earlier` lease, unless that was lost.
    pub(super) fn replace(self, earlier: Self, state: &Backups) -> Option<Backups> {
        earlier.is_held(state).then(|| Backups { lease_ms: self.end_ms, ..state.clone() })
    }

    /// Ends a run, with the time and the place of its backup if that is good. A period without one is overdue at once.
    pub(super) fn release(
        self,
        state: &Backups,
        good: Option<(u64, String)>,
        period: Period,
        now: u64,
    ) -> Backups {
        let lease_ms = if self.is_held(state) { 0 } else { state.lease_ms };
        match good {
            Some((good_ms, place)) => {
                Backups { good_ms, place, overdue_ms: period.next_overdue_ms(), lease_ms }
            }
            None if is_due(state.good_ms, period, now) => {
                Backups { overdue_ms: state.overdue_ms.clamp(1, now), lease_ms, ..state.clone() }
            }
            None => Backups { lease_ms, ..state.clone() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;
    const TODAY: Period = Period { start_ms: 100 * DAY, length_ms: DAY };
    const NOW: u64 = TODAY.start_ms + 1000;

    /// The state after a host has begun a run at `now`, if it may.
    fn begin(state: &Backups, period: Period, now: u64) -> Option<Backups> {
        let lease = Lease::starting(now);
        lease
            .acquire(state, period, now, is_due(state.good_ms, period, now))
            .filter(|state| lease.is_held(state))
    }

    #[test]
    fn one_host_takes_the_backup_of_each_period() {
        let running = begin(&Backups::default(), TODAY, NOW).unwrap();
        assert!(running.overdue_ms > NOW);
        assert_eq!(begin(&running, TODAY, NOW + 1), None);
        let done = Lease::starting(NOW).release(&running, Some((NOW, "n1".to_owned())), TODAY, NOW + 2);
        assert_eq!(begin(&done, TODAY, NOW + DAY / 2), None);
        assert!(Lease::starting(NOW + 3).acquire(&done, TODAY, NOW + 3, true).unwrap().lease_ms > 0);
        assert!(done.overdue_ms > NOW + DAY);
        assert!(begin(&done, Period { start_ms: 101 * DAY, ..TODAY }, NOW + DAY).is_some());
    }

    #[test]
    fn another_host_takes_over_once_the_lease_is_not_renewed() {
        let first = Lease::starting(NOW);
        let renewed = Lease::starting(NOW + 30_000);
        let running = renewed.replace(first, &begin(&Backups::default(), TODAY, NOW).unwrap()).unwrap();
        assert_eq!(begin(&running, TODAY, first.end_ms + 1), None);
        let taken = begin(&running, TODAY, renewed.end_ms + 1).unwrap();
        assert_eq!(Lease::starting(renewed.end_ms + 2).replace(renewed, &taken), None);
        assert_eq!(renewed.release(&taken, None, TODAY, renewed.end_ms + 2).lease_ms, taken.lease_ms);
    }

    #[test]
    fn a_failed_run_is_overdue_at_once_and_is_repeated() {
        let yesterday = Backups { good_ms: NOW - DAY, overdue_ms: NOW + DAY / 4, ..Backups::default() };
        let failed =
            Lease::starting(NOW).release(&begin(&yesterday, TODAY, NOW).unwrap(), None, TODAY, NOW + 1);
        assert_eq!(failed, Backups { overdue_ms: NOW + 1, ..yesterday });
        assert_eq!(begin(&failed, TODAY, NOW + 2).unwrap().overdue_ms, NOW + 1);
    }

    #[test]
    fn times_from_a_clock_that_was_far_ahead_delay_nothing() {
        let ahead = Backups { good_ms: NOW + 9 * DAY, lease_ms: NOW + 9 * DAY, ..Backups::default() };
        assert!(begin(&ahead, TODAY, NOW).is_some());
    }
}
