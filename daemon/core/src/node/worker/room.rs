//! Finds memory for the snapshots that the replicas fetch (daemon/core/src/group/emptying.rs).

use std::time::Duration;

use haystack_wire::Instant;
use slog::info;

use super::Worker;
use crate::group::Group;
use crate::storage::Journal;

/// Freed records stay resident until the thread that allocated them returns their pages. That takes up to this long, and
/// matters for more than one part in [`RELEASE_DIVISOR`] of the ceiling.
const RELEASE_TIME: Duration = Duration::from_millis(250);
const RELEASE_DIVISOR: u64 = 256;

impl Worker {
    /// Charges all states that are being fetched or freed to the budget, and empties replicas whose snapshots do not fit.
    pub(super) fn make_room(&mut self, now: Instant) {
        let retired = self.snapshots.charge(self.journal.as_deref().map_or(0, Journal::export_bytes));
        let discarded = retired + self.groups.values().map(Group::discarded_bytes).sum::<u64>();
        if discarded > self.config.memory.ceiling() / RELEASE_DIVISOR {
            self.snapshots.released_at = now + RELEASE_TIME;
        }
        let is_freeing = retired > 0 || now < self.snapshots.released_at;
        let mut has_emptied = false;
        for (id, group) in self.groups.iter_mut().filter(|(_, group)| group.needs_room()) {
            let may_empty = self.journal.as_ref().is_none_or(|journal| journal.may_empty(group));
            if group.make_room(now, &self.config.memory, may_empty, is_freeing, &mut self.outputs) {
                info!(self.log, "freeing an outdated replica's memory to make room for a snapshot";
                    "group" => id.0, "bytes" => group.expected_bytes());
                has_emptied = true;
            }
            self.dirty.insert(*id);
        }
        if has_emptied {
            self.assign_budgets();
        }
    }

    /// Reads the disk again if an emptied replica gets no snapshot, and waiting does harm: its leader is of a release that
    /// offers only entries, or it keeps the log of all replicas from being trimmed.
    pub(super) fn reload_stranded(&mut self, now: Instant) {
        let Some(journal) = &mut self.journal else { return };
        let is_stuck =
            |group: &Group| group.is_stranded(now) && (group.leader().is_some() || journal.is_pinned());
        if self.groups.values().any(is_stuck) {
            journal.reload();
        }
    }
}
