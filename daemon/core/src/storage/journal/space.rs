//! The budgets for the log and the disk.
//!
//! The log's *budget* is the size of the node's state, and at least `log_min`. Its [`cost`] is what a restart would spend
//! beyond loading that state.
//!
//! | When | Then |
//! |---|---|
//! | The cost exceeds the budget | Checkpoints start |
//! | The log's size or work exceeds 17/16 of the budget | They are written without pauses |
//! | Its work exceeds 9/8 of the budget, or its size 3/2 | The log pauses for them |
//! | Its size reaches twice the budget | Appends stop |
//!
//! On a disk without room for such a log, checkpoints start earlier, and the log pauses before it runs out of room.
//!
//! The cost is the larger of two estimates. The first is the size of the log, plus the bytes by which replicas have shrunk
//! since their checkpoints. The second, the *work*, is 240 bytes for each entry and each changed row, or 80 for a row next
//! to the previous one. A replay counts this work again, so a restart does not reset it. While the log pauses for
//! checkpoints, writes add at most a third of a budget per round of them.

use haystack_wire::message::maintenance::DiskState;

use super::capacity::Supply;
use super::priority;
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
/// On a small disk, checkpoints and pauses begin this many segments early. The log takes space in whole segments, and keeps
/// growing until a checkpoint's commit is synced.
const MARGIN_SEGMENTS: u64 = 2;
/// The room that the shortest log needs to stay healthy: it spans two segments until a checkpoint releases the first.
const FIXED_SEGMENTS: u64 = 2 + SPARES + LOW_SEGMENTS;
/// The cost of a unit of [work](crate::store::Store::apply_work), in bytes. A higher weight shortens restarts, but every write
/// then pays for more checkpoints. With this one, a budget of short writes replays in about twice the time of loading the state.
const WORK_BYTES: u64 = 80;

/// The cost of replaying these bytes and this work. Short writes count by their work, and long ones by their bytes.
pub(super) fn cost(bytes: u64, work: u64) -> u64 {
    bytes.max(work * WORK_BYTES)
}

