//! A node's part in a restore: it serves only the restoring client, and moves empty partitions to a new history.

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, NodeId};
use haystack_wire::message::client::Refusal;
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::view::ViewStart;

use super::Worker;
use crate::group::Group;
use crate::group::recover::alone_after;
use crate::store::Store;

/// How many superseded restoring clients are remembered.
const SUPERSEDED_MAX: usize = 16;

impl Worker {
    pub(in crate::node) fn set_mode(&mut self, mode: ClusterMode) {
        if let (Some(old), Some(new)) = (self.mode.restore, mode.restore)
            && old.client != new.client
        {
            self.superseded.retain(|client| *client != new.client);
            if self.superseded.len() == SUPERSEDED_MAX {
                self.superseded.remove(0);
            }
            self.superseded.push(old.client);
        }
        self.mode = mode;
    }

    /// Why a restore keeps this node from serving a client, if it does. A client whose restore was taken over is never served
    /// again: after the restore, its records would overwrite newer ones.
    #[inline]
    pub(in crate::node) fn restore_refusal(
        &self,
        client: impl FnOnce() -> Option<NodeId>,
    ) -> Option<Refusal> {
        if self.mode.restore.is_none() && self.superseded.is_empty() {
            return None;
        }
        let client = client();
        if client.is_some_and(|client| self.superseded.contains(&client)) {
            return Some(Refusal::Forbidden);
        }
        self.mode.restore.filter(|restore| client != Some(restore.client)).map(|_| Refusal::NotReady)
    }

    /// Moves an empty partition that this node leads to a history above `floor`. Returns false if it must be
    /// asked again, here or at another leader.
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
        let is_settled = |group: &&mut Group| {
            group.leads() && !group.broadcast().stopped() && group.broadcast().unapplied_bytes() == 0
        };
        let Some(group) = self.groups.get_mut(&id).filter(is_settled) else { return Ok(false) };
        if !group.store().is_some_and(Store::is_empty) {
            return Err(format!("partition {id} is not empty"));
        }
        let next = alone_after(ViewStart { history: floor, ..group.began() }, self.me, &mut self.rng);
        group.recover(now, next, &[], &mut self.outputs);
        self.dirty.insert(id);
        self.withhold_recovery(id);
        Ok(true)
    }
}
