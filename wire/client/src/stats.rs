//! The client's counters and its estimate of response time.

use std::time::Duration;

/// Counters since the client was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Operations and admin requests begun.
    pub submitted: u64,
    /// Submissions rejected because too many operations were in flight.
    pub busy: u64,
    /// Requests sent, including retries and requests that open or close sessions.
    pub attempts: u64,
    /// Attempts made because an earlier one had no answer in time.
    pub retries: u64,
    /// Refusals that were followed by another attempt.
    pub refusals: u64,
    /// Replies that arrived after their operation had ended.
    pub late: u64,
    /// Writes that ended with an unknown outcome.
    pub unknown: u64,
    /// Sessions opened.
    pub sessions: u64,
    /// Sessions abandoned because a write of unknown outcome blocked their window.
    pub sessions_stuck: u64,
    /// Sessions that the client asked to close because it no longer needed them.
    pub sessions_closed: u64,
    /// Sessions that expired.
    pub sessions_expired: u64,
    /// Times that a link's send window was full.
    pub blocked: u64,
    /// Undecodable or unexpected messages, which were dropped.
    pub malformed: u64,
    /// Partition maps that were ignored because they came from another cluster.
    pub foreign_maps: u64,
    /// Times that a new process answered at the address of a connected daemon.
    pub replaced: u64,
}

impl Stats {
    /// The counters by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        [
            ("submitted", self.submitted),
            ("busy", self.busy),
            ("attempts", self.attempts),
            ("retries", self.retries),
            ("refusals", self.refusals),
            ("late", self.late),
            ("unknown", self.unknown),
            ("sessions", self.sessions),
            ("sessions_stuck", self.sessions_stuck),
            ("sessions_closed", self.sessions_closed),
            ("sessions_expired", self.sessions_expired),
            ("blocked", self.blocked),
            ("malformed", self.malformed),
            ("foreign_maps", self.foreign_maps),
            ("replaced", self.replaced),
        ]
        .into_iter()
    }
}

/// The smoothed response time, by RFC 6298 (section 2) with Karn's rule. Retry timeouts follow it, so that retries do
/// not add load to a slow cluster. Stored in nanoseconds, because every operation reads it.
#[derive(Clone, Copy, Debug, Default)]
pub struct AnswerTime {
    smoothed: u64,
    variation: u64,
}

impl AnswerTime {
    /// The smoothed time; zero before the first answer.
    pub const fn smoothed(&self) -> Duration {
        Duration::from_nanos(self.smoothed)
    }

    /// An upper estimate of the response time, used as the retry timeout.
    pub fn bound(&self) -> Duration {
        Duration::from_nanos(self.smoothed + self.variation * 4)
    }

    pub(super) fn sample(&mut self, time: Duration) {
        let time = time.as_nanos() as u64;
        if self.smoothed == 0 {
            self.smoothed = time;
            self.variation = time / 2;
        } else {
            let error = self.smoothed.abs_diff(time);
            self.variation = (self.variation * 3 + error) / 4;
            self.smoothed = (self.smoothed * 7 + time) / 8;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retry_bound_tracks_the_measured_response_time() {
        let mut time = AnswerTime::default();
        assert_eq!(time.bound(), Duration::ZERO);
        time.sample(Duration::from_millis(100));
        assert_eq!((time.smoothed(), time.bound()), (Duration::from_millis(100), Duration::from_millis(300)));
        (0..200).for_each(|_| time.sample(Duration::from_millis(900)));
        assert!(time.bound() >= Duration::from_millis(890) && time.bound() < Duration::from_secs(1));
    }
}
