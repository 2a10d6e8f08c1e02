//! The date by which the Redis port converts absolute times, as in EXPIREAT, and which TIME reports.
//!
//! It is the host's own, unless the [other nodes](Node::confirmed_unix_ms) contradict that. The port first waits to hear one of
//! them. One wrong wall clock thus expires no key early.

use std::time::Duration;

use haystack_core::node::{CLOCK_SKEW_MAX_MS, Node};
use haystack_wire::Instant;

/// How long a node that knows a leader waits for another node's clock. That arrives within 0.2 s of their link.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How often the nodes' clocks are compared.
const PERIOD: Duration = Duration::from_millis(100);
/// A smaller change of their date is not worth waking the Redis threads.
const STEP_MIN_MS: u64 = 100;

/// What the nodes' wall clocks showed at the origin of the process's monotonic clock, once they have been heard. A step of
/// this host's wall clock does not change it, and so is noticed at once.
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
        majority_ms.filter(|date| date.abs_diff(own_ms) > CLOCK_SKEW_MAX_MS).unwrap_or(own_ms)
    }
}

/// Follows the [`MajorityDate`] on the node's thread.
#[derive(Debug, Default)]
pub(super) struct DateObserver {
    due: Instant,
    reported: MajorityDate,
    wait: Wait,
}

/// The wait for the first date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Wait {
    /// The node knows no leader, so it cannot serve anyway.
    #[default]
    ForLeader,
    /// The node has learned of a leader.
    Begins,
    Until(Instant),
    Over,
}

impl DateObserver {
    /// Whether the port may convert dates.
    pub(super) fn is_settled(&self) -> bool {
        self.wait == Wait::Over
    }

    /// Limits the wait. A node may lead alone while all its peers are down, and must then rely on its own clock.
    pub(super) fn note_leader(&mut self) {
        if self.wait == Wait::ForLeader {
            self.wait = Wait::Begins;
        }
    }

    /// The date, if it has changed.
    pub(super) fn poll(&mut self, now: Instant, node: &Node) -> Option<MajorityDate> {
        if now < self.due && self.is_settled() {
            return None;
        }
        self.due = now + PERIOD;
        self.observe(now, node.confirmed_unix_ms(now))
    }

    fn observe(&mut self, now: Instant, unix_ms: Option<u64>) -> Option<MajorityDate> {
        self.wait = match self.wait {
            _ if unix_ms.is_some() => Wait::Over,
            Wait::Begins => Wait::Until(now + WAIT_MAX),
            Wait::Until(end) if now >= end => Wait::Over,
            wait => wait,
        };
        // The last date stays while no peer is heard, as after a stall or a replacement of the node. The threads go on
        // serving through other daemons, and the host's clock has not become any more trustworthy.
        let at_zero_ms = unix_ms?.checked_sub(millis(now))?;
        let has_changed = self.reported.at_zero_ms.is_none_or(|old| old.abs_diff(at_zero_ms) >= STEP_MIN_MS);
        has_changed.then(|| {
            self.reported = MajorityDate { at_zero_ms: Some(at_zero_ms) };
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

    #[test]
    fn the_port_waits_for_another_clock_unless_it_leads_alone() {
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        let [mut joined, mut alone] = [(); 2].map(|()| DateObserver::default());
        for observer in [&mut joined, &mut alone] {
            observer.observe(at(0), None);
            observer.note_leader();
            observer.observe(at(60), None);
            assert!(!observer.is_settled(), "the time without a leader does not count");
        }
        assert_eq!(joined.observe(at(60), Some(100_000)).unwrap().at_zero_ms, Some(40_000));
        assert!(alone.observe(at(61), None).is_none());
        assert!(joined.is_settled() && alone.is_settled());
    }
}
