//! Upgrades, restores, and what nodes tell each other about their disks.

use bytes::BufMut;

use super::admin::Status;
use super::election::LEASE_MAX;
use super::format::{Amount, Counter, Fixed, Flag, Format, Maybe, Plain, record, tagged};
use super::splitting::{ModeSetting, SplitSettings};
use crate::codec::{Decode, DecodeError, Encode, Reader};
use crate::ids::{Boot, ClusterId, Epoch, GroupId, HistoryId, NodeId};
use crate::level::Level;

/// Admin requests that raise the feature level or carry out a restore.
///
/// The answer is `Done`, `Refused`, `Unknown` or `Again`.  Any daemon forwards them
/// to the coordinator, except for `NewHistory`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Maintenance {
    /// Raise the cluster's feature level. Every node must support it.
    RaiseLevel {
        /// The new level.
        level: u32,
    },
    /// Begin a restore, during which all clients but the sender are refused. Another client can take the restore over
    /// by sending this request for the same backup.
    BeginRestore {
        /// Identifies the backup.
        backup: u64,
        /// The highest history of the cluster that the backup was taken from.
        history: HistoryId,
    },
    /// Move an empty partition to a history above the backup's, so that no version is ever reused. Only its leader accepts this.
    NewHistory {
        /// The partition.
        group: GroupId,
    },
    /// End the restore and serve all clients again.
    ///
    /// A cluster that awaits a restore keeps waiting if this one has written nothing. `Change::SkipRestore` ends
    /// that wait too.
    EndRestore,
}

/// The grounds on which an initial member may bootstrap a cluster. The greatest mandate among them decides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mandate {
    /// None, since its cluster may have been founded already. It takes part in a bootstrap on another member's mandate.
    Follow,
    /// It knows of no earlier cluster.
    #[default]
    Presumed,
    /// An operator has abandoned or forked the earlier cluster.
    Ordered,
    /// An operator is going to restore a backup.
    Restore,
}

/// A restore in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restore {
    /// Identifies the backup.
    pub backup: u64,
    /// An upper bound on the histories of both the backed-up cluster and this cluster when the restore began.
    pub history: HistoryId,
    /// The restoring client. All other clients are refused.
    pub client: NodeId,
}

/// Directory state that every node needs. It is kept out of the partition map, so that older clients can still decode
/// the map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterMode {
    /// The feature level.
    pub level: Level,
    /// The restore in progress.
    pub restore: Option<Restore>,
    /// The settings for automatic splits. They keep their defaults below feature level 4.
    pub splitting: SplitSettings,
    /// See [`ModeSetting::ReadLease`]. It is `None` below feature level 6.
    pub read_lease_ms: Option<u16>,
    /// Whether the cluster was created for a restore that has not completed. It then serves only a restoring client.
    pub awaits_restore: bool,
}

impl ClusterMode {
    const READ_LEASE_COUNTER: &str = "settings.read_lease_ms";

    /// The mode after a change.
    #[must_use]
    pub const fn with(mut self, change: ModeSetting) -> Self {
        match change {
            ModeSetting::AutoSplit(is_on) => self.splitting.auto_split = is_on,
            ModeSetting::PartitionSize(bytes) => self.splitting.partition_size = bytes,
            ModeSetting::ReadLease(millis) => self.read_lease_ms = millis,
        }
        self
    }

    /// Converts the settings to entries for [`Status::counters`].
    pub fn settings_to_counters(self) -> impl Iterator<Item = (String, u64)> {
        let lease = self.read_lease_ms.map(|millis| (Self::READ_LEASE_COUNTER.to_owned(), millis.into()));
        self.splitting.to_counters().into_iter().chain(lease)
    }

    /// A mode with the settings in a status, or `None` if the daemon's release has none of them.
    pub fn settings_from_status(status: &Status) -> Option<Self> {
        let lease = status.counters.iter().find(|(name, _)| name == Self::READ_LEASE_COUNTER);
        let read_lease_ms = lease.and_then(|(_, millis)| u16::try_from(*millis).ok());
        Some(Self { splitting: SplitSettings::from_status(status)?, read_lease_ms, ..Self::default() })
    }
}

/// How far a durable node has synced its log. Its peers remember this, to expose a rollback of its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SyncMark {
    /// The node's boot number.
    pub boot: Boot,
    /// All batches below this number are on disk.
    pub batches: u64,
}

/// The condition of a node's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskState {
    /// The disk works, or the node keeps its data in memory only.
    #[default]
    Healthy,
    /// Space is short: the node accepts neither new replicas nor writes that add data.
    Low,
    /// The node accepts no writes at all.
    Full,
    /// Writes are blocked by disk I/O that takes seconds or keeps failing.
    Stalled,
}

