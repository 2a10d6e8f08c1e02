//! The date by which the Redis port converts absolute times, as in EXPIREAT, and which TIME reports.
//!
//! It is the host's own, unless most nodes contradict that. One wrong wall clock thus expires no key early.

use std::time::Duration;

use haystack_core::node::Node;
use haystack_wire::Instant;

/// Correct wall clocks differ by at most this many milliseconds.
const SKEW_MAX_MS: u64 = 1000;
/// How often the nodes' clocks are compared.
const PERIOD: Duration = Duration::from_millis(100);
/// A smaller change of their date is not worth waking the Redis threads.
const STEP_MIN_MS: u64 = 100;

/// What most nodes' wall clocks showed at the monotonic clock's zero, if they agree. A step of this host's wall clock does
/// not change it, and so is noticed at once.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MajorityDate {
    at_zero_ms: Option<u64>,
}

const fn millis(now: Instant) -> u64 {
    now.as_nanos() / 1_000_000
}

impl MajorityDate {
    /// Milliseconds since 1970, given those of the host's wall clock.
    pub(super) fn correct(self, now: Instant, own_ms: u64) -> u64 {
        let majority_ms = self.at_zero_ms.map(|at_zero| at_zero + millis(now));
        majority_ms.filter(|date| date.abs_diff(own_ms) > SKEW_MAX_MS).unwrap_or(own_ms)
    }
}

/// Follows the [`MajorityDate`] on the node's thread.
#[derive(Debug, Default)]
pub(super) struct DateObserver {
    due: Instant,
    reported: MajorityDate,
}

impl DateObserver {
    /// The date, if it has changed.
    pub(super) fn poll(&mut self, now: Instant, node: &Node) -> Option<MajorityDate> {
        if now < self.due {
            return None;
        }
        self.due = now + PERIOD;
        let at_zero_ms = node.majority_unix_ms(now).and_then(|date| date.checked_sub(millis(now)));
        let has_changed = match (at_zero_ms, self.reported.at_zero_ms) {
            (Some(new), Some(old)) => new.abs_diff(old) >= STEP_MIN_MS,
            (new, old) => new != old,
        };
        has_changed.then(|| {
            self.reported = MajorityDate { at_zero_ms };
            self.reported
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_clock_counts_unless_the_majority_contradicts_it() {
        let now = Instant::ZERO + Duration::from_secs(5);
        let majority = MajorityDate { at_zero_ms: Some(100_000) };
        let own = [0, 104_200, 105_900, 86_505_000];
        assert_eq!(own.map(|own| majority.correct(now, own)), [105_000, 104_200, 105_900, 105_000]);
        assert_eq!(own.map(|own| MajorityDate::default().correct(now, own)), own);
    }
}
