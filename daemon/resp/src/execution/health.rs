//! Which partitions answer this gateway. A write across partitions must lock no key while one of them is down.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::sorted::SortedSet;

use crate::IdMap;

/// A partition counts as available for this long after its majority has answered a request.
const AVAILABLE_TIME: Duration = Duration::from_millis(100);
/// After this time, a partition that has failed is worth another try.
const FAILED_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Health {
    /// When each partition last proved that it has a majority.
    answered: IdMap<GroupId, Instant>,
    /// When a request timed out, for each partition that has not answered since.
    failed: IdMap<GroupId, Instant>,
    /// For each partition that ignores its probes, when the first of them was sent.
    ignoring: IdMap<GroupId, Instant>,
    /// The partitions that have ignored a [probe](super::contact) for longer than an election takes.
    pub(super) lost: SortedSet<GroupId>,
    /// The partition that answered last, until the prober takes it.
    pub(super) news: Option<GroupId>,
    /// Whether no partition at all has answered lately.
    pub(crate) is_out_of_touch: bool,
}

impl Health {
    pub(super) fn handle_answer(&mut self, now: Instant, group: GroupId) {
        self.answered.insert(group, now);
        self.news = Some(group);
        self.is_out_of_touch = false;
        if self.failed.swap_remove(&group).is_some() {
            self.ignoring.swap_remove(&group);
            self.lost.remove(&group);
        }
    }

    /// Notes that a partition has had a majority at some time after `since`. A failure may be more recent, and stays.
    pub(super) fn confirm(&mut self, since: Instant, group: GroupId) {
        let answered = self.answered.entry(group).or_default();
        *answered = since.max(*answered);
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, group: GroupId) {
        if self.is_silent(now, group) {
            self.failed.insert(group, now);
        }
    }

    /// Notes that a probe has timed out. Its partition is lost once it has answered nothing for `timeout`.
    pub(super) fn handle_ignored_probe(
        &mut self,
        now: Instant,
        group: GroupId,
        sent: Instant,
        timeout: Duration,
    ) {
        // A partition that has answered another request meanwhile is only slow.
        if self.answered.get(&group).is_none_or(|at| *at <= sent)
            && *self.ignoring.entry(group).or_insert(sent) + timeout <= now
        {
            self.lost.insert(group);
        }
    }

    pub(super) fn is_silent(&self, now: Instant, group: GroupId) -> bool {
        self.answered.get(&group).is_none_or(|at| *at + AVAILABLE_TIME <= now)
    }

    pub(crate) fn is_down(&self, group: GroupId) -> bool {
        self.failed.contains_key(&group)
    }

    pub(super) fn down(&self) -> impl Iterator<Item = GroupId> {
        self.failed.keys().copied()
    }

    pub(crate) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(super) fn has_just_failed(&self, now: Instant, group: GroupId) -> bool {
        self.failed.get(&group).is_some_and(|at| now < *at + FAILED_TIME)
    }

    pub(crate) fn has_recent_failure(&self, now: Instant) -> bool {
        self.failed.values().any(|at| now < *at + FAILED_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn second(number: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(number)
    }

    fn is_lost_after_probe(health: &mut Health, sent: u64, timeout: u64) -> bool {
        health.handle_timeout(second(sent + 2), GROUP);
        health.handle_ignored_probe(second(sent + 2), GROUP, second(sent), Duration::from_secs(timeout));
        health.has_lost()
    }

    #[test]
    fn a_partition_that_answers_during_a_probe_is_not_lost() {
        let health = &mut Health::default();
        health.handle_answer(second(1), GROUP);
        assert_eq!([0, 2].map(|sent| is_lost_after_probe(health, sent, 2)), [false, true]);
    }

    #[test]
    fn a_long_timeout_spans_several_probes_and_restarts_with_an_answer() {
        let health = &mut Health::default();
        assert_eq!([0, 2, 4].map(|sent| is_lost_after_probe(health, sent, 6)), [false, false, true]);
        health.handle_answer(second(7), GROUP);
        assert_eq!([8, 10, 12].map(|sent| is_lost_after_probe(health, sent, 6)), [false, false, true]);
    }
}
