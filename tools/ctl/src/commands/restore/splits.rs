//! Decides which partitions of an automatically splitting cluster are halved before a restore.
//!
//! The coordinator splits nothing during a restore, and an empty partition splits and moves at almost no cost.

use std::time::{Duration, Instant};

use haystack_client::{SlotRange, Status};
use haystack_wire::ids::Slot;
use haystack_wire::message::memory::MemoryUsage;
use haystack_wire::message::splitting::SplitSettings;
use haystack_wire::slot::SLOTS;

use super::checks::Sizes;
use crate::commands::status::View;

/// The largest default of `partition_size` (docs/operations/sizing.md#automatic-splits).
const DEFAULT_SIZE_MAX: u64 = 1 << 30;
/// While every node holds all data, the default applies only to more data than this.
const UNSPLIT_MAX: u64 = 8 << 30;
/// A partition with less than the backup's size divided by this is never split. The coordinator can continue later.
const PIECES_MAX: u64 = 128;
/// To fit a backup, partitions are not made smaller than a node's memory limit divided by this.
const PIECES_PER_NODE_MAX: u64 = 16;
/// A split is requested again after this long, since its plan may have been aborted. Repeating the request at once could
/// split one of the halves, because a status may be older than the split.
const REPEAT_AFTER: Duration = Duration::from_secs(5);

/// The splits that the coordinator has recently accepted.
#[derive(Default)]
pub(super) struct Requests(Vec<(SlotRange, Instant)>);

impl Requests {
    /// Whether to request the split of a partition that still has these slots.
    pub(super) fn is_due(&mut self, now: Instant, slots: SlotRange) -> bool {
        self.0.retain(|(_, at)| now < *at + REPEAT_AFTER);
        self.0.iter().all(|(requested, _)| *requested != slots)
    }

    pub(super) fn record(&mut self, now: Instant, slots: SlotRange) {
        self.0.push((slots, now));
    }
}

/// The changes that a cluster needs before it takes a backup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Splits {
    /// The bytes above which a partition is split.
    size: u64,
    /// Whether there are more nodes than replicas, so that moving partitions changes each node's share.
    pub(super) spreads: bool,
}

impl Splits {
    /// Returns `None` if the partitions are to stay as they are. `statuses` are those of all nodes.
    pub(super) fn needed(sizes: &Sizes, view: &View, statuses: &[Status]) -> Option<Self> {
        let settings = SplitSettings::from_status(&view.base).filter(|settings| settings.auto_split)?;
        let limit = |status: &Status| Some(MemoryUsage::from_status(status, status.node)?.limit);
        let mut limits: Vec<u64> = statuses.iter().filter_map(limit).collect();
        limits.sort_unstable();
        let smallest = *limits.first()?;
        let nodes = limits.len() as u64;
        let degree = u64::from(view.base.degree);
        let all = sizes.memory(SlotRange { first: Slot(0), last: Slot(SLOTS - 1) });
        let total: u64 = all.clone().sum();
        // Splits cannot be undone, so make none for a backup that would still be refused. Empty partitions are spread by
        // count, which gives the smallest node an equal share.
        let share = (total * degree.min(nodes) / nodes).max(all.max()?);
        let spare = smallest.checked_sub(share + sizes.overhead(share))?;
        let spreads = nodes > degree;
        let must_spread =
            spreads && statuses.iter().any(|status| sizes.misfit(view, status, false).is_some());
        let mut size = match settings.partition_size {
            Some(size) => size,
            None if spreads || total > UNSPLIT_MAX => DEFAULT_SIZE_MAX.min(limits[limits.len() / 2] / 4),
            None => UNSPLIT_MAX,
        };
        if must_spread {
            // A node may get one partition more than its equal share.
            size = size.min(spare.max(smallest / PIECES_PER_NODE_MAX));
        }
        if let Some(room) = statuses.iter().filter_map(|status| sizes.disk_room(status)).min() {
            // The smallest disk must hold an equal share and one more partition.
            size = size.min(room.checked_sub(share).filter(|spare| *spare >= total / PIECES_MAX)?);
        }
        let splits = Self { size: size.max(total / PIECES_MAX), spreads };
        let mut ranges = view.partitions().filter_map(|group| group.slots);
        (must_spread || ranges.any(|slots| splits.includes(sizes, slots))).then_some(splits)
    }

    /// Whether the partition with these slots is split. It is not if one slot has nearly all of its data.
    pub(super) fn includes(self, sizes: &Sizes, slots: SlotRange) -> bool {
        let total = sizes.memory(slots).sum::<u64>();
        let heaviest = sizes.memory(slots).max().unwrap_or(0);
        total > self.size && total - heaviest >= total / 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{node, status_of, view_of};
    use haystack_copy::lines::Record;

    #[test]
    fn nothing_is_split_unless_every_disk_has_room_for_its_share() {
        let mut sizes = Sizes::new();
        for number in 0..900 {
            sizes.add(&Record::string(format!("k{number:03}").into(), vec![0; 96].into()));
        }
        for (free, splits) in [(29_000, false), (30_100, false), (40_000, true)] {
            let statuses = [1, 2, 3].map(|number| {
                let mut status = Status { degree: 1, ..status_of(number) };
                status.counters.extend(MemoryUsage { used: 0, limit: 1 << 30 }.to_counters(node(number)));
                status
                    .counters
                    .extend(SplitSettings { auto_split: true, partition_size: None }.to_counters());
                status.counters.push(("storage.free_bytes".into(), free));
                status
            });
            let needed = Splits::needed(&sizes, &view_of([statuses[0].clone()]), &statuses);
            assert_eq!(needed.map(|needed| needed.size), splits.then_some(12_601), "{free}");
        }
    }

    #[test]
    fn default_size_applies_only_if_nodes_outnumber_replicas() {
        let mut sizes = Sizes::new();
        for number in 0..900 {
            sizes.add(&Record::string(format!("k{number:03}").into(), vec![0; 10_000].into()));
        }
        for (degree, partition_size, expected) in
            [(3, None, None), (2, None, Some(4 << 20)), (3, Some(2 << 20), Some(2 << 20))]
        {
            let statuses = [1, 2, 3].map(|number| {
                let mut status = Status { degree, ..status_of(number) };
                status.counters.extend(MemoryUsage { used: 0, limit: 16 << 20 }.to_counters(node(number)));
                status.counters.extend(SplitSettings { auto_split: true, partition_size }.to_counters());
                status
            });
            let needed = Splits::needed(&sizes, &view_of([statuses[0].clone()]), &statuses);
            assert_eq!(needed.map(|needed| needed.size), expected, "{degree} replicas");
        }
    }

    #[test]
    fn accepted_split_that_does_not_happen_is_requested_again() {
        let mut requests = Requests::default();
        let now = crate::clock::now();
        let [whole, half] = [7, 3].map(|last| SlotRange { first: Slot(0), last: Slot(last) });
        requests.record(now, whole);
        assert!(!requests.is_due(now, whole) && requests.is_due(now, half));
        assert!(requests.is_due(now + REPEAT_AFTER, whole));
    }
}
