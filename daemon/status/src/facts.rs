//! Summarizes the reports of replicas, per group and for the cluster.

use haystack_wire::ids::{GroupId, LogIndex};
use haystack_wire::message::admin::{GroupStatus, ReplicaReport, ReplicaStatus};
use schemars::JsonSchema;
use serde::Serialize;

/// A summary of the reports of one group's replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The number of replicas in the group's view.
    pub replicas: usize,
    /// The number of replicas that sent a report.
    pub reporting: usize,
    /// The target number of replicas: the replication factor, or the directory's own size.
    pub wanted: usize,
    /// The number of replicas in contact with the leader, including the leader. Equals `reporting` if there is no
    /// leader.
    pub live: usize,
    /// The size of a majority.
    pub majority: usize,
    /// The largest [`lag`] of any replica.
    pub lag: u64,
    /// The most authoritative report: the leader's, or else that of the replica with the longest log.
    pub best: Option<ReplicaReport>,
}

impl Facts {
    /// Summarizes `group`, given the cluster's replication factor.
    pub fn of(group: &GroupStatus, degree: u32) -> Self {
        let reports = || group.replicas.iter().filter_map(|replica| replica.report);
        let leads = |replica: &&ReplicaStatus| group.leader.is_some_and(|leader| leader.node == replica.node);
        let leader = group.replicas.iter().find(leads).and_then(|replica| replica.report);
        let reporting = reports().count();
        let longest = || reports().max_by_key(|report| (report.view, report.decided, report.applied));
        Self {
            replicas: group.replicas.len(),
            reporting,
            wanted: if group.group == GroupId::DIRECTORY { group.replicas.len() } else { degree as usize },
            live: leader.map_or(reporting, |report| report.live as usize),
            majority: group.replicas.len() / 2 + 1,
            lag: group.replicas.iter().filter_map(|replica| lag(group, replica)).max().unwrap_or(0),
            best: leader.or_else(longest),
        }
    }

    /// The number of missing replicas.
    pub const fn missing(&self) -> usize {
        self.wanted.saturating_sub(self.reporting)
    }

    /// Whether a majority of the replicas is available.
    pub const fn has_majority(&self) -> bool {
        self.live >= self.majority
    }

    /// Whether a replica is missing, or does not answer the leader.
    pub fn is_degraded(&self) -> bool {
        self.missing() > 0 || self.there() < self.replicas
    }

    /// Whether losing one more replica would cost the group its majority.
    pub fn is_last_majority(&self) -> bool {
        self.there() <= self.majority
    }

    /// The number of available replicas: those that answer both the leader and the daemon that collected the status.
    pub fn there(&self) -> usize {
        self.reporting.min(self.live)
    }
}

/// The number of decided entries that a replica has yet to apply. Reports are not simultaneous, so under load most
/// replicas show some lag.
pub fn lag(group: &GroupStatus, replica: &ReplicaStatus) -> Option<u64> {
    let decided = group.replicas.iter().filter_map(|other| other.report).map(|report| report.decided).max();
    let report = replica.report?;
    Some(decided.unwrap_or(LogIndex::ZERO).saturating_since(report.applied))
}

/// The replicas, leaders and majorities that the cluster is missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct Deficit {
    /// The number of missing replicas of partitions.
    pub(crate) replicas: usize,
    /// The number of partitions that lack a replica.
    pub(crate) partitions: usize,
    /// The number of missing replicas of the directory.
    #[serde(rename = "directory_replicas")]
    pub(crate) directory: usize,
    /// The groups without a leader.
    #[serde(rename = "without_leader")]
    pub(crate) leaderless: Vec<u32>,
    /// The groups without a reachable majority.
    pub(crate) without_majority: Vec<u32>,
}

impl Deficit {
    /// Sums the deficits of `groups`.
    pub(crate) fn of(groups: &[GroupStatus], degree: u32) -> Self {
        let mut deficit = Self::default();
        for group in groups {
            let facts = Facts::of(group, degree);
            if group.group == GroupId::DIRECTORY {
                deficit.directory = facts.missing();
            } else {
                deficit.replicas += facts.missing();
                deficit.partitions += usize::from(facts.missing() > 0);
            }
            if group.leader.is_none() {
                deficit.leaderless.push(group.group.0);
            }
            if !facts.has_majority() {
                deficit.without_majority.push(group.group.0);
            }
        }
        deficit
    }
}
