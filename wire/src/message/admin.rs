//! Admin requests and replies, cluster events and status.
//!
//! Any daemon accepts an `AdminRequest`, and forwards `Order`, `Plans` and `Settings` to the coordinator. An order is
//! answered by `Done`, `Refused` or `Unknown`, a dry run by `Plans` or `Refused`, and `Recover` and `Resume` by `Done` or
//! `Refused`. A forwarded request may also get `Again`, for example during the coordinator's election.
//!
//! # Counters
//!
//! A `Status` ends with named counters, and a longer list than `COUNTERS_LIMIT` is truncated. Below, `ID` is a node ID. The
//! counters with one serve clients that cannot read `details::Details`.
//!
//! | Counter | Value |
//! |---|---|
//! | `COMPONENT.NAME` | The responder's own counters and gauges, such as `storage.free_bytes` |
//! | `settings.auto_split`, `settings.partition_size` | The split settings. A size of 0 stands for the default |
//! | `settings.min_replicas_for_writes` | That setting |
//! | `settings.read_lease_ms` | The cluster's read lease. It is absent for the default |
//! | `split.PLAN.REASON` | 1 for each of the last 64 splits that the responder saw planned |
//! | `oversized.GROUP.slot` | The slot that keeps a partition above `partition_size` |
//! | `latency.read.BOUND`, `latency.write.BOUND` | The responder's latency histograms: see `LATENCY_COUNTERS` |
//! | `limits.value_bytes` | Its `value_limit`, as far as the cluster's feature level allows |
//! | `clock.unix_ms` | Its wall clock, in milliseconds since 1970 |
//! | `clock.majority_unix_ms` | The same by most of the wall clocks that it hears, if they agree |
//! | `restore.history` | The backup's highest history, while a restore is unfinished |
//! | `peer.ID.silence_ms` | The time since anything arrived from an unreachable peer, for up to 128 peers |
//! | `peer.ID.misaddressed` | 1 if a running node, possibly the responder, does not answer at its advertised address, for up to 128 nodes |
//! | `condition.ID.FIELD` | From a node's profile: `level_max`, `disk_low`, `disk_full`, `disk_stalled`, `volatile`, `halted`, `vacant` and `quarantined`. Zeros are omitted |
//! | `finding.ID.CONCERN` | The amount of a node's `health::Finding`, for up to 128 findings |
//! | `usage.ID.used_bytes`, `usage.ID.limit_bytes` | A node's memory usage and limit |
//! | `usage.ID.resident_bytes`, `usage.ID.ceiling_bytes`, `usage.ID.near_ceiling` | A node's `memory::Footprint`. Zeros are omitted |
//! | `resp.ID.port`, `resp_cluster.ID.port`, `resp_sentinel.ID.port` | A node's Redis ports |
//! | `resp_sentinel.ID.primary` | Present for the Sentinel primary |
//! | `redis.ID.FIELD` | A node's `inspection::RedisLoad` |

use std::net::SocketAddr;

use super::directory::{
    FOUNDERS_LIMIT, GROUPS_LIMIT, NAME_LIMIT, NODES_LIMIT, NodeInfo, NodeState, REPLICAS_LIMIT, Standing,
};
use super::format::{
    ADDR_MIN, Addr, Amount, Boxed, Counter, Flag, Many, Maybe, Pair, Plain, Text, record, tagged,
};
use super::membership::MemberState;
use super::plan::{Order, PlanId, Plans, Purpose, Settings};
use crate::ids::{Ballot, ClusterId, Epoch, GroupId, HistoryId, LogIndex, NodeId, ViewId};

pub use super::directory::SlotRange;
pub use super::limits::TEXT_LIMIT;

/// Longest version or configured address, in bytes.
pub const WORD_LIMIT: usize = 300;
/// Maximum events in an answer.
pub const EVENTS_LIMIT: usize = 1024;
/// Maximum counters in a status.
pub const COUNTERS_LIMIT: usize = 1024;

/// The encoding of a counter or a setting.
pub(super) const NAMED_NUMBER: Pair<Text, Amount> = Pair(Text(NAME_LIMIT), Amount);

/// Counter name prefixes of the read and write latency histograms. Each name ends with the bucket's upper bound in
/// microseconds, or `inf`. Buckets are not cumulative.
pub const LATENCY_COUNTERS: [&str; 2] = ["latency.read.", "latency.write."];

