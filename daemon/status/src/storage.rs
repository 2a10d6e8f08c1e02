//! Durability and disks in `status`.

use std::collections::BTreeSet;

use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::admin::{GroupStatus, NodeStatus};
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::maintenance::{Condition, DiskState};
use haystack_wire::message::memory::DiskShortfall;
use schemars::JsonSchema;
use serde::Serialize;

use crate::text::count;
use crate::units::{about, at_least};
use crate::view::{View, is_restoring, who};

/// The problem text shown while a restore is unfinished.
pub(crate) const RESTORING: &str = "a restore is unfinished, so other clients are refused: wait for it, or resume it with \
     `haystackctl restore` and the same file";

#[derive(Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Durable,
    Volatile,
    Memory,
    Mixed,
}

/// The durability guarantee that results from the storage modes of all voters.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Guarantee {
    /// `durable`, which alone survives a power cut; `memory`; `mixed`; or `volatile` if a durable voter keeps its files on
    /// tmpfs.
    mode: Mode,
    /// In the modes `mixed` and `volatile`, the nodes that keep the cluster from being durable.
    to_convert: BTreeSet<String>,
}

impl Guarantee {
    /// The cluster's durability guarantee, or `None` if it has no groups yet.
    pub(crate) fn of(view: &View) -> Option<Self> {
        let voters = view.groups.iter().flat_map(|group| &group.replicas).map(|replica| replica.node);
        let (durable, memory): (BTreeSet<NodeId>, _) = voters.partition(NodeId::is_durable);
        let name = |node| view.name_of(node);
        if durable.is_empty() {
            return (!memory.is_empty()).then(|| Self { mode: Mode::Memory, to_convert: BTreeSet::new() });
        }
        if memory.is_empty() {
            let is_volatile = |node: &NodeId| view.condition(Some(*node)).is_some_and(|it| it.volatile);
            let to_convert = BTreeSet::from_iter(durable.into_iter().filter(is_volatile).map(name));
            let mode = if to_convert.is_empty() { Mode::Durable } else { Mode::Volatile };
            return Some(Self { mode, to_convert });
        }
        // Do not list a node that was just converted to durable mode. Its old memory-mode ID remains a voter until its
        // replicas are rebuilt.
        let mut to_convert = BTreeSet::from_iter(memory.into_iter().map(name));
        for row in view.nodes.iter().filter(|row| row.up && row.node.is_some_and(|node| node.is_durable())) {
            to_convert.remove(&row.name);
        }
        Some(Self { mode: Mode::Mixed, to_convert })
    }
}

/// The status line that shows the cluster's current durability guarantee.
pub(crate) fn line(view: &View) -> Option<String> {
    let Guarantee { mode, to_convert } = Guarantee::of(view)?;
    let names = Vec::from_iter(to_convert).join(", ");
    let description = match mode {
        Mode::Durable => "durable; acknowledged writes survive a power cut of all hosts",
        Mode::Volatile => {
            "volatile; a power cut can lose data. To move from a memory file system to a disk: "
        }
        Mode::Memory => {
            "memory; a partition is lost if most of its nodes stop at once. To convert, restart one node at a time with \
             `durable = true`"
        }
        Mode::Mixed if names.is_empty() => {
            "mixed; a power cut can still lose data until the converted nodes have their replicas"
        }
        Mode::Mixed => "mixed; a power cut can still lose data. To convert with `durable = true`: ",
    };
    Some(format!("storage: {description}{names}"))
}

/// Warnings about nodes with small disks or quarantined files, and about memory-mode nodes in a durable cluster, which would stop
/// being durable if they received a replica.
pub(crate) fn warnings(view: &View) -> impl Iterator<Item = String> {
    let is_durable = Guarantee::of(view).is_some_and(|it| it.mode == Mode::Durable);
    let may_vote = |row: &&NodeStatus| row.up && row.state != Some(NodeState::Draining);
    let in_memory = move |row: &&NodeStatus| is_durable && row.node.is_some_and(|node| !node.is_durable());
    let has_quarantine =
        |row: &&NodeStatus| view.condition(row.node).is_some_and(|condition| condition.quarantined > 0);
    let quarantines = view.nodes.iter().filter(has_quarantine).map(|row| {
        format!(
            "{} keeps files from before a fork, a recovery or damage as `quarantine-*` in its `state_dir`: see its \
             log for the cause. `haystackd storage salvage` with those paths marks any lost writes. Run `haystackd storage purge` \
             only once `haystackctl status` is ok",
            who(row)
        )
    });
    let memory = view.members().filter(may_vote).filter(in_memory).map(|row| {
        format!(
            "{} runs in memory mode, so the cluster stops being durable if it gets a replica: restart it with \
             `durable = true`",
            who(row)
        )
    });
    let disks = view.nodes.iter().filter(|row| row.state != Some(NodeState::Draining)).filter_map(|row| {
        let (shortfall, usage) = view.about(row.node, |it| it.disk_shortfall.zip(it.memory))?;
        Some(format!("{} {}", who(row), small_disk(shortfall, usage.limit)))
    });
    quarantines.chain(memory).chain(disks)
}

/// The rest of a sentence that begins with a node whose disk is too small for its memory `limit`, and the remedy.
pub fn small_disk(shortfall: DiskShortfall, limit: u64) -> String {
    // The margin keeps the warning from returning as soon as another program writes a file.
    let alternative = match (shortfall.carried(limit) / 10 * 9) >> 20 {
        0 => String::new(),
        mib => format!(", or lower `memory_limit` to {mib}MiB"),
    };
    format!(
        "has {} of disk space, but needs {} for its memory limit of {}. Caches will be smaller, and other data can fill \
         the disk: enlarge the file system of its `state_dir`{alternative}",
        about(shortfall.room),
        at_least(shortfall.needed),
        about(limit)
    )
}

