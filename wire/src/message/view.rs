//! Reconfiguration messages: view announcements, stop-signs and the coordinator's change requests.

use super::admin::SlotRange;
use super::directory::{PartitionMap, REPLICAS_LIMIT};
use super::format::{Amount, Fixed, Flag, Many, Maybe, Plain, record, tagged};
use super::plan::PlanId;
use crate::ids::{Ballot, GroupId, HistoryId, LogIndex, NodeId, Slot, ViewId};

/// The format of a list of replicas' node IDs.
const REPLICAS: Many<Plain> = Many::of(REPLICAS_LIMIT, 16, Plain);

/// The start of a view: everything that a replica needs to join it, except the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewStart {
    /// The replication group.
    pub group: GroupId,
    /// The history (lineage) of the group.
    pub history: HistoryId,
    /// The view.
    pub view: ViewId,
    /// The view's voters, in order of leader preference.
    pub replicas: Vec<NodeId>,
    /// The first log position of this view. All earlier entries were decided in previous views.
    pub start: LogIndex,
    /// Chained hash of the log below `start`.
    pub chain: u64,
    /// The group's slots before any splits, or `None` for the directory. A learner that replays the log from the
    /// beginning starts with these slots and re-applies each split.
    pub slots: Option<SlotRange>,
}

impl ViewStart {
    /// Whether `map` still has an earlier view of the group.
    pub fn is_ahead_of(&self, map: &PartitionMap) -> bool {
        map.view_of(self.group).is_some_and(|mapped| mapped < (self.history, self.view))
    }
}

/// A partition split, which takes effect between two views.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Division {
    /// This slot and all higher ones move to the new group.
    pub at: Slot,
    /// The new group. Its first view has the same replicas as the parent's next view.
    pub new: GroupId,
}

/// The body of a stop-sign: the view that follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopSign {
    /// The directory's plan that requested this reconfiguration.
    pub plan: PlanId,
    /// The next view.
    pub view: ViewId,
    /// The view's voters, in order of leader preference.
    pub replicas: Vec<NodeId>,
    /// The split to perform before the next view starts, if any.
    pub division: Option<Division>,
}

/// A reconfiguration request from the coordinator to a group's leader, repeated until it is done. The leader abandons
/// the change if the requests stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The directory's plan.
    pub plan: PlanId,
    /// The replication group.
    pub group: GroupId,
    /// The view to end. The request is ignored in any other view.
    pub view: ViewId,
    /// The next view's voters, in order of leader preference.
    pub replicas: Vec<NodeId>,
    /// The split to perform, if any.
    pub division: Option<Division>,
}

/// The snapshot transfer progress of a reconfiguration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The directory's plan.
    pub plan: PlanId,
    /// Total bytes copied to the learners so far.
    pub copied: u64,
    /// Total bytes to copy.
    pub total: u64,
}

/// A leader's report to the coordinator, repeated until the partition map reflects it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupReport {
    /// The replication group.
    pub group: GroupId,
    /// The history (lineage) of the group.
    pub history: HistoryId,
    /// The view in effect: a majority of its replicas have the state and vote.
    pub view: ViewId,
    /// The replicas of that view.
    pub replicas: Vec<NodeId>,
    /// The slots that the group serves; none for the directory.
    pub slots: Option<SlotRange>,
    /// The change that is under way.
    pub progress: Option<Progress>,
}

/// Messages about views, between daemons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ViewMessage {
    /// Announces a new view. Replicas of an earlier view leave that view permanently.
    Begun {
        /// The view.
        start: ViewStart,
        /// The replica that should become leader at once, if any.
        leader: Option<NodeId>,
    },
    /// Makes the receiver a learner of this view.
    Learn(ViewStart),
    /// Asks the receiver for its latest known view of a group.
    Ask {
        /// The replication group.
        group: GroupId,
    },
    /// The coordinator asks a group's leader to reconfigure the group.
    Change {
        /// The requested change.
        change: Change,
        /// Whether another node relayed the message. It is relayed at most once.
        relayed: bool,
    },
    /// A leader reports its group's state to the coordinator.
    Report {
        /// The group's state.
        report: GroupReport,
        /// Whether another node relayed the message. It is relayed at most once.
        relayed: bool,
    },
    /// Tells a non-voter that the view's leader has no stop-sign in its log. A stop-sign that the receiver holds from
    /// an earlier ballot can therefore never be decided.
    Needless {
        /// The replication group.
        group: GroupId,
        /// The view.
        view: ViewId,
        /// The ballot in which the sender leads.
        ballot: Ballot,
    },
    /// The coordinator requests a transfer of a group's leadership.
    Lead {
        /// The replication group.
        group: GroupId,
        /// The replica that should become leader.
        node: NodeId,
    },
    /// A follower tells its leader that it can perform a split without delay.
    Prepared {
        /// The replication group.
        group: GroupId,
        /// The split.
        division: Division,
    },
    /// A leader asks its followers to keep the entries that a lagging voter lacks.
    ///
    /// A follower keeps them for 10 s.
    Retain {
        /// The replication group.
        group: GroupId,
        /// The first entry to keep, or `None` once no voter lags.
        from: Option<LogIndex>,
    },
    /// A durable replica tells its leader that it is writing a fetched snapshot to disk.
    Saving {
        /// The replication group.
        group: GroupId,
        /// The bytes written so far, or 0 while another replica's checkpoint is being written first.
        bytes: u64,
    },
}

record!(ViewStart {
    group: Plain,
    history: Plain,
    view: Plain,
    replicas: REPLICAS,
    start: Plain,
    chain: Fixed,
    slots: Maybe(Plain),
});
record!(Division { at: Plain, new: Plain });
record!(StopSign { plan: Plain, view: Plain, replicas: REPLICAS, division: Maybe(Plain) });
record!(Change { plan: Plain, group: Plain, view: Plain, replicas: REPLICAS, division: Maybe(Plain) });
record!(Progress { plan: Plain, copied: Amount, total: Amount });
record!(GroupReport {
    group: Plain,
    history: Plain,
    view: Plain,
    replicas: REPLICAS,
    slots: Maybe(Plain),
    progress: Maybe(Plain),
});

tagged!(ViewMessage {
    1 => Begun { start: Plain, leader: Maybe(Plain) },
    2 => Learn(start: Plain),
    3 => Ask { group: Plain },
    4 => Change { change: Plain, relayed: Flag },
    5 => Report { report: Plain, relayed: Flag },
    6 => Lead { group: Plain, node: Plain },
    7 => Needless { group: Plain, view: Plain, ballot: Plain },
    8 => Prepared { group: Plain, division: Plain },
    9 => Retain { group: Plain, from: Maybe(Plain) },
    10 => Saving { group: Plain, bytes: Amount },
});