/// An administrator's request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminRequest {
    /// Requests this daemon's view of the cluster's status.
    Status,
    /// Abandons the cluster in the identity file, with its data, and bootstraps a new one.
    AbandonOldData,
    /// Requests the cluster events that this daemon has recorded.
    Events {
        /// The first event number to return; 0 for all retained events.
        from: u64,
    },
    /// Asks the coordinator to perform an action.
    Order {
        /// The action.
        order: Order,
        /// Whether to only report the resulting plans (dry run).
        dry: bool,
    },
    /// Requests the coordinator's open plans.
    Plans,
    /// Forces recovery of a group that has permanently lost its majority. This daemon continues alone from its replica,
    /// in a new history.
    Recover {
        /// The replication group.
        group: GroupId,
        /// The group's current history, which the recovery abandons.
        history: HistoryId,
    },
    /// Requests the current cluster settings.
    Settings,
    /// Lets a restarted daemon of the main site serve, although it has not heard from the other site.
    Resume,
    /// Answers [`AdminReply::Confirm`], under the ID of the request that it confirms. The client library sends it by itself.
    Confirm,
}

/// How every release begins the refusal that lasts only until the directory has a majority again.
pub const NO_COORDINATOR: &str = "there is no coordinator";

/// The reply to an [`AdminRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminReply {
    /// The cluster's status.
    Status(Box<Status>),
    /// The request succeeded. The text says what happens next.
    Done(String),
    /// The request was refused. The text gives the reason and the remedy.
    Refused(String),
    /// Events, oldest first. A gap at the start means that older events were discarded.
    Events(Vec<EventRecord>),
    /// The open plans, or the result of a dry run.
    Plans(Plans),
    /// The settings in effect.
    Settings(Settings),
    /// The request may or may not take effect. The text says how to check.
    Unknown(String),
    /// Nothing was done because of a transient condition, such as a change of coordinator. Retry shortly.
    Again(String),
    /// The coordinator asks whether the sender of a change still awaits it. The final reply follows [`AdminRequest::Confirm`].
    /// The client library answers by itself, and never returns this reply. It needs feature level 10.
    Confirm,
}

/// A cluster event that one daemon observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRecord {
    /// A consecutive number that restarts at 1 when the daemon restarts.
    pub number: u64,
    /// The event's age in milliseconds.
    pub age_ms: u64,
    /// The event.
    pub event: ClusterEvent,
}

/// A change of membership, leadership or placement.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterEvent {
    /// A node joined or is alive again.
    Alive {
        /// The node.
        info: NodeInfo,
    },
    /// The failure detector of this daemon suspects a node that shares a group with it.
    Suspect {
        /// The node.
        node: NodeId,
    },
    /// The failure detector no longer suspects a node.
    Restore {
        /// The node.
        node: NodeId,
    },
    /// Gossip declared a node dead.
    Dead {
        /// The node.
        node: NodeId,
    },
    /// A node left on purpose.
    Left {
        /// The node.
        node: NodeId,
    },
    /// The directory changed a node's state.
    Decided {
        /// The node.
        node: NodeId,
        /// The new state.
        state: NodeState,
    },
    /// The leader of a locally replicated group changed.
    Leader {
        /// The replication group.
        group: GroupId,
        /// The new leader's ballot, or `None` if the group has no leader.
        leader: Option<Ballot>,
    },
    /// A group's view changed.
    View {
        /// The replication group.
        group: GroupId,
        /// The new view.
        view: ViewId,
    },
    /// The coordinator changed.
    Coordinator {
        /// The ballot in which the new coordinator leads the directory.
        leader: Ballot,
    },
    /// A new partition map.
    Map {
        /// The new map's epoch.
        epoch: Epoch,
    },
    /// Two processes claim something that must be unique. The text describes the conflict.
    Conflict(String),
    /// The directory planned a reconfiguration or a split. Only directory replicas report plan events.
    Planned {
        /// The plan.
        plan: PlanId,
        /// The replication group.
        group: GroupId,
        /// The reason for the plan.
        purpose: Purpose,
        /// The target replicas.
        replicas: Vec<NodeId>,
    },
    /// A group completed a plan.
    Done {
        /// The plan.
        plan: PlanId,
        /// The replication group.
        group: GroupId,
    },
    /// A plan was aborted, or superseded by another change of its group.
    Aborted {
        /// The plan.
        plan: PlanId,
        /// The replication group.
        group: GroupId,
    },
}

