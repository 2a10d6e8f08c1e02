//! What can excuse an error, a reset, an exit or a late expiry: the injected faults, and the ordered changes of partitions.

use std::collections::BTreeMap;
use std::ops::Range;

use haystack_core::directory::machine::News;
use haystack_kit::Ppm;
use haystack_wire::message::plan::{PlanId, Purpose};

use crate::scenario::{MILLIS, SECONDS};

/// How long a partition keeps changes, unless its history's byte limit is reached first.
pub(crate) const HISTORY_AGE: u64 = 300 * SECONDS;

// The delays of expiry in docs/concepts/consistency.md#expiry.
const MARGIN_PPM: u64 = 500;
const FAILOVER_DELAY: u64 = 100 * MILLIS;
/// This includes the greatest skew of correct simulated clocks.
const SPLIT_DELAY: u64 = 1_100 * MILLIS + 900 * MILLIS;

/// The faults that were injected into the disk jobs of one process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskFaults {
    pub(crate) has_failed_sync: bool,
    /// The longest time for which a job was held.
    pub(crate) longest_job: u64,
}

/// A split or a move of replicas. Its time ends with `u64::MAX` while it is under way.
#[derive(Clone, Debug)]
struct Reconfiguration {
    time: Range<u64>,
    is_split: bool,
}

/// The default excuses everything, as a directed schedule needs, which injects its own faults and checks their effects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Excuses {
    /// The time in which no injected fault is active, and the deadline for recovering from earlier ones has passed.
    pub(crate) healthy: Range<u64>,
    /// The largest injected drift of a monotonic clock.
    pub(crate) drift: Ppm,
    reconfigurations: BTreeMap<PlanId, Reconfiguration>,
}

const fn overlaps(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start <= other.end && other.start <= one.end
}

impl Excuses {
    /// Notes a step of a plan. A repair is no excuse, since only a fault may cause one.
    pub(crate) fn note_plan(&mut self, now: u64, news: &News) {
        match news {
            News::Opened(plan) if plan.purpose == Purpose::Repair => {}
            News::Opened(plan) => self.begin_reconfiguration(plan.id, now, plan.purpose == Purpose::Split),
            News::Done(plan) | News::Aborted(plan) => self.end_reconfiguration(plan.id, now),
        }
    }

    fn begin_reconfiguration(&mut self, id: PlanId, now: u64, is_split: bool) {
        self.reconfigurations.insert(id, Reconfiguration { time: now..u64::MAX, is_split });
    }

    fn end_reconfiguration(&mut self, id: PlanId, now: u64) {
        // The new leaders may still be waiting for wall clocks.
        self.reconfigurations.entry(id).and_modify(|it| it.time.end = now + SPLIT_DELAY);
    }

    /// Whether an injected fault can have had an effect at any moment of this time.
    pub(crate) fn has_fault(&self, time: &Range<u64>) -> bool {
        !self.healthy.contains(&time.start) || !self.healthy.contains(&time.end)
    }

    pub(crate) fn has_reconfiguration(&self, time: &Range<u64>) -> bool {
        self.reconfigurations.values().any(|it| overlaps(&it.time, time))
    }

    /// Whether a read that began at `life.end` must not find what got its time to live before `life.start`.
    ///
    /// Faults can cause any number of failovers and restarts, so only healthy time is sure to count.
    pub(crate) fn is_overdue(&self, life: &Range<u64>, ttl_ms: u64) -> bool {
        let counted = life.end.min(self.healthy.end).saturating_sub(life.start.max(self.healthy.start));
        let margin = ttl_ms * MARGIN_PPM;
        let lost = counted.div_ceil(SECONDS) * u64::from(self.drift) * 1_000;
        let reconfigurations = self.reconfigurations.values().filter(|it| overlaps(&it.time, life));
        let pauses: u64 =
            reconfigurations.map(|it| if it.is_split { SPLIT_DELAY } else { FAILOVER_DELAY }).sum();
        // A leader may hand over its role at any time.
        counted > ttl_ms * MILLIS + margin + lost + pauses + FAILOVER_DELAY
    }
}

#[cfg(test)]
impl Excuses {
    /// A run without faults.
    pub(crate) fn none() -> Self {
        Self { healthy: 0..u64::MAX, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The longest life of a key with a time to live of 2 s that was written at 10 s, in milliseconds.
    fn longest_life(excuses: &Excuses) -> u64 {
        let is_allowed = |ms: &u64| !excuses.is_overdue(&(10 * SECONDS..10 * SECONDS + ms * MILLIS), 2_000);
        (0..60_000).take_while(is_allowed).last().unwrap()
    }

    #[test]
    fn only_documented_delays_prolong_a_key() {
        assert_eq!(longest_life(&Excuses::none()), 2_101);
        assert_eq!(longest_life(&Excuses { drift: 10_000, ..Excuses::none() }), 2_131);
        assert_eq!(longest_life(&Excuses { healthy: 15 * SECONDS..u64::MAX, ..Excuses::none() }), 7_101);
        for (start, is_split, expected) in [(11, true, 4_101), (11, false, 2_201), (1, true, 2_101)] {
            let mut excuses = Excuses::none();
            excuses.begin_reconfiguration(PlanId(1), start * SECONDS, is_split);
            excuses.end_reconfiguration(PlanId(1), (start + 1) * SECONDS);
            assert_eq!(longest_life(&excuses), expected);
        }
    }
}
