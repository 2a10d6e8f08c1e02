//! Measures what this host gives the process, and separates that from the effects of the node's own load.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;

/// A tick that is later than this shows that the process has stood still.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// How long a pause is remembered.
const PAUSE_MEMORY: Duration = Duration::from_secs(15);
/// A late tick is put down to work, if the process has used at least this fraction of the time.
const WORK_SHARE: u32 = 3;
const PERIOD: Duration = Duration::from_secs(1);
/// The periods that are kept, and the latest of them over which the processor and the traffic are judged.
const PERIODS: usize = 8;
const RECENT: usize = 4;
/// Less traffic than this, in bytes per second, fills the queue of no network that a cluster can run on.
const QUEUE_TRAFFIC_MIN: u64 = 256 << 10;

/// The driver's figures since it started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Processor {
    /// For how long the event loop has had work, whether or not it was running.
    pub wanted: Duration,
    /// The processor time of all threads.
    pub used: Duration,
    /// The thousandths of a core to which the process is limited, if it is.
    pub quota_permille: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    length: Duration,
    /// The time in which the event loop had work, but no thread ran. The node's own load thus never adds to it.
    denied: Duration,
    used: Duration,
    /// Bytes per second.
    traffic: u64,
}

#[derive(Debug, Default)]
pub(super) struct Host {
    pub(super) processor: Processor,
    used_at_tick: Duration,
    /// The end and the length of each recent pause.
    pauses: VecDeque<(Instant, Duration)>,
    /// The start of the current period, and the totals at that time.
    start: Option<(Instant, Processor, u64)>,
    /// The newest period is the first.
    periods: VecDeque<Period>,
    /// The highest traffic of the last several minutes, and the traffic before the links were last delayed.
    peak_traffic: u64,
    undelayed_traffic: u64,
}

impl Host {
    pub(super) fn handle_tick(&mut self, now: Instant, lateness: Duration, traffic: u64) {
        let used = self
            .processor
            .used
            .saturating_sub(std::mem::replace(&mut self.used_at_tick, self.processor.used));
        let pause = lateness.saturating_sub(used * WORK_SHARE);
        self.pauses.extend((pause > PAUSE_MIN).then_some((now, pause)));
        self.pauses.retain(|(ended, _)| now < *ended + PAUSE_MEMORY);
        let (began, before, traffic_before) = *self.start.get_or_insert((now, self.processor, traffic));
        let length = now.saturating_since(began);
        if length < PERIOD {
            return;
        }
        self.start = Some((now, self.processor, traffic));
        let used = self.processor.used.saturating_sub(before.used);
        let denied = self.processor.wanted.saturating_sub(before.wanted).saturating_sub(used);
        let traffic = traffic.saturating_sub(traffic_before) * 1000 / length.as_millis() as u64;
        let period = Period { length, denied, used, traffic };
        // A quota stops the process for parts of each of its periods. Peers with the same quota are no better.
        if self.uses_quota(period, 50) {
            self.pauses.clear();
        }
        self.peak_traffic = traffic.max(self.peak_traffic - self.peak_traffic / 256);
        self.periods.truncate(PERIODS - 1);
        self.periods.push_front(period);
    }

    pub(super) fn paused_ms(&self) -> u32 {
        self.pause_lengths().fold(0, u32::saturating_add)
    }

    /// The longest pause is left out: one pause, which is over, is no reason to move anything.
    pub(super) fn repeated_pauses_ms(&self) -> u32 {
        self.paused_ms() - self.pause_lengths().max().unwrap_or(0)
    }

    fn pause_lengths(&self) -> impl Iterator<Item = u32> {
        self.pauses.iter().map(|(_, length)| length.as_millis().try_into().unwrap_or(u32::MAX))
    }

    /// Whether the process has constantly needed more processor time than it got.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_throttled() || self.always(|period| period.denied * 4 >= period.length * 3)
    }

    /// The thousandths of a core that the process gets when it has work, from 1 to 1,000.
    pub(super) fn share_permille(&self) -> u32 {
        let sum = |part: fn(&Period) -> Duration| self.recent().map(part).sum::<Duration>().as_micros();
        let used = sum(|period| period.used);
        // Brief waits say little, since the scheduler favors a process that mostly sleeps.
        let measured = (self.always(|period| period.denied * 10 >= period.length) && !self.is_throttled())
            .then(|| (used * 1000 / (used + sum(|period| period.denied))) as u32);
        measured.into_iter().chain(self.processor.quota_permille).fold(1000, u32::min).max(1)
    }

    /// Notes whether the links have more delay than usual.
    pub(super) fn note_delay(&mut self, is_delayed: bool) {
        if !is_delayed {
            // A delay is noticed seconds after it began, so the latest periods may already be part of it.
            self.undelayed_traffic = self.periods.iter().map(|period| period.traffic).min().unwrap_or(0);
        }
    }

    /// Whether a delay is probably a queue of this node's own traffic, which would follow its roles to any host. Such a
    /// delay comes with a rise of the traffic to its peak, whereas a slow network lowers the traffic or leaves it equal.
    pub(super) fn has_filled_queue(&self) -> bool {
        let traffic = self.recent().map(|period| period.traffic).sum::<u64>() / RECENT as u64;
        traffic >= QUEUE_TRAFFIC_MIN.max(2 * self.undelayed_traffic).max(self.peak_traffic / 2)
    }

    fn is_throttled(&self) -> bool {
        self.always(|period| self.uses_quota(*period, 85))
    }

    fn uses_quota(&self, period: Period, percent: u128) -> bool {
        self.processor.quota_permille.is_some_and(|quota| {
            period.used.as_micros() * 1000 * 100 >= period.length.as_micros() * u128::from(quota) * percent
        })
    }

    fn recent(&self) -> impl Iterator<Item = &Period> {
        self.periods.iter().take(RECENT)
    }

    fn always(&self, holds: impl Fn(&Period) -> bool) -> bool {
        self.periods.len() >= RECENT && self.recent().all(holds)
    }
}
