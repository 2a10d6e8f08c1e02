//! CUBIC (RFC 9438) in integer arithmetic, for determinism. Unlike in the RFC, a small window survives
//! [random loss](super::random_loss).

use haystack_base::time::{Duration, Instant};

use super::random_loss::RandomLoss;
use super::slow_start::SlowStart;
use super::{AckSample, Controller, LossSample, initial_window, minimum_window};

/// Multiplicative decrease with beta = 0.7 (RFC 9438, section 4.6).
const fn reduced(window: u64) -> u64 {
    window * 7 / 10
}

/// The reciprocal of CUBIC's scaling constant `C = 0.4` packets/s³, in ms³ per packet (RFC 9438, section 5.1).
const MS_CUBED_PER_PACKET: u64 = 2_500_000_000;
/// Growth of the Reno-friendly window estimate per round trip, in units of 1/1024 packet. This is `alpha_cubic` in RFC
/// 9438, section 4.3.
const RENO_GROWTH: u64 = 542;
/// Cap on the time distance from the plateau (`|t - K|`), so that cubing it cannot overflow. The cap is harmless,
/// because growth is limited to 50 % per round trip anyway.
const FAR_MS: u64 = 1_000_000;

/// One congestion avoidance period.
#[derive(Clone, Copy, Debug)]
struct Epoch {
    began: Instant,
    /// Milliseconds until the plateau is reached: K.
    plateau_after: u64,
    /// The Reno-friendly window estimate, in 1/1024 bytes.
    reno: u64,
}

/// The state before a window reduction, kept to undo the reduction.
#[derive(Clone, Copy, Debug)]
struct Before {
    window: u64,
    threshold: u64,
    plateau: u64,
}

/// The CUBIC congestion controller.
#[derive(Debug, Default)]
pub(crate) struct Cubic {
    packet: u64,
    window: u64,
    /// The slow start threshold.
    threshold: u64,
    /// The window at the last loss: W_max.
    plateau: u64,
    epoch: Option<Epoch>,
    start: SlowStart,
    /// The start of recovery. Losses of packets sent earlier belong to the same congestion event.
    recovery_since: Option<Instant>,
    /// The window during recovery. It shrinks by 30 % of the acknowledged bytes, so sending slows down instead of
    /// pausing (proportional rate reduction, RFC 6937).
    recovery_window: u64,
    before: Option<Before>,
    random_loss: RandomLoss,
}

impl Cubic {
    /// `packet` is the largest datagram of the path, in bytes.
    pub(crate) fn new(packet: usize) -> Self {
        let packet = packet as u64;
        Self { packet, window: initial_window(packet), threshold: u64::MAX, ..Self::default() }
    }

    fn remember(&mut self) {
        let Self { window, threshold, plateau, .. } = *self;
        self.before = Some(Before { window, threshold, plateau });
    }

    fn grow_slow_start(&mut self, sample: &AckSample) {
        // HyStart++ applies only to the initial slow start (RFC 9406, section 4.3).
        let first = self.threshold == u64::MAX;
        self.window += if first { self.start.growth(sample.acked) } else { sample.acked };
        if first
            && let Some(rtt) = sample.rtt
            && self.start.on_round_trip(sample.now, sample.largest_sent_at, rtt)
        {
            self.threshold = self.window;
        }
    }

    /// Grows the window in congestion avoidance (RFC 9438, sections 4.2 to 4.5).
    fn grow(&mut self, sample: &AckSample) {
        let packet = self.packet;
        let window = self.window;
        let epoch = self.epoch.get_or_insert_with(|| {
            self.plateau = self.plateau.max(window);
            let missing = (self.plateau - window) * (MS_CUBED_PER_PACKET / packet);
            let plateau_after = cube_root(missing);
            Epoch { began: sample.now, plateau_after, reno: window << 10 }
        });
        // Above W_max, the estimate grows at Reno's full rate.
        let share = if epoch.reno >> 10 < self.plateau { RENO_GROWTH } else { 1 << 10 };
        epoch.reno += share * packet * sample.acked / window;
        let elapsed = sample.now.saturating_since(epoch.began) + sample.rtt.unwrap_or_default();
        let elapsed = elapsed.as_millis() as u64;
        let away = elapsed.abs_diff(epoch.plateau_after).min(FAR_MS);
        let difference =
            (u128::from(away.pow(3)) * u128::from(packet) / u128::from(MS_CUBED_PER_PACKET)) as u64;
        let cubic = if elapsed < epoch.plateau_after {
            self.plateau.saturating_sub(difference)
        } else {
            self.plateau + difference
        };
        let target = cubic.clamp(window, window + window / 2);
        self.window = (window + (target - window) * sample.acked / window).max(epoch.reno >> 10);
    }
}

