//! Commands of the directory: the bodies of the entries in the log of group 0.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use haystack_wire::codec::{Decode, DecodeError, Encode, Reader, encode_whole};
use haystack_wire::ids::{Epoch, GroupId, NodeId, Slot, ViewId};
use haystack_wire::level::Level;
use haystack_wire::message::directory::{GROUPS_LIMIT, NodeInfo, NodeState, PartitionMap, REPLICAS_LIMIT};
use haystack_wire::message::format::{Amount, Boxed, Checked, Format, Many, Maybe, Plain, record, tagged};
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
    /// Moves all replicas off a node, until its process ends.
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
    /// Forgets a plan, although its group may still carry it out. From feature level 10 on, plans are withdrawn instead.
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
    /// Like [`Self::Drain`], but the node's successors inherit the drain until [`Self::Keep`]. It needs feature level 10.
    DrainUntilKept {
        /// The node to drain.
        node: NodeId,
        /// The node chosen to receive the replicas.
        heir: Option<NodeId>,
    },
    /// Like [`Self::Admit`], for a node that inherits a drain. It needs feature level 10.
    AdmitDrained(NodeInfo),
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

/// Whether this release supports the mode's feature level.
pub(super) fn is_supported(mode: &ClusterMode) -> bool {
    Level::LATEST.includes(mode.level)
}

record!(Proposal {
    group: Plain,
    view: Plain,
    // Only the decoder checks the limit, so that an oversized proposal is rejected without a panic.
    replicas: Checked(Many::of(usize::MAX, 16, Plain), |nodes: &Vec<NodeId>| nodes.len() <= REPLICAS_LIMIT),
    purpose: Plain,
    split: Maybe(Plain),
});

tagged!(DirectoryCommand {
    1 => Found(map: Plain),
    2 => Admit(info: Plain),
    3 => Decide { node: Plain, state: Plain },
    4 => Describe(info: Plain),
    5 => All(commands: Many::of(BATCH_COMMANDS_MAX, 1, Batched)),
    6 => Drain { node: Plain, heir: Maybe(Plain) },
    7 => Keep { node: Plain },
    8 => Open(proposal: Plain),
    9 => Abort { plan: Plain },
    10 => Record(report: Plain),
    11 => Degree { degree: Checked(Amount, |degree: &u32| *degree as usize <= REPLICAS_LIMIT) },
    12 => Set(settings: Plain),
    13 => Divide { old: Plain, new: Many::of(GROUPS_LIMIT, 1, Plain) },
    14 => FoundAt(map: Boxed, mode: Checked(Plain, is_supported)),
    15 => SetMode { epoch: Plain, mode: Checked(Plain, is_supported) },
    16 => AutoSplit(proposal: Plain, reason: Plain),
    17 => Share(shared: Boxed),
    18 => DrainUntilKept { node: Plain, heir: Maybe(Plain) },
    19 => AdmitDrained(info: Plain),
});

/// A command that is allowed inside a batch. The decoder checks the tag first, which bounds its recursion.
struct Batched;

impl Format<DirectoryCommand> for Batched {
    fn len(&self, command: &DirectoryCommand) -> usize {
        command.encoded_len()
    }
    fn put<B: BufMut>(&self, command: &DirectoryCommand, out: &mut B) {
        command.encode(out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<DirectoryCommand, DecodeError> {
        match reader.rest().first() {
            Some(2..=4 | 6..=13 | 16 | 18 | 19) => DirectoryCommand::decode(reader),
            _ => Err(DecodeError::Invalid(field)),
        }
    }
}

impl DirectoryCommand {
    /// The command that sets the first map, in the oldest format that can express `mode`.
    pub fn found(map: PartitionMap, mode: ClusterMode) -> Self {
        if mode == ClusterMode::default() { Self::Found(map) } else { Self::FoundAt(Box::new(map), mode) }
    }

    /// Whether the command states what an administrator wants, so that repeating it is a success.
    pub const fn is_idempotent_order(&self) -> bool {
        matches!(
            self,
            Self::Drain { .. }
                | Self::DrainUntilKept { .. }
                | Self::Keep { .. }
                | Self::Degree { .. }
                | Self::Set(_)
        )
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
