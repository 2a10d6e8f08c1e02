//! The only place that reads a clock.

use std::cell::Cell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use haystack_wire::Instant;
use rustix::time::{ClockId, clock_gettime};

/// A reading of the wall clock that takes longer is repeated, up to this many attempts.
const READING_TIME_MAX: Duration = Duration::from_millis(1);
const READING_ATTEMPTS_MAX: u32 = 4;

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

    /// [`unix_millis`], and when it was read. A stall between the two would look like a step of the wall clock, and so like
    /// an outage to a new leader.
    pub(crate) fn read_wall_clock(&self) -> (Instant, u64) {
        let mut attempts = 1;
        loop {
            let before = self.now();
            let unix_ms = unix_millis();
            let after = self.now();
            if after - before <= READING_TIME_MAX || attempts == READING_ATTEMPTS_MAX {
                return (after, unix_ms);
            }
            attempts += 1;
        }
    }
}

/// The clock of a thread that may compute for long. Such a step counts only up to a limit, because it would otherwise use
/// up the timeouts of requests that the thread has yet to send, or whose answers it has yet to read.
#[derive(Debug)]
pub(crate) struct ThreadClock {
    clock: Clock,
    step_max: Option<Duration>,
    /// The last reading unless the thread has slept since, and the time that was left out so far.
    last: Cell<Option<Instant>>,
    skipped: Cell<Duration>,
}

impl ThreadClock {
    pub(crate) const fn new(clock: Clock, step_max: Option<Duration>) -> Self {
        Self { clock, step_max, last: Cell::new(None), skipped: Cell::new(Duration::ZERO) }
    }

    pub(crate) fn now(&self) -> Instant {
        let now = self.clock.now();
        let Some(step_max) = self.step_max else { return now };
        if let Some(last) = self.last.replace(Some(now)) {
            self.skipped.set(self.skipped.get() + now.saturating_since(last).saturating_sub(step_max));
        }
        now - self.skipped.get()
    }

    /// How far [`Self::now`] is behind the daemon's clock.
    pub(crate) const fn skipped(&self) -> Duration {
        self.skipped.get()
    }

    /// Makes all time until the next reading count.
    pub(crate) fn begin_sleep(&self) {
        self.last.set(None);
    }
}

/// The wall clock in milliseconds, or 0 if it is set before 1970. It is read through the C library, where tests can shift it.
#[expect(clippy::disallowed_methods, reason = "the driver reads the clock")]
pub(crate) fn unix_millis() -> u64 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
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

fn nanos(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
