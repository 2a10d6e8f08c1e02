//! Monotonic time, supplied by the caller.

use core::ops::{Add, AddAssign, Sub};
pub use std::time::Duration;

/// A point in monotonic time, in nanoseconds since an origin that only the driver knows.
///
/// The core never reads a clock: every instant it holds was handed to it by its driver, so that the
/// simulator can run the same code in virtual time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

impl Instant {
    /// The driver's origin of time.
    pub const ZERO: Self = Self(0);

    /// The instant `nanos` nanoseconds after the driver's origin.
    #[inline]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the driver's origin.
    #[inline]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Time since `earlier`, zero if `earlier` is later.
    #[inline]
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        span(self.nanos_since(earlier))
    }

    /// Like [`Self::saturating_since`], in nanoseconds. The packet path uses it to avoid conversions.
    #[inline]
    pub const fn nanos_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Minimum sleep for timers that need not be precise. Linux usually ticks every 4 ms (`CONFIG_HZ=250`). An earlier
/// timer must be programmed in hardware, which in a VM costs 2 to 4 µs, as much as sending a datagram.
pub const NAP: Duration = Duration::from_millis(4);

/// The wake-up time for a deadline that may fire a few milliseconds late.
pub fn nap(now: Instant, due: Instant) -> Instant {
    if due <= now { due } else { due.max(now + NAP) }
}

/// The earliest of the deadlines that are set.
#[inline(always)]
pub fn earliest<const N: usize>(deadlines: [Option<Instant>; N]) -> Option<Instant> {
    const NEVER: Instant = Instant(u64::MAX);
    let first = Instant(deadlines.iter().fold(NEVER.0, |first, at| at.map_or(first, |at| first.min(at.0))));
    (first < NEVER).then_some(first)
}

/// Like `Duration::from_nanos`, but avoids the division for the sub-second values of the packet path.
#[inline]
pub const fn span(nanos: u64) -> Duration {
    if nanos < 1_000_000_000 { Duration::new(0, nanos as u32) } else { Duration::from_nanos(nanos) }
}

/// Converts to nanoseconds, saturating at 584 years because peers can send any value.
#[inline]
pub const fn nanos(duration: Duration) -> u64 {
    if duration.as_secs() == 0 {
        return duration.subsec_nanos() as u64;
    }
    duration.as_secs().saturating_mul(1_000_000_000).saturating_add(duration.subsec_nanos() as u64)
}

impl Add<Duration> for Instant {
    type Output = Self;
    #[inline]
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

impl AddAssign<Duration> for Instant {
    #[inline]
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    #[inline]
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(duration)))
    }
}

impl Sub for Instant {
    type Output = Duration;
    #[inline]
    fn sub(self, earlier: Self) -> Duration {
        self.saturating_since(earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_returns_the_minimum_deadline_and_ignores_none() {
        let at = |nanos| Some(Instant::from_nanos(nanos));
        assert_eq!(earliest([None, at(7), None, at(5), at(9)]), at(5));
        assert_eq!(earliest([None, None]), None);
    }

    #[test]
    fn nap_extends_a_short_sleep_to_4_ms_unless_the_deadline_has_passed() {
        let at = |millis| Instant::ZERO + Duration::from_millis(millis);
        for (due, until) in
            [(at(3), at(3)), (at(10), at(10)), (at(11), at(14)), (at(14), at(14)), (at(99), at(99))]
        {
            assert_eq!(nap(at(10), due), until);
        }
    }

    #[test]
    fn arithmetic_saturates_and_never_panics() {
        let start = Instant::from_nanos(5);
        assert_eq!(start + Duration::from_nanos(7), Instant::from_nanos(12));
        assert_eq!(start - Duration::from_secs(1), Instant::ZERO);
        assert_eq!(start - Instant::from_nanos(9), Duration::ZERO);
        assert_eq!(start + Duration::MAX, Instant::from_nanos(u64::MAX));
    }
}
