//! A model of the path in the place of a window that losses drive: how fast it delivers, and how long a round trip takes
//! while nothing waits. In flight is what fills it, at most twice, and a loss counts only where there is a queue too
//! (see docs/internals/links.md#congestion-control). So losses by chance slow nobody down, and no queue is kept full.
//!
//! As BBR (draft-ietf-ccwg-bbr) it asks for more now and then, and looks for the shortest round trip again. Unlike it, a
//! round in which a queue stands replaces what was known of the rate, and the queue is drained at once: all that
//! share a line so see each other, and yield together. Who does not yield, as CUBIC, is recognized by drains in vain.

use super::{AckSample, Controller, LossSample, initial_window, minimum_window};
use crate::time::{Duration, Instant};

/// Drivers wake up each millisecond: round trips differ by so much for no other reason.
const TICK: Duration = Duration::from_millis(1);
/// A round trip is not taken for shorter than this: drivers gather and send meanwhile, and would starve.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(2);
/// Nor for longer, to keep products within 64 bits.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(10);
/// No path delivers more bytes per second, whatever acknowledgements say; with the above, products fit.
const RATE_MAX: u64 = 1 << 40;
/// The shortest round trip has to be seen again within this, or is looked for (BBR: 5 s).
const CONFIRM_AFTER: Duration = Duration::from_secs(5);
/// For so long at least (judgement: others that share the line must be met at it).
const CONFIRM_TIME: Duration = Duration::from_millis(200);
/// Rounds without a quarter more that end the start (BBR).
const STALLS: u32 = 3;
/// Rounds until the next question for more; doubled each time that the answer is no.
const PAUSE_ROUNDS: u32 = 6;
/// The longest such pause, where rounds are short (BBR: 2 to 3 s).
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// After so many drains in vain the queue is somebody else's, who keeps it full.
const DRAINS: u32 = 2;
/// Packets in flight that keep acknowledgements coming, of which there is one for two (BBR).
const WINDOW_PACKETS: u64 = 4;
/// What leaves in this time may leave at once: on slow lines ten packets would be a queue (judgement).
const BURST_MS: u64 = 10;
/// In flight at most, in sixteenths of what fills the path (docs/internals/links.md#congestion-control: twice).
const WIDTH_MAX: u64 = 32;
/// Losses by chance are made up for up to this share, in 1/1024 (judgement: where a short queue overflows unseen, more would
/// only make more of them).
const CHANCE_MAX: u64 = 64;

/// What the controller is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Twice as much each round, until the path gives no more.
    Start,
    /// A quarter more for a round: is there more by now?
    Ask,
    /// A quarter less, so that no queue is left.
    Drain,
    /// As much as the path gives.
    Keep,
    /// Little in flight, to see the shortest round trip again.
    Confirm,
}

/// What was seen in a round trip.
#[derive(Clone, Copy, Debug)]
struct Round {
    /// Packets sent from then on belong to the next one.
    began: Instant,
    /// Highest delivery rate, in bytes per second.
    rate: u64,
    shortest: Duration,
    arrived: u64,
    lost: u64,
}

impl Round {
    const fn new(began: Instant) -> Self {
        Self { began, rate: 0, shortest: Duration::MAX, arrived: 0, lost: 0 }
    }
}

/// The controller.
#[derive(Debug)]
pub(in crate::link) struct Model {
    packet: u64,
    /// Window before anything is known of the path.
    first: u64,
    phase: Phase,
    phase_began: Instant,
    /// Rounds of this phase that are over.
    rounds: u32,
    round: Round,
    /// How much longer than the shortest all round trips of the last round were.
    queue: Duration,
    /// Drains in a row that left a queue.
    drains: u32,
    /// Highest delivery rates before the last question for more, and since, in bytes per second.
    rates: [u64; 2],
    /// The rate that there has to be more than.
    known: u64,
    /// Rounds of the start without more, and rounds until the next question.
    stalls: u32,
    pause: u32,
    shortest: Duration,
    shortest_at: Instant,
    /// The shortest since it is looked for again.
    confirmed: Duration,
    /// In flight at most, in sixteenths of what fills the path.
    width: u64,
    reduced_at: Option<Instant>,
    /// Share of bytes that are lost by chance, in 1/1024.
    chance: u64,
    /// Width and rates before the last reduction.
    before: Option<(u64, [u64; 2])>,
}

impl Model {
    /// `packet` is the largest datagram of the path, in bytes.
    pub(in crate::link) fn new(packet: usize) -> Self {
        let packet = packet as u64;
        Self {
            packet,
            first: initial_window(packet),
            phase: Phase::Start,
            phase_began: Instant::ZERO,
            rounds: 0,
            round: Round::new(Instant::ZERO),
            queue: Duration::ZERO,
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
            chance: 0,
            before: None,
        }
    }

    /// Bytes per second that arrive at most.
    fn rate(&self) -> u64 {
        self.rates[0].max(self.rates[1])
    }

