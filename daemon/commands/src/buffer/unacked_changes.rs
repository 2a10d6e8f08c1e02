//! What a write buffer's writes mean for the unacknowledged deliveries of their keys
//! (daemon/store/src/keyspace/deliveries.rs).

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::internal::unacked_queue;
use haystack_wire::message::data::{Action, Expiry, Op};
use haystack_wire::message::rows::{Base, Type};

use super::{Write, WriteBuffer};

/// What must happen to the deliveries of a key, if it has any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnackedChange {
    Delete,
    Expire(Expiry),
}

pub(crate) type UnackedChanges = BTreeMap<Bytes, UnackedChange>;

impl WriteBuffer {
    /// Call this before the write is applied.
    pub(super) fn note_unacked_change(&mut self, key: &Bytes, write: &Write) {
        if self.unacked_changes.is_none() {
            return;
        }
        match write {
            // A queue that has lost its last element still takes unacknowledged ones back.
            Write::Delete if self.draft_mut(key).is_some_and(|draft| draft.is_emptied()) => {}
            Write::Expire(Expiry::Keep) => {}
            Write::Expire(expiry)
                if matches!(
                    self.get(key).and_then(|entry| entry.kind),
                    Some(Type::List | Type::SortedSet)
                ) =>
            {
                self.set_unacked_change(key, UnackedChange::Expire(*expiry))
            }
            Write::Delete | Write::Put(..) | Write::Expire(_) => {
                self.set_unacked_change(key, UnackedChange::Delete)
            }
            Write::Take(from) => {
                [from, key].into_iter().for_each(|key| self.set_unacked_change(key, UnackedChange::Delete))
            }
            Write::Patch(..) | Write::Clear(_) | Write::Metadata(_) | Write::Row(..) | Write::Cut(_) => {}
        }
    }

    fn set_unacked_change(&mut self, queue: &Bytes, change: UnackedChange) {
        let Some(unacked_changes) = self.unacked_changes.as_mut().filter(|_| unacked_queue(queue).is_none())
        else {
            return;
        };
        let known = unacked_changes.entry(queue.clone()).or_insert(change);
        if *known != UnackedChange::Delete {
            *known = change;
        }
        // Pops and returns may share this buffer, so the deliveries that it holds must change in the order of the commands.
        let prefix = Bytes::from(UNACKED_PREFIX);
        let held = self.cells.with_prefix(&prefix).map_while(|(key, _)| Some((key, unacked_queue(key)?)));
        let held: Vec<_> = held
            .filter(|(key, its)| its == queue && self.get(key).is_some())
            .map(|(key, _)| key.clone())
            .collect();
        for key in &held {
            self.apply(
                key,
                if let UnackedChange::Expire(expiry) = change {
                    Write::Expire(expiry)
                } else {
                    Write::Delete
                },
            );
        }
    }

    /// Changes no key. With redelivery it still counts as a write, since the key may be an emptied queue.
    pub(super) fn delete_absent(&mut self, key: &Bytes) {
        self.writes += u64::from(self.unacked_changes.is_some());
        let has_room = !self.is_exhausted();
        if let Some(journal) = self.journal.as_mut().filter(|_| has_room) {
            self.written_bytes += size_of::<Write>() + key.len();
            journal.push((key.clone(), Write::Delete));
        }
    }

    /// Makes the net changes tell which keys a command has deleted, as opposed to taking their last element. An absent key is
    /// deleted only if it `is_emptied`, so that deleting other absent keys stays a read.
    pub fn mark_deletions(&self, ops: &mut Vec<Op>, is_emptied: impl Fn(&Bytes) -> bool) {
        let Some(changes) = &self.unacked_changes else { return };
        let is_deleted = |key: &Bytes| changes.get(key) == Some(&UnackedChange::Delete);
        for Op { key, action } in ops.iter_mut() {
            match action {
                Action::Delete => match changes.get(key) {
                    Some(UnackedChange::Delete) => {}
                    Some(UnackedChange::Expire(expiry)) => *action = Action::Emptied(*expiry),
                    None => *action = Action::Emptied(Expiry::Keep),
                },
                Action::Edit(edit) if edit.base == Base::Empty && is_deleted(key) => {
                    edit.base = Base::Deleted
                }
                _ => {}
            }
        }
        // Most keys are written, and that is the cheapest test.
        let absent = changes.keys().filter(|key| !self.is_written(key) && is_emptied(key) && is_deleted(key));
        ops.extend(absent.map(|key| Op { key: key.clone(), action: Action::Delete }));
    }

    /// The keys whose deliveries, if they have any, the commit must change too.
    pub fn keys_with_unacked_changes(&self) -> impl Iterator<Item = &Bytes> {
        self.unacked_changes.iter().flat_map(|changes| changes.keys())
    }

    /// The write that a key of deliveries still needs. The buffer has changed the ones that it holds.
    pub fn unacked_action(&self, key: &Bytes) -> Option<Action> {
        let change = self.unacked_changes.as_ref()?.get(unacked_queue(key)?).filter(|_| !self.has(key))?;
        Some(if let UnackedChange::Expire(expiry) = *change {
            Action::Expire(expiry)
        } else {
            Action::Delete
        })
    }
}
