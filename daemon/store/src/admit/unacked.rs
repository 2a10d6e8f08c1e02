//! Tells a gateway that a key which it deletes is a queue with unacknowledged deliveries
//! (daemon/resp/src/execution/optimistic/unacked.rs).

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::internal::unacked_queue;
use haystack_wire::key_filter::KeyFilter;
use haystack_wire::message::data::{Call, Transaction};
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::{UNACKED_KEY_OVERHEAD, unacked_tag};

use super::Admitter;
use crate::pending::Pending;
use crate::tables::Table;

/// In a slot whose deliveries have more owners than this, every key is assumed to have deliveries.
const OWNERS_MAX: usize = 256;
/// Comparing up to this many keys of deliveries with a filter is cheaper than decoding the call.
const COMPARED_KEYS_MAX: usize = 16;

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
        if !self.keys.has_collections() || coming.0 & filter.0 == 0 && !self.may_match_unacked(filter) {
            return false;
        }
        // A pending pop across partitions needs no check: its lock makes the call wait, and be admitted again.
        let may_have_unacked = |key: &Bytes| {
            filter.matches(key)
                && (coming.matches(key) && self.keys.collections().is_collection(key)
                    || self.has_unacked(key))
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

    fn may_match_unacked(&self, filter: KeyFilter) -> bool {
        self.keys.rows.table(Table::Heads).range(UNACKED_PREFIX.as_bytes(), None).enumerate().any(
            |(at, head)| {
                at == COMPARED_KEYS_MAX || unacked_queue(&head.key).is_some_and(|queue| filter.matches(queue))
            },
        )
    }

    /// Takes two lookups per owner in the queue's slot, however many queues have deliveries.
    fn has_unacked(&self, queue: &[u8]) -> bool {
        let heads = self.keys.rows.table(Table::Heads);
        let tag = unacked_tag(slot_of(queue));
        let mut key = Vec::new();
        for _ in 0..OWNERS_MAX {
            let next = heads.iter_from(if key.is_empty() { &tag[..] } else { &key[..] }).next();
            let Some(next) = next.filter(|head| head.key.starts_with(&tag)) else { return false };
            let Some(owner) = next.key.get(..UNACKED_KEY_OVERHEAD) else { break };
            key = [owner, queue].concat();
            if heads.get(&key).is_some() {
                break;
            }
            key.truncate(UNACKED_KEY_OVERHEAD);
            key[UNACKED_KEY_OVERHEAD - 1] = key[UNACKED_KEY_OVERHEAD - 1].saturating_add(1);
        }
        true
    }
}
