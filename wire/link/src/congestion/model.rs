//! Congestion control from estimates of bandwidth and minimum RTT. At most twice the bandwidth-delay product (BDP) is
//! in flight, and loss counts as congestion only together with queueing delay
//! (docs/internals/links.md#congestion-control). It therefore tolerates random loss and keeps queues short.
//!
//! Like BBR (draft-ietf-ccwg-bbr), it periodically probes bandwidth and minimum RTT. Unlike BBR, a round with a
//! standing queue replaces the bandwidth estimate and starts a drain, so flows that share a bottleneck back off
//! together. Repeated failed drains reveal a competitor that fills the queue, such as CUBIC.

use haystack_base::time::{Duration, Instant};

use super::{AckSample, Controller, LossSample, initial_window, minimum_window};

/// Timer granularity of the event loop. RTT differences below it are noise.
const TICK: Duration = Duration::from_millis(1);
/// Lower bound on the RTT in the BDP. A smaller window would starve an event loop that sends in batches.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(2);
/// Upper bound on the RTT in the BDP, to prevent overflow.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(10);
/// Cap on rate samples in bytes per second, to prevent overflow.
const RATE_MAX: u64 = 1 << 40;
/// The minimum RTT is probed if it has not been observed for this long (as in BBR).
const PROBE_RTT_AFTER: Duration = Duration::from_secs(5);
/// Minimum duration of an RTT probe, long enough to overlap with the probes of competing flows.
const PROBE_RTT_TIME: Duration = Duration::from_millis(200);
/// Startup ends after this many rounds with less than 25 % growth (as in BBR).
const STALLS: u32 = 3;
/// Initial number of rounds between bandwidth probes. Doubles after each probe that finds no gain.
const PAUSE_ROUNDS: u32 = 6;
/// Maximum time between bandwidth probes on short paths (BBR: 2 to 3 s).
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// After this many failed drains, the queue is attributed to a competing flow.
const DRAINS: u32 = 2;
/// Minimum window in packets, enough to keep delayed ACKs flowing (as in BBR).
const WINDOW_PACKETS: u64 = 4;
/// Burst size in milliseconds of sending. A fixed ten packets would build a queue on slow paths.
const BURST_MS: u64 = 10;
/// Maximum window, in sixteenths of the BDP.
const WIDTH_MAX: u64 = 32;
/// Maximum random loss rate that is compensated by sending faster, in units of 1/1024. The cap limits the harm when the
/// loss actually comes from a shallow queue that overflows.
const RANDOM_LOSS_MAX: u64 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Doubles the rate each round until the bandwidth stops growing.
    Start,
    /// Sends 25 % faster for one round to probe for bandwidth.
    ProbeRate,
    /// Sends 25 % slower to drain the queue.
    Drain,
    /// Sends at the estimated bandwidth.
    Cruise,
    /// Shrinks the window to measure the minimum RTT.
    ProbeRtt,
}

/// Measurements of one round trip.
#[derive(Clone, Copy, Debug)]
struct Round {
    /// The round ends when a packet sent at or after this time is acknowledged.
    began: Instant,
    /// Highest delivery rate, in bytes per second.
    rate: u64,
    shortest: Duration,
    longest: Duration,
    arrived: u64,
    lost: u64,
}

impl Round {
    const fn new(began: Instant) -> Self {
        Self { began, rate: 0, shortest: Duration::MAX, longest: Duration::ZERO, arrived: 0, lost: 0 }
    }
}

