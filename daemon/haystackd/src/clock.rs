//! The only place that reads a clock.

use haystack_wire::Instant;
use rustix::time::{ClockId, clock_gettime};

/// A monotonic clock that includes suspended time, so that a resumed leader sees that its lease has expired.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    origin: u64,
}

impl Clock {
    /// A clock whose origin is now.
    pub(crate) fn start() -> Self {
        Self { origin: boottime() }
    }

    /// Now, in whole nanoseconds since the origin (wraps after 584 years).
    pub(crate) fn now(&self) -> Instant {
        Instant::from_nanos(boottime() - self.origin)
    }
}

/// The wall clock in milliseconds, or 0 if it is set before 1970.
pub(crate) fn unix_millis() -> u64 {
    let time = clock_gettime(ClockId::Realtime);
    u64::try_from(time.tv_sec).map_or(0, |seconds| seconds * 1000 + time.tv_nsec as u64 / 1_000_000)
}

/// Nanoseconds since the machine started.
fn boottime() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
