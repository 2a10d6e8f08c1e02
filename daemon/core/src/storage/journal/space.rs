//! The budgets for the log and the disk.
//!
//! Checkpoints start when the log exceeds both `log_min` and half the size of the node's state, which bounds replay
//! time. Appends stop when the log reaches both twice `log_min` and twice the size of the state.

use haystack_wire::message::maintenance::DiskState;

use crate::config::StorageLimits;
use crate::group::Group;
use crate::storage::wal::Wal;

/// The number of spare log segments to prepare in advance.
const SPARES: u64 = 2;
/// If the free space beyond the reserve is less than this many segments, the log is kept as short as possible.
const TIGHT_SEGMENTS: u64 = 6;
/// With fewer segments' worth of space than this, writes that add data are refused.
const LOW_SEGMENTS: u64 = 2;
/// After a failed overwrite, the disk counts as full until it has room for this many segments, spares included.
/// Deleting the spare segments alone cannot reach this threshold, but any healthy disk does.
const RESUME_SEGMENTS: u64 = SPARES + 1;

#[derive(Debug, Default)]
pub(super) struct Space {
    log_min: u64,
    segment: u64,
    state_bytes: u64,
    /// The bytes needed to checkpoint all replicas in turn. Without this reserve the log could never shrink again.
    reserve: u64,
    free: Option<u64>,
    log_bytes: u64,
    state: DiskState,
    /// Whether new checkpoints and spare segments are paused because a write recently failed.
    backs_off: bool,
    /// The log's current write did not fit, and is being retried.
    is_blocked: bool,
    /// Whether an overwrite failed for lack of space, which indicates a copy-on-write file system. The remaining space
    /// is then kept for elections and checkpoints.
    is_rationed: bool,
}

impl Space {
    pub(super) fn new(limits: StorageLimits, segment: u64) -> Self {
        Self { log_min: limits.log_min.max(4 * segment), segment, ..Self::default() }
    }

    /// Recomputes the budgets. `groups` pairs each replica with its size at its last checkpoint, and `exports` is the
    /// size of the states that wait to be exported.
    pub(super) fn measure<'a>(&mut self, groups: impl Iterator<Item = (&'a Group, u64)>, exports: u64) {
        let mut total = 0;
        let mut growth = exports;
        let mut replaced = 0;
        for (group, checkpointed) in groups {
            let bytes = group.unpacked_bytes();
            // A checkpoint writes the unapplied entries to the log again. Allow for them in the log budget, or each
            // checkpoint could trigger the next.
            total += bytes + 4 * group.broadcast().unapplied_bytes();
            growth += bytes.saturating_sub(checkpointed);
            replaced = replaced.max(bytes.min(checkpointed));
        }
        self.state_bytes = total;
        self.reserve = growth + replaced;
    }

    pub(super) fn set_free(&mut self, free: Option<u64>) {
        self.free = free.or(self.free);
    }

    pub(super) const fn handle_failure(&mut self) {
        self.backs_off = true;
    }

    pub(super) const fn block(&mut self, is_overwrite: bool) {
        self.is_blocked = true;
        self.is_rationed |= is_overwrite;
    }

    pub(super) const fn unblock(&mut self) {
        self.is_blocked = false;
    }

    pub(super) const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    pub(super) const fn allow_retry(&mut self) {
        self.backs_off = false;
    }

    pub(super) const fn may_retry(&self) -> bool {
        !self.backs_off
    }

    /// Updates the disk's state. A full disk reserves the rest of the current segment for elections and checkpoints.
    pub(super) fn review(&mut self, wal: &Wal) {
        self.is_rationed &=
            self.is_blocked || !self.affords(RESUME_SEGMENTS.saturating_sub(wal.spares()).max(1));
        self.log_bytes = wal.bytes();
        let cannot_grow = self.backs_off || !self.affords(1) || self.state == DiskState::Full;
        self.state = match self.affords(LOW_SEGMENTS) {
            _ if self.is_blocked || self.is_rationed || wal.spares() == 0 && cannot_grow => DiskState::Full,
            false => DiskState::Low,
            true => DiskState::Healthy,
        };
    }

    pub(super) const fn state(&self) -> DiskState {
        self.state
    }

    pub(super) const fn free(&self) -> Option<u64> {
        self.free
    }

    pub(super) const fn needed(&self) -> u64 {
        self.reserve + LOW_SEGMENTS * self.segment
    }

    pub(super) const fn is_log_full(&self) -> bool {
        matches!(self.state, DiskState::Full)
            || self.log_bytes >= 2 * self.state_bytes && self.log_bytes >= 2 * self.log_min
    }

    pub(super) fn wants_checkpoints(&self, wal: &Wal) -> bool {
        wal.bytes() > self.log_target()
    }

    /// Whether checkpoints are falling behind the log.
    pub(super) fn is_pressed(&self) -> bool {
        self.log_bytes > self.log_target() / 2 * 3
    }

    /// Whether the log has used half of the room between the start of checkpoints and its limit.
    pub(super) fn is_log_nearly_full(&self) -> bool {
        self.log_bytes > self.log_min.max(self.state_bytes / 2) / 2 + self.log_min.max(self.state_bytes)
    }

    pub(super) fn fits_checkpoint(&self, bytes: u64) -> bool {
        !self.backs_off && !self.is_blocked && self.free.is_none_or(|free| free >= bytes)
    }

    /// Whether to create another spare segment. If the log is about to run out of segments, the spare may use the
    /// reserved space, because committing a checkpoint needs room in the log.
    pub(super) fn wants_spare(&self, wal: &Wal) -> bool {
        let is_urgent = wal.spares() == 0 && wal.room() <= self.segment / 4;
        !self.backs_off
            && !self.is_blocked
            && (is_urgent || !self.is_rationed && wal.spares() < SPARES && self.affords(1))
    }

    pub(super) fn has_surplus(&self, wal: &Wal) -> bool {
        wal.spares() > SPARES
            && wal.bytes() + (wal.spares() - SPARES) * self.segment > self.log_target() / 2 * 3
    }

    fn log_target(&self) -> u64 {
        if self.affords(TIGHT_SEGMENTS) { self.log_min.max(self.state_bytes / 2) } else { self.segment }
    }

    fn affords(&self, segments: u64) -> bool {
        self.free.is_none_or(|free| free >= self.reserve + segments * self.segment)
    }
}
