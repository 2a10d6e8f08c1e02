//! How the fake groups answer calls and queries. They have no clock, so keys never expire and abandoned locks are never
//! released.

use bytes::Bytes;
use haystack_wire::codec::encode_whole;
use haystack_wire::ids::{Epoch, GroupId, LogIndex, Version};
use haystack_wire::message::client::{Outcome, Refusal, Versioned};
use haystack_wire::message::data::{
    Call, Change, Decision, Item, Listed, Locked, Remote, Response, Update, Wanted,
};
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::query::{List, Query, Watch};
use haystack_wire::slot::slot_of;

use super::GroupState;

impl GroupState {
    fn item(&self, key: &Bytes) -> Option<Item> {
        self.data.get(key).map(|found| Item {
            value: found.value.clone(),
            version: found.version,
            ttl_ms: None,
            date: None,
        })
    }

    fn change(&mut self, key: &Bytes, change: Change, version: Version) {
        match change {
            Change::Put { value, .. } => drop(self.data.insert(key.clone(), Versioned { value, version })),
            Change::Delete | Change::Emptied(_) => drop(self.data.remove(key)),
            Change::Expire(_) | Change::Edit(_) | Change::Patch(_) | Change::Touch(_) => {}
        }
    }

    fn check_owned<'k>(&self, epoch: Epoch, keys: impl Iterator<Item = &'k Bytes>) -> Result<(), Refusal> {
        let foreign = keys.map(|key| slot_of(key)).find(|slot| !self.slots.contains(slot));
        foreign.map_or(Ok(()), |slot| Err(Refusal::WrongGroup { slot, epoch }))
    }

    pub(super) fn call(&mut self, group: GroupId, epoch: Epoch, call: Call) -> Result<Outcome, Refusal> {
        let at = Version { group, index: self.append() };
        match call {
            Call::Execute { session, seq, ack_below, transaction, remote } => {
                if let Some(reply) = self.told(session, seq) {
                    return Ok(reply);
                }
                let locked = |key: &Bytes| remote.iter().find(|remote| remote.key == key);
                let local = || transaction.keys().map(|(key, _)| key).filter(|key| locked(key).is_none());
                self.check_owned(epoch, local())?;
                if self.sessions.get(&session).is_none_or(|known| seq < known.ack_below) {
                    return Ok(Outcome::SessionExpired);
                }
                if local().any(|key| self.locks.contains_key(key)) {
                    return Err(Refusal::Overloaded);
                }
                let read =
                    |key: &Bytes, _| locked(key).map_or_else(|| self.item(key), |at| at.locked.item.clone());
                let (verdict, changes) = transaction.evaluate(read);
                let mut updates = Vec::new();
                for (key, change) in changes {
                    match locked(key) {
                        Some(Remote { key, locked }) => {
                            updates.push(Update { key: key.clone(), lock: locked.lock, change });
                        }
                        None => self.change(key, change, at),
                    }
                }
                let reply = Outcome::Executed { at, decision: encode_whole(&Decision { updates, verdict }) };
                let known = self.sessions.get_mut(&session).unwrap();
                known.ack_below = known.ack_below.max(ack_below);
                known.replies.insert(seq, (transaction.primary().unwrap().1, reply.clone()));
                known.replies.retain(|seq, _| *seq >= ack_below);
                Ok(reply)
            }
            Call::Prepare { id, keys, .. } => {
                self.check_owned(epoch, keys.iter().map(|wanted| &wanted.key))?;
                if keys
                    .iter()
                    .any(|wanted| self.locks.get(&wanted.key).is_some_and(|(holder, _)| *holder != id))
                {
                    return Err(Refusal::Overloaded);
                }
                let lock = |Wanted { key, .. }| Locked {
                    item: self.item(&key),
                    lock: self.locks.entry(key).or_insert((id, at)).1,
                };
                Ok(Response::Prepared(keys.into_iter().map(lock).collect()).into())
            }
            Call::Finish { id, updates, unchanged } => {
                self.check_owned(epoch, updates.iter().map(|update| &update.key).chain(&unchanged))?;
                for Update { key, lock, change } in updates {
                    let is_held = self.locks.get(&key).is_some_and(|(holder, _)| *holder == id);
                    if is_held && self.locks.remove(&key) == Some((id, lock)) {
                        self.change(&key, change, at);
                    }
                }
                self.locks.retain(|key, (holder, _)| *holder != id || !unchanged.contains(key));
                Ok(Response::Finished { id, slot: None }.into())
            }
            _ => Err(Refusal::Forbidden),
        }
    }

    /// Answers a query.
    pub fn query(&self, epoch: Epoch, query: Query) -> Result<Outcome, Refusal> {
        let at = LogIndex(self.len);
        match query {
            Query::Fetch(Fetch { keys, .. }) => {
                self.check_owned(epoch, keys.iter().map(|wanted| &wanted.key))?;
                Ok(Response::Items { at, items: keys.iter().map(|wanted| self.item(&wanted.key)).collect() }
                    .into())
            }
            Query::Release { .. } | Query::Progress(_) => {
                Ok(Response::Items { at, items: Vec::new() }.into())
            }
            Query::List(List { slots, .. }) | Query::Watch(Watch { slots, .. })
                if self.slots != (slots.first..=slots.last) =>
            {
                Err(Refusal::WrongGroup { slot: slots.last, epoch })
            }
            Query::List(List { prefix, after, limit, is_typed: false, omits_locks: false, .. }) => {
                let is_wanted = |key: &&Bytes| key.starts_with(&prefix) && Some(*key) > after.as_ref();
                let mut keys = self.data.keys().filter(is_wanted).peekable();
                let mut entries = Vec::new();
                let mut bytes = 0;
                while let Some(key) = keys.next_if(|_| bytes < limit as usize) {
                    let item = self.item(key).unwrap();
                    bytes += key.len() + item.value.len();
                    entries.push(Listed { key: key.clone(), item });
                }
                Ok(Response::Page { at, entries, more: keys.peek().is_some() }.into())
            }
            Query::Watch(Watch { is_typed: false, is_whole: false, .. }) => {
                Ok(Response::Changes { next: at, events: Vec::new() }.into())
            }
            _ => Err(Refusal::Malformed),
        }
    }
}
