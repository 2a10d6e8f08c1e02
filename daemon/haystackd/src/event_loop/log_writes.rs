//! Decides when a write to the log starts, and on which thread (docs/internals/storage.md#threads).

use std::time::Duration;

use haystack_wire::Instant;

/// The loop is busy if, on average, more datagrams than this arrive from one write to the next. A single client causes three
/// at most.
const QUIET_DATAGRAMS_MAX: f32 = 4.0;
/// The weight of a new sample in a moving average.
const GAIN: f32 = 0.125;
/// A longer pause between log writes resets the load estimate, since the datagrams received meanwhile were only
/// heartbeats and reads.
const PAUSE_MAX: Duration = Duration::from_millis(5);
/// The longest that a busy loop delays a log write to let more entries join it. Checked after every yield.
const GATHER_MAX: Duration = Duration::from_millis(1);
/// A delayed write starts after this many consecutive polls without input. The polls take microseconds, unless the core
/// is shared.
const EMPTY_POLLS_MAX: u32 = 4;
/// If a yield takes longer than this, another thread must have run on the core.
const YIELD_ALONE: Duration = Duration::from_micros(20);
/// After a yield has let another thread run, the core counts as shared for this many writes.
const SHARED_WRITES: u32 = 4;
/// If the average yield takes longer than this, a CPU-bound process on the core is using whole time slices.
const YIELD_MAX: Duration = Duration::from_millis(1);
/// How long the loop stops yielding once yields exceed [`YIELD_MAX`].
const YIELD_BACKOFF: Duration = Duration::from_secs(1);
/// The longest that input waits for a [`Placement::Blocking`] write.
pub(super) const BLOCKING_MAX: Duration = Duration::from_millis(2);

/// Where a write runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// The write runs on the loop's thread, and the standby thread takes over the loop if input arrives. Without input,
    /// this saves two thread wake-ups.
    Interruptible,
    /// The write runs on the loop's thread, and input waits. Used on a shared core, where another process can run
    /// meanwhile.
    Blocking,
    /// The write runs on the log's thread, in parallel with the loop.
    Background,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    Gathering {
        until: Instant,
        empty_polls: u32,
    },
    Writing,
}

#[derive(Debug, Default)]
pub(super) struct LogWrites {
    state: State,
    /// A moving average of the datagrams between two writes.
    datagrams: f32,
    /// The count of received datagrams, and the time, when the latest write began.
    began: (u64, Instant),
    ended: Instant,
    /// A moving average of the writes' durations.
    duration: Duration,
    /// The remaining writes for which the core counts as shared, from [`SHARED_WRITES`] down.
    shared: u32,
    /// The moving average duration of the yields that let another thread run.
    yielded: Duration,
    no_yield_until: Instant,
}

impl LogWrites {
    /// Whether to delay the next log write so that more records join it. `received` counts all datagrams so far.
    pub(super) fn must_gather(&mut self, now: Instant, received: u64) -> bool {
        match self.state {
            State::Idle => {
                if now.saturating_since(self.ended) > PAUSE_MAX {
                    self.datagrams = 0.0;
                    self.began.0 = received;
                } else if self.is_busy() && now >= self.no_yield_until {
                    self.state = State::Gathering { until: now + GATHER_MAX, empty_polls: 0 };
                }
            }
            State::Gathering { until, empty_polls } if now >= until || empty_polls >= EMPTY_POLLS_MAX => {
                self.state = State::Idle;
            }
            State::Gathering { .. } | State::Writing => {}
        }
        self.is_gathering()
    }

    /// Whether the loop must yield and poll instead of sleeping.
    pub(super) const fn is_gathering(&self) -> bool {
        matches!(self.state, State::Gathering { .. })
    }

    /// Records a yield and the poll that followed it, while a write is being delayed.
    pub(super) fn handle_poll(&mut self, now: Instant, yielded: Duration, has_input: bool) {
        if yielded > YIELD_ALONE {
            self.shared = SHARED_WRITES;
            self.yielded = average(self.yielded, yielded);
        }
        if self.yielded > YIELD_MAX {
            self.no_yield_until = now + YIELD_BACKOFF;
            self.yielded = YIELD_MAX / 2;
        }
        if let State::Gathering { empty_polls, .. } = &mut self.state {
            *empty_polls = if has_input { 0 } else { *empty_polls + 1 };
        }
    }

