//! The only place that reads a clock.
//!
//! All threads share one monotonic clock. It is a function, and not a value that could be started a second time, so every
//! [`Instant`] of this process has the same origin.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use haystack_wire::Instant;
use rustix::time::{ClockId, clock_gettime};

/// A reading of the wall clock that takes longer is repeated, up to this many attempts.
const READING_TIME_MAX: Duration = Duration::from_millis(1);
const READING_ATTEMPTS_MAX: u32 = 4;

/// The time since this process first asked for it. It includes suspended time, so that a resumed leader sees that its lease
/// has expired.
pub(crate) fn now() -> Instant {
    static ORIGIN: LazyLock<u64> = LazyLock::new(boottime);
    // The origin comes first, since the first call would otherwise read a time before it.
    let origin = *ORIGIN;
    Instant::from_nanos(boottime() - origin)
}

/// [`unix_millis`], and when that millisecond began. A stall between the readings of the two clocks would look like a step of
/// the wall clock, and so like an outage to a new leader.
pub(crate) fn read_wall_clock() -> (Instant, u64) {
    let mut attempts = 1;
    loop {
        let before = now();
        let date = since_1970();
        let after = now();
        if after - before <= READING_TIME_MAX || attempts == READING_ATTEMPTS_MAX {
            let began = after.as_nanos().saturating_sub((date.subsec_nanos() % 1_000_000).into());
            return (Instant::from_nanos(began), date.as_millis() as u64);
        }
        attempts += 1;
    }
}

/// The wall clock, or 0 if it is set before 1970. It is read through the C library, where tests can shift it.
#[expect(clippy::disallowed_methods, reason = "the driver reads the clock")]
fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The wall clock in milliseconds.
pub(crate) fn unix_millis() -> u64 {
    let time = since_1970();
    time.as_secs() * 1000 + u64::from(time.subsec_millis())
}

/// Converts a recent timestamp of the kernel's wall clock to nanoseconds since the machine started. A step of the wall clock
/// then affects only the timestamps that are being converted at that moment.
pub(crate) fn boottime_of(unix_nanos: u64) -> u64 {
    let age = nanos(ClockId::Realtime).saturating_sub(unix_nanos);
    boottime().saturating_sub(age)
}

/// Nanoseconds since the machine started.
fn boottime() -> u64 {
    nanos(ClockId::Boottime)
}

#[expect(clippy::disallowed_methods, reason = "the driver reads the clock")]
fn nanos(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
