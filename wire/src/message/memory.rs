//! Memory usage, as nodes report it to each other and to administrators.

use bytes::BufMut;

use super::admin::Status;
use super::directory::GROUPS_LIMIT;
use super::format::{Amount, Flag, Format as _, Many, Plain, record};
use crate::codec::{Decode, DecodeError, Encode, Reader, VARINT_MAX};
use crate::ids::{GroupId, NodeId};

/// Upper bound on the bytes that one write adds to a store: the largest key and value, with their overhead.
pub const WRITE_GROWTH_MAX: u64 = 2 << 20;

/// The figures that a leader needs to keep the sending node within its memory limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryReport {
    /// The sender's memory limit in bytes.
    pub limit: u64,
    /// The part of the limit that the sender cannot use, because its memory ceiling is too close.
    pub withheld: u64,
    /// The sender's partitions that the receiver does not replicate.
    pub unshared: Vec<PartitionSize>,
}

impl MemoryReport {
    /// A report with as many of the `unshared` partitions as fit.
    pub fn new(limit: u64, withheld: u64, unshared: impl Iterator<Item = PartitionSize>) -> Self {
        // Both numbers saturate on the wire, but their difference must survive.
        let withheld = withheld.saturating_sub(limit.saturating_sub(VARINT_MAX));
        let room = GROUPS_LIMIT - usize::from(withheld > 0);
        Self { limit, withheld, unshared: unshared.filter(|size| size.bytes > 0).take(room).collect() }
    }
}

/// The size of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionSize {
    /// The partition.
    pub group: GroupId,
    /// Bytes that count towards the memory limit.
    pub bytes: u64,
}

/// Withheld memory is encoded as a first partition with this ID. Releases without a ceiling count it as used, which has
/// the same effect.
const WITHHELD: GroupId = GroupId(u32::MAX);
const SIZES: Many<Plain> = Many::of(GROUPS_LIMIT, 2, Plain);

impl Encode for MemoryReport {
    fn encode<B: BufMut>(&self, out: &mut B) {
        let withheld = (self.withheld > 0).then_some(PartitionSize { group: WITHHELD, bytes: self.withheld });
        Amount.put(&self.limit, out);
        SIZES.put(&[withheld.as_slice(), &self.unshared].concat(), out);
    }
}

impl Decode for MemoryReport {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let limit = Amount.get(reader, "MemoryReport.limit")?;
        let mut unshared: Vec<PartitionSize> = SIZES.get(reader, "MemoryReport.unshared")?;
        let withholds = unshared.first().is_some_and(|size| size.group == WITHHELD && size.bytes > 0);
        let withheld = if withholds { unshared.remove(0).bytes } else { 0 };
        Ok(Self { limit, withheld, unshared })
    }
}

record!(MemoryUsage { used: Amount, limit: Amount });
record!(PartitionSize { group: Plain, bytes: Amount });

/// The measured memory of a daemon's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint {
    /// The resident bytes, or 0 if they are not measured.
    pub resident: u64,
    /// The bytes that the daemon must stay below.
    pub ceiling: u64,
    /// Whether writes that add data are refused because of the ceiling.
    pub is_near_ceiling: bool,
}

record!(Footprint { resident: Amount, ceiling: Amount, is_near_ceiling: Flag });

/// The bytes of disk for each byte of data: its checkpoint, the next checkpoint, and the log.
pub const DISK_FACTOR: u64 = 3;
/// The disk space that a node needs without any data, mostly for the segments of its log.
const DISK_BASE: u64 = 128 << 20;

/// A disk that is too small for its node's memory limit (docs/operations/sizing.md#size-the-disk).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskShortfall {
    /// The free bytes, and those of the node's log and checkpoints.
    pub room: u64,
    /// The bytes that the node needs at its memory limit.
    pub needed: u64,
}

record!(DiskShortfall { room: Amount, needed: Amount });

impl DiskShortfall {
    /// `None` if `room` bytes of disk suffice for `data` bytes.
    pub fn of(room: u64, data: u64) -> Option<Self> {
        let needed = data.saturating_mul(DISK_FACTOR).saturating_add(DISK_BASE);
        (room < needed).then_some(Self { room, needed })
    }

    /// The part of the node's memory limit for which the disk suffices.
    pub fn carried(self, limit: u64) -> u64 {
        let [room, needed] =
            [self.room, self.needed].map(|bytes| u128::from(bytes.saturating_sub(DISK_BASE)));
        (u128::from(limit) * room.min(needed) / needed.max(1)) as u64
    }
}

/// How close a node is to its memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Usage is below 80 % of the limit.
    Normal,
    /// Usage is at least 80 % of the limit.
    High,
    /// Writes are refused, or about to be.
    Full,
}

/// A node's stored bytes and their limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Bytes that count towards the limit.
    pub used: u64,
    /// The limit in bytes.
    pub limit: u64,
}

impl MemoryUsage {
    /// The usage that remains once `bytes` are freed.
    #[must_use]
    pub const fn without(self, bytes: u64) -> Self {
        Self { used: self.used.saturating_sub(bytes), ..self }
    }

    /// Classifies the usage. Writes are refused before they cross the limit, so a node counts as full once it has no
    /// room for the largest write. That margin is clamped to between 2 % and 10 % of the limit.
    pub fn pressure(self) -> Pressure {
        let free = self.limit.saturating_sub(self.used);
        if free <= WRITE_GROWTH_MAX.clamp(self.limit / 50, self.limit / 10) {
            Pressure::Full
        } else if free <= self.limit / 5 {
            Pressure::High
        } else {
            Pressure::Normal
        }
    }

    /// Whether a replica of `bytes` may be copied to the node. A move may exceed the limit by 5 %, so that a full node
    /// can be replaced by one of its size. A repair may exceed it by 25 %, as a missing replica is the greater risk.
    pub const fn fits_replica(self, bytes: u64, is_repair: bool) -> bool {
        let tolerance = self.limit / if is_repair { 4 } else { 20 };
        self.used.saturating_add(bytes) <= self.limit.saturating_add(tolerance)
    }

    /// Entries for [`Status::counters`].
    pub fn to_counters(self, node: NodeId) -> [(String, u64); 2] {
        let [used, limit] = counter_names(node);
        [(used, self.used), (limit, self.limit)]
    }

    /// The usage of `node`, if the status includes it.
    pub fn from_status(status: &Status, node: NodeId) -> Option<Self> {
        let [used, limit] =
            counter_names(node).map(|wanted| status.counters.iter().find(|(name, _)| *name == wanted));
        Some(Self { used: used?.1, limit: limit?.1 })
    }
}

fn counter_names(node: NodeId) -> [String; 2] {
    ["used", "limit"].map(|field| format!("usage.{node}.{field}_bytes"))
}
