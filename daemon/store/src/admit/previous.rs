//! Tells a gateway below feature level 10 that a key which it deletes is a queue with unacknowledged deliveries
//! (daemon/resp/src/execution/optimistic/previous.rs). Only a rolling upgrade from release 0.7.0 needs this.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::internal::unacked_queue;
use haystack_wire::message::data::{Call, Transaction};
use haystack_wire::message::previous::KeyFilter;

use super::Admitter;
use crate::pending::Pending;

impl Pending {
    /// Notes the queues whose deliveries a transaction edits, before it is appended.
    pub(super) fn note_unacked(&mut self, transaction: &Transaction) {
        let queues = transaction.then.iter().filter_map(|op| unacked_queue(&op.key));
        self.unacked_queues = queues.fold(self.unacked_queues(), KeyFilter::with);
    }

    fn unacked_queues(&self) -> KeyFilter {
        if self.rows == 0 { KeyFilter::default() } else { self.unacked_queues }
    }
}

impl Admitter<'_> {
    /// Whether a key of this call matches the filter, and may have deliveries when the call is applied.
    pub fn meets_unacked(&self, call: &Bytes, filter: KeyFilter, pending: &Pending) -> bool {
        let coming = pending.unacked_queues();
        if coming.0 & filter.0 == 0 && !self.keys.has_any_deliveries() {
            return false;
        }
        // A pending pop across partitions needs no check: its lock makes the call wait, and be admitted again.
        let may_have_unacked = |key: &Bytes| {
            filter.matches(key)
                && (coming.matches(key) && self.keys.collections().is_collection(key)
                    || self.keys.has_deliveries(key))
        };
        match decode_whole(call, "call") {
            Ok(Call::Prepare { id, keys, .. }) => keys.iter().any(|wanted| {
                may_have_unacked(&wanted.key) && self.keys.locks().lock_of(id, &wanted.key).is_none()
            }),
            Ok(Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. }) => {
                transaction.keys().any(|(key, _)| may_have_unacked(key))
            }
            _ => false,
        }
    }
}
