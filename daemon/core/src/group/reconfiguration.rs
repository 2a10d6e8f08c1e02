//! The leader's steps in a view change: catch up the learners, append the stop-sign, close the view, report to the
//! coordinator.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{HistoryId, LogIndex, NodeId, ViewId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::view::{Change, Division, Progress, StopSign};

use super::machine::Machine;
use crate::broadcast::Broadcast;

/// A proposal expires unless the coordinator repeats it within this time. It does so five times a second, and electing a new
/// coordinator takes less than this.
const PROPOSAL_TTL: Duration = Duration::from_secs(5);
/// A learner is close enough if it lacks at most this much of the log. Writes pause until it has the rest, so this is what a
/// link carries in a few milliseconds.
const LAG_BYTES_MAX: u64 = 256 << 10;
/// It is also close enough if it has everything that was decided this long ago. On a long path it always lacks what is in
/// flight.
const LAG_MAX: Duration = Duration::from_millis(100);
/// Only replicas heard from this recently count. The view could not be closed without them.
const HEARD_WITHIN: Duration = Duration::from_secs(1);

/// A group's view and slots, as the map records them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Placement {
    pub(super) history: HistoryId,
    pub(super) view: ViewId,
    pub(super) slots: Option<SlotRange>,
}

#[derive(Debug, Default)]
pub(super) struct Reconfiguration {
    /// Only on the leader.
    proposed: Option<Proposed>,
    /// The split that this replica is preparing.
    split: Option<Division>,
    mapped: Option<Placement>,
    /// What this replica, as leader, last reported to the coordinator.
    reported: Option<Placement>,
}

#[derive(Debug)]
struct Proposed {
    change: Change,
    renewed: Instant,
    pace: Pace,
    /// The size of the state when the first copy began. Later writes must not look like progress.
    size: u64,
}

impl Reconfiguration {
    /// Accepts or renews the coordinator's proposal, and returns whether it is new.
    pub(super) fn propose(&mut self, now: Instant, change: Change, decided: LogIndex) -> bool {
        if let Some(proposed) = self.proposed.as_mut().filter(|proposed| proposed.change == change) {
            proposed.renewed = now;
            return false;
        }
        self.proposed = Some(Proposed { change, renewed: now, pace: Pace::new(now, decided), size: 0 });
        true
    }

    /// Drops the proposal if it has expired or this replica no longer leads.
    pub(super) fn expire(&mut self, now: Instant, leads: bool) {
        self.proposed.take_if(|proposed| !leads || now.saturating_since(proposed.renewed) >= PROPOSAL_TTL);
    }

    pub(super) fn handle_new_view(&mut self) {
        (self.proposed, self.split) = (None, None);
    }

    /// The voters of the proposed view.
    pub(super) fn proposed_voters(&self) -> Option<&[NodeId]> {
        self.proposed.as_ref().map(|proposed| proposed.change.replicas.as_slice())
    }

    pub(super) const fn set_split(&mut self, split: Option<Division>) {
        self.split = split;
    }

    /// Does a bounded part of the work that precedes a split.
    pub(super) fn prepare_split(&mut self, machine: &mut Machine) {
        self.split.take_if(|Division { at, new }| match machine {
            Machine::Data(store) => store.prepare_split(*at, *new),
            Machine::Directory { .. } => true,
        });
    }

    pub(super) const fn is_preparing_split(&self) -> bool {
        self.split.is_some()
    }

    /// The stop-sign, once all learners and a majority of the next view are close to the end of the log.
    ///
    /// It waits until the map has the previous split, which means that a majority of the new group has its state. A replica
    /// that missed that split may hold the state only in a log that a later view removes.
    pub(super) fn poll_stop_sign(
        &mut self,
        now: Instant,
        current: Placement,
        voters: &[NodeId],
        log: &Broadcast,
    ) -> Option<StopSign> {
        let Proposed { change, pace, .. } = self.proposed.as_mut()?;
        let old = pace.old(now, log.decided());
        let is_close = |node: &NodeId| {
            let lag = log.lacks(now, *node, HEARD_WITHIN);
            lag.is_some_and(|bytes| bytes <= LAG_BYTES_MAX || log.accepted_by(*node) >= Some(old))
        };
        let is_ready = self.mapped?.slots == current.slots
            && self.split.is_none()
            && 2 * change.replicas.iter().filter(|node| is_close(node)).count() > change.replicas.len()
            && change.replicas.iter().filter(|node| !voters.contains(node)).all(is_close);
        is_ready.then(|| StopSign {
            plan: change.plan,
            view: ViewId(current.view.0 + 1),
            replicas: change.replicas.clone(),
            division: change.division,
        })
    }

