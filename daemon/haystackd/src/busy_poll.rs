//! Decides whether the event loop polls for input before it sleeps.
//!
//! Waking a process on an idle core takes longer than handling a request, and a write needs four wake-ups in sequence.
//! Polling avoids them but occupies the core. Like KVM (Linux, `Documentation/virt/kvm/halt-polling.rst`), the loop
//! polls only while that pays off: input arrives soon, and the loop waits more than it works. A busy daemon gains more
//! from batching.

use std::time::Duration;

/// The averaging window, in multiples of the polling limit.
const MEMORY: u32 = 4;

/// The event loop's recent idle and busy times.
#[derive(Debug, Default)]
pub(crate) struct BusyPoll {
    most: Duration,
    /// The duration of the last wait.
    waited: Duration,
    /// Decaying sums of the idle and the busy time.
    waiting: Duration,
    working: Duration,
}

impl BusyPoll {
    /// Polls for at most `most`; zero disables polling.
    pub(crate) fn new(most: Duration) -> Self {
        Self { most, ..Self::default() }
    }

    /// Records the idle and busy time of one iteration.
    pub(crate) fn note(&mut self, waited: Duration, worked: Duration) {
        self.waited = waited;
        self.waiting += waited;
        self.working += worked;
        if self.waiting + self.working > self.most * MEMORY {
            self.waiting /= 2;
            self.working /= 2;
        }
    }

    /// How long to poll before the next sleep.
    pub(crate) fn spin_time(&self) -> Duration {
        let is_worth_it = self.waited < self.most && self.working < self.waiting;
        if is_worth_it { self.most } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: Duration = Duration::from_micros(100);

    /// Whether polling is on after many iterations with these idle and busy times, in microseconds.
    fn looks(most: Duration, waited: u64, worked: u64) -> bool {
        let mut poll = BusyPoll::new(most);
        (0..100).for_each(|_| poll.note(Duration::from_micros(waited), Duration::from_micros(worked)));
        poll.spin_time() == most && !most.is_zero()
    }

    #[test]
    fn polls_only_when_waits_are_short_and_load_is_low() {
        assert!(looks(MAX, 30, 10), "one client that waits for each answer");
        assert!(!looks(MAX, 10_000, 10), "idle");
        assert!(!looks(MAX, 5, 40), "much to do");
        assert!(!looks(Duration::ZERO, 0, 0), "not wanted");
    }

    #[test]
    fn long_wait_disables_polling_and_short_wait_enables_it() {
        let mut poll = BusyPoll::new(MAX);
        let short = Duration::from_micros(40);
        let long = Duration::from_millis(25);
        (0..10).for_each(|_| poll.note(short, Duration::from_micros(10)));
        assert_eq!(poll.spin_time(), MAX);
        poll.note(long, Duration::from_micros(10));
        assert_eq!(poll.spin_time(), Duration::ZERO);
        poll.note(short, Duration::from_micros(10));
        assert_eq!(poll.spin_time(), MAX);
    }
}
