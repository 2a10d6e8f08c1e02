//! The order in which this gateway's units may use their keys.
//!
//! A unit joins the queues of all its keys at once, and stays in them until it ends or its commit is pipelined.
//! All queues therefore agree on the order of any two units, so no unit starves and none deadlock.
//!
//! Optimistic writes, and writes across partitions that are not [grouped](super::grouped_transactions), queue here. The waiting
//! units then share one optimistic transaction, so a hot key has one contender per gateway.
//! Reads across partitions join the queues once a validation of their keys has failed, because
//! a latch for each reader would starve the writers.
//!
//! Different gateways contend only with units that are not forwarded. A transaction whose validation fails takes a
//! latch on its keys, and evaluates again. Later transactions may then start with a latch (`optimistic/contention.rs`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::states::{State, States, WaitFor};
use crate::execution::backend::ConnectionId;
use crate::execution::unit::Unit;

/// Stands in a queue for a transaction that has just ended. It does not count as contention: the next unit may be of the same
/// client.
const HOLDER: ConnectionId = ConnectionId(0);

#[derive(Debug, Default)]
pub(super) struct Queues {
    /// Per key, the owners of the running units and then those of the waiting ones. A connection has at most one unit.
    keys: BTreeMap<Bytes, VecDeque<ConnectionId>>,
    /// Owners whose units may have reached the front of all their queues.
    candidates: BTreeSet<ConnectionId>,
}

impl Queues {
    /// Queues a unit, and returns whether it may run at once.
    pub(super) fn enter(&mut self, unit: &mut Unit) -> bool {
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
        unit.contention.is_queued = true;
        unit.contention.busy_keys = busy_keys;
        is_first
    }

    /// Makes a unit that was running wait again, at its old position.
    pub(super) fn put_back(&mut self, states: &mut States, unit: Unit) {
        self.candidates.insert(unit.owner);
        states.wait(unit, WaitFor::Keys);
    }

    /// Puts the units of a running transaction in front of all others again. Every queue still has them in the same order.
    pub(super) fn rejoin(&mut self, units: &mut [Unit]) {
        for unit in units.iter_mut().rev() {
            unit.for_each_key(|key, _| {
                let queue = self.keys.entry(Bytes::copy_from_slice(key)).or_default();
                if queue.front() != Some(&unit.owner) {
                    queue.push_front(unit.owner);
                }
            });
            unit.contention.is_queued = true;
        }
    }

    /// Removes a unit from the queues of its keys.
    pub(super) fn leave(&mut self, unit: &mut Unit) {
        if std::mem::take(&mut unit.contention.is_queued) {
            unit.for_each_key(|key, _| self.remove(key, unit.owner));
        }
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

    pub(super) fn is_busy(&self, key: &Bytes) -> bool {
        self.keys.get(key).is_some_and(|queue| queue.back() != Some(&HOLDER))
    }

    /// Takes the next waiting unit that may run, and those directly behind it that `accepts` adds to its batch. It
    /// must accept the first.
    pub(super) fn next_batch(
        &mut self,
        states: &mut States,
        mut accepts: impl FnMut(&Unit) -> bool,
    ) -> Option<Vec<Unit>> {
        let mut batch = Vec::new();
        let mut followers = BTreeSet::new();
        let mut rejected = BTreeSet::new();
        // Per key, how many units at the front of its queue are in the batch.
        let mut taken: BTreeMap<&Bytes, usize> = BTreeMap::new();
        while let Some(owner) =
            if batch.is_empty() { self.candidates.pop_first() } else { followers.pop_first() }
        {
            let Some(State::Waiting(unit, WaitFor::Keys)) = states.all.get(&owner) else { continue };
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
            batch.extend(states.take_waiting(owner));
        }
        (!batch.is_empty()).then_some(batch)
    }
}

#[cfg(test)]
mod tests {
    use haystack_commands::native::{Change, Native, Output};
    use haystack_commands::op::Op;
    use haystack_wire::Instant;

    use super::*;
    use crate::execution::unit::Step;

    /// Queues with a unit for each list of keys, and those units that may run at once.
    fn filled(all: &[&'static str]) -> (Queues, States, Vec<Unit>) {
        let (mut queues, mut states, mut running): (Queues, States, Vec<Unit>) = Default::default();
        for (owner, keys) in (1..).map(ConnectionId).zip(all) {
            let delete = Native::each(keys.split(' ').map(|key| (key.into(), Change::Delete)), Output::Count);
            let mut unit = Unit::new(owner, vec![Step::Op(Op::Native(delete))], Instant::ZERO);
            if queues.enter(&mut unit) { running.push(unit) } else { states.wait(unit, WaitFor::Keys) }
        }
        (queues, states, running)
    }

    #[test]
    fn a_rejected_follower_is_checked_once_however_many_keys_it_shares() {
        let (mut queues, mut states, mut running) = filled(&["a", "a b c d", "a c", "b d"]);
        let mut checks = 0;
        queues.leave(&mut running[0]);
        let batch = queues.next_batch(&mut states, |_| {
            checks += 1;
            checks == 1
        });
        assert_eq!((running.len(), batch.unwrap().len(), checks), (1, 1, 3));
    }

    #[test]
    fn later_units_join_a_multi_key_unit_instead_of_overtaking_it() {
        let (mut queues, mut states, mut running) = filled(&["a", "c", "a b a", "b", "b c", "b"]);
        for (ended, expected) in running.iter_mut().zip([[3, 4], [5, 6]]) {
            assert!(queues.next_batch(&mut states, |_| true).is_none());
            queues.leave(ended);
            let batch = queues.next_batch(&mut states, |_| true).unwrap();
            assert_eq!(batch.iter().map(|unit| unit.owner.0).collect::<Vec<_>>(), expected);
            batch.into_iter().for_each(|mut unit| queues.leave(&mut unit));
        }
        assert!(queues.keys.is_empty() && states.all.is_empty());
    }
}
