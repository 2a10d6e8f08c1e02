//! Estimates a peer's replicas from this node's own, although their blocks differ (daemon/store/src/rows/memory.rs).

use haystack_wire::ids::NodeId;
use haystack_wire::message::caches::CacheReport;

use super::Groups;
use crate::group::Group;

/// The size of one node's replicas of the partitions in which it votes beside another node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Packing {
    /// This is equal on both nodes once they have applied the same entries.
    pub(super) unpacked: u64,
    /// By how much the counted size is smaller.
    pub(super) saved: u64,
}

impl Packing {
    pub(super) fn of(group: &Group) -> Self {
        let unpacked = group.unpacked_bytes();
        Self { unpacked, saved: unpacked - group.expected_bytes() }
    }

    /// What to report to `peer`.
    pub(super) fn for_peer(groups: &Groups, peer: NodeId) -> Self {
        let mut sum = Self::default();
        for group in groups.values().filter(|group| group.votes() && group.replicas().contains(&peer)) {
            sum.add(Self::of(group));
        }
        if sum.saved == 0 { Self::default() } else { sum }
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.unpacked += other.unpacked;
        self.saved += other.saved;
    }

    /// Estimates what packing saves on the sender of `report`.
    ///
    /// The data has changed since the report. If only long values have, the reported saving still holds. If short records
    /// have, or a partition has split or moved, the reported ratio does. This node's own saving is never late, so it stands as
    /// far as it agrees with one of the two. A write thus counts at once, and so does a delete.
    pub(super) fn saved_on(self, report: &CacheReport) -> u64 {
        if report.unpacked == 0 {
            return self.saved;
        }
        let scaled = u128::from(report.saved) * u128::from(self.unpacked) / u128::from(report.unpacked);
        let scaled = u64::try_from(scaled).unwrap_or(u64::MAX);
        // The report says nothing about data that has come since, such as a new replica whose records pack better.
        let most = report.saved.saturating_add(self.unpacked.saturating_sub(report.unpacked));
        self.saved.clamp(scaled.min(report.saved), scaled.max(most)).min(self.unpacked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_corrects_the_packing_but_never_hides_a_later_change() {
        let saved = |unpacked, saved| {
            let report = CacheReport { unpacked: 1000, saved: 500, ..CacheReport::default() };
            Packing { unpacked, saved }.saved_on(&report)
        };
        assert_eq!([saved(1000, 600), saved(1000, 400)], [500, 500], "the blocks differ");
        assert_eq!([saved(1300, 500), saved(700, 500)], [500, 500], "a long value has come or gone");
        assert_eq!([saved(2000, 1000), saved(500, 250)], [1000, 250], "only one node has split");
        assert_eq!(saved(9000, 6500), 6500, "a partition of short records has arrived");
        assert_eq!(Packing { unpacked: 9, saved: 5 }.saved_on(&CacheReport::default()), 5);
    }
}
