//! The frozen states of a store. Each keeps the old form of whatever changes.

use haystack_wire::ids::SessionId;

use super::backup::Backup;
use super::frozen::Frozen;
use super::sessions::Session;
use super::tables::Table;
use super::tree::{Record, Tree};

#[derive(Debug, Default)]
pub(super) struct Overlays {
    /// The snapshot being sent to other replicas.
    pub(super) snapshot: Option<Box<Frozen>>,
    /// The checkpoint being written to disk.
    pub(super) checkpoint: Option<Box<Frozen>>,
    /// The backups being read by clients.
    pub(super) backups: Vec<Backup>,
    /// The saved records of frozen states that have ended. They may be too many to free at once.
    pub(super) discarded: Vec<Tree>,
}

impl Overlays {
    pub(super) fn discard_snapshot(&mut self) {
        self.discarded.extend(self.snapshot.take().into_iter().flat_map(|frozen| frozen.into_trees()));
    }

    pub(super) fn discard_checkpoint(&mut self) {
        self.discarded.extend(self.checkpoint.take().into_iter().flat_map(|frozen| frozen.into_trees()));
    }

    pub(super) fn discard_all(&mut self) {
        self.discard_snapshot();
        self.discard_checkpoint();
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
    pub(super) fn save_record(&mut self, table: Option<Table>, old: &Record<'_>) {
        if let Some(frozen) = &mut self.snapshot {
            frozen.save_record(table, old);
        }
        if let Some(frozen) = &mut self.checkpoint {
            frozen.save_record(table, old);
        }
        for backup in &mut self.backups {
            backup.save_record(table, old);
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
