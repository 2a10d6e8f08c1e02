//! The state machine of group 0: the partition map, node table and open plans. Its first entry is the map of epoch 1.
//! Every other group starts from that entry, never from configuration.
//!
//! Invalid commands are rejected deterministically, so it is safe for two coordinators to propose the same command.

mod changes;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use haystack_wire::codec::{Decode, DecodeError, Encode, Reader, decode_whole, put_varint};
use haystack_wire::ids::{Epoch, GroupId, HistoryId, NodeId};
use haystack_wire::level::Feature;
use haystack_wire::message::directory::{NODES_LIMIT, NodeInfo, NodeRecord, NodeState, PartitionMap};
use haystack_wire::message::format::{Checked, Format, Plain};
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::plan::{PLANS_LIMIT, Plan, PlanId};
use haystack_wire::message::shared::SharedConfig;
use haystack_wire::message::splitting::SplitReason;
use haystack_wire::sorted::{SortedMap, SortedSet};
use xxhash_rust::xxh3::xxh3_128;

pub use super::command::{DirectoryCommand, Proposal};
pub use super::rejection::Rejection;
use crate::command::is_supported;

/// How many removed node IDs are remembered to prevent their readmission, and how many drained ones.
const GONE_KEPT: usize = 1024;

/// A change in a plan's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The plan was opened.
    Opened(Plan),
    /// The group has completed the plan.
    Done(Plan),
    /// The plan was aborted, or its group made a different change.
    Aborted(Plan),
}

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// Whether there is a new version of the map.
    pub map: bool,
    /// The ID of the plan that was opened, if any, or why the command was rejected. For a batch, this is the result of
    /// the last accepted command, or the first rejection if none was accepted.
    pub verdict: Result<Option<PlanId>, Rejection>,
    /// The plans whose status changed.
    pub news: Vec<News>,
    /// The reason for each automatic split that was opened.
    pub split_reasons: SortedMap<PlanId, SplitReason>,
}

impl Effect {
    const fn new(map: bool, verdict: Result<Option<PlanId>, Rejection>) -> Self {
        Self { map, verdict, news: Vec::new(), split_reasons: SortedMap::new() }
    }

    /// Whether the state is as `command` demands after its entry, which had this effect.
    pub const fn fulfils(&self, command: &DirectoryCommand) -> bool {
        match self.verdict {
            Ok(_) => true,
            Err(Rejection::Unchanged | Rejection::Drained) => command.is_idempotent_order(),
            Err(_) => false,
        }
    }
}

/// The directory's replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectoryMachine {
    map: Option<PartitionMap>,
    /// Processes that are gone and no longer in the table, oldest first.
    gone: Vec<NodeId>,
    /// Open plans by group.
    plans: SortedMap<GroupId, Plan>,
    /// Aborted split plans. A group that already received the request may still perform the split until its view ends.
    loose: SortedMap<GroupId, Plan>,
    /// The replacement of each draining node.
    heirs: SortedMap<NodeId, NodeId>,
    /// The highest plan ID issued.
    last_plan: u64,
    /// The highest group ID issued.
    last_group: u32,
    mode: ClusterMode,
    shared: Arc<SharedConfig>,
    /// The nodes that an administrator has drained and not kept, oldest first. They stay here once they are gone.
    drained: Vec<NodeId>,
}

/// Whether a command changed the map, and the plan that it opened.
type Changed = Result<(bool, Option<PlanId>), Rejection>;

impl DirectoryMachine {
    /// The current map. `None` before the bootstrap.
    pub const fn map(&self) -> Option<&PartitionMap> {
        self.map.as_ref()
    }

    /// The feature level, and any restore in progress.
    pub const fn mode(&self) -> ClusterMode {
        self.mode
    }

    /// The shared configuration.
    pub const fn shared(&self) -> &Arc<SharedConfig> {
        &self.shared
    }

    /// The open plans, at most one for a group.
    pub const fn plans(&self) -> &SortedMap<GroupId, Plan> {
        &self.plans
    }

    /// The replacements that an administrator chose for draining nodes.
    pub const fn heirs(&self) -> &SortedMap<NodeId, NodeId> {
        &self.heirs
    }

