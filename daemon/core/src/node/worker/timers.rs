//! One deadline per group.

use std::collections::{BTreeMap, BTreeSet};

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;

/// Deadlines are rounded up to a tenth of an election round, so that groups wake together and their heartbeats share
/// datagrams.
const GRID_NANOS: u64 = 10_000_000;

#[derive(Debug, Default)]
pub(super) struct GroupTimers {
    by_group: BTreeMap<GroupId, Instant>,
    by_time: BTreeSet<(Instant, GroupId)>,
}

impl GroupTimers {
    /// Sets or cancels a deadline. An earlier one stays: every message postpones its group's deadline, and one spurious
    /// wake-up is cheaper than tracking that.
    pub(super) fn set(&mut self, group: GroupId, at: Option<Instant>) {
        let at = at.map(|at| Instant::from_nanos(at.as_nanos().next_multiple_of(GRID_NANOS)));
        if let Some(&before) = self.by_group.get(&group) {
            if at.is_some_and(|at| before <= at) {
                return;
            }
            self.by_group.remove(&group);
            self.by_time.remove(&(before, group));
        }
        if let Some(at) = at {
            self.by_group.insert(group, at);
            self.by_time.insert((at, group));
        }
    }

    pub(super) fn pop_due(&mut self, now: Instant) -> Option<GroupId> {
        let (_, group) = *self.by_time.first().filter(|(at, _)| *at <= now)?;
        self.set(group, None);
        Some(group)
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.by_time.first().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_wake_together_once_and_never_early() {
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
