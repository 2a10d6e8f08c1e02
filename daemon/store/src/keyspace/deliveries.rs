//! Deletes or expires a queue's unacknowledged deliveries in the entry that does so to the queue
//! (daemon/commands/src/unacked.rs).
//!
//! | Change to a key | Its deliveries |
//! |---|---|
//! | It is deleted or evicted, even if it is absent; it is replaced by a renamed key | Are deleted |
//! | It gets a deadline, or an existing key loses one | Get the same |
//! | It loses its last element | Stay, so that their elements can return |
//!
//! Only an entry that [passes its changes on](haystack_wire::message::data::stamp_with) does this, so older logs replay as
//! they were applied. Any transaction that uses deliveries also uses their queue, so the queue's lock and version cover them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_instrument::mutation::mutate;
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::internal::{is_draft, unacked_queue};
use haystack_wire::message::data::{Change, Expiry, Item, Listed, Observed};
use haystack_wire::message::rows::Base;
use haystack_wire::slot::slot_of;
use haystack_wire::unacked::{UNACKED_KEY_OVERHEAD, unacked_tag};

use super::{Keyspace, Listing};
use crate::deadlines::set_expiry;
use crate::limits::{PAGE_LIMIT, PAIR_OVERHEAD};
use crate::tables::Table;

/// The most owners of deliveries in one slot that a search visits. This bounds the work of a deletion, and is part of the
/// replicated state.
const OWNERS_MAX: usize = 256;

/// What a change means for its key's deliveries.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fate {
    Delete,
    Expire(Expiry),
}

impl Fate {
    /// The fate if a key takes what `source` holds. A tool that builds a queue in a draft writes its deliveries too.
    pub(super) fn of_move(source: &[u8]) -> Option<Self> {
        (!is_draft(source)).then_some(Self::Delete)
    }

    pub(super) fn of(change: &Change) -> Option<Self> {
        let is_new = match change {
            Change::Delete => return Some(Self::Delete),
            Change::Emptied(expiry) => return (*expiry != Expiry::Keep).then_some(Self::Expire(*expiry)),
            Change::Edit(edit) if edit.base == Base::Deleted => return Some(Self::Delete),
            _ if let Some(source) = change.moved_from() => return Self::of_move(source),
            // No element returns to a string, so its deliveries need only end with it.
            _ => change.replaces_rows(),
        };
        change
            .expiry()
            .filter(|it| *it != Expiry::Keep && !(is_new && *it == Expiry::Never))
            .map(Self::Expire)
    }
}

impl Keyspace {
    /// Whether any key may have deliveries.
    pub fn has_any_deliveries(&self) -> bool {
        self.has_collections()
            && self.rows.table(Table::Heads).range(UNACKED_PREFIX.as_bytes(), None).next().is_some()
    }

    /// Whether a key has deliveries.
    pub fn has_deliveries(&self, queue: &[u8]) -> bool {
        self.deliveries_of(queue).next().is_some()
    }

    /// A page of the absent keys that have deliveries, and whether more follow. It visits all deliveries of the partition.
    pub fn list_emptied(&self, Listing { prefix, after, limit, .. }: Listing<'_>) -> (Vec<Listed>, bool) {
        let mut queues = BTreeMap::new();
        for record in self.rows.records().range(UNACKED_PREFIX.as_bytes(), None) {
            if let Some(queue) = unacked_queue(&record.key)
                && queue.starts_with(prefix)
                && Some(queue) > after
                && matches!(self.observe(queue, false, self.rows.clock), Observed::Absent { .. })
            {
                queues.insert(Bytes::copy_from_slice(queue), record.version);
            }
        }
        let count = queues.len();
        let mut bytes = 0;
        let page = queues.into_iter().map_while(|(key, version)| {
            let fits = bytes == 0 || bytes < limit.min(PAGE_LIMIT);
            bytes += PAIR_OVERHEAD + key.len();
            fits.then(|| Listed {
                key,
                item: Item { value: Bytes::new(), version, ttl_ms: None, date: None },
            })
        });
        let page = Vec::from_iter(page);
        let has_more = page.len() < count;
        (page, has_more)
    }

    /// The keys of a queue's deliveries. This takes two lookups per owner in its slot, however many queues have any.
    fn deliveries_of<'a>(&'a self, queue: &'a [u8]) -> impl Iterator<Item = Vec<u8>> + 'a {
        let heads = self.rows.table(Table::Heads);
        let tag = unacked_tag(slot_of(queue));
        let mut from = tag.to_vec();
        let owners = core::iter::from_fn(move || {
            let head = heads.iter_from(&from).next().filter(|head| head.key.starts_with(&tag))?;
            let owner = head.key.get(..UNACKED_KEY_OVERHEAD)?.to_vec();
            from.clone_from(&owner);
            from[UNACKED_KEY_OVERHEAD - 1] = owner[UNACKED_KEY_OVERHEAD - 1].checked_add(1)?;
            Some(owner)
        });
        owners
            .take(OWNERS_MAX)
            .map(move |owner| [&owner, queue].concat())
            .filter(move |key| heads.get(key).is_some())
    }

    /// Whether the entry being applied must look for deliveries.
    #[inline]
    pub(crate) fn must_pass_on(&self) -> bool {
        self.passes_on && self.has_any_deliveries()
    }

    /// Passes on the changes that an entry is about to make.
    #[inline]
    pub(super) fn pass_on_all<'c>(&mut self, changes: impl Iterator<Item = (&'c Bytes, &'c Change)> + Clone) {
        if !self.passes_on || !self.has_collections() {
            return;
        }
        let mut fates = changes.clone().filter_map(|(key, change)| Some((key, Fate::of(change)?))).peekable();
        if fates.peek().is_some() && self.has_any_deliveries() {
            let written = BTreeSet::from_iter(
                changes.map(|(key, _)| &key[..]).filter(|key| unacked_queue(key).is_some()),
            );
            fates.for_each(|(queue, fate)| self.pass_on(queue, fate, |key| written.contains(key)));
        }
    }

    /// Changes a queue's deliveries, except those that are locked or that the entry writes itself. The client has then seen
    /// them, and has put its commands' effects on them in order.
    pub(crate) fn pass_on(&mut self, queue: &[u8], fate: Fate, is_written: impl Fn(&[u8]) -> bool) {
        mutate!(self.rows.limits, DeliveriesOutliveQueue => return);
        for key in Vec::from_iter(self.deliveries_of(queue)) {
            let deadline = self.deadlines().get(&key);
            if is_written(&key) || self.locks().is_locked(&key) || self.deadlines().has_passed(&key, deadline)
            {
                continue;
            }
            match fate {
                Fate::Expire(expiry) => set_expiry(&mut self.rows, &key, deadline, expiry),
                Fate::Delete => self.change_found(&key, deadline, &Change::Delete),
            }
        }
    }
}
