//! What a group can commit, now and after further failures. The verdict, the tolerance and a warning of `rolling-check`
//! derive from [`Service::of`].

#[cfg(test)]
mod tests;

use haystack_wire::ids::GroupId;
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

impl Service {
    /// The service of a group after `lost` more of its replicas have failed. The worst case is that those were healthy.
    pub(crate) fn of(view: &View, group: &GroupStatus, lost: usize) -> Self {
        let facts = view.facts(group);
        let reporting = || group.replicas.iter().filter(|replica| replica.report.is_some());
        // A replica whose report is missing still serves if the leader hears it, but no promise may rest on it.
        let answering = if lost == 0 { facts.live } else { facts.there().saturating_sub(lost) };
        let has_majority = |is_fit: fn(&Condition) -> bool| {
            let is_unfit = |node| {
                view.condition(Some(node)).is_some_and(|it| !is_fit(&it))
                    // The leader may hear it, and its successor may not. A lagging replica would have to catch up first.
                    || lost > 0 && view.row(node).is_some_and(|row| findings::may_stall_majority(view, row))
            };
            let unfit = reporting().filter(|replica| is_unfit(replica.node));
            // The leader does not say which replicas it hears. A promise assumes that they include the unfit ones.
            let candidates = if lost == 0 { facts.reporting.max(facts.live) } else { answering };
            candidates >= facts.majority + unfit.count()
        };
        let is_partition = group.group != GroupId::DIRECTORY;
        if answering < facts.majority {
            Self::Nothing
        } else if !has_majority(can_log) || answering < writers_needed(view, group) {
            Self::Reads
        } else if !has_majority(|it| can_log(it) && it.disk != DiskState::Low)
            // A leader keeps every replica within its limit, not only a majority.
            || is_partition && reporting().any(|replica| memory::is_full(view, replica.node))
        {
            Self::Deletes
        } else {
            Self::Writes
        }
    }

    /// The least that any partition serves now.
    pub(crate) fn of_cluster(view: &View) -> Self {
        view.partitions().map(|group| Self::of(view, group, 0)).min().unwrap_or(Self::Nothing)
    }
}

/// How many more replicas a group can lose, and still take the writes that it takes now. `None` if it has no majority.
pub(crate) fn spare_replicas(view: &View, group: &GroupStatus) -> Option<usize> {
    let facts = view.facts(group);
    let now = (facts.there() >= facts.majority).then(|| Service::of(view, group, 0))?;
    let holds = |lost: &usize| Service::of(view, group, *lost) >= now.max(Service::Deletes);
    Some((1..).take_while(holds).count())
}

/// The replicas that must answer because of `min_replicas_for_writes`, which earlier releases do not report.
pub(crate) fn writers_needed(view: &View, group: &GroupStatus) -> usize {
    let least =
        counter(&view.base, Settings::MIN_REPLICAS_COUNTER).filter(|_| group.group != GroupId::DIRECTORY);
    group.replicas.len().min(least.unwrap_or(1) as usize)
}
