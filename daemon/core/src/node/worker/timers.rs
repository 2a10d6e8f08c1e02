//! One deadline per group.

use std::collections::BTreeSet;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::sorted::SortedMap;

/// Deadlines are rounded up to a tenth of an election round, so that groups wake together and their heartbeats share
/// datagrams.
const GRID_NANOS: u64 = 10_000_000;

#[derive(Debug, Default)]
pub(super) struct GroupTimers {
    /// Each group's deadline. A fired timer keeps its entry as `None`, because it is usually set again at once.
    by_group: SortedMap<GroupId, Option<Instant>>,
    by_time: BTreeSet<(Instant, GroupId)>,
    /// The earliest deadline. It is cached because the driver asks in every loop iteration.
    next: Option<Instant>,
}

impl GroupTimers {
    /// Sets or cancels a group's deadline, but never moves it later. Almost every message would postpone the deadline,
    /// and one spurious wake-up is cheaper than all those updates.
    #[inline]
    pub(super) fn set(&mut self, group: GroupId, at: Option<Instant>) {
        let current = self.by_group.get(&group).copied().flatten();
        // Rounding `at` up gives an earlier deadline only if `at` is a whole grid step before the current one.
        if current
            .zip(at)
            .is_none_or(|(current, at)| current.as_nanos().saturating_sub(at.as_nanos()) >= GRID_NANOS)
        {
            self.replace(group, at);
        }
    }

    #[inline(never)]
    fn replace(&mut self, group: GroupId, at: Option<Instant>) {
        let at = at.map(|at| Instant::from_nanos(at.as_nanos().next_multiple_of(GRID_NANOS)));
        let deadline = self.by_group.entry(group).or_default();
        if let Some(before) = std::mem::replace(deadline, at) {
            self.by_time.remove(&(before, group));
        }
        self.by_time.extend(at.map(|at| (at, group)));
        self.next = self.by_time.first().map(|(at, _)| *at);
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        self.set(group, None);
        self.by_group.remove(&group);
    }

    pub(super) fn pop_due(&mut self, now: Instant) -> Option<GroupId> {
        let (_, group) = *self.by_time.first().filter(|(at, _)| *at <= now)?;
        self.set(group, None);
        Some(group)
    }

    pub(super) const fn next(&self) -> Option<Instant> {
        self.next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_deadline_of_each_group_is_rounded_up_to_the_grid_and_fires_once() {
        let at = Instant::from_nanos;
        let mut timers = GroupTimers::default();
        timers.set(GroupId(1), Some(at(3 * GRID_NANOS)));
        timers.set(GroupId(1), Some(at(1)));
        timers.set(GroupId(2), Some(at(GRID_NANOS)));
        timers.set(GroupId(2), Some(at(2 * GRID_NANOS)));
        assert_eq!(timers.pop_due(at(GRID_NANOS - 1)), None);
        assert_eq!(timers.pop_due(at(GRID_NANOS)), Some(GroupId(1)));
        assert_eq!(timers.pop_due(at(GRID_NANOS)), Some(GroupId(2)));
        assert_eq!(timers.next(), None);
    }
}
