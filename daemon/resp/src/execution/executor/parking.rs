//! Holds blocked pops briefly, so that the next push serves them in its own commit.
//!
//! An attempt to pop stays *parked* for 25 ms in the gateway that executes it, which may be in another daemon than its
//! client. An optimistic transaction puts parked attempts directly behind a push to their key. A gateway parks its
//! sleeping clients just before a push, and while a key is busy. It does not park them for their whole wait, because
//! the executor would then keep popping for a daemon that has died.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::Request;
use haystack_instrument::mutated;
use haystack_wire::Instant;
use haystack_wire::message::data::AwaitedKey;
use haystack_wire::message::query::Query;

use super::states::{State, States, WaitFor};
use crate::IdMap;
use crate::execution::backend::{Backend, ConnectionId, Owner};
use crate::execution::unit::Unit;

/// How long a leader holds the query that reports the pushes of other gateways.
const WAIT_MS: u32 = 500;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// When a unit was submitted, its order among those of one instant, and its owner.
type Place = (Instant, u64, ConnectionId);

#[derive(Debug, Default)]
pub(super) struct Parking {
    /// A key has a line exactly while it has a query.
    lines: BTreeMap<Bytes, BTreeSet<Place>>,
    queries: IdMap<u64, Bytes>,
    timers: BTreeSet<(Instant, ConnectionId)>,
    last_id: u64,
}

fn awaited(unit: &Unit) -> &[Bytes] {
    unit.attempt().map_or(&[], |attempt| attempt.command.keys())
}

impl Parking {
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Holds an attempt until [`Unit::lingers_until`].
    pub(super) fn park(&mut self, backend: &mut Backend, states: &mut States, unit: Unit) {
        self.last_id += 1;
        let place = (unit.submitted, self.last_id, unit.owner);
        for key in awaited(&unit) {
            if !self.lines.contains_key(key) {
                let key = Bytes::copy_from_slice(key);
                let query =
                    Query::Wait { keys: vec![AwaitedKey { key: key.clone(), seen: None }], wait_ms: WAIT_MS };
                self.last_id += 1;
                backend.submit(
                    Owner::Parking(self.last_id),
                    Request::Query(query),
                    backend.now + QUERY_TIMEOUT,
                );
                self.queries.insert(self.last_id, key.clone());
                self.lines.insert(key, BTreeSet::new());
            }
            self.lines.entry(key.clone()).or_default().insert(place);
        }
        if !mutated!(backend, ParkedPopKept) {
            self.timers.extend(unit.lingers_until().zip(Some(unit.owner)));
        }
        states.wait(unit, WaitFor::Push(place.1));
    }

    /// Takes an owner's unit if it is parked.
    pub(super) fn remove(&mut self, states: &mut States, owner: ConnectionId) -> Option<Unit> {
        let Some(State::Waiting(unit, WaitFor::Push(order))) = states.all.get(&owner) else { return None };
        for key in awaited(unit) {
            self.lines.get_mut(key).map(|line| line.remove(&(unit.submitted, *order, owner)));
        }
        unit.lingers_until().map(|at| self.timers.remove(&(at, owner)));
        states.take_waiting(owner)
    }

    /// Takes the first attempt that waits for this key, if it `fits` the push's transaction.
    pub(super) fn take(
        &mut self,
        states: &mut States,
        key: &Bytes,
        fits: impl FnOnce(&Unit) -> bool,
    ) -> Option<Unit> {
        let (.., owner) = *self.lines.get(key)?.first()?;
        if fits(states.all.get(&owner)?.unit()?) { self.remove(states, owner) } else { None }
    }

    /// Takes the attempts whose query has ended. Their key may have elements that no transaction here has pushed.
    pub(super) fn handle_answer(&mut self, states: &mut States, query: u64) -> Vec<Unit> {
        let line = self.queries.swap_remove(&query).and_then(|key| self.lines.remove(&key));
        line.into_iter().flatten().filter_map(|(.., owner)| self.remove(states, owner)).collect()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(super) fn take_overdue(&mut self, states: &mut States, now: Instant) -> Option<Unit> {
        let (_, owner) = *self.timers.first().filter(|(at, _)| *at <= now)?;
        self.remove(states, owner)
    }
}
