//! Automatic splitting: its settings, the load reports that drive it, and the reasons that it gives.

use super::admin::{SlotRange, Status};
use super::directory::GROUPS_LIMIT;
use super::format::{Amount, Flag, Many, Maybe, Plain, record, tagged};
use super::plan::PlanId;
use crate::ids::{GroupId, Slot};

/// The smallest `partition_size` in bytes. A lower value probably lacks its unit, and splits cannot be undone.
pub const PARTITION_SIZE_MIN: u64 = 1 << 20;
/// The length of each sample in a [`Distribution`], unless the sample is empty.
pub const SAMPLE_LEN: usize = 128;
/// The maximum number of [`Oversized`] partitions that a status names.
pub const OVERSIZED_MAX: usize = 8;

/// The cluster settings for automatic splits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitSettings {
    /// Whether the coordinator splits partitions by itself.
    pub auto_split: bool,
    /// The bytes of records above which a partition is split. `None` derives the size from the memory limits.
    pub partition_size: Option<u64>,
}

// The name under which the client library has released it.
pub use ModeSetting as SplitSetting;

/// A change to a setting of the cluster mode, which has those that the partition map has no room for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ModeSetting {
    /// Sets [`SplitSettings::auto_split`].
    AutoSplit(bool),
    /// Sets [`SplitSettings::partition_size`].
    PartitionSize(Option<u64>),
    /// Sets the milliseconds of all read leases; 0 disables them. With `None`, each daemon follows its own configuration.
    ReadLease(Option<u16>),
}

impl SplitSettings {
    const COUNTERS: [&str; 2] = ["settings.auto_split", "settings.partition_size"];

    /// Converts the settings to entries for [`Status::counters`].
    pub fn to_counters(self) -> [(String, u64); 2] {
        let [auto_split, size] = Self::COUNTERS.map(str::to_owned);
        [(auto_split, self.auto_split.into()), (size, self.partition_size.unwrap_or(0))]
    }

    /// The settings in a status, or `None` if the daemon's release has no automatic splits.
    pub fn from_status(status: &Status) -> Option<Self> {
        let [auto_split, size] =
            Self::COUNTERS.map(|wanted| status.counters.iter().find(|(name, _)| name == wanted));
        Some(Self { auto_split: auto_split?.1 > 0, partition_size: Some(size?.1).filter(|size| *size > 0) })
    }
}

/// What a node tells the coordinator about itself and the partitions that it leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadReport {
    /// The node's memory limit in bytes.
    pub memory_limit: u64,
    /// The share of the time in which the node's event loop was working.
    pub processor_percent: u32,
    /// Whether a point-in-time backup is reading from the node.
    pub has_backup: bool,
    /// The partitions that the node leads.
    pub partitions: Vec<PartitionReport>,
}

/// The size and traffic of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionReport {
    /// The partition.
    pub group: GroupId,
    /// The slots that the figures cover.
    pub slots: SlotRange,
    /// The bytes that count towards the memory limit.
    pub bytes: u64,
    /// The estimated number of keys read or written per second.
    pub operations: u64,
    /// Present only while `auto_split` is on.
    pub distribution: Option<Distribution>,
}

/// How a partition's records, requests and watches are spread over its slots. Each sample is sorted, and all elements
/// of a sample stand for an equal share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distribution {
    /// The bytes of the records. Sessions are left out, because a split copies them to both parts.
    pub record_bytes: u64,
    /// A sample of the records' slots, weighted by bytes.
    pub records: Vec<Slot>,
    /// A sample of the requests, weighted by keys. Each element runs from a request's lowest slot to its highest.
    pub requests: Vec<SlotRange>,
    /// A sample of the watched slots. It is empty unless the partition has enough watches to need a split.
    pub watches: Vec<Slot>,
}

/// Why a partition was split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitReason {
    /// An administrator requested the split.
    Manual,
    /// The partition exceeded `partition_size`.
    Size,
    /// The cluster had more nodes than partitions. Only coordinators of earlier releases give this reason.
    Nodes,
    /// The partition kept its leader busy while another node had time to spare.
    Load,
    /// The partition approached its limit of watchers.
    Watchers,
    /// The partitions were too large for moves to fill the nodes evenly.
    Balance,
}

impl SplitReason {
    const ALL: [Self; 6] = [Self::Manual, Self::Size, Self::Nodes, Self::Load, Self::Watchers, Self::Balance];

    /// The reason's name in the tools' documented output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Manual => "manual",
            Self::Size => "size",
            Self::Nodes => "nodes",
            Self::Load => "load",
            Self::Watchers => "watchers",
            Self::Balance => "balance",
        }
    }

    /// The entry of [`Status::counters`] that gives this reason for a plan. The plan's event cannot carry the reason,
    /// because older clients could not decode it.
    pub fn to_counter(self, plan: PlanId) -> (String, u64) {
        (format!("split.{plan}.{}", self.name()), 1)
    }

    /// The reasons for the recent splits that a status lists.
    pub fn from_status(status: &Status) -> impl Iterator<Item = (PlanId, Self)> {
        status.counters.iter().filter_map(|(name, _)| {
            let (plan, reason) = name.strip_prefix("split.")?.split_once('.')?;
            Some((PlanId(plan.parse().ok()?), Self::ALL.into_iter().find(|known| known.name() == reason)?))
        })
    }
}

/// A partition that exceeds `partition_size` but cannot be split, because one slot holds most of its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Oversized {
    /// The partition.
    pub group: GroupId,
    /// The slot that holds most of the bytes.
    pub slot: Slot,
}

impl Oversized {
    /// Converts the finding to an entry for [`Status::counters`].
    pub fn to_counter(self) -> (String, u64) {
        (format!("oversized.{}.slot", self.group.0), self.slot.0.into())
    }

    /// The oversized partitions that a status lists.
    pub fn from_status(status: &Status) -> impl Iterator<Item = Self> {
        status.counters.iter().filter_map(|(name, slot)| {
            let group = name.strip_prefix("oversized.")?.strip_suffix(".slot")?.parse().ok()?;
            Some(Self { group: GroupId(group), slot: Slot(u16::try_from(*slot).ok()?) })
        })
    }
}

const SAMPLE: Many<Plain> = Many::of(SAMPLE_LEN, 2, Plain);

record!(SplitSettings { auto_split: Flag, partition_size: Maybe(Amount) });
tagged!(ModeSetting { 1 => AutoSplit(is_on: Flag), 2 => PartitionSize(bytes: Maybe(Amount)), 3 => ReadLease(millis: Maybe(Amount)) });
record!(LoadReport {
    memory_limit: Amount,
    processor_percent: Amount,
    has_backup: Flag,
    partitions: Many::cut(GROUPS_LIMIT, 8, Plain),
});
record!(PartitionReport {
    group: Plain,
    slots: Plain,
    bytes: Amount,
    operations: Amount,
    distribution: Maybe(Plain)
});
record!(Distribution { record_bytes: Amount, records: SAMPLE, requests: SAMPLE, watches: SAMPLE });
tagged!(SplitReason { 1 => Manual, 2 => Size, 3 => Nodes, 4 => Load, 5 => Watchers, 6 => Balance });
record!(Oversized { group: Plain, slot: Plain });