    /// Bytes per second that have to leave for that.
    fn full(&self) -> u64 {
        self.rate() * 1024 / (1024 - self.chance)
    }

    /// Bytes in flight that fill the path.
    fn fill(&self) -> u64 {
        let round_trip = self.shortest.clamp(ROUND_TRIP_MIN, ROUND_TRIP_MAX);
        self.full() * round_trip.as_micros() as u64 / 1_000_000
    }

    /// Whether something waits on the path.
    fn has_queue(&self) -> bool {
        self.queue > self.shortest / 8 + TICK
    }

    /// Whether so much waits that losses are no chance (docs/internals/links.md#congestion-control: 1.25 times the
    /// shortest round trip).
    fn has_long_queue(&self) -> bool {
        self.queue > self.shortest / 4 + TICK
    }

    fn on_round_trip(&mut self, now: Instant, round_trip: Duration) {
        self.round.shortest = self.round.shortest.min(round_trip);
        self.confirmed = self.confirmed.min(round_trip);
        if round_trip <= self.shortest.saturating_add(self.shortest / 16 + TICK / 2) {
            self.shortest = self.shortest.min(round_trip);
            self.shortest_at = now;
        }
    }

    fn enter(&mut self, now: Instant, phase: Phase) {
        if phase == Phase::Ask {
            self.known = self.rate();
            if self.rates[1] > 0 {
                self.rates = [self.rates[1], 0];
            }
        }
        self.confirmed = Duration::MAX;
        (self.phase, self.phase_began, self.rounds) = (phase, now, 0);
        self.round.began = now;
    }

    fn on_round(&mut self, now: Instant, app_limited: bool) {
        let round = core::mem::replace(&mut self.round, Round::new(now));
        if round.shortest < Duration::MAX {
            self.queue = round.shortest.saturating_sub(self.shortest);
        }
        let lost = round.lost * 1024 / (round.lost + round.arrived).max(1);
        let chance = if self.has_queue() { 0 } else { lost.min(CHANCE_MAX) };
        self.chance = (self.chance * 7 + chance) / 8;
        self.width = (self.width + 1).min(WIDTH_MAX);
        // A link that is never full stays in one phase for ever.
        self.rounds = self.rounds.saturating_add(1);
        match self.phase {
            Phase::Start if !app_limited => {
                self.stalls = if round.rate >= self.known * 5 / 4 { 0 } else { self.stalls + 1 };
                self.known = self.known.max(round.rate);
                if self.stalls >= STALLS || self.has_queue() {
                    self.enter(now, Phase::Drain);
                }
            }
            Phase::Keep => {
                if self.rounds == 1 {
                    // What was sent in the drain has arrived: did it help?
                    self.drains = if self.has_long_queue() { self.drains.saturating_add(1) } else { 0 };
                }
                if self.has_queue() && self.drains < DRAINS && round.rate > 0 {
                    // While something waits, what arrives is all that the path gives us.
                    self.rates = [0, round.rate];
                    self.enter(now, Phase::Drain);
                }
            }
            _ => {}
        }
    }