/// The model-based congestion controller.
#[derive(Debug)]
pub(crate) struct Model {
    packet: u64,
    /// The initial congestion window in bytes.
    first: u64,
    phase: Phase,
    phase_began: Instant,
    /// The number of rounds completed in the current phase.
    rounds: u32,
    round: Round,
    /// Queueing delay: the last round's lowest RTT minus the minimum RTT and the jitter.
    queue: Duration,
    /// The usual range of the RTTs within a round. A standing queue delays all packets alike, so this much counts as
    /// part of the path. Otherwise each round would lower the rate, down to the minimum.
    jitter: Duration,
    /// The number of consecutive drain phases that failed to empty the queue.
    drains: u32,
    /// Highest delivery rates before and since the last bandwidth probe, in bytes per second.
    rates: [u64; 2],
    /// The baseline rate that startup or a bandwidth probe tries to exceed.
    known: u64,
    /// Consecutive startup rounds without growth.
    stalls: u32,
    pause: u32,
    shortest: Duration,
    shortest_at: Instant,
    /// The lowest RTT of the current phase.
    confirmed: Duration,
    /// The window, in sixteenths of the BDP.
    width: u64,
    reduced_at: Option<Instant>,
    /// Estimated random loss rate, in 1/1024.
    random_loss: u64,
    /// `width` and `rates` before the last reduction, to undo it.
    before: Option<(u64, [u64; 2])>,
}

impl Model {
    /// `packet` is the largest datagram of the path, in bytes.
    pub(crate) fn new(packet: usize) -> Self {
        let packet = packet as u64;
        Self {
            packet,
            first: initial_window(packet),
            phase: Phase::Start,
            phase_began: Instant::ZERO,
            rounds: 0,
            round: Round::new(Instant::ZERO),
            queue: Duration::ZERO,
            jitter: Duration::ZERO,
            drains: 0,
            rates: [0; 2],
            known: 0,
            stalls: 0,
            pause: PAUSE_ROUNDS,
            shortest: Duration::MAX,
            shortest_at: Instant::ZERO,
            confirmed: Duration::MAX,
            width: WIDTH_MAX,
            reduced_at: None,
            random_loss: 0,
            before: None,
        }
    }

    /// Estimated bandwidth in bytes per second.
    fn rate(&self) -> u64 {
        self.rates[0].max(self.rates[1])
    }

    /// The send rate that achieves the estimated bandwidth despite random loss.
    fn send_rate(&self) -> u64 {
        self.rate() * 1024 / (1024 - self.random_loss)
    }

    /// The bandwidth-delay product in bytes.
    fn bdp(&self) -> u64 {
        let round_trip = self.shortest.saturating_add(self.jitter).clamp(ROUND_TRIP_MIN, ROUND_TRIP_MAX);
        self.send_rate() * round_trip.as_micros() as u64 / 1_000_000
    }

    /// Whether the RTT indicates a queue on the path.
    fn has_queue(&self) -> bool {
        self.queue > self.shortest / 8 + TICK
    }

    /// Whether the RTT exceeds 1.25 times its minimum, in which case losses count as congestion.
    fn has_long_queue(&self) -> bool {
        self.queue > self.shortest / 4 + TICK
    }

    fn on_round_trip(&mut self, now: Instant, round_trip: Duration) {
        self.round.shortest = self.round.shortest.min(round_trip);
        self.round.longest = self.round.longest.max(round_trip);
        self.confirmed = self.confirmed.min(round_trip);
        if round_trip <= self.shortest.saturating_add(self.shortest / 16 + TICK / 2) {
            self.shortest = self.shortest.min(round_trip);
            self.shortest_at = now;
        }
    }

    fn enter(&mut self, now: Instant, phase: Phase) {
        if phase == Phase::ProbeRate {
            self.known = self.rate();
            if self.rates[1] > 0 {
                self.rates = [self.rates[1], 0];
            }
        }
        self.confirmed = Duration::MAX;
        self.phase = phase;
        self.phase_began = now;
        self.rounds = 0;
        self.round.began = now;
    }

