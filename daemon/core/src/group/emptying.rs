//! Frees a replica's old state if the snapshot that replaces it does not fit beside it.
//!
//! Incoming snapshots, and states that wait to be freed, count as records in the daemon's budget. A copy waits while
//! records take seven eighths of the ceiling, or while the budget is overdrawn. If a snapshot beside the old state would
//! leave too little memory free, the replica is *emptied*: it frees its state before it restores the first piece. It
//! keeps its promise, its log, its vote and its files.
//!
//! This is safe because the replica has checked, by the chain hash, that its log lacks entries which the snapshot covers.
//! Those entries are decided, so no candidate adopts that log, and no peer needs that state. If the log does have them
//! all, the replica applies them and fetches nothing.
//!
//! Until it installs a snapshot, an emptied replica is restricted:
//!
//! - It accepts no entries, so its log remains one that no candidate adopts. It answers them by asking the leader for a
//!   snapshot.
//! - It does not lead, serve stale reads or take part in a comparison of digests.
//! - It writes no checkpoint, so the disk keeps the old one and the log since then. If the log fills up meanwhile, the
//!   node hands over its leaderships, and its other replicas wait.
//!
//! A durable node that restarts therefore has the old state again. The node reopens its state directory by itself when it
//! needs that state: for a forced recovery, to save it in quarantine, or after 30 s without a snapshot while the log is
//! full or the group has a leader. In memory mode the state is gone, so a forced recovery ranks the replica as empty.

use std::time::Duration;

use haystack_memory::{Budget, Use};
use haystack_wire::Instant;

use super::clock::Clock;
use super::machine::Shape;
use super::{Group, Sink};

/// A second copy must leave one part in this many of the ceiling to commands, up to [`SPARE_MAX`].
const SPARE_DIVISOR: u64 = 4;
const SPARE_MAX: u64 = 1 << 30;
/// A copy is postponed once records leave less than one part in this many of the ceiling.
const REST_DIVISOR: u64 = 8;
/// An emptied replica that has fetched nothing for this long is stranded.
const STRANDED_AFTER: Duration = Duration::from_secs(30);

/// What a replica remembers of the state that it has freed.
#[derive(Debug)]
pub(super) struct Emptied {
    pub(super) digest: u128,
    bytes: u64,
    unpacked: u64,
    pub(super) evictable: u64,
    /// When a snapshot was last being fetched.
    active_at: Instant,
}

impl Group {
    /// Whether the replica has freed its state, and waits for a snapshot. Its store is empty meanwhile.
    pub const fn is_emptied(&self) -> bool {
        self.replica.broadcast.is_emptied()
    }

    /// Whether the replica is emptied, and has not been offered a snapshot for a long time.
    pub(crate) fn is_stranded(&self, now: Instant) -> bool {
        self.emptied.as_ref().is_some_and(|emptied| now >= emptied.active_at + STRANDED_AFTER)
    }

    /// Like [`Self::stored_bytes`], but an emptied replica keeps its size, since it will need that room again.
    pub(crate) fn expected_bytes(&self) -> u64 {
        self.emptied.as_ref().map_or_else(|| self.stored_bytes(), |emptied| emptied.bytes)
    }

    /// Like [`Self::expected_bytes`], without the savings of packing. A checkpoint or a snapshot takes at most this much.
    pub(crate) fn unpacked_bytes(&self) -> u64 {
        let stored = || self.store().map_or(0, |store| store.unpacked_bytes());
        self.emptied.as_ref().map_or_else(stored, |emptied| emptied.unpacked)
    }

    /// The bytes of the replica's earlier states that are not freed yet.
    pub(crate) fn discarded_bytes(&self) -> u64 {
        self.transfer.discarded_bytes()
    }

    /// Whether [`Self::make_room`] has anything to review.
    pub(crate) const fn needs_room(&self) -> bool {
        self.is_emptied() || self.transfer.holds_memory()
    }

    /// Charges the replica's copies to the budget, and decides whether its fetch may continue. This must precede each
    /// [`Self::take_piece`]. `is_freeing` says whether the node is about to free other states. Returns whether the replica
    /// has just been emptied.
    pub(crate) fn make_room(
        &mut self,
        now: Instant,
        memory: &Budget,
        may_empty: bool,
        is_freeing: bool,
        sink: &mut Sink,
    ) -> bool {
        if !self.is_emptied() {
            self.transfer.drop_obsolete(now, &mut self.replica.broadcast);
        }
        // The size of a snapshot is known only at its end. Until it has grown larger, the old state is the estimate.
        let expected =
            if self.transfer.is_fetching() || self.is_emptied() { self.expected_bytes() } else { 0 };
        let ceiling = memory.ceiling();
        let is_crowded = !self.transfer.fits(memory, expected, (ceiling / SPARE_DIVISOR).min(SPARE_MAX));
        // A piece proves that the source is there, so a mere offer costs no state.
        let empties = is_crowded
            && may_empty
            && self.stored_bytes() > 0
            && self
                .transfer
                .arriving()
                .is_some_and(|snapshot| self.replica.broadcast.free_state(now, snapshot));
        self.pump(now, sink);
        if empties {
            self.free_state(now);
        }
        if let Some(emptied) = self.emptied.as_mut().filter(|_| self.transfer.is_fetching()) {
            emptied.active_at = now;
        }
        let awaits_emptying = is_crowded && self.stored_bytes() > 0;
        // The allocator can give the new copy only pages that are free already.
        let awaits_freeing = is_crowded && (is_freeing || self.transfer.is_freeing());
        // The copy's share covers its expected size, but the memory is free only once the other holders have given it back.
        let is_exhausted = memory.is_near_ceiling()
            || memory.is_overdrawn()
            || memory.held(Use::Records) > ceiling - ceiling / REST_DIVISOR;
        // The directory is small, and repairs depend on it.
        let must_wait = self.store().is_some() && (awaits_emptying || awaits_freeing || is_exhausted);
        self.transfer.reserve(now, memory, if awaits_emptying { 0 } else { expected }, must_wait);
        empties
    }

    /// Replaces the store with an empty one. That keeps the slots, so the node still knows which groups it is the parent of.
    fn free_state(&mut self, now: Instant) {
        let digest = self.replica.machine.digest();
        self.emptied = Some(Box::new(Emptied {
            digest,
            bytes: self.stored_bytes(),
            unpacked: self.unpacked_bytes(),
            evictable: self.evictable_bytes(),
            active_at: now,
        }));
        let empty = Shape { slots: self.slots(), ..self.shape }.machine();
        self.transfer.replace(&mut self.replica.machine, empty);
        self.clock = Clock::new(now, self.store());
    }
}