    /// Goes on to the next phase when it is time.
    fn advance(&mut self, sample: &AckSample) {
        let (now, rounds) = (sample.now, self.rounds);
        let elapsed = now.saturating_since(self.phase_began);
        match self.phase {
            Phase::Confirm if rounds >= 2 && elapsed >= CONFIRM_TIME => {
                (self.shortest, self.shortest_at) = (self.confirmed, now);
                self.enter(now, Phase::Keep);
            }
            Phase::Start | Phase::Confirm => {}
            // All that share a line have seen it empty at the same time, and so look for it together.
            _ if self.shortest_at + CONFIRM_AFTER < now && !sample.app_limited => {
                self.enter(now, Phase::Confirm);
            }
            Phase::Ask if rounds >= 1 => self.enter(now, Phase::Drain),
            Phase::Drain if rounds >= 3 || rounds >= 1 && sample.in_flight <= self.fill() => {
                // What was asked for has arrived by now.
                if self.rate() > self.known * 17 / 16 {
                    self.pause = PAUSE_ROUNDS;
                    self.enter(now, Phase::Ask);
                } else {
                    self.enter(now, Phase::Keep);
                }
            }
            // Who has little to say learns nothing by it.
            Phase::Keep if sample.app_limited => {}
            Phase::Keep if rounds >= self.pause || rounds >= PAUSE_ROUNDS && elapsed >= PAUSE_MAX => {
                self.pause = self.pause.saturating_mul(2);
                self.enter(now, Phase::Ask);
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
        let fill = self.fill();
        let window = match self.phase {
            Phase::Start => (2 * fill).max(self.first),
            Phase::Confirm => fill / 2,
            Phase::Ask | Phase::Drain | Phase::Keep => fill * self.width / 16,
        };
        window.max(WINDOW_PACKETS * self.packet)
    }

    fn pacing_rate(&self, srtt: Duration) -> u64 {
        let (least, percent) = match self.phase {
            Phase::Start => (self.first, 275),
            Phase::Ask => (0, 125),
            Phase::Drain => (0, 75),
            // The highest rate seen is a little above the true one.
            Phase::Keep | Phase::Confirm => (0, 99),
        };
        let least = least.max(minimum_window(self.packet)) * 1_000_000 / (srtt.as_micros() as u64).max(1);
        self.full().max(least) * percent / 100
    }

    fn burst(&self) -> u64 {
        let most = initial_window(self.packet);
        match self.phase {
            Phase::Start => most,
            _ => (self.full() * BURST_MS / 1000).clamp(minimum_window(self.packet), most),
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
            (self.phase, self.known, self.stalls) = (Phase::Start, 0, 0);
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

    /// A path, and what the controller has been told of it.
    struct Course {
        model: Model,
        now: Instant,
        app_limited: bool,
    }

    impl Course {
        /// At the end of its start.
        fn new() -> Self {
            let mut course = Self { model: Model::new(1200), now: Instant::ZERO, app_limited: false };
            course.rounds(10, RATE, RTT);
            course
        }

        /// Rounds in which so much is delivered, ten acknowledgements in each.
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

        /// Something sent just now is lost.
        fn lose(&mut self) -> bool {
            self.now += MS;
            let lost = LossSample { now: self.now, newest_sent_at: self.now, lost: 1200, in_flight: 50_000 };
            self.model.on_loss(&lost)
        }
    }

    #[test]
    fn twice_what_fills_the_path_is_in_flight() {
        let course = Course::new();
        assert_eq!(course.model.window(), 2 * RATE / 20);
        assert!((700_000..1_300_000).contains(&course.model.pacing_rate(RTT)));
    }

    #[test]
    fn a_loss_counts_only_beside_a_queue_and_once_a_round() {
        let mut course = Course::new();
        let window = course.model.window();
        assert!(!course.lose() && course.model.window() == window);
        // It comes so fast that drains are in vain.
        course.rounds(30, RATE, 2 * RTT);
        let wide = course.model.window();
        assert!(course.lose());
        assert!(course.model.window() < wide * 3 / 4);
        course.model.on_spurious();
        assert_eq!(course.model.window(), wide);
    }

    #[test]
    fn what_was_sent_before_a_loss_was_noticed_is_no_second_loss() {
        let mut course = Course::new();
        course.rounds(30, RATE, 2 * RTT);
        assert!(course.lose());
        let (noticed, now) = (course.now, course.now + RTT);
        let mut lose = |newest_sent_at| {
            course.model.on_loss(&LossSample { now, newest_sent_at, lost: 1200, in_flight: 50_000 })
        };
        assert!(!lose(noticed));
        assert!(lose(noticed + MS));
    }

    #[test]
    fn the_shortest_round_trip_is_confirmed_with_the_path_half_full() {
        let mut course = Course::new();
        let rounds = (0..200).take_while(|_| {
            course.rounds(1, RATE, 2 * RTT);
            course.model.phase != Phase::Confirm
        });
        assert!(rounds.count() < 200);
        assert_eq!(course.model.window(), RATE / 20 / 2);
    }

    #[test]
    fn losses_by_chance_are_made_up_for() {
        let mut course = Course::new();
        let window = course.model.window();
        for _ in 0..100 {
            assert!(!course.lose());
            course.rounds(1, RATE, RTT);
        }
        // One packet in 42 is lost.
        assert!(course.model.window() > window * 101 / 100, "{:?}", course.model);
    }

    #[test]
    fn more_is_asked_for_during_a_whole_round() {
        let mut course = Course::new();
        let tenths = (0..1000).take_while(|_| {
            course.tenths(1, RATE, RTT);
            course.model.phase != Phase::Ask
        });
        assert!(tenths.count() < 1000);
        course.tenths(9, RATE, RTT);
        assert_eq!(course.model.phase, Phase::Ask);
        course.tenths(1, RATE, RTT);
        assert_eq!(course.model.phase, Phase::Drain);
    }

    #[test]
    fn who_has_little_to_say_forgets_nothing() {
        let mut course = Course::new();
        let window = course.model.window();
        course.app_limited = true;
        course.rounds(1000, RATE / 100, RTT);
        assert_eq!(course.model.window(), window);
    }

    #[test]
    fn a_slower_path_is_believed_at_once_and_a_longer_one_after_a_while() {
        let mut course = Course::new();
        course.rounds(8, RATE / 4, 2 * RTT);
        assert!(course.model.pacing_rate(RTT) <= RATE * 5 / 16, "{:?}", course.model);
        course.rounds(100, RATE, 2 * RTT);
        assert_eq!(course.model.shortest, 2 * RTT);
    }

    #[test]
    fn a_dead_path_is_tried_with_little() {
        let mut course = Course::new();
        let window = course.model.window();
        course.model.on_blackout();
        course.model.on_blackout();
        assert_eq!(course.model.window(), WINDOW_PACKETS * 1200);
        assert!(course.model.pacing_rate(RTT) > 0);
        course.model.on_spurious();
        assert_eq!(course.model.window(), window);
    }
}
