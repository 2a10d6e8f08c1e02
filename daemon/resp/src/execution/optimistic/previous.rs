//! Below feature level 10, makes a commit delete or expire a queue's unacknowledged deliveries with the queue. From that level
//! on, the store does so itself (daemon/store/src/keyspace/deliveries.rs).
//!
//! An emptied queue is an absent key, so any key may have deliveries. A search by the gateway would double the cost of `DEL`,
//! so the leaders check instead:
//!
//! 1. The commit's envelope has a 64-bit Bloom filter of the affected keys. A plain `SET` has none, since no element
//!    returns to a string.
//! 2. A leader refuses the commit if a matching key has deliveries, or gets some from an unapplied entry. The refused
//!    commit does not enter the log.
//! 3. The unit then runs as an optimistic transaction, which lists the delivery keys, adds them to its writes, and
//!    commits without a filter.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_client_core::data::cursor::{After, Cursor};
use haystack_client_core::data::{Request, Tag};
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::ids::Slot;
use haystack_wire::level::Feature;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::{Action, Expiry, Op, Transaction};
use haystack_wire::message::previous::KeyFilter;
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::unacked_tag;

use super::{Context, Phase, Progress, Txn, TxnResult, check_key_count};
use crate::execution::backend::{Backend, Failure, Outcome, Owner, Reader};

const PAGE_BYTES: u32 = 64 << 10;

/// The filter of the keys that a native transaction removes, at once or by a deadline, if it needs one. A string without a
/// deadline needs no check: no element returns while it exists, and whatever removes it is checked.
pub(in crate::execution) fn unacked_filter(backend: &Backend, transaction: &Transaction) -> Option<u64> {
    if backend.level.has(Feature::LinkedDeliveries) || !backend.redelivers {
        return None;
    }
    let removals = transaction.then.iter().filter(|op| {
        matches!(
            op.action,
            Action::Delete
                | Action::Touch(_)
                | Action::Put { expiry: Expiry::After(_) | Expiry::At { .. }, .. }
        )
    });
    Some(removals.fold(KeyFilter::default(), |filter, op| filter.with(&op.key)).0)
        .filter(|filter| *filter != 0)
}

/// A listing of delivery keys, one partition at a time.
#[derive(Debug, Default)]
pub(in crate::execution) struct UnackedSearch {
    /// The slots of the queues.
    slots: BTreeSet<Slot>,
    cursor: Cursor<After>,
    /// The range of the request in flight.
    tag: Tag,
    found: BTreeSet<Bytes>,
}

impl Txn {
    /// The filter of the keys for which the commit is correct only if they have no deliveries.
    pub(super) fn assumed_no_unacked(&self) -> Option<u64> {
        let keys =
            self.evaluation.buffer.keys_with_unacked_changes().filter(|_| !self.fallbacks.searches_unacked);
        (!self.level.has(Feature::LinkedDeliveries))
            .then(|| keys.fold(KeyFilter::default(), |filter, key| filter.with(key)).0)
    }

    /// Whether no leader would check the commit: it is a large one, or it `lacks_writes` and so is none.
    pub(super) fn must_search_unacked(&self, lacks_writes: bool) -> bool {
        !self.level.has(Feature::LinkedDeliveries)
            && (self.fallbacks.searches_unacked || self.policy().commits_in_parts || lacks_writes)
            && self.evaluation.buffer.keys_with_unacked_changes().next().is_some()
    }

    /// Finds the deliveries, and then commits. The queues were read earlier, so a pop or return that the search misses
    /// changes a version that the commit tests.
    pub(super) fn search_unacked(&mut self, cx: &mut Context<'_>) -> TxnResult {
        if self.is_grouped {
            return Ok(self.abandon());
        }
        // Unlike the leader's check of a commit, a search does not see pending entries.
        if self.attempt.link.has_predecessors() {
            return self.await_predecessors(cx);
        }
        // If nothing is found, the transaction must still check that no element has returned since its read. A latch
        // has kept returns out, and checking again after it could go on forever.
        self.attempt.is_atomic &= self.latch.count > 0;
        self.fallbacks.searches_unacked = true;
        let slots: BTreeSet<_> =
            self.evaluation.buffer.keys_with_unacked_changes().map(|key| slot_of(key)).collect();
        let ends = slots.first().zip(slots.last());
        let cursor = ends.map(|(&first, &last)| Cursor::new(SlotRange { first, last })).unwrap_or_default();
        self.continue_search(cx, Box::new(UnackedSearch { slots, cursor, ..UnackedSearch::default() }))
    }

    fn continue_search(&mut self, cx: &mut Context<'_>, mut search: Box<UnackedSearch>) -> TxnResult {
        while search.cursor.is_due() {
            let map = cx.backend.client.map();
            let range = map.and_then(|map| search.cursor.take_due(map)).ok_or_else(Failure::no_map)?;
            let mut slots = search.slots.range(range.slots().first..=range.slots().last);
            let Some(&first) = slots.next() else { continue };
            let prefix = match slots.next() {
                Some(_) => UNACKED_PREFIX.into(),
                None => Bytes::copy_from_slice(&unacked_tag(first)),
            };
            let request = Request::Query(range.query(prefix, PAGE_BYTES, false));
            search.tag = range.tag();
            cx.backend.submit(Owner::Part(Reader::Txn(self.id), 0), request, self.deadline);
            self.phase = Phase::Searching(search);
            self.attempt.supplement_start = cx.now;
            return Ok(Progress::Waits);
        }
        let mut then = self.take_changes();
        let op = |key: Bytes| Some(Op { action: self.evaluation.buffer.unacked_action(&key)?, key });
        then.extend(search.found.into_iter().filter_map(op));
        self.commit(cx, then)
    }

    pub(super) fn on_unacked(
        &mut self,
        cx: &mut Context<'_>,
        mut search: Box<UnackedSearch>,
        outcome: Outcome,
    ) -> TxnResult {
        let page = search.cursor.get_mut(search.tag).ok_or_else(Failure::unexpected)?.read(outcome)?;
        let keys = page.entries.iter().map(|entry| &entry.listed.key);
        for key in keys.filter(|key| self.evaluation.buffer.unacked_action(key).is_some()) {
            search.found.insert(Bytes::copy_from_slice(key));
        }
        check_key_count(self.inputs.needs.len() + search.found.len(), self.inputs.limits.probed_keys)?;
        if page.more {
            search.cursor.resume(search.tag);
        }
        self.continue_search(cx, search)
    }
}
