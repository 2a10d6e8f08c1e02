//! Commands of the directory: the bodies of the entries in the log of group 0.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use haystack_wire::codec::{Decode, DecodeError, Encode, Reader, encode_whole, put_varint};
use haystack_wire::ids::{Epoch, GroupId, NodeId, Slot, ViewId};
use haystack_wire::level::Level;
use haystack_wire::message::directory::{GROUPS_LIMIT, NodeInfo, NodeState, PartitionMap, REPLICAS_LIMIT};
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::plan::{PlanId, Purpose, Settings};
use haystack_wire::message::shared::SharedConfig;
use haystack_wire::message::splitting::SplitReason;
use haystack_wire::message::view::GroupReport;

/// Maximum commands per log entry. Commands are batched because every node fetches each new version of the map.
pub const BATCH_COMMANDS_MAX: usize = 64;

/// A command of the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectoryCommand {
    /// Sets the first map. Rejected if there is one.
    Found(PartitionMap),
    /// Adds a node as [`NodeState::Joining`]. Rejected if the node is already present or was removed, or if another
    /// node that may be alive has the same name.
    Admit(NodeInfo),
    /// Sets a node's state. Rejected for a removed node; a draining node can only be removed.
    Decide {
        /// The node to update.
        node: NodeId,
        /// The new state.
        state: NodeState,
    },
    /// Updates a node's address, name, zone or host.
    Describe(NodeInfo),
    /// A batch of up to [`BATCH_COMMANDS_MAX`] commands that share one map epoch and are accepted or rejected
    /// individually. It cannot contain another batch, the first map, a mode change or a shared configuration.
    All(Vec<DirectoryCommand>),
    /// Moves all replicas off a node.
    Drain {
        /// The node to drain.
        node: NodeId,
        /// The node chosen to receive the replicas. Other nodes are used if it is lost.
        heir: Option<NodeId>,
    },
    /// Cancels a drain.
    Keep {
        /// The draining node.
        node: NodeId,
    },
    /// Opens a plan.
    Open(Proposal),
    /// Aborts a plan.
    Abort {
        /// The plan.
        plan: PlanId,
    },
    /// Records a group's new view, with unchanged slots.
    Record(GroupReport),
    /// Records a split.
    Divide {
        /// The parent group after the split.
        old: GroupReport,
        /// The new groups, in slot order. A new group reports only once a majority of its replicas has the data. Until
        /// then the parent must not be reconfigured, since that could remove the last copies.
        new: Vec<GroupReport>,
    },
    /// Sets the replication factor.
    Degree {
        /// Replicas per partition, 1 to [`REPLICAS_LIMIT`].
        degree: u32,
    },
    /// Replaces the cluster settings.
    Set(Settings),
    /// Like [`Self::Found`], but also sets the initial feature level.
    FoundAt(Box<PartitionMap>, ClusterMode),
    /// Raises the feature level, changes a split setting, or begins or ends a restore.
    SetMode {
        /// The epoch at which the coordinator checked the change. The command is rejected at any other epoch, since an
        /// unchecked node may have been admitted meanwhile.
        epoch: Epoch,
        /// The new mode.
        mode: ClusterMode,
    },
    /// Like [`Self::Open`], for a split that the coordinator has chosen. Rejected unless `auto_split` is on.
    AutoSplit(Proposal, SplitReason),
    /// Replaces the shared configuration. Rejected unless its version is higher.
    Share(Arc<SharedConfig>),
}

/// A proposed reconfiguration. It becomes a plan when the directory assigns it an ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The group.
    pub group: GroupId,
    /// The group's current view, which the plan is based on.
    pub view: ViewId,
    /// The next view's voters, in order of leader preference.
    pub replicas: Vec<NodeId>,
    /// The reason for the change.
    pub purpose: Purpose,
    /// For a split: the first slot that a new group is to serve. Replicas and view stay as they are.
    pub split: Option<Slot>,
}

fn put_maybe<T: Encode, B: BufMut>(value: Option<&T>, out: &mut B) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        value.encode(out);
    }
}

/// Writes a command's tag and its first field.
fn put_tagged<T: Encode, B: BufMut>(tag: u8, first: &T, out: &mut B) {
    out.put_u8(tag);
    first.encode(out);
}

fn maybe<T: Decode>(reader: &mut Reader<'_>, field: &'static str) -> Result<Option<T>, DecodeError> {
    if reader.bool(field)? { T::decode(reader).map(Some) } else { Ok(None) }
}

/// Decodes a cluster mode, and rejects a feature level that this release does not support.
pub(super) fn known_mode(reader: &mut Reader<'_>) -> Result<ClusterMode, DecodeError> {
    let mode = ClusterMode::decode(reader)?;
    if Level::LATEST.includes(mode.level) { Ok(mode) } else { Err(DecodeError::Invalid("feature level")) }
}

impl Encode for Proposal {
    fn encode<B: BufMut>(&self, out: &mut B) {
        self.group.encode(out);
        self.view.encode(out);
        put_varint(out, self.replicas.len() as u64);
        self.replicas.iter().for_each(|node| node.encode(out));
        self.purpose.encode(out);
        put_maybe(self.split.as_ref(), out);
    }
}

