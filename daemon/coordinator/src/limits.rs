//! The thresholds of automatic splits.

use std::time::Duration;

use haystack_wire::message::data::WATCHERS_MAX;
use haystack_wire::message::directory::GROUPS_LIMIT;

/// The thresholds of automatic splits. Tests use small ones, so that splits are common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitLimits {
    /// How often a node measures its load.
    pub report_period: Duration,
    /// The upper bound on the default `partition_size`, in bytes.
    pub size: u64,
    /// Once a node holds more bytes than this, the default `partition_size` applies even if no data can move.
    ///
    /// A copy must finish before the writes since its start have used a budget that does not grow beyond 512 MiB, and the
    /// leader paces writes only for copies of up to 512 s (`daemon/core/src/group/pacer.rs`). At 50 MB/s, fetching and
    /// saving 8 GiB takes two thirds of that time. A node copies eight partitions at once by default, so eight of
    /// [`Self::size`] take as long. This is why the bound is on a node's bytes: several partitions of 8 GiB would be copied
    /// together, and none would finish in time.
    pub unsplit_max: u64,
    /// Nodes that hold fewer bytes than this on average are not worth a split to fill them more evenly.
    pub data_min: u64,
    /// How long membership must be stable before partitions are split to fill the nodes more evenly.
    pub stable_for: Duration,
    /// How long the balancer must have been idle before partitions are split to fill the nodes more evenly.
    pub balance_after: Duration,
    /// When a partition's busiest node needs relief, if there are more nodes than replicas.
    pub busy: Busy,
    /// Replaces `busy` if every node holds every partition. A split then gains less, because all nodes apply all writes.
    pub saturated: Busy,
    /// The processor use below which a node can take more load.
    pub idle_percent: u32,
    /// A partition with fewer operations per second is not what keeps its leader busy.
    pub operations_min: u64,
    /// The number of single-slot watches at which a partition is split.
    pub watchers: usize,
    /// The number of partitions at which automatic splits stop.
    pub partitions_max: usize,
}

/// A level of processor use, and how long it must last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy {
    /// The least processor use.
    pub percent: u32,
    /// The least duration.
    pub lasting: Duration,
}

impl Default for SplitLimits {
    fn default() -> Self {
        Self {
            report_period: Duration::from_secs(5),
            size: 1 << 30,
            unsplit_max: 8 << 30,
            data_min: 32 << 20,
            stable_for: Duration::from_secs(60),
            balance_after: Duration::from_secs(15),
            busy: Busy { percent: 50, lasting: Duration::from_secs(60) },
            saturated: Busy { percent: 80, lasting: Duration::from_secs(300) },
            idle_percent: 50,
            operations_min: 200,
            watchers: WATCHERS_MAX / 2,
            partitions_max: GROUPS_LIMIT,
        }
    }
}