impl Controller for Cubic {
    fn set_packet(&mut self, bytes: usize) {
        self.packet = bytes as u64;
        self.window = self.window.max(minimum_window(self.packet));
    }

    fn window(&self) -> u64 {
        self.window.max(self.recovery_window)
    }

    fn pacing_rate(&self, srtt: Duration) -> u64 {
        // Pace slightly faster than the window requires, so that pacing never limits throughput (RFC 9002,
        // section 7.7).
        let window = self.window() * 5 / 4;
        window * 1_000_000 / (srtt.as_micros() as u64).max(1)
    }

    fn burst(&self) -> u64 {
        // A burst is at most an initial window (RFC 9002, section 7.7).
        initial_window(self.packet)
    }

    fn on_ack(&mut self, sample: &AckSample) {
        self.random_loss.on_ack(sample.acked);
        self.recovery_window = self.recovery_window.saturating_sub(sample.acked - reduced(sample.acked));
        if self.recovery_since.is_some_and(|since| sample.largest_sent_at <= since) {
            return;
        }
        if self.window < self.threshold {
            // Grow only while at least half of the window is in use (RFC 7661).
            if 2 * sample.in_flight >= self.window {
                self.grow_slow_start(sample);
            }
        } else if sample.app_limited {
            // Application-limited time must not advance the curve (RFC 9438, section 5.8).
            self.epoch = None;
        } else {
            self.grow(sample);
        }
    }

    fn on_loss(&mut self, sample: &LossSample) -> bool {
        // Below the threshold, the window is small because it starts afresh, and not because losses have reduced it.
        let tolerated = self.random_loss.on_loss(sample, self.window.max(self.threshold), self.packet);
        if tolerated.is_some_and(|tolerated| self.window <= tolerated) {
            return false;
        }
        if self.recovery_since.is_some_and(|since| sample.newest_sent_at <= since) {
            return false;
        }
        self.remember();
        self.recovery_since = Some(sample.now);
        // Fast convergence: a loss below the previous W_max releases bandwidth to other flows (section 4.7).
        self.plateau = if self.window < self.plateau { self.window * 17 / 20 } else { self.window };
        self.window = reduced(self.window).max(tolerated.unwrap_or(minimum_window(self.packet)));
        self.threshold = self.window;
        self.recovery_window = sample.in_flight;
        self.epoch = None;
        true
    }

    fn on_blackout(&mut self) {
        let minimum = minimum_window(self.packet);
        self.recovery_window = 0;
        if self.window > minimum {
            self.remember();
            self.plateau = self.window;
            self.threshold = reduced(self.window).max(minimum);
            self.window = minimum;
            self.epoch = None;
        }
    }

    fn on_spurious(&mut self) {
        if let Some(before) = self.before.take() {
            self.window = self.window.max(before.window);
            self.threshold = self.threshold.max(before.threshold);
            self.plateau = before.plateau;
            self.recovery_since = None;
            self.epoch = None;
        }
    }
}