/// What a node tells each linked peer about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Profile {
    /// The highest feature level that the sender supports.
    pub supported: Level,
    /// The cluster that `mode` belongs to.
    pub cluster: Option<ClusterId>,
    /// The epoch at which `mode` was in effect.
    pub epoch: Epoch,
    /// The newest cluster mode that the sender knows.
    pub mode: ClusterMode,
    /// The state of the sender's disk.
    pub disk: DiskState,
    /// Whether the sender's state directory is on a memory file system.
    pub volatile: bool,
    /// How many of the sender's replicas have halted on a command of a newer release.
    pub halted: u32,
    /// How many of the sender's replicas were discarded and wait to be rebuilt.
    pub vacant: u32,
    /// How many files and directories the sender has in quarantine.
    pub quarantined: u32,
    /// The sender's own sync position. `None` until the sender has checked the receiver's `witnessed` value for a
    /// rollback of its own disk.
    pub synced: Option<SyncMark>,
    /// The receiver's sync position as the sender knew it when the link came up.
    ///
    /// A receiver whose disk lacks this position was rolled back, and gives up its ID.
    pub witnessed: Option<SyncMark>,
}

/// A node's condition, as a status reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The highest feature level that the node supports.
    pub supported: Level,
    /// The state of the node's disk.
    pub disk: DiskState,
    /// Whether the node's state directory is on a memory file system.
    pub volatile: bool,
    /// How many of the node's replicas have halted on a command of a newer release.
    pub halted: u32,
    /// How many of the node's replicas wait to be rebuilt.
    pub vacant: u32,
    /// How many files and directories the node has in quarantine.
    pub quarantined: u32,
}

impl Condition {
    /// The condition of a healthy node that supports feature levels up to `supported`.
    pub const fn healthy(supported: Level) -> Self {
        Self { supported, disk: DiskState::Healthy, volatile: false, halted: 0, vacant: 0, quarantined: 0 }
    }
}

tagged!(Maintenance {
    1 => RaiseLevel { level: Amount },
    2 => BeginRestore { backup: Fixed, history: Plain },
    3 => NewHistory { group: Plain },
    4 => EndRestore,
});
tagged!(Mandate { 1 => Follow, 2 => Presumed, 3 => Ordered, 4 => Restore });
tagged!(DiskState { 1 => Healthy, 2 => Low, 3 => Full, 4 => Stalled });
record!(Restore { backup: Fixed, history: Plain, client: Plain });
record!(Condition {
    supported: Amount,
    disk: Plain,
    volatile: Flag,
    halted: Amount,
    vacant: Amount,
    quarantined: Amount
});
record!(SyncMark { boot: Plain, batches: Counter });
record!(Profile {
    supported: Amount,
    cluster: Maybe(Plain),
    epoch: Plain,
    mode: Plain,
    disk: Plain,
    volatile: Flag,
    halted: Amount,
    vacant: Amount,
    quarantined: Amount,
    synced: Maybe(Plain),
    witnessed: Maybe(Plain)
});

/// The level is followed by a byte whose bits 0 to 2 announce the restore, the split settings and the lease, and whose
/// bit 3 is `awaits_restore`. Default settings are omitted, which gives the encoding that version 0.1.0 stored.
impl Encode for ClusterMode {
    fn encode<B: BufMut>(&self, out: &mut B) {
        let has_splitting = self.splitting != SplitSettings::default();
        Amount.put(&self.level, out);
        let has_lease = self.read_lease_ms.is_some();
        out.put_u8(
            u8::from(self.restore.is_some())
                | u8::from(has_splitting) << 1
                | u8::from(has_lease) << 2
                | u8::from(self.awaits_restore) << 3,
        );
        if let Some(restore) = &self.restore {
            restore.encode(out);
        }
        if has_splitting {
            self.splitting.encode(out);
        }
        if let Some(millis) = &self.read_lease_ms {
            Amount.put(millis, out);
        }
    }
}

impl Decode for ClusterMode {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let level = Amount.get(reader, "ClusterMode.level")?;
        let parts = reader.u8("ClusterMode")?;
        let restore = (parts & 1 != 0).then(|| Restore::decode(reader)).transpose()?;
        let splitting = (parts & 2 != 0).then(|| SplitSettings::decode(reader)).transpose()?;
        let read_lease_ms =
            (parts & 4 != 0).then(|| Amount.get(reader, "ClusterMode.read_lease_ms")).transpose()?;
        if parts > 15 || splitting == Some(SplitSettings::default()) || read_lease_ms > Some(LEASE_MAX) {
            return Err(DecodeError::Invalid("ClusterMode"));
        }
        Ok(Self {
            level,
            restore,
            splitting: splitting.unwrap_or_default(),
            read_lease_ms,
            awaits_restore: parts & 8 != 0,
        })
    }
}
