//! Hands a unit to the thread that runs its partition's optimistic writes (docs/internals/redis.md#threads).
//!
//! No message between threads is lost, so the unit needs no number and no receipt, unlike a forwarded one.

use bytes::Bytes;
use haystack_wire::message::rows::Type;

use super::Executor;
use super::states::State;
use crate::execution::backend::{Backend, ConnectionId, Failure};
use crate::execution::unit::{Done, Route, Unit};

/// A message between the executors of two threads. An owner has at most one unit, so their number is bounded.
#[derive(Debug)]
pub(crate) enum Delegation {
    Run(Box<Unit>),
    Cancel(ConnectionId),
    /// The lengths of the queues that a unit has written. They precede its result.
    Lengths(ConnectionId, Vec<(Bytes, Type, u64)>),
    Return(Box<(Unit, Result<Done, Failure>)>),
}

impl Executor {
    pub(super) fn delegate(&mut self, backend: &mut Backend, mut unit: Unit, thread: usize) {
        // This gateway has waited for the subscriptions of other daemons, and the other may not have.
        unit.count_receivers(&mut backend.audience);
        let route =
            Route::Delegated { origin: backend.thread.index, wants_lengths: self.waiters.has_lines() };
        self.states.set(unit.owner, State::Delegated(thread, std::mem::replace(&mut unit.route, route)));
        self.delegations.push_back((thread, Delegation::Run(Box::new(unit))));
    }

    pub(crate) fn handle_delegation(&mut self, backend: &mut Backend, message: Delegation) {
        match message {
            Delegation::Run(unit) => self.admit(backend, *unit),
            // If the unit has ended, its result is on the way.
            Delegation::Cancel(owner) => self.cancel(backend, owner),
            Delegation::Lengths(client, lengths) => {
                let lengths = lengths.iter().map(|(key, kind, len)| (key, *kind, *len));
                self.waiters.handle_commit(
                    backend.now,
                    backend.now + backend.timeout,
                    lengths,
                    [client].into_iter(),
                );
            }
            Delegation::Return(returned) => {
                let (mut unit, result) = *returned;
                let Some(State::Delegated(_, route)) = self.states.take(unit.owner) else {
                    unreachable!("a unit returns once, to the thread that has delegated it")
                };
                unit.route = route;
                if backend.client.map().is_some_and(|map| unit.spans_partitions(map)) {
                    self.routes.renew(backend.now, &unit, unit.contention.busy_keys);
                }
                match result {
                    Ok(done) => self.finish(backend, unit, Ok(done)),
                    Err(failure) => self.fail(backend, unit, failure),
                }
                self.resume(backend);
            }
        }
    }
}
