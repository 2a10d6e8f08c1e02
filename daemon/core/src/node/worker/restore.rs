//! A node's part in a restore: it serves only the restoring client, and moves empty partitions to a new history.

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::message::client::Refusal;
use haystack_wire::message::view::ViewStart;

use super::Worker;
use crate::group::Group;
use crate::store::Store;

impl Worker {
    /// Why this client's requests must be refused, if they must. During a restore, and while the cluster awaits one, only
    /// the restoring client is served. A restoring client is refused unless its own restore is in progress.
    pub(in crate::node) fn restore_refusal(&self, client: NodeId) -> Option<Refusal> {
        match self.mode.restore {
            Some(restore) if restore.client == client => None,
            None if !client.is_restorer() && !self.mode.awaits_restore => None,
            _ if client.is_restorer() && self.map.is_some() => Some(Refusal::RestoreEnded),
            _ => Some(Refusal::NotReady),
        }
    }

    /// Moves an empty partition that this node leads to a history above `floor`. Returns false if the client must
    /// repeat the request, here or at another leader.
    ///
    /// # Errors
    /// If the partition has data.
    pub(in crate::node) fn begin_history(
        &mut self,
        now: Instant,
        id: GroupId,
        floor: HistoryId,
    ) -> Result<bool, String> {
        if self.newest_view(id).is_some_and(|view| view.history > floor) {
            return Ok(true);
        }
        let is_settled = |group: &&Group| {
            group.leads() && !group.broadcast().stopped() && group.broadcast().unapplied_bytes() == 0
        };
        let Some(group) = self.groups.get(&id).filter(is_settled) else { return Ok(false) };
        if !group.store().is_some_and(Store::is_empty) {
            return Err(format!("partition {id} is not empty"));
        }
        let next = self.view_after_loss(now, ViewStart { history: floor, ..group.began() });
        let Some(group) = self.groups.get_mut(&id) else { return Ok(false) };
        group.recover(now, next, &[], &mut self.outputs);
        self.dirty.insert(id);
        self.withhold_recovery(id);
        Ok(true)
    }
}
