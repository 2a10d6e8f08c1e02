//! What a group can commit, now and after further failures. The verdict, the tolerance for hosts and zones, and a
//! warning of `rolling-check` derive from [`Voters::service`].

#[cfg(test)]
mod tests;

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::GroupStatus;
use haystack_wire::message::maintenance::{Condition, DiskState};
use haystack_wire::message::plan::Settings;

use crate::storage::can_log;
use crate::view::{View, counter};
use crate::{findings, memory};

/// The requests that a group serves once it has a leader. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    Nothing,
    Reads,
    /// Also the writes that add no data.
    Deletes,
    Writes,
}

/// The replicas of a group, as they are or as they would be after a change.
#[derive(Clone, Debug)]
pub(crate) struct Voters {
    pub(crate) group: GroupId,
    pub(crate) all: Vec<NodeId>,
    pub(crate) reporting: Vec<NodeId>,
    /// How many the leader hears.
    live: usize,
}

impl Voters {
    pub(crate) fn of(view: &View, group: &GroupStatus) -> Self {
        let reporting = group.replicas.iter().filter(|replica| replica.report.is_some());
        Self {
            group: group.group,
            all: group.replicas.iter().map(|replica| replica.node).collect(),
            reporting: reporting.map(|replica| replica.node).collect(),
            live: view.facts(group).live,
        }
    }

    /// Replicas for which there are no reports.
    pub(crate) fn presumed(group: GroupId, all: Vec<NodeId>, works: impl Fn(NodeId) -> bool) -> Self {
        let reporting = Vec::from_iter(all.iter().copied().filter(|node| works(*node)));
        Self { group, all, live: reporting.len(), reporting }
    }

    pub(crate) const fn majority(&self) -> usize {
        self.all.len() / 2 + 1
    }

    /// Whether the group still takes the writes that it takes now, after the failures that [`Self::service`] describes.
    pub(crate) fn survives(&self, view: &View, named: &[NodeId], others: usize) -> bool {
        self.service(view, named, others) >= self.service(view, &[], 0).max(Service::Deletes)
    }

    /// The service after the `named` replicas and any `others` have failed. The worst case is that the others were healthy.
    fn service(&self, view: &View, named: &[NodeId], others: usize) -> Service {
        let is_promise = !named.is_empty() || others > 0;
        let left = || self.reporting.iter().copied().filter(|node| !named.contains(node));
        let reporting = self.reporting.len();
        let lost = reporting - left().count() + others;
        // A replica whose report is missing still serves if the leader hears it, but no promise may rest on it.
        let answering = if is_promise { reporting.min(self.live).saturating_sub(lost) } else { self.live };
        let has_majority = |is_fit: fn(&Condition) -> bool| {
            let is_unfit = |node: &NodeId| {
                view.condition(Some(*node)).is_some_and(|it| !is_fit(&it))
                    // The leader may hear it, and its successor may not. A lagging replica would have to catch up first.
                    || is_promise && view.row(*node).is_some_and(|row| findings::may_stall_majority(view, row))
            };
            // The leader does not say which replicas it hears. A promise assumes that they include the unfit ones.
            let candidates = if is_promise { answering } else { reporting.max(self.live) };
            candidates >= self.majority() + left().filter(is_unfit).count()
        };
        if answering < self.majority() {
            Service::Nothing
        } else if !has_majority(can_log) || answering < self.writers_needed(view) {
            Service::Reads
        } else if !has_majority(|it| can_log(it) && it.disk != DiskState::Low)
            // A leader keeps every replica within its limit, not only a majority.
            || self.group != GroupId::DIRECTORY && self.reporting.iter().any(|node| memory::is_full(view, *node))
        {
            Service::Deletes
        } else {
            Service::Writes
        }
    }

    /// The replicas that must answer because of `min_replicas_for_writes`.
    pub(crate) fn writers_needed(&self, view: &View) -> usize {
        let least =
            counter(&view.base, Settings::MIN_REPLICAS_COUNTER).filter(|_| self.group != GroupId::DIRECTORY);
        self.all.len().min(least.unwrap_or(1) as usize)
    }
}

impl Service {
    /// What a group serves now.
    pub(crate) fn of(view: &View, group: &GroupStatus) -> Self {
        Voters::of(view, group).service(view, &[], 0)
    }

    /// The least that any partition serves now.
    pub(crate) fn of_cluster(view: &View) -> Self {
        view.partitions().map(|group| Self::of(view, group)).min().unwrap_or(Self::Nothing)
    }
}

/// How many more replicas a group can lose, and still take the writes that it takes now. `None` if it has no majority.
pub(crate) fn spare_replicas(view: &View, group: &GroupStatus) -> Option<usize> {
    let facts = view.facts(group);
    let voters = Voters::of(view, group);
    (facts.there() >= facts.majority)
        .then(|| (1..).take_while(|lost| voters.survives(view, &[], *lost)).count())
}