    fn on_round(&mut self, now: Instant, app_limited: bool) {
        let round = core::mem::replace(&mut self.round, Round::new(now));
        if round.shortest < Duration::MAX {
            self.jitter = (self.jitter * 7 + (round.longest - round.shortest)) / 8;
            self.queue = round.shortest.saturating_sub(self.shortest + self.jitter);
        }
        let lost = round.lost * 1024 / (round.lost + round.arrived).max(1);
        let random_loss = if self.has_queue() { 0 } else { lost.min(RANDOM_LOSS_MAX) };
        self.random_loss = (self.random_loss * 7 + random_loss) / 8;
        self.width = (self.width + 1).min(WIDTH_MAX);
        // Saturate, since an application-limited link never leaves its phase.
        self.rounds = self.rounds.saturating_add(1);
        match self.phase {
            Phase::Start if !app_limited => {
                self.stalls = if round.rate >= self.known * 5 / 4 { 0 } else { self.stalls + 1 };
                self.known = self.known.max(round.rate);
                if self.stalls >= STALLS || self.has_queue() {
                    self.enter(now, Phase::Drain);
                }
            }
            Phase::Cruise => {
                if self.rounds == 1 {
                    // Packets sent during the drain are now acknowledged, so their RTT shows whether it worked.
                    self.drains = if self.has_long_queue() { self.drains.saturating_add(1) } else { 0 };
                }
                if self.has_queue() && self.drains < DRAINS && round.rate > 0 {
                    // With a standing queue, the delivery rate equals our share of the bottleneck.
                    self.rates = [0, round.rate];
                    self.enter(now, Phase::Drain);
                }
            }
            _ => {}
        }
    }

    /// Moves to the next phase if the current one is complete.
    fn advance(&mut self, sample: &AckSample) {
        let now = sample.now;
        let rounds = self.rounds;
        let elapsed = now.saturating_since(self.phase_began);
        match self.phase {
            Phase::ProbeRtt if rounds >= 2 && elapsed >= PROBE_RTT_TIME => {
                self.shortest = self.confirmed;
                self.shortest_at = now;
                self.enter(now, Phase::Cruise);
            }
            Phase::Start | Phase::ProbeRtt => {}
            // Competing flows last saw the queue empty at the same time, so their RTT probes coincide.
            _ if self.shortest_at + PROBE_RTT_AFTER < now && !sample.app_limited => {
                self.enter(now, Phase::ProbeRtt);
            }
            Phase::ProbeRate if rounds >= 1 => self.enter(now, Phase::Drain),
            Phase::Drain if rounds >= 3 || rounds >= 1 && sample.in_flight <= self.bdp() => {
                // The bandwidth probe has been acknowledged. If it found a gain, probe again.
                if self.rate() > self.known * 17 / 16 {
                    self.pause = PAUSE_ROUNDS;
                    self.enter(now, Phase::ProbeRate);
                } else {
                    self.enter(now, Phase::Cruise);
                }
            }
            // An application-limited sender cannot probe bandwidth.
            Phase::Cruise if sample.app_limited => {}
            Phase::Cruise if rounds >= self.pause || rounds >= PAUSE_ROUNDS && elapsed >= PAUSE_MAX => {
                self.pause = self.pause.saturating_mul(2);
                self.enter(now, Phase::ProbeRate);
            }
            _ => {}
        }
    }

    fn remember(&mut self) {
        self.before = Some((self.width, self.rates));
    }
}

impl Controller for Model {
    fn set_packet(&mut self, bytes: usize) {
        self.packet = bytes as u64;
    }

    fn window(&self) -> u64 {
        let bdp = self.bdp();
        let window = match self.phase {
            Phase::Start => (2 * bdp).max(self.first),
            Phase::ProbeRtt => bdp / 2,
            Phase::ProbeRate | Phase::Drain | Phase::Cruise => bdp * self.width / 16,
        };
        window.max(WINDOW_PACKETS * self.packet)
    }

