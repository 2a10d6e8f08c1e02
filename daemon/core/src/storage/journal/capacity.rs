//! How much data a disk can carry, and so how far caches must shrink for it (docs/internals/storage.md#caches).
//!
//! A disk holds a checkpoint of every replica, a second one of the largest, and the log. Caches leave the log as much room
//! as the data takes. With less, nearly every write would pay for more than one and a half copies in checkpoints.
//!
//! The limit follows from the sum of the free space and the node's own files, which stays the same while the log and the
//! checkpoints come and go. The free space alone matters only if another program has left too little for a checkpoint.
//!
//! The node then lowers the limit until a checkpoint fits. If no eviction would achieve that, it asks for none.

use haystack_wire::message::caches::DiskReport;
use haystack_wire::message::memory::DISK_FACTOR;

use crate::group::Group;

/// Where protected data leaves the log less room than that, caches still get the remaining space divided by this number.
const REMAINDER_DIVISOR: u64 = 4;
/// The caches are divided into this many parts, to find how many must go before a checkpoint fits.
const PARTS: u64 = 32;

/// The sizes of one replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// What counts towards the memory limit, and the part of that which evictions can free or is being freed.
    counted: u64,
    reclaimable: u64,
    /// Upper bounds on the next checkpoint, and on the last one.
    unpacked: u64,
    checkpointed: u64,
}

impl Sizes {
    pub(super) fn of(group: &Group, checkpointed: u64) -> Self {
        let counted = group.expected_bytes();
        let reclaimable = (group.evictable_bytes() + group.freeing_bytes()).min(counted);
        Self { counted, reclaimable, unpacked: group.unpacked_bytes(), checkpointed }
    }
}

/// What all replicas take after some evictions.
#[derive(Debug, Default)]
struct Demand {
    counted: u64,
    unpacked: u64,
    largest: u64,
    /// The free space that a round of checkpoints needs.
    reserve: u64,
}

impl Demand {
    /// The demand once `evicted` of the [`PARTS`] of every cache are gone.
    fn after(replicas: &[Sizes], evicted: u64) -> Self {
        let mut sum = Self::default();
        let mut replaced = 0;
        for replica in replicas {
            let counted = replica.counted - scale(replica.reclaimable, evicted, PARTS);
            let unpacked = scale(replica.unpacked, counted, replica.counted);
            sum.counted += counted;
            sum.unpacked += unpacked;
            sum.largest = sum.largest.max(unpacked);
            sum.reserve += unpacked.saturating_sub(replica.checkpointed);
            replaced = replaced.max(unpacked.min(replica.checkpointed));
        }
        sum.reserve += replaced;
        sum
    }

    const fn checkpoints(&self) -> u64 {
        self.unpacked + self.largest
    }
}

/// The space that a disk offers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Supply {
    /// The free space and the node's files, less the segments that the shortest log needs.
    pub(super) room: u64,
    /// The space for new checkpoints. `None` while one is under way, since that will free some.
    pub(super) free: Option<u64>,
    /// Whether the log takes no entries, and thus no evictions.
    pub(super) is_full: bool,
}

impl Supply {
    pub(super) fn report(self, replicas: &[Sizes]) -> DiskReport {
        let protected = Demand::after(replicas, PARTS);
        let remainder = self.room.checked_sub(protected.checkpoints());
        let limit = self.lasting_limit(&Demand::after(replicas, 0), &protected);
        let fits =
            |evicted: &u64| self.free.is_none_or(|free| Demand::after(replicas, *evicted).reserve <= free);
        // Old files go only after new checkpoints are written. If no eviction makes those fit, the node stops
        // either way, and must not empty the caches on the other replicas.
        let evicted = (0..=if self.is_full { 0 } else { PARTS }).find(fits);
        let limit = match evicted {
            Some(parts @ 1..) => limit.min(Demand::after(replicas, parts).counted),
            Some(0) => limit,
            None => u64::MAX,
        };
        DiskReport { limit, can_recover: evicted.is_some() && remainder.is_some() }
    }

    fn lasting_limit(self, all: &Demand, protected: &Demand) -> u64 {
        let needed = all.checkpoints() + all.unpacked;
        let limit = match self.room.checked_sub(needed) {
            // Further data may be unlike the present data. The estimate becomes exact as the disk fills.
            Some(spare) => all.counted + spare / DISK_FACTOR,
            None => scale(all.counted, self.room, needed),
        };
        // A cached byte is in up to two checkpoints.
        let least = self.room.saturating_sub(protected.checkpoints()) / REMAINDER_DIVISOR / 2;
        limit.max(protected.counted + scale(least, all.counted, all.unpacked))
    }
}

/// The free space that a round of checkpoints would need without the caches.
pub(super) fn protected_reserve(replicas: &[Sizes]) -> u64 {
    Demand::after(replicas, PARTS).reserve
}

fn scale(bytes: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(bytes) * u128::from(numerator) / u128::from(denominator.max(1))) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const CACHE: Sizes = Sizes { counted: 3200, reclaimable: 3200, unpacked: 3200, checkpointed: 3200 };
    const PROTECTED: Sizes = Sizes { reclaimable: 0, ..CACHE };

    fn report(room: u64, free: Option<u64>, replicas: &[Sizes]) -> (u64, bool) {
        let report = Supply { room, free, is_full: false }.report(replicas);
        (report.limit, report.can_recover)
    }

    #[test]
    fn the_limit_allows_for_the_largest_partition_and_for_packing() {
        assert_eq!(report(9000, None, &[]), (3000, true));
        assert_eq!(report(9000, None, &[CACHE]), (3000, true));
        assert_eq!(report(9000, None, &[CACHE; 4]), (4000, true));
        assert_eq!(report(9000, None, &[Sizes { unpacked: 6400, ..CACHE }]), (1500, true));
    }

    #[test]
    fn caches_keep_a_share_until_protected_data_fills_the_disk() {
        assert_eq!(report(7200, None, &[PROTECTED, CACHE]), (3300, true));
        assert_eq!(report(6000, None, &[PROTECTED, CACHE]), (3200, false));
    }

    #[test]
    fn caches_shrink_for_a_checkpoint_only_if_it_then_fits() {
        assert_eq!(report(9000, Some(1000), &[CACHE]), (1000, true));
        assert_eq!(report(16_000, Some(1000), &[PROTECTED, CACHE]), (u64::MAX, false));
        let full = Supply { room: 9000, free: Some(1000), is_full: true };
        assert_eq!(full.report(&[CACHE]), DiskReport { limit: u64::MAX, can_recover: false });
    }
}
