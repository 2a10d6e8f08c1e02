//! What a view's writes mean for the claims on their keys (daemon/resp/src/execution/job/claims.rs).

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::database::CLAIMS_PREFIX;
use haystack_wire::internal::claimed_queue;
use haystack_wire::message::data::{Action, Expiry};
use haystack_wire::message::rows::Type;

use super::{View, Write};

/// What must happen to the claims on a key, if it has any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimChange {
    Delete,
    Expire(Expiry),
}

pub(crate) type ClaimChanges = BTreeMap<Bytes, ClaimChange>;

impl View {
    /// Call this before the write is applied.
    pub(super) fn note_claim_change(&mut self, key: &Bytes, write: &Write) {
        if self.claim_changes.is_none() {
            return;
        }
        match write {
            // A queue that has lost its last element still takes claimed ones back.
            Write::Delete if self.draft_mut(key).is_some_and(|draft| draft.is_emptied()) => {}
            Write::Expire(Expiry::Keep) => {}
            Write::Expire(expiry)
                if matches!(
                    self.get(key).and_then(|entry| entry.kind),
                    Some(Type::List | Type::SortedSet)
                ) =>
            {
                self.set_claim_change(key, ClaimChange::Expire(*expiry))
            }
            Write::Delete | Write::Put(..) | Write::Expire(_) => {
                self.set_claim_change(key, ClaimChange::Delete)
            }
            Write::Take(from) => {
                [from, key].into_iter().for_each(|key| self.set_claim_change(key, ClaimChange::Delete))
            }
            Write::Patch(..) | Write::Clear(_) | Write::Metadata(_) | Write::Row(..) | Write::Cut(_) => {}
        }
    }

    fn set_claim_change(&mut self, queue: &Bytes, change: ClaimChange) {
        let Some(claim_changes) = self.claim_changes.as_mut().filter(|_| claimed_queue(queue).is_none())
        else {
            return;
        };
        let known = claim_changes.entry(queue.clone()).or_insert(change);
        if *known != ClaimChange::Delete {
            *known = change;
        }
        // Pops and returns may share this view, so the claims that it holds must change in the order of the commands.
        let prefix = Bytes::from(CLAIMS_PREFIX);
        let held = self.cells.with_prefix(&prefix).map_while(|(key, _)| Some((key, claimed_queue(key)?)));
        let held: Vec<_> = held
            .filter(|(key, its)| its == queue && self.get(key).is_some())
            .map(|(key, _)| key.clone())
            .collect();
        for key in &held {
            self.apply(
                key,
                if let ClaimChange::Expire(expiry) = change { Write::Expire(expiry) } else { Write::Delete },
            );
        }
    }

    /// Changes no key. With redelivery it still counts as a write, since the key may be an emptied queue.
    pub(super) fn delete_absent(&mut self, key: &Bytes) {
        self.writes += u64::from(self.claim_changes.is_some());
        let has_room = !self.is_exhausted();
        if let Some(journal) = self.journal.as_mut().filter(|_| has_room) {
            self.written_bytes += size_of::<Write>() + key.len();
            journal.push((key.clone(), Write::Delete));
        }
    }

    /// The keys whose claims, if they have any, the commit must change too.
    pub fn keys_with_claim_changes(&self) -> impl Iterator<Item = &Bytes> {
        self.claim_changes.iter().flat_map(|changes| changes.keys())
    }

    /// The write that a key of claims still needs. The view has changed the ones that it holds.
    pub fn claims_action(&self, key: &Bytes) -> Option<Action> {
        let change = self.claim_changes.as_ref()?.get(claimed_queue(key)?).filter(|_| !self.has(key))?;
        Some(if let ClaimChange::Expire(expiry) = *change { Action::Expire(expiry) } else { Action::Delete })
    }
}
