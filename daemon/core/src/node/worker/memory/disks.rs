//! Makes caches shrink for a node whose disk carries less than its memory limit (docs/internals/storage.md#caches).
//!
//! The disk's limit causes evictions, but refuses no write. Protected data may exceed it, and so may the caches of a leader
//! whose release does not know it.

use haystack_wire::message::caches::{CacheReport, DiskReport};
use haystack_wire::message::memory::{DiskShortfall, MemoryUsage};

/// A figure is reported again once it has changed by one part in this many.
const TOLERANCE_DIVISOR: u64 = 64;

/// What a node reports about its disk.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::node) struct DiskAccount {
    pub(in crate::node) report: Option<DiskReport>,
    pub(in crate::node) shortfall: Option<DiskShortfall>,
}

impl DiskAccount {
    pub(super) const fn of(report: &CacheReport) -> Self {
        Self { report: report.disk, shortfall: report.disk_shortfall }
    }

    pub(super) fn add_to(self, report: CacheReport) -> CacheReport {
        CacheReport { disk: self.report, disk_shortfall: self.shortfall, ..report }
    }

    pub(super) fn limit(self) -> u64 {
        self.report.map_or(u64::MAX, |report| report.limit)
    }

    /// The most bytes that a leader's writes in flight may add. Beyond the disk's limit, they must not outrun its
    /// evictions. Only evictions in flight slow writes down, so no write waits for one that never comes.
    pub(super) fn window(self, usage: MemoryUsage, evicting: u64) -> u64 {
        let is_behind = evicting > 0 && self.limit() < usage.used.min(usage.limit);
        if is_behind { evicting.div_ceil(2) } else { u64::MAX }
    }
}

/// Whether a peer that has the report `sent` need not get `report` for the sake of the disk.
pub(super) fn is_current(sent: &CacheReport, report: &CacheReport) -> bool {
    let figures = |CacheReport { disk, disk_shortfall, .. }: &CacheReport| {
        [
            disk.map(|it| it.limit),
            disk.map(|it| it.can_recover.into()),
            disk_shortfall.map(|it| it.room),
            disk_shortfall.map(|it| it.needed),
        ]
    };
    figures(sent).into_iter().zip(figures(report)).all(|pair| match pair {
        (Some(old), Some(new)) => old.abs_diff(new) <= new / TOLERANCE_DIVISOR,
        (old, new) => old == new,
    })
}
