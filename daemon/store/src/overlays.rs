//! The frozen states of a store. Each keeps the old form of whatever changes.

use haystack_wire::ids::SessionId;

use crate::backup::Backup;
use crate::frozen::Frozen;
use crate::pins::Pins;
use crate::sessions::Session;
use crate::tables::Table;
use crate::tree::{Stored, Tree};

/// The snapshot, the checkpoint and the backups of a store.
#[derive(Debug, Default)]
pub struct Overlays {
    /// The snapshot being sent to other replicas.
    pub(super) snapshot: Option<Box<Frozen>>,
    /// The checkpoint being written to disk.
    pub(super) checkpoint: Option<Box<Frozen>>,
    /// The backups being read by clients.
    pub(super) backups: Vec<Backup>,
    /// The versions of collections that clients are reading.
    pub(super) pins: Pins,
    /// The saved records of frozen states that have ended. They may be too many to free at once.
    pub(super) discarded: Vec<Tree>,
}

impl Overlays {
    /// Bytes of old data retained for the frozen snapshot.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |frozen| frozen.bytes())
    }

    /// Bytes of old data retained for the checkpoint.
    pub fn checkpoint_bytes(&self) -> u64 {
        self.checkpoint.as_ref().map_or(0, |frozen| frozen.bytes())
    }

    /// Bytes of old data retained for a snapshot and a checkpoint. The memory limit does not count them.
    pub fn bytes(&self) -> u64 {
        self.snapshot.iter().chain(&self.checkpoint).map(|frozen| frozen.bytes()).sum()
    }

    /// The ID of each frozen backup, and the bytes that it retains.
    pub fn backups(&self) -> impl Iterator<Item = (u64, u64)> {
        self.backups.iter().map(|backup| (backup.id, backup.bytes()))
    }

    /// Total bytes retained for backups.
    pub fn backup_bytes(&self) -> u64 {
        self.backups().map(|(_, bytes)| bytes).sum()
    }

    /// The memory of the pins, with the old rows that they retain.
    pub const fn pinned_bytes(&self) -> u64 {
        self.pins.bytes()
    }

    pub(super) fn discard_snapshot(&mut self) {
        self.discarded.extend(self.snapshot.take().into_iter().flat_map(|frozen| frozen.into_trees()));
    }

    pub(super) fn discard_checkpoint(&mut self) {
        self.discarded.extend(self.checkpoint.take().into_iter().flat_map(|frozen| frozen.into_trees()));
    }

    pub(super) fn discard_all(&mut self) {
        self.discard_snapshot();
        self.discard_checkpoint();
        self.pins = Pins::default();
        self.discarded.extend(self.backups.drain(..).flat_map(Backup::into_trees));
    }

    /// Says whether the rows that are saved from now on belong to deleted collections.
    pub(super) fn set_freeing_garbage(&mut self, is_freeing: bool) {
        self.snapshot
            .iter_mut()
            .chain(&mut self.checkpoint)
            .for_each(|frozen| frozen.is_freeing_garbage = is_freeing);
    }

    /// Saves a record or table row for the frozen states, before it changes.
    #[inline]
    pub(super) fn save_record(&mut self, table: Option<Table>, key: &[u8], old: &Stored<'_>) {
        if let Some(frozen) = &mut self.snapshot {
            frozen.save_record(table, key, old);
        }
        if let Some(frozen) = &mut self.checkpoint {
            frozen.save_record(table, key, old);
        }
        for backup in &mut self.backups {
            backup.save_record(table, key, old);
        }
    }

    /// Saves a session for the frozen states, before it changes or ends.
    #[inline]
    pub(super) fn save_session(&mut self, id: SessionId, session: &Session) {
        if let Some(frozen) = &mut self.snapshot {
            frozen.save_touched(id, session);
        }
        if let Some(frozen) = &mut self.checkpoint {
            frozen.save_touched(id, session);
        }
        for backup in &mut self.backups {
            backup.save_session(id, session);
        }
    }
}
