//! Begins, reads and ends a partition's backups.

use haystack_wire::ids::LogIndex;
use haystack_wire::message::backup::{FrozenPage, KeyLock, RowPage};
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::data::{TransactionId, Update};

use crate::backup::Backup;
use crate::keyspace::Keyspace;
use crate::remains::Remains;
use crate::sessions::Sessions;

/// The backups of a store, with the live state that they are read from.
#[derive(Debug)]
pub struct Backups<'a> {
    pub(super) keys: &'a mut Keyspace,
    pub(super) sessions: &'a Sessions,
}

impl Backups<'_> {
    /// Freezes the state at the applied index `index` for backup `id`, in constant time. A split ends the backup.
    pub fn begin(self, id: u64, index: LogIndex, time: u64) {
        let rows = &mut self.keys.rows;
        rows.overlays.backups.push(Backup::new(
            id,
            rows.group,
            index,
            rows.clock,
            rows.tombstones.clone(),
            time,
            rows.limits.mutations,
        ));
    }

    /// Limits a backup that has just begun to one key, so that it saves nothing else.
    pub fn restrict(self, id: u64, key: &[u8]) {
        let Some(at) = self.position(id) else { return };
        let item = self.keys.item(key, true, self.keys.rows.overlays.backups[at].time);
        let rows = &mut self.keys.rows;
        rows.overlays.backups[at].restrict(&rows.trees, key, item);
    }

    /// Leaves the keys that `caches` cover out of a backup that has just begun.
    pub fn omit(self, id: u64, caches: &CacheRules) {
        if let Some(at) = self.position(id) {
            self.keys.rows.overlays.backups[at].omitted = caches.clone();
        }
    }

    /// About `limit` bytes of the frozen keys after `after`. Returns `None` if they are no longer kept.
    pub fn page(self, id: u64, after: Option<&[u8]>, limit: usize) -> Option<FrozenPage> {
        let at = self.position(id)?;
        let rows = &mut self.keys.rows;
        rows.overlays.backups[at].next_page(&rows.trees, after, limit)
    }

    /// About `limit` bytes of the key's frozen rows, if it held a collection. Returns `None` if the backup has ended.
    pub fn rows(self, id: u64, key: &[u8], after: Option<&[u8]>, limit: usize) -> Option<Option<RowPage>> {
        let rows = &self.keys.rows;
        Some(rows.overlays.backups[self.position(id)?].rows_of(&rows.trees, key, after, limit))
    }

    /// The transaction's updates to the keys in `locks`, if it had committed when the backup was frozen.
    pub fn updates(self, id: u64, transaction: TransactionId, locks: &[KeyLock]) -> Option<Vec<Update>> {
        Some(self.keys.rows.overlays.backups[self.position(id)?].updates(self.sessions, transaction, locks))
    }

    /// Records that the client has received all keys. Only transaction decisions and the collections of locked
    /// keys are kept from now on.
    pub fn acknowledge(self, id: u64) {
        if let Some(at) = self.position(id) {
            self.keys.rows.overlays.backups[at].acknowledge_all();
        }
    }

    /// Ends a backup, and returns its old values, which may be too many to free at once.
    pub fn end(self, id: u64) -> Option<Remains> {
        let at = self.position(id)?;
        let trees = self.keys.rows.overlays.backups.remove(at).into_trees();
        trees.iter().any(|tree| tree.size().records > 0).then(|| Remains::of(trees))
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.keys.rows.overlays.backups.iter().position(|backup| backup.id == id)
    }
}