impl Decode for Proposal {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let group = GroupId::decode(reader)?;
        let view = ViewId::decode(reader)?;
        let count = reader.size(REPLICAS_LIMIT, "Proposal.replicas")?;
        Ok(Self {
            group,
            view,
            replicas: (0..count).map(|_| NodeId::decode(reader)).collect::<Result<_, _>>()?,
            purpose: Purpose::decode(reader)?,
            split: maybe(reader, "Proposal.split")?,
        })
    }
}

impl Encode for DirectoryCommand {
    fn encode<B: BufMut>(&self, out: &mut B) {
        match self {
            Self::Found(map) => put_tagged(1, map, out),
            Self::Admit(info) => put_tagged(2, info, out),
            Self::Decide { node, state } => {
                put_tagged(3, node, out);
                state.encode(out);
            }
            Self::Describe(info) => put_tagged(4, info, out),
            Self::All(commands) => {
                out.put_u8(5);
                put_varint(out, commands.len() as u64);
                commands.iter().for_each(|command| command.encode(out));
            }
            Self::Drain { node, heir } => {
                put_tagged(6, node, out);
                put_maybe(heir.as_ref(), out);
            }
            Self::Keep { node } => put_tagged(7, node, out),
            Self::Open(proposal) => put_tagged(8, proposal, out),
            Self::AutoSplit(proposal, reason) => {
                put_tagged(16, proposal, out);
                reason.encode(out);
            }
            Self::Abort { plan } => put_tagged(9, plan, out),
            Self::Record(report) => put_tagged(10, report, out),
            Self::Divide { old, new } => {
                put_tagged(13, old, out);
                put_varint(out, new.len() as u64);
                new.iter().for_each(|report| report.encode(out));
            }
            Self::Degree { degree } => {
                out.put_u8(11);
                put_varint(out, u64::from(*degree));
            }
            Self::Set(settings) => put_tagged(12, settings, out),
            Self::FoundAt(map, mode) => {
                put_tagged(14, &**map, out);
                mode.encode(out);
            }
            Self::SetMode { epoch, mode } => {
                put_tagged(15, epoch, out);
                mode.encode(out);
            }
            Self::Share(shared) => put_tagged(17, &**shared, out),
        }
    }
}

impl Decode for DirectoryCommand {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match reader.u8("directory command")? {
            1 => Ok(Self::Found(PartitionMap::decode(reader)?)),
            5 => {
                let count = reader.size(BATCH_COMMANDS_MAX, "directory commands")?;
                let one = |_| {
                    let tag = reader.u8("directory command")?;
                    Self::decode_single(tag, reader)
                };
                (0..count).map(one).collect::<Result<_, _>>().map(Self::All)
            }
            14 => Ok(Self::FoundAt(PartitionMap::decode(reader)?.into(), known_mode(reader)?)),
            15 => Ok(Self::SetMode { epoch: Epoch::decode(reader)?, mode: known_mode(reader)? }),
            17 => Ok(Self::Share(SharedConfig::decode(reader)?.into())),
            tag => Self::decode_single(tag, reader),
        }
    }
}

impl DirectoryCommand {
    /// The command that sets the first map, in the oldest format that can express `mode`.
    pub fn found(map: PartitionMap, mode: ClusterMode) -> Self {
        if mode == ClusterMode::default() { Self::Found(map) } else { Self::FoundAt(Box::new(map), mode) }
    }

    /// Decodes a command that is allowed inside a batch.
    fn decode_single(tag: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match tag {
            2 => Self::Admit(NodeInfo::decode(reader)?),
            3 => Self::Decide { node: NodeId::decode(reader)?, state: NodeState::decode(reader)? },
            4 => Self::Describe(NodeInfo::decode(reader)?),
            6 => Self::Drain { node: NodeId::decode(reader)?, heir: maybe(reader, "Drain.heir")? },
            7 => Self::Keep { node: NodeId::decode(reader)? },
            8 => Self::Open(Proposal::decode(reader)?),
            9 => Self::Abort { plan: PlanId::decode(reader)? },
            10 => Self::Record(GroupReport::decode(reader)?),
            11 => Self::Degree { degree: reader.size(REPLICAS_LIMIT, "Degree")? as u32 },
            12 => Self::Set(Settings::decode(reader)?),
            13 => {
                let old = GroupReport::decode(reader)?;
                let count = reader.size(GROUPS_LIMIT, "Divide.new")?;
                let new = (0..count).map(|_| GroupReport::decode(reader)).collect::<Result<_, _>>()?;
                Self::Divide { old, new }
            }
            16 => Self::AutoSplit(Proposal::decode(reader)?, SplitReason::decode(reader)?),
            _ => return Err(DecodeError::Invalid("directory command")),
        })
    }

    /// The command as the body of an entry.
    pub fn to_bytes(&self) -> Bytes {
        encode_whole(self)
    }

    /// Batches the commands into as few log entries as possible.
    pub fn together(commands: Vec<Self>) -> Vec<Self> {
        let mut entries: Vec<Self> = Vec::new();
        let mut rest = commands.into_iter().peekable();
        while rest.peek().is_some() {
            let mut some: Vec<Self> = rest.by_ref().take(BATCH_COMMANDS_MAX).collect();
            entries.extend(if some.len() == 1 { some.pop() } else { Some(Self::All(some)) });
        }
        entries
    }
}
