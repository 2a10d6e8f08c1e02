//! The only place that reads a clock.

use std::time::{Duration, Instant, SystemTime};

/// The current monotonic time.
#[expect(clippy::disallowed_methods, reason = "the tool measures what people wait for")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// The time of day, for output and for the age of a backup.
#[expect(clippy::disallowed_methods, reason = "the daemons tell ages, and people want times")]
pub(crate) fn wall() -> SystemTime {
    SystemTime::now()
}

/// This host's clock, in milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// A monotonic time that all processes of this host share.
pub(crate) fn uptime() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(crate::platform::CLOCK)).unwrap_or_default()
}

/// A deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    end: Instant,
}

impl Limit {
    /// A deadline `time` from now.
    pub(crate) fn of(time: Duration) -> Self {
        Self { end: now() + time }
    }

    /// The earlier of this deadline and `time` from now.
    pub(crate) fn at_most(self, time: Duration) -> Self {
        Self { end: self.end.min(now() + time) }
    }

    /// The remaining time.
    pub(crate) fn left(&self) -> Duration {
        self.end.saturating_duration_since(now())
    }
}

/// Sleeps between two polls of the cluster.
#[expect(clippy::disallowed_methods, reason = "there is no event to wait for, only a state to ask for")]
pub(crate) fn pause(time: Duration) {
    std::thread::sleep(time);
}
