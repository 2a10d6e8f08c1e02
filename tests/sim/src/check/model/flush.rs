//! Models flushes. Unlike the store, the model deletes every key at once. No workload makes a partition decline a flush.

use bytes::Bytes;
use haystack_core::store::Store;
use haystack_wire::codec::encode_whole;
use haystack_wire::database::Database;
use haystack_wire::ids::LogIndex;
use haystack_wire::internal::unacked_queue;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::{Change, Decision, EventKind, Verdict};
use haystack_wire::message::flush::Flush;
use haystack_wire::named_lock::is_owner;
use haystack_wire::slot::slot_of;

use super::{Model, SessionOp};
use crate::check::{Check, ensure};

fn covers(flush: &Flush, key: &[u8]) -> bool {
    let key = unacked_queue(key).unwrap_or(key);
    flush.scopes.iter().any(|it| {
        Database::showing(key) == Some(it.database) && Database::split(key).1.starts_with(&it.prefix)
    })
}

impl Model {
    pub(super) fn flushes_locked_key(&self, op: SessionOp<'_>) -> bool {
        matches!(op, SessionOp::Flush(flush) if self.locks.keys().any(|key| covers(flush, key)))
    }

    pub(super) fn flush(&mut self, index: u64, flush: &Flush) -> Outcome {
        let latest = self
            .keys
            .iter_mut()
            .filter(|(key, _)| covers(flush, key))
            .filter_map(|(_, past)| past.last_mut());
        for expiry in latest.filter(|change| change.kind == EventKind::Expired) {
            expiry.flushed_at.get_or_insert(index);
        }
        let keys: Vec<Bytes> = self
            .pairs(None, index + 1)
            .filter(|(key, found)| covers(flush, key) && !(flush.spares_locks && is_owner(&found.value)))
            .map(|(key, _)| key.clone())
            .collect();
        for key in keys {
            self.change(index, &key, &Change::Delete);
            if let Some(deletion) = self.keys.get_mut(&key).and_then(|past| past.last_mut()) {
                deletion.flushed_at = Some(index);
            }
            self.flushed.insert(key.clone());
            self.committed.push((key, Change::Delete));
            self.rare.keys_flushed += 1;
        }
        let decision = Decision { updates: Vec::new(), verdict: Verdict::Then(Vec::new()) };
        Outcome::Executed { at: self.version(index), decision: encode_whole(&decision) }
    }

    /// Checks that a replica shows the same of the keys that were ever flushed as the model.
    pub(crate) fn check_flushed(&self, who: &str, store: &Store, applied: LogIndex) -> Check {
        // The model and the replica perform a split at different moments, and a lock hides a partly applied commit.
        let last = self.last.min(store.slots().last);
        for key in self.flushed.iter().filter(|key| slot_of(key) <= last && !store.locks().is_locked(key)) {
            let [stored, expected] = [store.keys().get(key), self.get(key, applied.0)].map(|it| it.is_some());
            ensure!(stored == expected, Apply, "{who} finds {key:?} at {applied}: {stored}, not {expected}");
        }
        Ok(())
    }
}
