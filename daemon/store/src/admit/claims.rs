//! Tells a gateway that a key which it deletes is a queue with claims (daemon/resp/src/execution/job/claims.rs).

use bytes::Bytes;
use haystack_wire::claims::{CLAIM_KEY_OVERHEAD, claims_tag};
use haystack_wire::codec::decode_whole;
use haystack_wire::database::CLAIMS_PREFIX;
use haystack_wire::internal::claimed_queue;
use haystack_wire::key_filter::KeyFilter;
use haystack_wire::message::data::{Call, Transaction};
use haystack_wire::slot::slot_of;

use super::Admitter;
use crate::pending::Pending;
use crate::tables::Table;

/// In a slot whose claims have more owners than this, every key is assumed to have claims.
const OWNERS_MAX: usize = 256;
/// Comparing up to this many keys of claims with a filter is cheaper than decoding the call.
const COMPARED_KEYS_MAX: usize = 16;

impl Pending {
    /// Notes the queues whose claims a transaction edits, before it is appended.
    pub(super) fn note_claims(&mut self, transaction: &Transaction) {
        let queues = transaction.then.iter().filter_map(|op| claimed_queue(&op.key));
        self.claimed = queues.fold(self.claimed_queues(), KeyFilter::with);
    }

    fn claimed_queues(&self) -> KeyFilter {
        if self.rows == 0 { KeyFilter::default() } else { self.claimed }
    }
}

impl Admitter<'_> {
    /// Whether a key of this call matches the filter, and may have claims when the call is applied.
    pub fn meets_claims(&self, call: &Bytes, filter: KeyFilter, pending: &Pending) -> bool {
        let coming = pending.claimed_queues();
        if !self.keys.has_collections() || coming.0 & filter.0 == 0 && !self.may_match_claims(filter) {
            return false;
        }
        // A pending pop across partitions needs no check: its lock makes the call wait, and be admitted again.
        let is_claimed = |key: &Bytes| {
            filter.matches(key)
                && (coming.matches(key) && self.keys.collections().is_collection(key) || self.has_claims(key))
        };
        match decode_whole(call, "call") {
            Ok(Call::Prepare { id, keys, .. }) => keys.iter().any(|wanted| {
                is_claimed(&wanted.key) && self.keys.locks().lock_of(id, &wanted.key).is_none()
            }),
            Ok(Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. }) => {
                transaction.keys().any(|(key, _)| is_claimed(key))
            }
            _ => false,
        }
    }

    fn may_match_claims(&self, filter: KeyFilter) -> bool {
        self.keys.rows.table(Table::Heads).range(CLAIMS_PREFIX.as_bytes(), None).enumerate().any(
            |(at, head)| {
                at == COMPARED_KEYS_MAX || claimed_queue(&head.key).is_some_and(|queue| filter.matches(queue))
            },
        )
    }

    /// Takes two lookups per owner in the queue's slot, however many queues have claims.
    fn has_claims(&self, queue: &[u8]) -> bool {
        let heads = self.keys.rows.table(Table::Heads);
        let tag = claims_tag(slot_of(queue));
        let mut key = Vec::new();
        for _ in 0..OWNERS_MAX {
            let next = heads.iter_from(if key.is_empty() { &tag[..] } else { &key[..] }).next();
            let Some(next) = next.filter(|head| head.key.starts_with(&tag)) else { return false };
            let Some(owner) = next.key.get(..CLAIM_KEY_OVERHEAD) else { break };
            key = [owner, queue].concat();
            if heads.get(&key).is_some() {
                break;
            }
            key.truncate(CLAIM_KEY_OVERHEAD);
            key[CLAIM_KEY_OVERHEAD - 1] = key[CLAIM_KEY_OVERHEAD - 1].saturating_add(1);
        }
        true
    }
}