    /// Whether a process is known to have ended.
    pub fn is_gone(&self, node: NodeId) -> bool {
        let record = self.map.as_ref().and_then(|map| map.record(node));
        record.is_some_and(|record| record.state == NodeState::Gone) || self.gone.contains(&node)
    }

    /// Whether any node could inherit a drain.
    pub const fn has_drained_nodes(&self) -> bool {
        !self.drained.is_empty()
    }

    /// Whether a node inherits a drain from the earlier processes in its state directory, which are given newest first.
    ///
    /// The newest one that was ever admitted decides: it has either inherited an older one's drain, or been kept.
    pub fn passes_drain_on(&self, predecessors: &[NodeId]) -> bool {
        let is_listed = |node| self.map.as_ref().is_some_and(|map| map.record(node).is_some());
        let was_admitted =
            |node: &&NodeId| is_listed(**node) || self.is_gone(**node) || self.drained.contains(node);
        predecessors.iter().find(was_admitted).is_some_and(|node| self.drained.contains(node))
    }

    /// Applies an entry and returns whether the map changed. An invalid entry changes nothing.
    pub fn apply(&mut self, body: &Bytes) -> bool {
        self.execute(body).map
    }

    /// Applies an entry and returns its result.
    pub fn execute(&mut self, body: &Bytes) -> Effect {
        let mut effect = Effect::new(false, Err(Rejection::Unreadable));
        let Ok(command) = decode_whole::<DirectoryCommand>(body, "directory command") else { return effect };
        let commands = match command {
            DirectoryCommand::Found(map) => return self.found(map, ClusterMode::default()),
            DirectoryCommand::FoundAt(map, mode) => return self.found(*map, mode),
            DirectoryCommand::All(commands) => commands,
            command => vec![command],
        };
        let mut first = None;
        for command in commands {
            match self.carry_out(command, &mut effect) {
                Ok((map, plan)) => {
                    effect.map |= map;
                    effect.verdict = Ok(plan);
                }
                Err(rejection) => first = first.or(Some(rejection)),
            }
        }
        if let (Err(verdict), Some(rejection)) = (&mut effect.verdict, first) {
            *verdict = rejection;
        }
        if effect.map {
            self.tidy();
            if let Some(map) = &mut self.map {
                map.epoch.0 += 1;
                debug_assert_eq!(map.validate(), Ok(()));
            }
        }
        effect
    }

    fn found(&mut self, map: PartitionMap, mode: ClusterMode) -> Effect {
        let first = self.map.is_none() && map.validate().is_ok();
        if first {
            self.last_group = map.partitions.iter().map(|partition| partition.group.0).max().unwrap_or(0);
            if map.history > HistoryId::default() {
                self.pass_numbers();
            }
            // A recovered directory knows of drains only from its map.
            if mode.level.has(Feature::LastingDrains) {
                let draining = map.nodes.iter().filter(|record| record.state == NodeState::Draining);
                self.drained = draining.map(|record| record.info.node).collect();
            }
            self.map = Some(map);
            self.mode = mode;
        }
        Effect::new(first, if first { Ok(None) } else { Err(Rejection::Founding) })
    }

    fn set_mode(&mut self, epoch: Epoch, mode: ClusterMode) -> Result<(), Rejection> {
        if self.founded()?.epoch != epoch {
            return Err(Rejection::EpochPassed);
        }
        self.mode = mode;
        Ok(())
    }

    fn share(&mut self, shared: Arc<SharedConfig>) -> Result<(), Rejection> {
        self.founded()?;
        if shared.version <= self.shared.version {
            return Err(Rejection::Unchanged);
        }
        self.shared = shared;
        Ok(())
    }