/// Whether a node that does not answer still has its replicas, and votes again once it is started.
pub fn can_return(view: &View, node: NodeId) -> bool {
    let Some(row) = view.row(node) else { return false };
    let is_replaced =
        view.nodes.iter().any(|other| other.up && other.name == row.name && other.node != row.node);
    node.is_durable() && !row.up && row.state != Some(NodeState::Gone) && !is_replaced
}

/// Whether starting its stopped durable nodes would give a group its majority back.
pub(crate) fn awaits_start(view: &View, group: &GroupStatus) -> bool {
    let facts = view.facts(group);
    let stopped =
        group.replicas.iter().filter(|replica| replica.report.is_none() && can_return(view, replica.node));
    let stopped = stopped.count();
    stopped > 0 && facts.reporting + stopped >= facts.majority
}

/// Whether nothing suggests that a majority of a group's replicas is lost. A replica counts if it reports, if its durable
/// node is only stopped, or if its node runs and was too slow to report.
pub(crate) fn has_intact_majority(view: &View, group: &GroupStatus) -> bool {
    let is_slow = |node| view.row(node).is_some_and(|row| row.up && !row.reported);
    let intact = group
        .replicas
        .iter()
        .filter(|it| it.report.is_some() || can_return(view, it.node) || is_slow(it.node));
    intact.count() >= view.facts(group).majority
}

/// Whether a restore explains why a partition lacks replicas. A restore recreates each partition on one node, and then
/// replicates it.
pub(crate) fn awaits_restore(view: &View, group: &GroupStatus) -> bool {
    let is_healthy = |node| {
        view.row(node).is_some_and(|row| row.up) && view.condition(Some(node)).as_ref().is_none_or(can_vote)
    };
    is_restoring(view)
        && group.group != GroupId::DIRECTORY
        && group.replicas.iter().all(|replica| is_healthy(replica.node))
}

/// Whether all replicas of a group are on disk.
pub(crate) fn is_durable(group: &GroupStatus) -> bool {
    group.replicas.iter().all(|replica| replica.node.is_durable())
}

/// Describes the disk and replica problems of the nodes whose condition passes the filter `wanted`.
pub(crate) fn problems(view: &View, wanted: fn(&Condition) -> bool) -> impl Iterator<Item = String> {
    view.nodes.iter().flat_map(move |node| {
        let troubles = view.condition(node.node).filter(wanted).into_iter().flat_map(troubles);
        troubles.map(move |trouble| format!("{}: {trouble}", who(node)))
    })
}

/// Whether all of a node's replicas can vote.
pub(crate) fn can_vote(condition: &Condition) -> bool {
    can_log(condition) && condition.vacant == 0
}

/// Whether a node's replicas can take new entries. It does not say which have halted, so that counts for all.
pub(crate) fn can_log(condition: &Condition) -> bool {
    matches!(condition.disk, DiskState::Healthy | DiskState::Low) && condition.halted == 0
}

fn troubles(Condition { disk, halted, vacant, .. }: Condition) -> impl Iterator<Item = String> {
    let disk = match disk {
        DiskState::Healthy => None,
        DiskState::Low => Some(
            "disk space is low, so it accepts neither new replicas nor writes that add data: free up space on the \
             file system of its `state_dir`, or enlarge it",
        ),
        DiskState::Full => Some(
            "the disk is full, so it accepts no writes: free up space on the file system of its `state_dir`, or \
             enlarge it",
        ),
        DiskState::Stalled => Some(
            "a disk sync is taking seconds, or checkpoints keep failing: see its log, and check the disk",
        ),
    };
    let replicas = |number: u32| (number > 0).then(|| count(number.into(), "replica"));
    let halted = replicas(halted).map(|replicas| {
        format!("{replicas} halted on a command of a newer release: upgrade this node before any other")
    });
    let vacant = replicas(vacant).map(|replicas| {
        format!("{replicas} damaged or diverged, to be rebuilt from peers: see its log, and check its disk and memory")
    });
    disk.map(str::to_owned).into_iter().chain(halted).chain(vacant)
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct ConditionJson {
    /// The highest feature level of its release.
    feature_level_max: u32,
    /// `ok`, `low`, `full` or `stalled`; null in memory mode.
    disk: Option<&'static str>,
    /// The replicas that a command of a newer release has stopped.
    halted_replicas: u32,
    /// The damaged or diverged replicas that wait to be rebuilt.
    rebuilding_replicas: u32,
    /// The files and directories in quarantine.
    quarantined: u32,
}

/// The `condition` field of a node.
pub(crate) fn condition_json(view: &View, node: &NodeStatus) -> Option<ConditionJson> {
    let condition = view.condition(node.node)?;
    let disk = match condition.disk {
        DiskState::Healthy => "ok",
        DiskState::Low => "low",
        DiskState::Full => "full",
        DiskState::Stalled => "stalled",
    };
    Some(ConditionJson {
        feature_level_max: condition.supported.number(),
        disk: node.node.is_some_and(|node| node.is_durable()).then_some(disk),
        halted_replicas: condition.halted,
        rebuilding_replicas: condition.vacant,
        quarantined: condition.quarantined,
    })
}

#[cfg(test)]
mod tests;
