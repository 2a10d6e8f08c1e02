//! Removes the expired [fields](crate::fields) that a log entry asks for. The constant affects the replicated state, so
//! changing it needs a new feature level.

use bytes::Bytes;
use haystack_instrument::mutation::mutated;
use haystack_wire::message::data::{Change, DueFields, EXPIRED_FIELDS_MAX, Expiry, Feed};

use super::Keyspace;
use crate::collections::Editor;
use crate::fields::Fields;
use crate::layout::Collection;
use crate::tables::Table;

/// Freeing this many bytes counts as one more field, since returning memory to the kernel takes time.
const BYTES_PER_FIELD: u64 = 16 << 10;

impl Keyspace {
    /// Only the entry's time stamp decides which fields are due, so none expires early, whatever the leader has chosen.
    pub(crate) fn expire_fields(&mut self, hashes: &[DueFields]) {
        let mut budget = EXPIRED_FIELDS_MAX;
        for due @ DueFields { key, .. } in hashes {
            let deadline = self.free_if_expired(key);
            // A transaction has read the version of its locked key, and relies on it.
            let hash = Fields(&self.rows).hash(key).filter(|_| !self.locks().is_locked(key));
            let Some(mut hash) = hash else { continue };
            let names = hash.head.names;
            if Fields(&self.rows).count_due(hash.id, self.rows.clock) >= names {
                self.rows.stats.fields_expired += names;
                self.change_found(key, deadline, &Change::Delete);
                self.post(Feed::Expiries, key, &Feed::LAST_FIELDS_EXPIRED);
                continue;
            }
            self.remove_due(&mut hash, due, &mut budget);
            Editor::reschedule(&mut self.rows, key, &mut hash);
            self.rows.set_row(Table::Heads, key, Some(&hash.encode()));
            if hash.head.names < names && !mutated!(self.rows.limits, FieldExpiryKeepsVersion) {
                self.rows.stats.fields_expired += names - hash.head.names;
                self.touch_collection(key, deadline, Expiry::Keep);
                self.post(Feed::Expiries, key, &Feed::FIELDS_EXPIRED);
            }
        }
    }

    fn remove_due(&mut self, hash: &mut Collection, due: &DueFields, budget: &mut usize) {
        let fields = Fields(&self.rows);
        let named = due.named.iter().filter_map(|it| Some((fields.deadline(hash.id, it)?, it.clone())));
        let earliest = fields.in_order(hash.id).take((due.earliest as usize).min(*budget));
        let chosen: Vec<(u64, Bytes)> =
            named.chain(earliest).filter(|(deadline, _)| *deadline <= self.rows.clock).collect();
        for (deadline, subkey) in chosen {
            if *budget == 0 {
                break;
            }
            let bytes = Editor::remove_field(&mut self.rows, hash, deadline, &subkey);
            *budget = budget.saturating_sub(1 + (bytes / BYTES_PER_FIELD) as usize);
        }
    }
}
