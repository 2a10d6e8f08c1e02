//! Tells an optimistic transaction that is too slow for its timeout from one that was kept waiting. Only the latter may
//! get `TRYAGAIN`.

use std::time::Duration;

use haystack_commands::limits::{SCRIPT_STEP_TIME, SCRIPT_STEPS_MAX, SCRIPT_TIME_MAX};
use haystack_wire::Instant;

/// A read that takes longer than this is waiting for a lock or a leader.
const READ_TIME_MAX: Duration = Duration::from_millis(50);
/// A transaction that has worked for less was given too little time to judge it.
const WORK_TIME_MIN: Duration = Duration::from_millis(250);

/// The time that one attempt has spent on running its scripts, and on reading what they have missed.
#[derive(Debug, Default)]
pub(super) struct Effort {
    finished: Duration,
    /// The start of the running step, and the most time for which it counts. The bound excludes stalls.
    running: Option<(Instant, Duration)>,
}

impl Effort {
    pub(super) fn begin_scripts(&mut self, now: Instant) {
        // Scripts that the interpreter did not start are sent again, and the wait was not their work.
        self.running = Some((now, SCRIPT_TIME_MAX + SCRIPT_STEP_TIME * SCRIPT_STEPS_MAX as u32));
    }

    pub(super) fn begin_read(&mut self, now: Instant) {
        self.running = Some((now, READ_TIME_MAX));
    }

    pub(super) fn end(&mut self, now: Instant) {
        self.finished = self.total(now);
        self.running = None;
    }

    fn total(&self, now: Instant) -> Duration {
        self.finished
            + self.running.map_or(Duration::ZERO, |(start, max)| now.saturating_since(start).min(max))
    }

    pub(super) fn is_long(&self, now: Instant) -> bool {
        self.total(now) >= 2 * WORK_TIME_MIN
    }

    /// Whether the work has taken most of this timeout, so that a retry would end in the same way.
    pub(super) fn fills(&self, now: Instant, timeout: Duration) -> bool {
        self.total(now) >= WORK_TIME_MIN.max(timeout * 2 / 3)
    }
}

#[cfg(test)]
mod tests {
    use haystack_commands::limits::TIMEOUT;

    use super::*;

    #[test]
    fn many_quick_steps_fill_a_timeout_but_one_stalled_step_does_not() {
        for begin in [Effort::begin_read, Effort::begin_scripts] {
            for (steps, fills) in [(1, false), (100, true)] {
                let mut effort = Effort::default();
                let mut now = Instant::ZERO;
                for _ in 0..steps {
                    begin(&mut effort, now);
                    now += TIMEOUT / steps;
                    effort.end(now);
                }
                assert_eq!(effort.fills(now, TIMEOUT), fills);
            }
        }
    }
}
