//! The order in which this gateway's units may use their keys.
//!
//! A unit joins the queues of all its keys at once, and stays in them until it ends. All queues therefore agree on the
//! order of any two units, so no unit starves and none deadlock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use haystack_wire::Instant;

use super::backend::ConnectionId;
use super::unit::Unit;

/// Stands in a queue for a job that has just ended. It is no rival: the next unit may be of the same client.
const HOLDER: ConnectionId = ConnectionId(0);

#[derive(Debug, Default)]
pub(super) struct Queues {
    /// Per key, the owners of the running units and then those of the waiting ones. A connection has at most one unit.
    keys: BTreeMap<Bytes, VecDeque<ConnectionId>>,
    waiting: BTreeMap<ConnectionId, Unit>,
    /// Owners whose units may have reached the front of all their queues.
    candidates: BTreeSet<ConnectionId>,
}

impl Queues {
    /// Queues a unit, and returns it if it may run at once.
    pub(super) fn enter(&mut self, mut unit: Unit) -> Option<Unit> {
        let mut is_first = true;
        let mut busy_keys = 0;
        let mut bit = 1_u64;
        unit.for_each_key(|key, _| {
            // Copy the key, since the queue may outlive the request's buffer.
            let queue = self.keys.entry(Bytes::copy_from_slice(key)).or_default();
            if queue.back() != Some(&unit.owner) {
                queue.push_back(unit.owner);
            }
            is_first &= queue.len() == 1;
            busy_keys |= if queue.iter().nth_back(1).is_some_and(|it| *it != HOLDER) { bit } else { 0 };
            bit <<= 1;
        });
        unit.is_queued = true;
        unit.busy_keys = busy_keys;
        if is_first {
            return Some(unit);
        }
        self.waiting.insert(unit.owner, unit);
        None
    }

    /// Makes a unit that was running wait again, at its old position.
    pub(super) fn put_back(&mut self, unit: Unit) {
        self.candidates.insert(unit.owner);
        self.waiting.insert(unit.owner, unit);
    }

    /// Removes a unit that has ended from the queues of its keys.
    pub(super) fn leave(&mut self, unit: &Unit) {
        if !unit.is_queued {
            return;
        }
        unit.for_each_key(|key, _| self.remove(key, unit.owner));
    }

    fn remove(&mut self, key: &Bytes, leaver: ConnectionId) {
        let Some(queue) = self.keys.get_mut(key) else { return };
        let Some(at) = queue.iter().position(|owner| *owner == leaver) else { return };
        queue.remove(at);
        match queue.front() {
            None => drop(self.keys.remove(key)),
            Some(next) => self.candidates.extend([*next]),
        }
    }

    /// Keeps a running unit's key from the next unit until it is [released](Self::release).
    pub(super) fn hold(&mut self, key: &Bytes) {
        if let Some(queue) = self.keys.get_mut(key) {
            queue.push_front(HOLDER);
        }
    }

    pub(super) fn release(&mut self, key: &Bytes) {
        self.remove(key, HOLDER);
    }

    pub(super) fn len(&self, key: &[u8]) -> usize {
        self.keys.get(key).map_or(0, VecDeque::len)
    }

    pub(super) fn is_busy(&self, key: &Bytes) -> bool {
        self.keys.get(key).is_some_and(|queue| queue.back() != Some(&HOLDER))
    }

    /// Takes the next waiting unit that may run, and those directly behind it that `accepts` adds to its batch. It
    /// must accept the first.
    pub(super) fn next_batch(&mut self, mut accepts: impl FnMut(&Unit) -> bool) -> Option<Vec<Unit>> {
        let mut batch = Vec::new();
        let mut followers = BTreeSet::new();
        let mut rejected = BTreeSet::new();
        // Per key, how many units at the front of its queue are in the batch.
        let mut taken: BTreeMap<&Bytes, usize> = BTreeMap::new();
        while let Some(owner) =
            if batch.is_empty() { self.candidates.pop_first() } else { followers.pop_first() }
        {
            let Some(unit) = self.waiting.get(&owner) else { continue };
            let mut is_next = true;
            unit.for_each_key(|key, _| {
                is_next = is_next && self.keys[key].get(taken.get(key).copied().unwrap_or(0)) == Some(&owner);
            });
            if !is_next {
                continue;
            }
            if !accepts(unit) {
                rejected.insert(owner);
                continue;
            }
            unit.for_each_key(|key, _| {
                let Some((key, queue)) = self.keys.get_key_value(key) else { return };
                let count = taken.entry(key).or_default();
                if queue.get(*count) == Some(&owner) {
                    *count += 1;
                    followers.extend(queue.get(*count).copied().filter(|next| !rejected.contains(next)));
                }
            });
            batch.extend(self.waiting.remove(&owner));
        }
        (!batch.is_empty()).then_some(batch)
    }

    /// Takes an owner's unit if it is waiting. It must still [leave](Self::leave).
    pub(super) fn take(&mut self, owner: ConnectionId) -> Option<Unit> {
        self.waiting.remove(&owner)
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &Unit> {
        self.waiting.values()
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Takes the waiting units whose deadline has passed. They must still [leave](Self::leave).
    pub(super) fn take_overdue(&mut self, now: Instant) -> Vec<Unit> {
        self.waiting.extract_if(.., |_, unit| unit.deadline <= now).map(|(_, unit)| unit).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::native::{Change, Native, Output};
    use crate::commands::op::Op;
    use crate::execution::unit::Step;

    fn unit(owner: u64, keys: &'static str) -> Unit {
        let delete =
            Op::Native(Native::each(keys.split(' ').map(|key| (key.into(), Change::Delete)), Output::Count));
        Unit::new(ConnectionId(owner), vec![Step::Op(delete)], Instant::ZERO)
    }

    #[test]
    fn a_rejected_follower_is_checked_once_however_many_keys_it_shares() {
        let mut queues = Queues::default();
        let mut checks = 0;
        let first = queues.enter(unit(1, "a")).unwrap();
        for later in [unit(2, "a b c d"), unit(3, "a c"), unit(4, "b d")] {
            assert!(queues.enter(later).is_none());
        }
        queues.leave(&first);
        let batch = queues.next_batch(|_| {
            checks += 1;
            checks == 1
        });
        assert_eq!((batch.unwrap().len(), checks), (1, 3));
    }

    #[test]
    fn later_units_join_a_multi_key_unit_instead_of_overtaking_it() {
        let mut queues = Queues::default();
        let [a, c] = [unit(1, "a"), unit(2, "c")].map(|unit| queues.enter(unit).unwrap());
        for later in [unit(3, "a b a"), unit(4, "b"), unit(5, "b c"), unit(6, "b")] {
            assert!(queues.enter(later).is_none());
        }
        for (ended, expected) in [(a, [3, 4]), (c, [5, 6])] {
            assert!(queues.next_batch(|_| true).is_none());
            queues.leave(&ended);
            let batch = queues.next_batch(|_| true).unwrap();
            assert_eq!(batch.iter().map(|unit| unit.owner.0).collect::<Vec<_>>(), expected);
            batch.iter().for_each(|unit| queues.leave(unit));
        }
        assert!(queues.keys.is_empty() && !queues.has_waiting());
    }
}