impl ClusterEvent {
    /// The event's name in the tools' documented output.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Alive { .. } => "alive",
            Self::Suspect { .. } => "suspect",
            Self::Restore { .. } => "restore",
            Self::Dead { .. } => "dead",
            Self::Left { .. } => "left",
            Self::Decided { .. } => "decided",
            Self::Leader { .. } => "leader",
            Self::View { .. } => "view",
            Self::Coordinator { .. } => "coordinator",
            Self::Map { .. } => "map",
            Self::Conflict(_) => "conflict",
            Self::Planned { .. } => "planned",
            Self::Done { .. } => "done",
            Self::Aborted { .. } => "aborted",
        }
    }
}

/// The cluster's status as one daemon sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The responding daemon.
    pub node: NodeId,
    /// The daemon's name.
    pub name: String,
    /// The daemon's version, `MAJOR.MINOR.PATCH`.
    pub version: String,
    /// The daemon's phase.
    pub standing: Standing,
    /// What the daemon is waiting for; empty if nothing.
    pub waits_for: String,
    /// The cluster.
    pub cluster: Option<ClusterId>,
    /// The history (lineage) of the directory group.
    pub history: HistoryId,
    /// The epoch of the daemon's partition map.
    pub epoch: Epoch,
    /// The replication factor; 0 before there is a map.
    pub degree: u32,
    /// The ballot of the known coordinator.
    pub coordinator: Option<Ballot>,
    /// The configured initial members.
    pub founders: Vec<String>,
    /// The nodes that the daemon knows, itself included.
    pub nodes: Vec<NodeStatus>,
    /// The groups, the directory first.
    pub groups: Vec<GroupStatus>,
    /// Named diagnostic counters, such as traffic and drops.
    pub counters: Vec<(String, u64)>,
}

/// A node's status as the responding daemon sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node's ID; unknown until its first handshake.
    pub node: Option<NodeId>,
    /// The node's name; empty until it is known.
    pub name: String,
    /// The node's address.
    pub addr: SocketAddr,
    /// Whether the node is reachable.
    pub up: bool,
    /// The node's self-reported phase, if known.
    pub standing: Option<Standing>,
    /// The node's state in the directory, if it is in the node table.
    pub state: Option<NodeState>,
    /// The node's state in gossip, if it is a member.
    pub member: Option<MemberState>,
    /// Whether the node returned its replica reports for this status.
    pub reported: bool,
    /// The node's zone; empty if it has none.
    pub zone: String,
    /// The node's host; empty if unknown.
    pub host: String,
    /// Smoothed round-trip time in microseconds.
    pub rtt_us: u64,
    /// Loss rate of packets from the node, in parts per million.
    pub loss_ppm: u32,
}

/// A group's status, assembled from the reports of its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The replication group.
    pub group: GroupId,
    /// The slots that the group serves; none for the directory.
    pub slots: Option<SlotRange>,
    /// The history (lineage) of the group.
    pub history: HistoryId,
    /// The view number.
    pub view: ViewId,
    /// The highest leader ballot that the replicas report. A ballot counts only if its node confirms that it is
    /// leading.
    pub leader: Option<Ballot>,
    /// The replicas in order of leader preference. If there is no leader, nodes that report a later view are appended.
    pub replicas: Vec<ReplicaStatus>,
}

/// A replica of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The node that holds the replica.
    pub node: NodeId,
    /// The replica's report; `None` if its node did not answer or has no such replica.
    pub report: Option<ReplicaReport>,
}

/// The status of one replica, as its node reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The replication group.
    pub group: GroupId,
    /// The history (lineage) of the group.
    pub history: HistoryId,
    /// The view number.
    pub view: ViewId,
    /// The ballot in which the log was last synchronized with a leader. Within a view, a replica with a higher ballot
    /// has everything that was decided in lower ones.
    pub accepted: Ballot,
    /// The ballot of the replica's current leader, which may be the replica itself.
    pub leader: Option<Ballot>,
    /// How many replicas answered this replica's last heartbeat round, including itself.
    pub live: u32,
    /// The length of the replica's log.
    pub len: LogIndex,
    /// The replica's decided index.
    pub decided: LogIndex,
    /// The replica's applied index.
    pub applied: LogIndex,
    /// The number of keys in the replica's store.
    pub keys: u64,
    /// Bytes of keys and values in the replica's store.
    pub bytes: u64,
    /// Open sessions.
    pub sessions: u64,
    /// Whether the replica cannot serve without intervention: its view has ended, and too few replicas of the next view
    /// respond.
    pub stuck: bool,
}

