//! Keeps the rows of displaced collections with their keys in a split.
//!
//! A row's key begins with the slot in which its collection was created. A rename to another slot changes only the head, and
//! leaves the collection *displaced*. The tree of rows knows the slot of each such collection's key, and divides the rows by
//! that. This knowledge follows from the heads, so it is not stored.
//!
//! A rename or a deletion can move a collection to the other half of a split that is being prepared. The collection is then
//! *unsettled*: each of its rows may lie in either tree, until further steps of the preparation have moved them all.

use std::collections::BTreeMap;

use haystack_wire::ids::Slot;

use super::{COST, Outgoing, SplitTree};
use crate::digest::KeyHash;
use crate::row_keys::CollectionId;
use crate::tree::{Change, Column};

/// The memory of an entry of [`Displaced`], in a tree whose nodes are half full.
const ENTRY_BYTES: u64 = 40;

/// The slot of each displaced collection's key.
pub(super) type Displaced = BTreeMap<CollectionId, Slot>;

fn id_of(key: &[u8]) -> Option<CollectionId> {
    CollectionId::split_row_key(key).map(|(id, ..)| id)
}

impl Outgoing {
    #[inline]
    pub(super) fn is_unsettled(&self, key: &[u8]) -> bool {
        !self.unsettled.is_empty() && id_of(key).is_some_and(|id| self.unsettled.contains(&id))
    }
}

impl SplitTree {
    /// The slot that a record follows in a split.
    #[inline]
    pub(crate) fn slot(&self, key: &[u8]) -> Slot {
        let displaced = (!self.displaced.is_empty()).then(|| self.displaced.get(&id_of(key)?)).flatten();
        displaced.copied().unwrap_or_else(|| self.rule.slot(key))
    }

    /// Each displaced collection, and the slot of its key.
    pub(crate) const fn displaced(&self) -> &Displaced {
        &self.displaced
    }

    pub(crate) fn displaced_bytes(&self) -> u64 {
        self.displaced.len() as u64 * ENTRY_BYTES
    }

    /// Makes a collection's rows follow this slot.
    pub(crate) fn assign(&mut self, id: CollectionId, slot: Slot) {
        let old = if slot == id.slot { self.displaced.remove(&id) } else { self.displaced.insert(id, slot) };
        if let Some(outgoing) = &mut self.outgoing
            && (old.unwrap_or(id.slot) >= outgoing.at) != (slot >= outgoing.at)
        {
            outgoing.unsettled.insert(id);
        }
    }

    /// Moves one batch of an unsettled collection's rows to their tree, and returns the cost. All other rows must have been
    /// gathered.
    pub(super) fn settle_some(&mut self, batch: usize) -> usize {
        let Some(outgoing) = self.outgoing.as_deref_mut() else { return 0 };
        let Some(&id) = outgoing.unsettled.first() else { return 0 };
        let goes = *self.displaced.get(&id).unwrap_or(&id.slot) >= outgoing.at;
        let (from, to) =
            if goes { (&mut self.tree, &mut outgoing.tree) } else { (&mut outgoing.tree, &mut self.tree) };
        let mut moved = Vec::new();
        let mut cost = 0;
        for row in from.main().iter_from(&id.first_key()).take_while(|row| id.owns(&row.key)) {
            to.put(Column::Main, &row.key, row.version, row.contents());
            let hash = KeyHash::new(&row.key);
            if goes {
                outgoing.digest.add_record(hash, row.fingerprint(), row.version);
            } else {
                outgoing.digest.remove_record(hash, row.fingerprint(), row.version);
            }
            cost += 1 + (row.key.len() + row.value.len()) / COST;
            moved.push(row.key);
            if cost >= batch {
                break;
            }
        }
        moved.iter().for_each(|key| from.update(Column::Main, key, |_| (Change::Remove, ())));
        if cost < batch {
            outgoing.unsettled.remove(&id);
        }
        cost.max(1)
    }
}