    fn pacing_rate(&self, srtt: Duration) -> u64 {
        let (least, percent) = match self.phase {
            Phase::Start => (self.first, 275),
            Phase::ProbeRate => (0, 125),
            Phase::Drain => (0, 75),
            // Pace at 99 %, because the highest measured rate slightly overestimates the bandwidth.
            Phase::Cruise | Phase::ProbeRtt => (0, 99),
        };
        let least = least.max(minimum_window(self.packet)) * 1_000_000 / (srtt.as_micros() as u64).max(1);
        self.send_rate().max(least) * percent / 100
    }

    fn burst(&self) -> u64 {
        let most = initial_window(self.packet);
        match self.phase {
            Phase::Start => most,
            _ => (self.send_rate() * BURST_MS / 1000).clamp(minimum_window(self.packet), most),
        }
    }

    fn on_ack(&mut self, sample: &AckSample) {
        if let Some(round_trip) = sample.rtt {
            self.on_round_trip(sample.now, round_trip);
        }
        if let Some(rate) = sample.rate.map(|rate| rate.min(RATE_MAX))
            && (!sample.app_limited || rate > self.rate())
        {
            self.round.rate = self.round.rate.max(rate);
            self.rates[1] = self.rates[1].max(rate);
        }
        self.round.arrived += sample.acked;
        if sample.largest_sent_at >= self.round.began {
            self.on_round(sample.now, sample.app_limited);
        }
        self.advance(sample);
    }

    fn on_loss(&mut self, sample: &LossSample) -> bool {
        self.round.lost += sample.lost;
        let known = self.reduced_at.is_some_and(|at| sample.newest_sent_at <= at);
        if known || !self.has_long_queue() || self.rate() == 0 {
            return false;
        }
        self.remember();
        self.reduced_at = Some(sample.now);
        self.width = (self.width * 7 / 10).max(WIDTH_MAX / 2);
        true
    }

    fn on_blackout(&mut self) {
        if self.rate() > 0 {
            self.remember();
            self.rates = [0; 2];
            self.first = minimum_window(self.packet);
            self.phase = Phase::Start;
            self.known = 0;
            self.stalls = 0;
        }
    }