/// The largest number whose cube is not above `number`.
fn cube_root(number: u64) -> u64 {
    let mut root: u64 = 0;
    for bit in (0..21).rev() {
        let next = root | 1 << bit;
        if next * next * next <= number {
            root = next;
        }
    }
    root
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const RTT: Duration = Duration::from_millis(100);

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    fn acked(sent_ms: u64, bytes: u64) -> AckSample {
        let sent = at(sent_ms);
        AckSample {
            now: sent + RTT,
            acked: bytes,
            in_flight: bytes,
            largest_sent_at: sent,
            app_limited: false,
            rtt: Some(RTT),
            rate: None,
        }
    }

    fn lost(now: u64, sent: u64, in_flight: u64) -> LossSample {
        LossSample { now: at(now), newest_sent_at: at(sent), lost: 1200, in_flight, has_queue: true }
    }

    /// Acknowledges a full window in each of `count` round trips. Returns the window after each, in packets.
    fn rounds(cubic: &mut Cubic, start: u64, count: u64) -> Vec<u64> {
        let round = |round| {
            for tenth in 0..10 {
                cubic.on_ack(&acked(start + 100 * round + 10 * tenth, cubic.window / 10));
            }
            cubic.window / 1200
        };
        (0..count).map(round).collect()
    }

    #[test]
    fn cube_roots_are_exact() {
        assert_eq!(cube_root(0), 0);
        for root in [1, 2, 57, 999, 1_000_000] {
            let cube: u64 = root * root * root;
            assert_eq!((cube_root(cube - 1), cube_root(cube), cube_root(cube + 1)), (root - 1, root, root));
        }
    }

    #[test]
    fn loss_event_reduces_window_by_30_percent_once() {
        let mut cubic = Cubic::new(1200);
        assert_eq!(cubic.window(), 12_000);
        cubic.on_ack(&acked(1, 6000));
        assert_eq!(cubic.window(), 18_000, "slow start");
        cubic.on_ack(&AckSample { app_limited: true, ..acked(2, 6000) });
        assert_eq!(cubic.window(), 18_000, "unused room proves nothing");
        assert!(cubic.on_loss(&lost(200, 150, 0)));
        assert!(!cubic.on_loss(&lost(201, 180, 0)), "sent before the reduction: the same event");
        assert_eq!(cubic.window(), 12_600);
        cubic.on_ack(&acked(190, 9000));
        assert_eq!(cubic.window(), 12_600, "no growth in recovery");
        (0..9)
            .for_each(|round| assert!(cubic.on_loss(&lost(300 + 2 * round, 299 + 2 * round, 0)), "{round}"));
        assert_eq!(cubic.window(), 2400);
    }

    #[test]
    fn window_that_no_loss_has_reduced_is_not_tolerated() {
        let mut cubic = Cubic::new(1200);
        cubic.set_packet(9000);
        cubic.on_ack(&acked(1, 18_000));
        let unqueued = |now| LossSample { has_queue: false, ..lost(now, now - 1, 0) };
        assert!(cubic.on_loss(&unqueued(200)), "four jumbo packets, but the first loss");
        assert!(!cubic.on_loss(&unqueued(400)));
    }

    #[test]
    fn sending_continues_during_window_reduction() {
        let mut cubic = Cubic::new(1000);
        cubic.on_ack(&acked(1, 90_000));
        cubic.on_loss(&lost(200, 150, 99_000));
        let mut in_flight = 99_000;
        let mut sent = 0;
        for _ in 0..99 {
            in_flight -= 1000;
            cubic.on_ack(&acked(160, 1000));
            while in_flight < cubic.window() {
                in_flight += 1000;
                sent += 1;
            }
        }
        assert!((68..=72).contains(&sent), "{sent} packets within the round trip of the loss");
        assert_eq!(cubic.window(), 70_000);
    }

    #[test]
    fn window_growth_is_concave_then_flat_then_convex() {
        let mut cubic = Cubic::new(1200);
        cubic.on_ack(&acked(1, 988 * 1200 + 2000 * 1200));
        assert_eq!(cubic.window / 1200, 2998);
        cubic.on_loss(&lost(200, 150, 0));
        // The window should return to its size before the loss after 13.1 s: `K = cbrt(2998 * 0.3 / 0.4)`.
        let windows = rounds(&mut cubic, 201, 200);
        let after = |ms: usize| windows[ms / 100];
        assert!((2500..2700).contains(&after(3500)), "{}: steep at first", after(3500));
        assert!(
            (2960..=2998).contains(&after(10_500)),
            "{}: the plateau is approached slowly",
            after(10_500)
        );
        assert!((2990..3010).contains(&after(13_500)), "{}", after(13_500));
        assert!((3060..3200).contains(&after(19_500)), "{}: and left faster and faster", after(19_500));
    }

    #[test]
    fn small_windows_grow_as_reno_does() {
        let mut cubic = Cubic::new(1200);
        cubic.on_ack(&acked(1, 8 * 1200));
        cubic.on_loss(&lost(20, 10, 0));
        let before = cubic.window;
        let grown = rounds(&mut cubic, 30, 10)[9] - before / 1200;
        assert!((5..=7).contains(&grown), "{grown} packets in ten round trips, where Reno has 5.3 to 10");
    }

    #[test]
    fn window_is_restored_when_a_loss_or_blackout_proves_spurious() {
        let mut cubic = Cubic::new(1200);
        cubic.on_ack(&acked(1, 100_000));
        cubic.on_loss(&lost(20, 10, 0));
        cubic.on_spurious();
        assert_eq!(cubic.window(), 112_000);
        cubic.on_blackout();
        cubic.on_blackout();
        assert_eq!(cubic.window(), 2400);
        cubic.on_spurious();
        assert_eq!(cubic.window(), 112_000);
        cubic.on_spurious();
        assert_eq!(cubic.window(), 112_000);
    }

    #[test]
    fn pacing_rate_is_125_percent_of_window_per_rtt() {
        let cubic = Cubic::new(1200);
        assert_eq!(cubic.pacing_rate(50 * MS), 12_000 * 20 * 5 / 4);
        assert!(cubic.pacing_rate(Duration::ZERO) > 1 << 30);
    }
}