    pub(super) fn begin(&mut self, now: Instant, received: u64) -> Placement {
        let is_busy = self.is_busy();
        self.datagrams += GAIN * ((received - self.began.0) as f32 - self.datagrams);
        let may_block = self.shared > 0 && self.duration < BLOCKING_MAX / 2;
        self.state = State::Writing;
        self.began = (received, now);
        self.shared = self.shared.saturating_sub(1);
        match (is_busy, may_block) {
            (false, _) => Placement::Interruptible,
            (true, true) => Placement::Blocking,
            (true, false) => Placement::Background,
        }
    }

    pub(super) fn finish(&mut self, now: Instant) {
        self.duration = average(self.duration, now.saturating_since(self.began.1));
        self.state = State::Idle;
        self.ended = now;
    }

    fn is_busy(&self) -> bool {
        self.datagrams > QUIET_DATAGRAMS_MAX
    }
}

/// Adds a sample to a moving average. The sample is capped, so that a single stall has little effect.
fn average(average: Duration, sample: Duration) -> Duration {
    (average * 7 + sample.min(BLOCKING_MAX)) / 8
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_micros(200);

    #[derive(Default)]
    struct Loop {
        writes: LogWrites,
        now: Instant,
        received: u64,
    }

    impl Loop {
        /// Simulates one write after `datagrams` arrive, with `poll` as every poll's result. Returns its placement and
        /// delay.
        fn write(&mut self, datagrams: u64, poll: (Duration, bool), sync: Duration) -> (Placement, Duration) {
            let pending = self.now;
            self.received += datagrams;
            while self.writes.must_gather(self.now, self.received) {
                self.now += poll.0;
                self.writes.handle_poll(self.now, poll.0, poll.1);
            }
            let result = (self.writes.begin(self.now, self.received), self.now - pending);
            assert!(!self.writes.must_gather(self.now, self.received + 100), "one write runs at a time");
            self.now += sync;
            self.writes.finish(self.now);
            result
        }

        /// Simulates many writes under load, and returns the result of the last.
        fn settle(&mut self, poll: (Duration, bool), sync: Duration) -> (Placement, Duration) {
            (0..20).map(|_| self.write(20, poll, sync)).last().unwrap()
        }
    }

    const fn micros(count: u64) -> Duration {
        Duration::from_micros(count)
    }

    #[test]
    fn log_writes_for_a_single_client_are_never_delayed() {
        let mut it = Loop::default();
        for (datagrams, pause) in [(3, Duration::ZERO), (50, Duration::from_secs(1))] {
            for _ in 0..100 {
                it.now += pause;
                assert_eq!(
                    it.write(datagrams, (micros(100), true), FAST),
                    (Placement::Interruptible, Duration::ZERO)
                );
            }
        }
    }

    #[test]
    fn delayed_log_write_starts_when_input_pauses_or_the_maximum_delay_passes() {
        let mut it = Loop::default();
        assert_eq!(it.settle((micros(1), false), FAST), (Placement::Background, micros(4)));
        assert_eq!(it.settle((micros(1), true), FAST), (Placement::Background, GATHER_MAX));
    }

    #[test]
    fn the_loop_stops_yielding_to_a_process_that_takes_whole_time_slices() {
        let mut it = Loop::default();
        assert_eq!(it.settle((micros(3000), true), FAST), (Placement::Background, Duration::ZERO));
        it.now += YIELD_BACKOFF;
        assert_eq!(it.settle((micros(100), false), FAST), (Placement::Blocking, micros(400)));
    }

    #[test]
    fn a_write_blocks_the_loop_only_on_a_shared_core_with_a_fast_disk() {
        let mut it = Loop::default();
        let mut settle = |yielded, sync| it.settle((yielded, false), sync).0;
        assert_eq!(settle(micros(100), FAST), Placement::Blocking);
        assert_eq!(settle(micros(100), Duration::from_millis(4)), Placement::Background);
        assert_eq!(settle(micros(100), FAST), Placement::Blocking);
        assert_eq!(settle(micros(1), FAST), Placement::Background);
    }
}
