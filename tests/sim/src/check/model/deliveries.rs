//! Models what a change to a queue does to its unacknowledged deliveries.

use bytes::Bytes;
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::internal::{is_draft, unacked_queue};
use haystack_wire::message::data::{Change, Expiry};
use haystack_wire::message::rows::Base;

use super::Model;

/// The change that a queue's deliveries get with it.
fn passed_on(change: &Change) -> Option<Change> {
    if let Some(source) = change.moved_from() {
        return (!is_draft(source)).then_some(Change::Delete);
    }
    let is_new = match change {
        Change::Delete => return Some(Change::Delete),
        Change::Emptied(expiry) => return (*expiry != Expiry::Keep).then_some(Change::Expire(*expiry)),
        Change::Edit(edit) if edit.base == Base::Deleted => return Some(Change::Delete),
        Change::Edit(edit) => edit.base == Base::Empty,
        _ => matches!(change, Change::Put { .. }),
    };
    match change.expiry()? {
        Expiry::Keep => None,
        Expiry::Never if is_new => None,
        expiry => Some(Change::Expire(expiry)),
    }
}

impl Model {
    pub(super) fn deliveries_of(&self, queue: &[u8]) -> Vec<Bytes> {
        let keys = self.collections.range(Bytes::from(UNACKED_PREFIX)..).map(|(key, _)| key);
        keys.filter(|key| unacked_queue(key) == Some(queue)).cloned().collect()
    }

    /// Changes the deliveries that the entry neither writes itself nor finds locked.
    pub(super) fn pass_on(&mut self, index: u64, changes: &[(&Bytes, Change)]) {
        if !self.passes_on {
            return;
        }
        for (queue, change) in changes.iter().filter_map(|(key, change)| Some((key, passed_on(change)?))) {
            for key in self.deliveries_of(queue) {
                if !self.locks.contains_key(&key) && changes.iter().all(|(own, _)| **own != key) {
                    self.change(index, &key, &change);
                    self.committed.push((key, change.clone()));
                    self.rare.deliveries_changed += 1;
                }
            }
        }
    }
}
