//! The wall clock, between the driver's readings of it.

use haystack_wire::Instant;

/// The latest reading: when it was taken, and the milliseconds since 1970.
#[derive(Debug, Default)]
pub(in crate::node) struct WallClock(Option<(Instant, u64)>);

impl WallClock {
    pub(in crate::node) const fn set(&mut self, now: Instant, unix_ms: u64) {
        self.0 = Some((now, unix_ms));
    }

    /// Milliseconds since 1970, if the driver has a wall clock.
    pub(in crate::node) fn unix_ms(&self, now: Instant) -> Option<u64> {
        self.0.map(|(read, unix_ms)| unix_ms + now.saturating_since(read).as_millis() as u64)
    }
}