tagged!(AdminRequest {
    1 => Status,
    2 => AbandonOldData,
    3 => Events { from: Counter },
    4 => Order { order: Plain, dry: Flag },
    5 => Plans,
    6 => Settings,
    7 => Recover { group: Plain, history: Plain },
    8 => Resume,
    9 => Confirm,
});

tagged!(AdminReply {
    1 => Status(status: Boxed),
    2 => Done(what: Text(TEXT_LIMIT)),
    3 => Refused(why: Text(TEXT_LIMIT)),
    4 => Events(events: Many::cut(EVENTS_LIMIT, EVENT_MIN, Plain)),
    5 => Plans(plans: Plain),
    6 => Settings(settings: Plain),
    7 => Unknown(why: Text(TEXT_LIMIT)),
    8 => Again(why: Text(TEXT_LIMIT)),
    9 => Confirm,
});

/// Minimum encoded size of an [`EventRecord`].
const EVENT_MIN: usize = 4;

record!(EventRecord { number: Counter, age_ms: Amount, event: Plain });

tagged!(ClusterEvent {
    1 => Alive { info: Plain },
    2 => Suspect { node: Plain },
    3 => Restore { node: Plain },
    4 => Dead { node: Plain },
    5 => Left { node: Plain },
    6 => Decided { node: Plain, state: Plain },
    7 => Leader { group: Plain, leader: Maybe(Plain) },
    8 => View { group: Plain, view: Plain },
    9 => Coordinator { leader: Plain },
    10 => Map { epoch: Plain },
    11 => Conflict(what: Text(TEXT_LIMIT)),
    12 => Planned { plan: Plain, group: Plain, purpose: Plain, replicas: Many::of(REPLICAS_LIMIT, 16, Plain) },
    13 => Done { plan: Plain, group: Plain },
    14 => Aborted { plan: Plain, group: Plain },
});

record!(Status {
    node: Plain,
    name: Text(NAME_LIMIT),
    version: Text(WORD_LIMIT),
    standing: Plain,
    waits_for: Text(TEXT_LIMIT),
    cluster: Maybe(Plain),
    history: Plain,
    epoch: Plain,
    degree: Amount,
    coordinator: Maybe(Plain),
    founders: Many::cut(FOUNDERS_LIMIT, 1, Text(WORD_LIMIT)),
    nodes: Many::cut(NODES_LIMIT, NODE_STATUS_MIN, Plain),
    groups: Many::cut(GROUPS_LIMIT + 1, GROUP_STATUS_MIN, Plain),
    counters: Many::cut(COUNTERS_LIMIT, 2, NAMED_NUMBER),
});

/// Minimum encoded size of a [`NodeStatus`].
const NODE_STATUS_MIN: usize = 11 + ADDR_MIN;

record!(NodeStatus {
    node: Maybe(Plain),
    name: Text(NAME_LIMIT),
    addr: Addr,
    up: Flag,
    standing: Maybe(Plain),
    state: Maybe(Plain),
    member: Maybe(Plain),
    reported: Flag,
    zone: Text(NAME_LIMIT),
    host: Text(NAME_LIMIT),
    rtt_us: Amount,
    loss_ppm: Amount,
});

/// Minimum encoded size of a [`GroupStatus`].
const GROUP_STATUS_MIN: usize = 6;

record!(GroupStatus {
    group: Plain,
    slots: Maybe(Plain),
    history: Plain,
    view: Plain,
    leader: Maybe(Plain),
    replicas: Many::cut(REPLICAS_LIMIT, 17, Plain),
});

record!(ReplicaStatus { node: Plain, report: Maybe(Plain) });

/// Minimum encoded size of a [`ReplicaReport`].
pub(super) const REPORT_MIN: usize = 29;

record!(ReplicaReport {
    group: Plain,
    history: Plain,
    view: Plain,
    accepted: Plain,
    leader: Maybe(Plain),
    live: Amount,
    len: Plain,
    decided: Plain,
    applied: Plain,
    keys: Amount,
    bytes: Amount,
    sessions: Amount,
    stuck: Flag,
});