    fn on_spurious(&mut self) {
        if let Some((width, rates)) = self.before.take() {
            self.width = self.width.max(width);
            self.rates[0] = self.rates[0].max(rates[0]).max(rates[1]);
            self.reduced_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const RTT: Duration = Duration::from_millis(50);
    const RATE: u64 = 1_000_000;

    /// Feeds a controller with synthetic ACKs.
    struct Flow {
        model: Model,
        now: Instant,
        app_limited: bool,
    }

    impl Flow {
        /// Creates a controller that has finished startup.
        fn new() -> Self {
            let mut flow = Self { model: Model::new(1200), now: Instant::ZERO, app_limited: false };
            flow.rounds(10, RATE, RTT);
            flow
        }

        /// Simulates `count` rounds at `rate`, with ten ACKs each.
        fn rounds(&mut self, count: u32, rate: u64, round_trip: Duration) {
            self.tenths(10 * count, rate, round_trip);
        }

        fn tenths(&mut self, count: u32, rate: u64, round_trip: Duration) {
            for _ in 0..count {
                self.now += round_trip / 10;
                self.model.on_ack(&AckSample {
                    now: self.now,
                    acked: 5000,
                    in_flight: 50_000,
                    largest_sent_at: self.now - round_trip,
                    app_limited: self.app_limited,
                    rtt: Some(round_trip),
                    rate: Some(rate),
                });
            }
        }

        /// Reports the loss of a packet that was just sent.
        fn lose(&mut self) -> bool {
            self.now += MS;
            let lost = LossSample {
                now: self.now,
                newest_sent_at: self.now,
                lost: 1200,
                in_flight: 50_000,
                has_queue: false,
            };
            self.model.on_loss(&lost)
        }
    }

    #[test]
    fn window_is_twice_the_bandwidth_delay_product() {
        let flow = Flow::new();
        assert_eq!(flow.model.window(), 2 * RATE / 20);
        assert!((700_000..1_300_000).contains(&flow.model.pacing_rate(RTT)));
    }

    #[test]
    fn loss_reduces_window_only_with_queueing_delay() {
        let mut flow = Flow::new();
        let window = flow.model.window();
        assert!(!flow.lose() && flow.model.window() == window);
        // Simulate a standing queue that draining does not remove.
        flow.rounds(30, RATE, 2 * RTT);
        let wide = flow.model.window();
        assert!(flow.lose());
        assert!(flow.model.window() < wide * 3 / 4);
        flow.model.on_spurious();
        assert_eq!(flow.model.window(), wide);
    }

    #[test]
    fn loss_of_packets_sent_before_a_window_reduction_does_not_reduce_it_again() {
        let mut flow = Flow::new();
        flow.rounds(30, RATE, 2 * RTT);
        assert!(flow.lose());
        let noticed = flow.now;
        let now = flow.now + RTT;
        let mut lose = |newest_sent_at| {
            flow.model.on_loss(&LossSample {
                now,
                newest_sent_at,
                lost: 1200,
                in_flight: 50_000,
                has_queue: false,
            })
        };
        assert!(!lose(noticed));
        assert!(lose(noticed + MS));
    }

    #[test]
    fn rtt_probe_uses_half_the_bandwidth_delay_product() {
        let mut flow = Flow::new();
        let rounds = (0..200).take_while(|_| {
            flow.rounds(1, RATE, 2 * RTT);
            flow.model.phase != Phase::ProbeRtt
        });
        assert!(rounds.count() < 200);
        // The step in the RTT still counts as a little jitter.
        assert!((RATE / 20 / 2..RATE / 19 / 2).contains(&flow.model.window()), "{:?}", flow.model);
    }

    #[test]
    fn window_grows_to_compensate_for_random_loss() {
        let mut flow = Flow::new();
        let window = flow.model.window();
        for _ in 0..100 {
            assert!(!flow.lose());
            flow.rounds(1, RATE, RTT);
        }
        // About one packet in 42 was lost, so the window must have grown by more than 1 % to compensate.
        assert!(flow.model.window() > window * 101 / 100, "{:?}", flow.model);
    }

    #[test]
    fn bandwidth_probe_lasts_one_round() {
        let mut flow = Flow::new();
        let tenths = (0..1000).take_while(|_| {
            flow.tenths(1, RATE, RTT);
            flow.model.phase != Phase::ProbeRate
        });
        assert!(tenths.count() < 1000);
        flow.tenths(9, RATE, RTT);
        assert_eq!(flow.model.phase, Phase::ProbeRate);
        flow.tenths(1, RATE, RTT);
        assert_eq!(flow.model.phase, Phase::Drain);
    }

    #[test]
    fn application_limited_sender_keeps_its_window() {
        let mut flow = Flow::new();
        let window = flow.model.window();
        flow.app_limited = true;
        flow.rounds(1000, RATE / 100, RTT);
        assert_eq!(flow.model.window(), window);
    }

    #[test]
    fn lower_bandwidth_is_adopted_quickly_and_higher_rtt_eventually() {
        let mut flow = Flow::new();
        flow.rounds(8, RATE / 4, 2 * RTT);
        assert!(flow.model.pacing_rate(RTT) <= RATE * 5 / 16, "{:?}", flow.model);
        flow.rounds(100, RATE, 2 * RTT);
        assert_eq!(flow.model.shortest, 2 * RTT);
    }

    #[test]
    fn blackout_reduces_window_to_minimum() {
        let mut flow = Flow::new();
        let window = flow.model.window();
        flow.model.on_blackout();
        flow.model.on_blackout();
        assert_eq!(flow.model.window(), WINDOW_PACKETS * 1200);
        assert!(flow.model.pacing_rate(RTT) > 0);
        flow.model.on_spurious();
        assert_eq!(flow.model.window(), window);
    }
}