    fn carry_out(&mut self, command: DirectoryCommand, effect: &mut Effect) -> Changed {
        let news = &mut effect.news;
        let map = |done: Result<(), Rejection>| done.map(|()| (true, None));
        match command {
            DirectoryCommand::Found(_) | DirectoryCommand::FoundAt(..) | DirectoryCommand::All(_) => {
                Err(Rejection::Unreadable)
            }
            DirectoryCommand::SetMode { epoch, mode } => map(self.set_mode(epoch, mode)),
            DirectoryCommand::Share(shared) => self.share(shared).map(|()| (false, None)),
            DirectoryCommand::Admit(info) => map(self.admit(info)),
            DirectoryCommand::AdmitDrained(info) => {
                let node = info.node;
                self.admit(info)?;
                map(self.drain_until_kept(node, None))
            }
            DirectoryCommand::Decide { node, state } => map(self.decide(node, state)),
            DirectoryCommand::Describe(info) => map(self.describe(info)),
            DirectoryCommand::Drain { node, heir } => map(self.drain(node, heir)),
            DirectoryCommand::DrainUntilKept { node, heir } => map(self.drain_until_kept(node, heir)),
            DirectoryCommand::Keep { node } => map(self.keep(node)),
            DirectoryCommand::Degree { degree } => map(self.set_degree(degree)),
            DirectoryCommand::Set(settings) => map(self.set(settings)),
            DirectoryCommand::Open(proposal) => self.open(proposal, news).map(|plan| (false, Some(plan))),
            DirectoryCommand::AutoSplit(..) if !self.mode.splitting.auto_split => Err(Rejection::Unchanged),
            DirectoryCommand::AutoSplit(proposal, reason) => {
                let plan = self.open(proposal, news)?;
                effect.split_reasons.insert(plan, reason);
                Ok((false, Some(plan)))
            }
            DirectoryCommand::Abort { plan } => self.abort(plan, news).map(|()| (false, None)),
            DirectoryCommand::Record(report) => map(self.record(&report, &[], news)),
            DirectoryCommand::Divide { old, new } => map(self.record(&old, &new, news)),
        }
    }

    fn founded(&mut self) -> Result<&mut PartitionMap, Rejection> {
        self.map.as_mut().ok_or(Rejection::Founding)
    }

    /// The row of a node that is not gone.
    fn row(&mut self, node: NodeId) -> Result<&mut NodeRecord, Rejection> {
        let gone = self.gone.contains(&node);
        let map = self.founded()?;
        match map.nodes.binary_search_by_key(&node, |record| record.info.node) {
            Ok(at) if map.nodes[at].state != NodeState::Gone => Ok(&mut map.nodes[at]),
            Err(_) if !gone => Err(Rejection::NodeUnknown),
            _ => Err(Rejection::NodeGone),
        }
    }

    fn admit(&mut self, info: NodeInfo) -> Result<(), Rejection> {
        if self.is_gone(info.node) {
            return Err(Rejection::NodeGone);
        }
        let map = self.founded()?;
        let Err(at) = map.nodes.binary_search_by_key(&info.node, |record| record.info.node) else {
            return Err(Rejection::Unchanged);
        };
        if map.nodes.len() >= NODES_LIMIT {
            return Err(Rejection::NodesFull);
        }
        if name_taken(map, &info) {
            return Err(Rejection::NameTaken);
        }
        map.nodes.insert(at, NodeRecord { info, state: NodeState::Joining });
        Ok(())
    }

    fn decide(&mut self, node: NodeId, state: NodeState) -> Result<(), Rejection> {
        let record = self.row(node)?;
        // A draining node can only become `Gone`.
        let drained = record.state == NodeState::Draining || state == NodeState::Draining;
        if record.state == state || (drained && state != NodeState::Gone) {
            return Err(Rejection::Unchanged);
        }
        record.state = state;
        Ok(())
    }

    fn describe(&mut self, info: NodeInfo) -> Result<(), Rejection> {
        self.row(info.node)?;
        let map = self.founded()?;
        if name_taken(map, &info) {
            return Err(Rejection::NameTaken);
        }
        let record = self.row(info.node)?;
        if record.info == info {
            return Err(Rejection::Unchanged);
        }
        record.info = info;
        Ok(())
    }

    /// Drops `Gone` nodes that are in no group, and the references to them.
    fn tidy(&mut self) {
        let Some(map) = &mut self.map else { return };
        let named: SortedSet<NodeId> = named(map).collect();
        let gone = &mut self.gone;
        map.nodes.retain(|record| {
            let leaves = record.state == NodeState::Gone && !named.contains(&record.info.node);
            if leaves && !gone.contains(&record.info.node) {
                gone.push(record.info.node);
            }
            !leaves
        });
        gone.drain(..gone.len().saturating_sub(GONE_KEPT));
        let here = |node| map.record(node).is_some_and(|record| record.state != NodeState::Gone);
        self.heirs.retain(|old, new| named.contains(old) && here(*new));
    }

