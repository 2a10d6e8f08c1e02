//! Pacing: packets leave at the rate of the path and not in bursts that fill its queues.

use haystack_base::time::{Duration, Instant};

/// A burst may contain as many bytes as the pacing rate allows in this time. This compensates for timers, which have 1
/// ms granularity and may fire 1 ms late. Paths with an RTT below this time are never paced.
const BURST_TIME: Duration = Duration::from_millis(2);
/// Cap on elapsed microseconds, to prevent overflow.
const ELAPSED_MAX: u64 = 1_000_000;
/// Cap on the rate in bytes per second, to prevent overflow.
const RATE_MAX: u64 = 1 << 40;

const fn micros(duration: Duration) -> u64 {
    duration.as_nanos() as u64 / 1000
}

/// A leaky bucket that drains at the pacing rate and holds one burst.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pacer {
    /// Bytes in the bucket at `at`.
    backlog: u64,
    at: Instant,
}

impl Pacer {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { backlog: 0, at: now }
    }

    fn leak(&mut self, now: Instant, rate: u64) {
        let elapsed = (now.nanos_since(self.at) / 1000).min(ELAPSED_MAX);
        let leaked = elapsed * rate.min(RATE_MAX) / 1_000_000;
        if leaked >= self.backlog {
            self.backlog = 0;
            self.at = now;
        } else if leaked > 0 {
            self.backlog -= leaked;
            // Advance `at` only by the time that the drained bytes took. Setting it to `now` would discard fractions of
            // a byte and could stall a slow path.
            self.at += Duration::from_micros((leaked * 1_000_000).div_ceil(rate));
        }
    }

    /// Empties the bucket, and then records a sent packet.
    pub(crate) const fn restart(&mut self, now: Instant, bytes: usize) {
        self.backlog = bytes as u64;
        self.at = now;
    }

    /// Records a sent packet.
    pub(crate) fn on_sent(&mut self, now: Instant, bytes: usize, rate: u64) {
        self.leak(now, rate);
        self.backlog += bytes as u64;
    }

    /// The earliest send time of the next packet, given `rate` (bytes per second) and `burst` (bytes). `None` means
    /// now.
    pub(crate) fn held_until(&mut self, now: Instant, rate: u64, burst: u64) -> Option<Instant> {
        let burst = (rate.min(RATE_MAX) * micros(BURST_TIME) / 1_000_000).max(burst);
        if self.backlog < burst {
            return None;
        }
        self.leak(now, rate);
        let over = (self.backlog + 1).checked_sub(burst).filter(|over| *over > 0)?;
        let wait = (over * 1_000_000).div_ceil(rate.clamp(1, RATE_MAX)).max(1);
        Some(now.max(self.at) + Duration::from_micros(wait))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_burst_is_immediate_and_later_packets_are_paced() {
        for rate in [3_000, 1_000_000, 50_000_000] {
            let mut now = Instant::ZERO;
            let mut pacer = Pacer::new(now);
            let mut at_once = None;
            let mut sent = 0_u64;
            while sent < 2 * rate + 100_000 {
                if let Some(next) = pacer.held_until(now, rate, 10_000) {
                    assert!(next > now, "the event loop would spin");
                    at_once.get_or_insert(sent);
                    now = next;
                } else {
                    pacer.on_sent(now, 1000, rate);
                    sent += 1000;
                }
            }
            let burst = at_once.unwrap();
            assert_eq!(burst, (rate / 500).max(10_000), "two milliseconds or ten packets");
            let took = now.saturating_since(Instant::ZERO).as_secs_f64();
            // A packet is sent as soon as part of it fits, so one packet beyond the burst is not delayed.
            let expected = (sent - burst - 1000) as f64 / rate as f64;
            assert!((took / expected - 1.0).abs() < 0.01, "{took} s instead of {expected} at {rate} B/s");
        }
    }

    #[test]
    fn late_timers_do_not_reduce_the_rate() {
        let rate = 12_500_000;
        let mut now = Instant::ZERO;
        let mut sent = 0_u64;
        let mut pacer = Pacer::new(now);
        while now < Instant::ZERO + Duration::from_secs(1) {
            while pacer.held_until(now, rate, 12_000).is_none() {
                pacer.on_sent(now, 1200, rate);
                sent += 1200;
            }
            // Simulate a poller that rounds up to 1 ms and then wakes almost 1 ms late.
            now += Duration::from_micros(1900);
        }
        assert!(sent >= rate * 99 / 100, "{sent} of {rate}");
    }
}
