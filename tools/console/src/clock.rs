//! Clocks and deadlines.

use std::time::{Duration, Instant, SystemTime};

/// The current monotonic time.
#[expect(clippy::disallowed_methods, reason = "the tool measures what people wait for")]
pub fn now() -> Instant {
    Instant::now()
}

/// The time of day, for output and for the age of a backup.
#[expect(clippy::disallowed_methods, reason = "the daemons tell ages, and people want times")]
pub fn wall() -> SystemTime {
    SystemTime::now()
}

/// This host's clock, in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// A deadline.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    end: Instant,
}

impl Limit {
    /// A deadline `time` from now.
    pub fn of(time: Duration) -> Self {
        Self { end: now() + time }
    }

    /// The earlier of this deadline and `time` from now.
    pub fn at_most(self, time: Duration) -> Self {
        Self { end: self.end.min(now() + time) }
    }

    /// The remaining time.
    pub fn left(&self) -> Duration {
        self.end.saturating_duration_since(now())
    }
}

/// Sleeps between two polls of the cluster.
#[expect(clippy::disallowed_methods, reason = "there is no event to wait for, only a state to ask for")]
pub fn pause(time: Duration) {
    std::thread::sleep(time);
}
