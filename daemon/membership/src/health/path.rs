//! Measures the path to one peer from the probes in both directions.
//!
//! The links' own estimates depend on the traffic: an idle link takes no round trips, and an application's bursts decide
//! what is lost. Probes are evenly spaced, so the figures of a leader and of an idle follower can be compared.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::message::health::{Echo, Probe};

/// The probes over which loss is counted, which makes the count a percentage.
const WINDOW: u32 = 100;
/// The round trips of which the shortest counts. Load delays some probes, but a slow network delays all.
const SAMPLES: usize = 30;
/// A peer is heard for this long after a probe.
const HEARD_WITHIN: Duration = Duration::from_secs(2);
/// A peer that is heard, but has had no probe for this long, is cut off in one direction.
const ONE_WAY_AFTER: Duration = Duration::from_secs(4);
/// By the end of this much silence, gossip suspects a peer that has died.
const SILENT_AFTER: Duration = Duration::from_secs(8);
/// This many probes without a checkup, of which five were sent meanwhile, show that large packets are dropped. Above
/// this loss, chance explains that too.
const NARROW_AFTER: u64 = 55;
const NARROW_LOSS_PERCENT: u32 = 10;
/// The usual round trip is the shortest of one or two such periods, so a delay that lasts a day becomes distance.
const USUAL_PERIOD: Duration = Duration::from_secs(12 * 3600);

/// What the probes say about a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Probes arrive in both directions. The loss is that of the worse one.
    Working { loss_percent: u32, delay: Duration },
    /// Only small packets arrive.
    Narrow,
    /// The peer's probes arrive, but this node's do not.
    OneWay,
    /// Nothing has arrived for long.
    Silent,
    /// It is too early to tell.
    Unknown,
}

/// The shortest round trip in microseconds since `began`, and in the period before.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usual {
    began: Instant,
    periods: [u64; 2],
}

impl Default for Usual {
    fn default() -> Self {
        Self { began: Instant::ZERO, periods: [u64::MAX; 2] }
    }
}

impl Usual {
    fn add(&mut self, now: Instant, round_trip_us: u64) {
        if now >= self.began + USUAL_PERIOD {
            self.began = now;
            self.periods = [u64::MAX, self.periods[0]];
        }
        self.periods[0] = self.periods[0].min(round_trip_us);
    }

    fn micros(self) -> u64 {
        self.periods[0].min(self.periods[1])
    }
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    round_trip_us: u64,
    /// How far the peer's wall clock is certainly ahead, or behind if negative.
    offset_ms: Option<i64>,
}

#[derive(Debug)]
pub(super) struct Path {
    /// The newest probe's sequence number, its arrival, and its fields.
    newest: u64,
    heard_at: Instant,
    sent_us: u64,
    echo: Option<Echo>,
    /// A bit for each probe, which is set if it was lost. The lowest is the newest.
    lost: u128,
    /// The probe that the newest padded checkup was sent with.
    newest_checkup: u64,
    samples: VecDeque<Sample>,
}

impl Path {
    /// A path whose first probe, which is yet to be handled, has this sequence number.
    pub(super) fn new(now: Instant, sequence: u64) -> Self {
        Self {
            newest: sequence.saturating_sub(1),
            heard_at: now,
            sent_us: 0,
            echo: None,
            lost: 0,
            newest_checkup: sequence,
            samples: VecDeque::with_capacity(SAMPLES),
        }
    }

    /// Records a probe, and returns whether it is the newest.
    pub(super) fn handle_probe(
        &mut self,
        now: Instant,
        unix_ms: Option<u64>,
        probe: &Probe,
        usual: &mut Usual,
    ) -> bool {
        let distance = self.newest.abs_diff(probe.sequence).min(WINDOW.into()) as u32;
        if probe.sequence <= self.newest {
            self.lost &= !(1 << distance);
            return false;
        }
        // A checkup that was sent together with a lost probe says nothing about its size.
        self.newest_checkup = self.newest_checkup.saturating_add(probe.sequence - self.newest - 1);
        self.lost = (self.lost << distance | ((1 << distance) - 2)) & ((1 << WINDOW) - 1);
        self.newest = probe.sequence;
        self.heard_at = now;
        self.sent_us = probe.sent_us;
        self.echo = probe.echo;
        // Over a longer time, the rates of the two clocks would matter.
        if let Some(echo) = probe.echo.filter(|echo| Duration::from_micros(echo.held_us) < HEARD_WITHIN) {
            let round_trip_us =
                (now.as_nanos() / 1000).saturating_sub(echo.sent_us.saturating_add(echo.held_us));
            usual.add(now, round_trip_us);
            // The probe was under way for some unknown part of the round trip.
            let offset_ms = probe.unix_ms.zip(unix_ms).map(|(theirs, own)| {
                let least = theirs.wrapping_sub(own).cast_signed();
                0.clamp(least, least.saturating_add_unsigned(round_trip_us / 1000))
            });
            if self.samples.len() == SAMPLES {
                self.samples.pop_front();
            }
            self.samples.push_back(Sample { round_trip_us, offset_ms });
        }
        true
    }

    pub(super) fn handle_checkup(&mut self, sequence: u64) {
        self.newest_checkup = self.newest_checkup.max(sequence);
    }

    pub(super) fn echo(&self, now: Instant, usual: Usual) -> Echo {
        Echo {
            sent_us: self.sent_us,
            held_us: now.saturating_since(self.heard_at).as_micros() as u64,
            loss_percent: self.loss_percent(),
            lacks_checkups: self.lacks_checkups(),
            usual_us: usual.micros(),
        }
    }

    pub(super) fn is_heard(&self, now: Instant) -> bool {
        now < self.heard_at + HEARD_WITHIN
    }

    pub(super) fn state(&self, now: Instant, usual: Usual) -> State {
        if now >= self.heard_at + SILENT_AFTER {
            return State::Silent;
        }
        let Some(echo) = self.echo.filter(|_| self.is_heard(now)) else { return State::Unknown };
        if Duration::from_micros(echo.held_us) >= ONE_WAY_AFTER {
            return State::OneWay;
        }
        if echo.lacks_checkups || self.lacks_checkups() {
            return State::Narrow;
        }
        let recent_us = self.full_samples().map(|sample| sample.round_trip_us).min().unwrap_or(0);
        let delay = Duration::from_micros(recent_us.saturating_sub(usual.micros().min(echo.usual_us)));
        State::Working { loss_percent: self.loss_percent().max(echo.loss_percent), delay }
    }

    /// The smallest recent offset of the peer's wall clock.
    pub(super) fn offset_ms(&self) -> Option<i64> {
        self.full_samples().filter_map(|sample| sample.offset_ms).min_by_key(|offset| offset.unsigned_abs())
    }

    /// The samples, once there are enough.
    fn full_samples(&self) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(|_| self.samples.len() == SAMPLES)
    }

    /// The longest run of losses is left out: one outage, which is over, is no reason to move anything.
    const fn loss_percent(&self) -> u32 {
        let mut runs = self.lost;
        let mut longest = 0;
        while runs != 0 {
            runs &= runs >> 1;
            longest += 1;
        }
        self.lost.count_ones() - longest
    }

    const fn lacks_checkups(&self) -> bool {
        self.newest.saturating_sub(self.newest_checkup) >= NARROW_AFTER
            && self.loss_percent() < NARROW_LOSS_PERCENT
    }
}