#[derive(Debug, Default)]
pub(super) struct Space {
    log_min: u64,
    segment: u64,
    state_bytes: u64,
    /// The largest state since the log was last within its budget. The limits that slow writes down follow this size, so
    /// that a mass deletion does not stop all writes for a whole checkpoint.
    peak_bytes: u64,
    /// The bytes by which replicas have shrunk since their checkpoints. A restart would load them only to delete them.
    shrunk_bytes: u64,
    /// The bytes needed to checkpoint all replicas in turn. Without this reserve the log could never shrink again.
    reserve: u64,
    /// The bytes of the checkpoint that is being written. They are missing from `free`, and must not be reserved again.
    reserve_used: u64,
    /// What the reserve would be without the caches. `None` if there are none.
    pub(super) protected_reserve: Option<u64>,
    free: Option<u64>,
    /// The sum of the free space and the node's files, at the last survey and at the one before.
    rooms: [Option<u64>; 2],
    log_bytes: u64,
    /// The segments that the log does not use, beyond [`SPARES`]. They are deleted as soon as space is tight.
    idle_segments: u64,
    work: u64,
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
        let mut shrunk = 0;
        for (group, checkpointed) in groups {
            let bytes = group.unpacked_bytes();
            // A checkpoint writes the unapplied entries to the log again. Allow for them in the log budget, or each
            // checkpoint could trigger the next.
            total += bytes + 4 * group.broadcast().unapplied_bytes();
            growth += bytes.saturating_sub(checkpointed);
            replaced = replaced.max(bytes.min(checkpointed));
            shrunk += checkpointed.saturating_sub(bytes);
        }
        self.set_sizes(total, shrunk, growth + replaced);
    }

    fn set_sizes(&mut self, state: u64, shrunk: u64, reserve: u64) {
        self.state_bytes = state;
        self.shrunk_bytes = shrunk;
        self.reserve = reserve;
        let is_within_budget = cost(self.log_bytes, self.work) <= self.budget();
        self.peak_bytes = if is_within_budget { state } else { self.peak_bytes.max(state) };
    }

    pub(super) const fn set_reserve_used(&mut self, bytes: u64) {
        self.reserve_used = bytes;
    }

    pub(super) fn set_free(&mut self, free: Option<u64>) {
        self.free = free.or(self.free);
    }

    pub(super) const fn set_room(&mut self, bytes: u64) {
        self.rooms = [Some(bytes), self.rooms[0]];
    }

    /// The space that the node's files may take. File systems can be late in freeing a deleted file, so a healthy disk
    /// believes a loss only when it sees it twice.
    pub(super) fn room(&self) -> Option<u64> {
        self.rooms[0].max(self.rooms[1])
    }

    pub(super) fn supply(&self) -> Option<Supply> {
        let free = self.free?.saturating_add(self.idle_segments * self.segment);
        Some(Supply {
            room: self.room()?.saturating_sub(FIXED_SEGMENTS * self.segment),
            free: (self.reserve_used == 0).then_some(free),
            is_full: self.state == DiskState::Full && !self.may_log_evictions(),
        })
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
    pub(super) fn review(&mut self, wal: &Wal, work: u64) {
        self.is_rationed &=
            self.is_blocked || !self.affords(RESUME_SEGMENTS.saturating_sub(wal.spares()).max(1));
        self.log_bytes = wal.bytes();
        self.idle_segments = wal.unused().saturating_sub(SPARES);
        self.work = work;
        let cannot_grow = self.backs_off || !self.affords(1) || self.state == DiskState::Full;
        self.state = match self.can_free(LOW_SEGMENTS) {
            _ if self.is_blocked || self.is_rationed || wal.spares() == 0 && cannot_grow => DiskState::Full,
            false => DiskState::Low,
            true => DiskState::Healthy,
        };
        if self.state != DiskState::Healthy {
            self.rooms[1] = None;
        }
    }

    pub(super) const fn state(&self) -> DiskState {
        self.state
    }

    pub(super) const fn free(&self) -> Option<u64> {
        self.free
    }

    pub(super) const fn needed(&self) -> u64 {
        self.unused_reserve() + LOW_SEGMENTS * self.segment
    }

    pub(super) const fn is_log_full(&self) -> bool {
        matches!(self.state, DiskState::Full)
            || self.log_bytes >= 2 * self.peak_bytes && self.log_bytes >= 2 * self.log_min
    }

    pub(super) fn wants_checkpoints(&self) -> bool {
        cost(self.log_bytes + self.shrunk_bytes, self.work) > self.budget()
            || self.log_bytes > self.log_target()
    }

    /// Whether a low disk holds checkpoints of data that is gone, and its log is too short to cause new ones.
    pub(super) fn wants_smaller_checkpoints(&self) -> bool {
        self.state == DiskState::Low
            && self.shrunk_bytes > self.state_bytes / 16
            && self.log_bytes <= self.segment
            && self.affords(0)
    }

    /// Whether checkpoints are falling behind the log.
    pub(super) fn is_pressed(&self) -> bool {
        cost(self.log_bytes, self.work) > self.budget() / 16 * 17
            || self.log_bytes > self.log_target() / 4 * 5
            || self.is_log_cramped()
    }

    /// Whether the log must pause for checkpoints. Long writes get more room, since they wait for checkpoints by themselves.
    pub(super) fn is_log_overgrown(&self) -> bool {
        let budget = self.log_min.max(self.peak_bytes);
        self.work * WORK_BYTES > budget / 8 * 9 || self.log_bytes > budget / 2 * 3 || self.is_log_cramped()
    }

    /// Whether the disk has no more room than a pausing log takes until the checkpoints are complete.
    fn is_log_cramped(&self) -> bool {
        let growth = self.state_bytes.saturating_sub(self.reserve_used) / priority::FACTOR;
        !self.can_free(LOW_SEGMENTS + MARGIN_SEGMENTS + growth.div_ceil(self.segment))
    }

    pub(super) fn fits_checkpoint(&self, bytes: u64) -> bool {
        !self.backs_off && !self.is_blocked && self.free.is_none_or(|free| free >= bytes)
    }

    /// Whether to create another spare segment. If the log is about to run out of segments, the spare may use the
    /// reserved space, because committing a checkpoint needs room in the log.
    pub(super) fn wants_spare(&self, wal: &Wal) -> bool {
        let is_urgent = wal.spares() == 0 && (wal.room() <= self.segment / 4 || self.may_log_evictions());
        !self.backs_off
            && !self.is_blocked
            && (is_urgent || !self.is_rationed && wal.spares() < SPARES && self.affords(1))
    }

    /// Whether the log may take a segment from the reserve, for the evictions without which no checkpoint fits. Enough
    /// remains to checkpoint all other data.
    fn may_log_evictions(&self) -> bool {
        let is_stuck = self.reserve_used == 0 && !self.affords(0) && !self.is_rationed;
        is_stuck
            && self.free.zip(self.protected_reserve).is_some_and(|(free, kept)| free >= kept + self.segment)
    }

    pub(super) fn has_surplus(&self, wal: &Wal) -> bool {
        wal.spares() > SPARES
            && (!self.affords(TIGHT_SEGMENTS)
                || wal.bytes() + (wal.spares() - SPARES) * self.segment > self.log_target() / 2 * 3)
    }

    fn budget(&self) -> u64 {
        self.log_min.max(self.state_bytes)
    }

    /// The size of the log at which checkpoints start. The disk must have room for half as much again, which the log may
    /// gain before they end.
    fn log_target(&self) -> u64 {
        let Some(free) = self.free else { return self.budget() };
        if !self.can_free(TIGHT_SEGMENTS) {
            return self.segment;
        }
        let room = free.saturating_add(self.log_bytes + self.idle_segments * self.segment) - self.needed();
        self.budget().min((room / 3 * 2).saturating_sub(MARGIN_SEGMENTS * self.segment).max(self.segment))
    }

    const fn unused_reserve(&self) -> u64 {
        self.reserve.saturating_sub(self.reserve_used)
    }

    /// Like [`Self::affords`], once the idle segments are deleted. A large checkpoint releases many at once.
    fn can_free(&self, segments: u64) -> bool {
        let idle = self.idle_segments * self.segment;
        self.free
            .is_none_or(|free| free.saturating_add(idle) >= self.unused_reserve() + segments * self.segment)
    }

    fn affords(&self, segments: u64) -> bool {
        self.free.is_none_or(|free| free >= self.unused_reserve() + segments * self.segment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// A node with one checkpointed partition of this size, and a disk with this much free space.
    fn space(state: u64, free: u64) -> Space {
        let limits = StorageLimits::default();
        let mut space = Space::new(limits, limits.segment);
        space.set_sizes(state, 0, state);
        space.set_free(Some(free));
        space
    }

    #[test]
    fn checkpoints_start_when_the_bytes_or_the_work_of_the_log_exceed_its_budget() {
        for (state, budget) in [(0, GIB / 4), (4 * GIB, 4 * GIB)] {
            let mut space = space(state, 100 * GIB);
            space.log_bytes = budget;
            space.work = budget / WORK_BYTES;
            assert!(!space.wants_checkpoints());
            space.log_bytes += 1;
            assert!(space.wants_checkpoints() && !space.is_pressed());
            space.log_bytes = 0;
            space.work += 1;
            assert!(space.wants_checkpoints() && !space.is_pressed());
            space.work *= 2;
            assert!(space.is_pressed() && space.is_log_overgrown() && !space.is_log_full());
        }
    }

    #[test]
    fn mass_deletion_starts_checkpoints_but_slows_no_writes() {
        for log_bytes in [0, 3 * GIB] {
            let mut space = space(4 * GIB, 100 * GIB);
            space.log_bytes = log_bytes;
            for state in [3 * GIB, 2 * GIB, GIB] {
                space.set_sizes(state, 4 * GIB - state, state);
            }
            assert!(space.wants_checkpoints() && !space.is_log_overgrown() && !space.is_log_full());

            space.log_bytes = 0;
            space.set_sizes(GIB, 0, GIB);
            assert!(!space.wants_checkpoints());
            space.log_bytes = 2 * GIB;
            assert!(space.is_log_full());
        }
    }

    #[test]
    fn checkpoint_in_progress_is_not_reserved_twice() {
        let mut space = space(4 * GIB, 5 * GIB);
        space.set_free(Some(2 * GIB));
        assert!(!space.affords(LOW_SEGMENTS));
        space.set_reserve_used(3 * GIB);
        assert!(space.affords(TIGHT_SEGMENTS));
    }

    #[test]
    fn log_pauses_before_it_takes_the_room_of_a_checkpoint() {
        assert!(!space(3 * GIB, 5 * GIB).is_log_overgrown());
        let space = space(3 * GIB, 4 * GIB);
        assert!(space.is_log_overgrown() && space.is_pressed() && space.affords(TIGHT_SEGMENTS));
    }

    #[test]
    fn small_disk_starts_checkpoints_while_the_log_can_still_grow() {
        let mut space = space(4 * GIB, 7 * GIB);
        while !space.wants_checkpoints() {
            space.log_bytes += space.segment;
            space.set_free(Some(7 * GIB - space.log_bytes));
        }
        assert!(space.log_bytes > 3 * GIB / 2, "{}", space.log_bytes);
        assert!(space.affords(space.log_bytes / 2 / space.segment));
    }
}
