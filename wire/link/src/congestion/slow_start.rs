//! HyStart++ (RFC 9406): leaves slow start when round trips begin to grow, before the queue overflows.

use haystack_base::time::{Duration, Instant};

/// An RTT increase of one eighth triggers conservative slow start. The threshold is clamped to these bounds (RFC 9406,
/// section 4.3).
const GROWTH_MIN: Duration = Duration::from_millis(4);
const GROWTH_MAX: Duration = Duration::from_millis(16);
/// RTT samples needed to evaluate a round.
const SAMPLES: u32 = 8;
/// Conservative slow start divides window growth by this.
const GROWTH_DIVISOR: u64 = 4;
/// Rounds of conservative slow start before congestion avoidance.
const CONSERVATIVE_ROUNDS: u32 = 5;

/// HyStart++ state, used only during a path's initial slow start.
#[derive(Debug, Default)]
pub(super) struct SlowStart {
    /// The round ends when a packet sent at or after this time is acknowledged.
    round_began: Instant,
    /// The shortest round trips of the last round and of this one.
    last: Option<Duration>,
    current: Option<Duration>,
    samples: u32,
    /// Set during conservative slow start: the RTT that triggered this phase, and the rounds completed since.
    conservative: Option<(Duration, u32)>,
}

impl SlowStart {
    /// Processes the RTT sample of a packet sent at `sent_at`. Returns whether slow start has ended.
    pub(super) fn on_round_trip(&mut self, now: Instant, sent_at: Instant, rtt: Duration) -> bool {
        if sent_at >= self.round_began {
            self.round_began = now;
            self.last = self.current.take();
            self.samples = 0;
            if let Some((_, rounds)) = &mut self.conservative {
                *rounds += 1;
                if *rounds >= CONSERVATIVE_ROUNDS {
                    return true;
                }
            }
        }
        let current = self.current.map_or(rtt, |current| current.min(rtt));
        self.current = Some(current);
        self.samples += 1;
        if self.samples < SAMPLES {
            return false;
        }
        match (self.conservative, self.last) {
            (Some((baseline, _)), _) if current < baseline => self.conservative = None,
            (None, Some(last)) if current >= last + (last / 8).clamp(GROWTH_MIN, GROWTH_MAX) => {
                self.conservative = Some((current, 0));
            }
            _ => {}
        }
        false
    }

    /// How much the window grows for `acked` bytes.
    pub(super) const fn growth(&self, acked: u64) -> u64 {
        if self.conservative.is_some() { acked / GROWTH_DIVISOR } else { acked }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Feeds one round of ten RTT samples. Returns whether slow start ended.
    fn round(start: &mut SlowStart, number: u32, rtt: Duration) -> bool {
        let sent = Instant::ZERO + 100 * MS * number;
        (0..10).any(|at| start.on_round_trip(sent + rtt + MS * at, sent + MS * at, rtt))
    }

    #[test]
    fn sustained_rtt_increase_ends_slow_start() {
        let mut start = SlowStart::default();
        assert!(!round(&mut start, 0, 40 * MS) && !round(&mut start, 1, 44 * MS));
        assert_eq!(start.growth(1000), 1000, "growth by less than an eighth is noise");
        assert!(!round(&mut start, 2, 50 * MS));
        assert_eq!(start.growth(1000), 250, "a queue builds up");
        assert!(!round(&mut start, 3, 41 * MS));
        assert_eq!(start.growth(1000), 1000, "the increase was noise");
        let over = (4..20).position(|number| round(&mut start, number, 50 * MS));
        assert_eq!(over, Some(5), "after five rounds that did not get better");
    }
}