    pub(super) const fn set_mapped(&mut self, mapped: Option<Placement>) {
        self.mapped = mapped;
    }

    pub(super) fn has_reported(&self, current: Placement) -> bool {
        self.reported == Some(current)
    }

    /// The placement to report to the coordinator, if any. Until a majority holds the current one (`is_held`), progress is
    /// reported under the placement that the map already has.
    pub(super) fn poll_report(&mut self, current: Placement, is_held: bool) -> Option<Placement> {
        if !is_held {
            return self.mapped.filter(|_| self.proposed.is_some());
        }
        self.reported = Some(current);
        self.reported.filter(|_| self.proposed.is_some() || self.reported != self.mapped)
    }

    /// The progress of the copies, from the bytes sent to each learner. `None` stands for a complete copy.
    pub(super) fn progress(&mut self, stored: u64, sent: &[Option<u64>]) -> Option<Progress> {
        let Proposed { change, size, .. } = self.proposed.as_mut()?;
        let copied = sent.iter().map(|bytes| bytes.map_or(*size, |bytes| bytes.min(*size))).sum();
        if copied == 0 {
            *size = stored;
        }
        Some(Progress { plan: change.plan, copied, total: *size * sent.len() as u64 })
    }
}

/// Samples of the decided index.
#[derive(Clone, Copy, Debug)]
struct Pace {
    old: LogIndex,
    new: LogIndex,
    since: Instant,
}

impl Pace {
    const fn new(now: Instant, decided: LogIndex) -> Self {
        Self { old: LogIndex(u64::MAX), new: decided, since: now }
    }

    /// The decided index of one to two [`LAG_MAX`] ago, or the maximum until there is a sample that old.
    fn old(&mut self, now: Instant, decided: LogIndex) -> LogIndex {
        if now.saturating_since(self.since) >= LAG_MAX {
            *self = Self { old: self.new, new: decided, since: now };
        }
        self.old
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::GroupId;
    use haystack_wire::message::plan::PlanId;

    use super::*;

    #[test]
    fn pace_returns_the_decided_index_of_the_previous_sample() {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let mut pace = Pace::new(at(0), LogIndex(10));
        assert_eq!(pace.old(at(99), LogIndex(90)), LogIndex(u64::MAX), "nothing is known to be old");
        assert_eq!(pace.old(at(100), LogIndex(100)), LogIndex(10));
        assert_eq!(pace.old(at(199), LogIndex(199)), LogIndex(10));
        assert_eq!(pace.old(at(200), LogIndex(200)), LogIndex(100));
    }

    #[test]
    fn concurrent_writes_do_not_count_as_progress() {
        let change =
            Change { plan: PlanId(1), group: GroupId(1), view: ViewId(0), replicas: vec![], division: None };
        let mut state = Reconfiguration::default();
        state.propose(Instant::ZERO, change, LogIndex(0));
        let mut progress = |stored, given: &[Option<u64>]| {
            let Progress { copied, total, .. } = state.progress(stored, given).unwrap();
            (copied, total)
        };
        assert_eq!(progress(0, &[Some(0), Some(0)]), (0, 0));
        assert_eq!(progress(100, &[Some(0), Some(0)]), (0, 200), "nobody has begun");
        assert_eq!(progress(110, &[Some(60), Some(0)]), (60, 200));
        // The second learner has received nothing, so progress stays at half while the store grows.
        assert_eq!(progress(120, &[None, Some(0)]), (100, 200));
        assert_eq!(progress(180, &[None, Some(0)]), (100, 200));
        assert_eq!(progress(190, &[None, Some(150)]), (200, 200), "it began later, with more");
    }
}