    /// Digest of the state's canonical encoding.
    pub fn digest(&self) -> u128 {
        xxh3_128(&self.snapshot())
    }

    /// The state's canonical encoding. Empty until the first map is set.
    pub fn snapshot(&self) -> Bytes {
        let mut out = BytesMut::new();
        if let Some(map) = &self.map {
            map.encode(&mut out);
            put_varint(&mut out, self.gone.len() as u64);
            self.gone.iter().for_each(|node| node.encode(&mut out));
            for plans in [&self.plans, &self.loose] {
                put_varint(&mut out, plans.len() as u64);
                plans.values().for_each(|plan| plan.encode(&mut out));
            }
            put_varint(&mut out, self.heirs.len() as u64);
            self.heirs.iter().flat_map(|(old, new)| [old, new]).for_each(|node| node.encode(&mut out));
            put_varint(&mut out, self.last_plan);
            put_varint(&mut out, u64::from(self.last_group));
            // Omit the defaults, as the snapshots of all releases do.
            let has_shared = self.shared.version > 0 || self.has_drained_nodes();
            if self.mode != ClusterMode::default() || has_shared {
                self.mode.encode(&mut out);
            }
            if has_shared {
                self.shared.encode(&mut out);
            }
            if self.has_drained_nodes() {
                put_varint(&mut out, self.drained.len() as u64);
                self.drained.iter().for_each(|node| node.encode(&mut out));
            }
        }
        out.freeze()
    }

    /// The state that `snapshot` encodes.
    ///
    /// # Errors
    /// If the snapshot is malformed.
    pub fn restore(snapshot: &Bytes) -> Result<Self, DecodeError> {
        if snapshot.is_empty() {
            return Ok(Self::default());
        }
        let mut reader = Reader::shared(snapshot);
        let map = PartitionMap::decode(&mut reader)?;
        let count = reader.size(GONE_KEPT, "gone")?;
        let gone = (0..count).map(|_| NodeId::decode(&mut reader)).collect::<Result<_, _>>()?;
        let mut read_plans = || -> Result<SortedMap<GroupId, Plan>, DecodeError> {
            let count = reader.size(PLANS_LIMIT, "plans")?;
            (0..count).map(|_| Plan::decode(&mut reader).map(|plan| (plan.group, plan))).collect()
        };
        let plans = read_plans()?;
        let loose = read_plans()?;
        let count = reader.size(NODES_LIMIT, "heirs")?;
        let pair = |_| Ok((NodeId::decode(&mut reader)?, NodeId::decode(&mut reader)?));
        let heirs = (0..count).map(pair).collect::<Result<_, DecodeError>>()?;
        let last_plan = reader.varint("last plan")?;
        let last_group = reader.size(u32::MAX as usize, "last group")? as u32;
        let mode = if reader.remaining() > 0 {
            Checked(Plain, is_supported).get(&mut reader, "feature level")?
        } else {
            ClusterMode::default()
        };
        let shared =
            if reader.remaining() > 0 { SharedConfig::decode(&mut reader)?.into() } else { Arc::default() };
        let count = if reader.remaining() > 0 { reader.size(GONE_KEPT, "drained")? } else { 0 };
        let drained = (0..count).map(|_| NodeId::decode(&mut reader)).collect::<Result<_, _>>()?;
        reader.finish("directory")?;
        Ok(Self { map: Some(map), gone, plans, loose, heirs, last_plan, last_group, mode, shared, drained })
    }
}

/// The node of every replica in the map, with repetitions.
pub(super) fn named(map: &PartitionMap) -> impl Iterator<Item = NodeId> + '_ {
    let partitions = map.partitions.iter().flat_map(|partition| &partition.replicas);
    map.directory.replicas.iter().chain(partitions).copied()
}

/// Whether another node that may be alive and is not leaving has the same name.
pub(super) fn name_taken(map: &PartitionMap, info: &NodeInfo) -> bool {
    map.nodes.iter().any(|record| {
        let stays = !matches!(record.state, NodeState::Down | NodeState::Draining | NodeState::Gone);
        stays && record.info.name == info.name && record.info.node != info.node
    })
}

#[cfg(test)]
mod tests;
