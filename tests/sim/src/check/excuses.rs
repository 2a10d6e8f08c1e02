//! What can excuse an error, a reset, an exit or a late expiry: the injected faults, and the ordered changes of partitions.

use std::collections::BTreeMap;
use std::ops::Range;

use haystack_core::directory::machine::News;
use haystack_kit::Ppm;
use haystack_wire::message::plan::{PlanId, Purpose};

use crate::scenario::{MILLIS, SECONDS};

/// How long a partition keeps changes, unless its history's byte limit is reached first.
pub(crate) const HISTORY_AGE: u64 = 300 * SECONDS;

/// How late a key may expire after changes of leaders (docs/concepts/consistency.md#expiry).
pub(crate) const LATENESS_MAX: u64 = 250 * MILLIS;
/// A deadline is rounded up to a millisecond, and counts from the end of one.
const ROUNDING: u64 = 2 * MILLIS;
/// How long after the end of a plan its new leaders may still be waiting for wall clocks.
const SETTLING_TIME: u64 = 2 * SECONDS;

/// The faults that were injected into the disk jobs of one process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskFaults {
    pub(crate) has_failed_sync: bool,
    /// The longest time for which a job was held.
    pub(crate) longest_job: u64,
}

/// The default excuses everything, as a directed schedule needs, which injects its own faults and checks their effects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Excuses {
    /// The time in which no injected fault is active, and the deadline for recovering from earlier ones has passed.
    pub(crate) healthy: Range<u64>,
    /// The largest injected drift of a monotonic clock.
    pub(crate) drift: Ppm,
    /// The time that a partition's clock may lose when its leader changes: that of two messages.
    pub(crate) handover_loss: u64,
    /// The times of splits and moves of replicas. Each ends with `u64::MAX` while it is under way.
    reconfigurations: BTreeMap<PlanId, Range<u64>>,
}

const fn overlaps(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start <= other.end && other.start <= one.end
}

impl Excuses {
    /// Notes a step of a plan. A repair is no excuse, since only a fault may cause one.
    pub(crate) fn note_plan(&mut self, now: u64, news: &News) {
        match news {
            News::Opened(plan) if plan.purpose == Purpose::Repair => {}
            News::Opened(plan) => _ = self.reconfigurations.insert(plan.id, now..u64::MAX),
            News::Done(plan) | News::Aborted(plan) => {
                self.reconfigurations.entry(plan.id).and_modify(|time| time.end = now + SETTLING_TIME);
            }
        }
    }

    /// Whether an injected fault can have had an effect at any moment of this time.
    pub(crate) fn has_fault(&self, time: &Range<u64>) -> bool {
        !self.healthy.contains(&time.start) || !self.healthy.contains(&time.end)
    }

    pub(crate) fn has_reconfiguration(&self, time: &Range<u64>) -> bool {
        self.reconfigurations.values().any(|it| overlaps(it, time))
    }

    /// Whether a read that began at `life.end` must not find what got its time to live before `life.start`.
    ///
    /// Faults can cause any number of failovers and restarts, so only healthy time is sure to count.
    pub(crate) fn is_overdue(&self, life: &Range<u64>, ttl_ms: u64) -> bool {
        let counted = life.end.min(self.healthy.end).saturating_sub(life.start.max(self.healthy.start));
        let lost = counted.div_ceil(SECONDS) * u64::from(self.drift) * 1_000;
        // A leader may also hand over its role at any time.
        let handovers = 1 + self.reconfigurations.values().filter(|time| overlaps(time, life)).count() as u64;
        counted > ttl_ms * MILLIS + ROUNDING + lost + (handovers * self.handover_loss).min(LATENESS_MAX)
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
        let none = || Excuses { handover_loss: 10 * MILLIS, ..Excuses::none() };
        assert_eq!(longest_life(&none()), 2_012);
        assert_eq!(longest_life(&Excuses { drift: 10_000, ..none() }), 2_042);
        assert_eq!(longest_life(&Excuses { healthy: 15 * SECONDS..u64::MAX, ..none() }), 7_012);
        for (start, count, expected) in [(11, 1, 2_022), (11, 100, 2_252), (1, 1, 2_012)] {
            let mut excuses = none();
            excuses
                .reconfigurations
                .extend((0..count).map(|id| (PlanId(id), start * SECONDS..(start + 1) * SECONDS)));
            assert_eq!(longest_life(&excuses), expected);
        }
    }
}
