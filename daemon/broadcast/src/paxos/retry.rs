//! The retransmission timer, and how long a message may take to arrive.

use std::time::Duration;

use haystack_wire::Instant;

use super::types::Limits;

/// The lowest bandwidth, in bytes per second, at which a leader can send maximum-size entries without being deposed: 4
/// Mbit/s.
const SLOW_LINE: u64 = 500_000;

/// Transmission time of `bytes` at [`SLOW_LINE`].
pub(super) fn flight(bytes: u64) -> Duration {
    Duration::from_micros(bytes * 1_000_000 / SLOW_LINE)
}

/// Exponential backoff. The interval stays raised while replies arrive after the timeout, so a long round trip does not
/// cause constant retransmissions.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retry {
    at: Option<Instant>,
    pause: Duration,
    fired: bool,
}

impl Retry {
    pub(super) const fn new(limits: &Limits) -> Self {
        Self { at: None, pause: limits.retry_min, fired: false }
    }

    /// A timer that has already backed off `doublings` times.
    pub(super) fn after(limits: &Limits, doublings: u32) -> Self {
        Self { pause: (limits.retry_min * (1 << doublings)).min(limits.retry_max), ..Self::new(limits) }
    }

    /// Starts the timer unless it is running.
    pub(super) fn arm(&mut self, now: Instant) {
        self.at.get_or_insert(now + self.pause);
    }

    /// Handles a response: restarts the timer if messages are `outstanding`, and stops it otherwise.
    pub(super) fn answered(&mut self, now: Instant, limits: &Limits, outstanding: bool) {
        if !self.fired || !outstanding {
            self.pause = limits.retry_min;
        }
        self.fired = false;
        self.at = outstanding.then(|| now + self.pause);
    }

    /// Returns whether a retransmission is due, and backs off if so.
    pub(super) fn fire(&mut self, now: Instant, limits: &Limits) -> bool {
        if self.at.is_none_or(|at| at > now) {
            return false;
        }
        self.pause = (self.pause * 2).min(limits.retry_max);
        self.fired = true;
        self.at = Some(now + self.pause);
        true
    }

    /// Expires the timer now, after a known loss.
    pub(super) const fn hasten(&mut self, now: Instant) {
        self.at = Some(now);
    }

    pub(super) const fn at(&self) -> Option<Instant> {
        self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_interval_doubles_to_maximum_and_resets_after_timely_reply() {
        let limits = Limits::default();
        let mut retry = Retry::new(&limits);
        assert!(!retry.fire(Instant::ZERO, &limits), "an unarmed timer must not fire");
        retry.arm(Instant::ZERO);
        let mut fired = Vec::new();
        for millis in 0..4000 {
            let now = Instant::ZERO + Duration::from_millis(millis);
            if retry.fire(now, &limits) {
                fired.push(millis);
            }
        }
        assert_eq!(fired, [100, 300, 700, 1500, 2500, 3500]);
        let now = Instant::ZERO + Duration::from_secs(4);
        retry.answered(now, &limits, true);
        assert_eq!(retry.at(), Some(now + limits.retry_max), "a late reply keeps the interval raised");
        retry.answered(now, &limits, true);
        assert_eq!(retry.at(), Some(now + limits.retry_min));
        retry.answered(now, &limits, false);
        assert_eq!(retry.at(), None);
    }
}
