//! Virtual time and the hosts' monotonic clocks.

use std::cell::Cell;

use haystack_wire::Instant;

const MILLION: u64 = 1_000_000;

/// An upper bound on a run's length, in nanoseconds. Multiplying it by a million does not overflow.
const FAR: u64 = 5 * 3600 * 1_000_000_000;

/// A host's monotonic clock, with its own origin and rate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    offset: u64,
    /// How much too fast the clock runs, in parts per million.
    drift: i64,
}

impl Clock {
    /// A clock that shows `offset` at time 0.
    pub(crate) const fn new(offset: u64, drift: i64) -> Self {
        Self { offset, drift }
    }

    /// Moves the clock forward.
    pub(crate) const fn jump(&mut self, nanos: u64) {
        self.offset += nanos;
    }

    pub(crate) const fn drifts(self) -> bool {
        self.drift != 0
    }

    /// The clock's reading at the virtual time `time`.
    pub(crate) const fn at(self, time: u64) -> Instant {
        let drifted = time.cast_signed() * self.drift / MILLION.cast_signed();
        Instant::from_nanos(self.offset + time.saturating_add_signed(drifted))
    }

    /// The earliest virtual time at which the clock reads `instant` or later.
    pub(crate) fn when(self, instant: Instant) -> u64 {
        let shown = instant.as_nanos().saturating_sub(self.offset).min(FAR);
        if self.drift == 0 {
            return shown;
        }
        // Readings are rounded, so start just below the quotient and search upwards.
        let rate = MILLION.saturating_add_signed(self.drift);
        let mut time = (shown * MILLION / rate).saturating_sub(2);
        while self.at(time).as_nanos() - self.offset < shown {
            time += 1;
        }
        time
    }
}

/// The virtual time of this thread's run, in nanoseconds.
pub(crate) fn time() -> u64 {
    CLOCK.get()
}

/// Sets the value that [`time`] returns.
pub(crate) fn note_time(now: u64) {
    CLOCK.set(now);
}

thread_local! {
/// The virtual time of this thread's run, in nanoseconds.
static CLOCK: Cell<u64> = const { Cell::new(0) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wakeup_time_is_never_early_under_drift() {
        for drift in [-20_000, -50, 0, 1, 20_000] {
            let clock = Clock::new(77_000, drift);
            for time in [0, 1, 999, 1_000_000_007, 60_000_000_000] {
                let when = clock.when(clock.at(time));
                assert!(when <= time && clock.at(when) >= clock.at(time), "{drift} {time} {when}");
            }
        }
    }
}
