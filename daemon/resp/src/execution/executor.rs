//! Schedules units, and reports their results (daemon/resp/src/execution/executor/states.rs).
//!
//! A unit is always in one [`State`], and [`routing`] alone chooses the next. It ends in [`Executor::finish`].

mod batcher;
mod batches;
mod blind_writes;
mod bulk;
mod delegation;
mod direct;
mod early;
mod escalation;
mod grouped_optimistic;
mod grouped_transactions;
mod markers;
mod mutations;
mod origin;
mod parking;
mod queues;
mod reads;
mod remote;
mod routes;
mod routing;
mod scripts;
mod states;
#[cfg(test)]
mod tests;
mod timeouts;
mod txns;
pub(crate) mod waiters;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use haystack_instrument::mutate;
use haystack_wire::Instant;
use haystack_wire::ids::Slot;
use haystack_wire::slot::slot_of;
use haystack_wire::time::earliest;

use super::backend::{Backend, ConnectionId, Failure, LEVEL_REFUSALS_MAX, Owner};
use super::lookups::Lookups;
use super::sequences::completes;
use super::unit::{Done, Route, Unit};
use crate::cache::Cache;
use batcher::Batcher;
use bulk::Bulk;
pub(crate) use bulk::WRITTEN_WORD_BYTES;
pub(crate) use delegation::Delegation;
use escalation::Escalations;
pub(crate) use escalation::{Disconnect, Transfer};
use grouped_transactions::GroupedTransaction;
use markers::Markers;
use parking::Parking;
use queues::Queues;
use reads::Reads;
use remote::RemoteUnits;
use routes::Routes;
use routing::Stage;
use scripts::Scripts;
use states::{State, States, WaitFor};
use timeouts::Activity;
use txns::Txns;
use waiters::Waiters;

/// The IDs of owners that are not connections start here.
const FIRST_INTERNAL_OWNER: u64 = 1 << 61;
/// How often to check the deadlines of work that waits for a key or an interpreter.
const SWEEP_PERIOD: Duration = Duration::from_millis(50);

/// What an executor has done so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) forwarded: u64,
    pub(crate) escalated: u64,
    /// The commits that failed because a key had changed.
    pub(crate) conflicts: u64,
    pub(crate) passes: u64,
    pub(crate) scripts_aborted: u64,
    pub(crate) lookups: Lookups,
}

/// The result of a unit. See [`Unit::owner`].
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) client: ConnectionId,
    pub(crate) owner: ConnectionId,
    pub(crate) result: Result<Done, Failure>,
}

#[derive(Debug, Default)]
pub(crate) struct Executor {
    states: States,
    routes: Routes,
    /// The keys that get no blind writes, each until this time.
    declined_keys: Cache<Bytes, Instant>,
    queues: Queues,
    parking: Parking,
    /// The owners that wait for [`WaitFor::Pops`], in order of arrival.
    pushes: Vec<ConnectionId>,
    reads: Reads,
    pub(crate) txns: Txns,
    scripts: Scripts,
    batcher: Batcher,
    grouped_transactions: Vec<GroupedTransaction>,
    markers: Markers,
    /// The messages to the daemon's other threads, by their indexes.
    pub(crate) delegations: VecDeque<(usize, Delegation)>,
    pub(crate) remote_units: RemoteUnits,
    pub(crate) waiters: Waiters,
    pub(crate) escalations: Escalations,
    pub(crate) bulk: Bulk,
    pub(crate) activity: Activity,
    pub(crate) counts: Counts,
    pub(crate) done: VecDeque<Ended>,
    last_id: u64,
    next_sweep: Instant,
}

/// Only its connection can give a unit new code, so an outdated unit is its own result.
fn return_if_outdated(unit: Unit, result: Result<Done, Failure>) -> Result<Done, Failure> {
    if let Err(Failure::Outdated) = result { Ok(Done::Outdated(Box::new(unit))) } else { result }
}

impl Executor {
    const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) const fn next_owner(&mut self, backend: &Backend) -> ConnectionId {
        ConnectionId(FIRST_INTERNAL_OWNER + backend.thread.first_id() + self.next_id())
    }

    /// Cuts each cache down to this size, and returns their memory.
    pub(crate) fn trim_caches(&mut self, bytes: usize) -> usize {
        self.remote_units.sources.trim(bytes)
            + self.txns.contended.trim(bytes)
            + self.txns.changing.trim(bytes)
            + self.txns.sequences.completed.trim(bytes)
            + self.declined_keys.trim(bytes)
            + self.routes.trim_caches(bytes)
            + self.waiters.trim_cache(bytes)
    }

    pub(crate) fn submit(&mut self, backend: &mut Backend, mut unit: Unit) {
        unit.submitted = backend.now;
        mutate!(backend, MergedTransactionCut => let unit = mutations::without_transactions(unit));
        self.admit(backend, unit);
    }

    /// Takes a unit from a connection, from another thread or from another daemon.
    fn admit(&mut self, backend: &mut Backend, unit: Unit) {
        if let Some(name) = unit.order.name {
            self.txns.sequences.begin(name, unit.owner, unit.sole_partition(backend));
        }
        self.route(backend, unit, Stage::New);
        self.resume(backend);
    }

    /// Keeps an owner's unit from taking effect, if that is still possible. A commit that it shares runs on.
    pub(crate) fn cancel(&mut self, backend: &mut Backend, owner: ConnectionId) {
        match self.states.all.get(&owner) {
            None | Some(State::Reading) => {}
            Some(State::Escalated { .. }) => self.escalations.outbox.push_back(Transfer::Cancel(owner)),
            Some(State::Forwarded(..)) => self.recall(backend, owner),
            Some(&State::Delegated(thread, _)) => {
                self.states.cancelled.insert(owner);
                self.delegations.push_back((thread, Delegation::Cancel(owner)));
            }
            Some(State::Direct(..)) => {
                self.states.cancelled.insert(owner);
                backend.give_up(Owner::Direct(owner));
                self.cancel_grouped(backend, owner);
            }
            Some(&State::InTxn(id)) => {
                self.states.cancelled.insert(owner);
                self.cancel_txn(backend, id);
            }
            Some(State::Waiting(..)) => {
                let unit =
                    self.parking.remove(&mut self.states, owner).or_else(|| self.states.take_waiting(owner));
                unit.into_iter().for_each(|unit| self.finish(backend, unit, Err(Failure::cancelled())));
            }
        }
        self.resume(backend);
    }

    /// Runs a unit again that has had no effect. It keeps its place in the queues unless it belongs elsewhere.
    fn retry(&mut self, backend: &mut Backend, mut unit: Unit) {
        if self.states.cancelled.contains(&unit.owner) || unit.remote().is_some_and(|it| it.decline.is_some())
        {
            self.finish(backend, unit, Err(Failure::cancelled()))
        } else if unit.contention.is_queued
            && unit.order.after.is_none()
            && !self.belongs_elsewhere(backend, &unit)
        {
            self.queues.put_back(&mut self.states, unit)
        } else {
            self.queues.leave(&mut unit);
            self.route(backend, unit, Stage::Again)
        }
    }

    /// Ends a unit with a failure, unless it can still succeed: in the bulk lane, after the bulk work that delays it, or
    /// once its leader knows the feature level.
    fn fail(&mut self, backend: &mut Backend, mut unit: Unit, failure: Failure) {
        // The connection of a unit that has started early runs its commands again by itself.
        let may_go_on = unit.remote().is_none()
            && unit.owner == unit.client
            && !self.states.cancelled.contains(&unit.owner);
        match &failure {
            Failure::Refused(error)
                if may_go_on
                    && unit.is_own()
                    && backend.limits.policy().escalates
                    && !unit.is_pipeline()
                    && error.escalates() =>
            {
                unit.make_bulk().exceeded = Some(error.limit)
            }
            // The leader is about to learn the level, which takes about as long as one attempt.
            Failure::LevelTooLow
                if may_go_on && unit.level_refusals < LEVEL_REFUSALS_MAX && backend.now < unit.deadline =>
            {
                unit.level_refusals += 1
            }
            Failure::Unavailable(_) if may_go_on && self.activity.excuses(backend, &unit) => {
                self.activity.extend(backend, &mut unit)
            }
            _ => return self.finish(backend, unit, Err(failure)),
        }
        self.queues.leave(&mut unit);
        self.route(backend, unit, Stage::Again);
    }

    fn finish(&mut self, backend: &Backend, mut unit: Unit, result: Result<Done, Failure>) {
        self.states.cancelled.remove(&unit.owner);
        self.queues.leave(&mut unit);
        if let Some(name) = unit.order.name {
            self.txns.sequences.end(name, result.as_ref().is_ok_and(|done| completes(backend, &unit, done)));
        }
        match &unit.route {
            Route::Remote(remote) => self.remote_units.report(remote, result.err()),
            &Route::Delegated { origin, .. } => {
                self.delegations.push_back((origin, Delegation::Return(Box::new((unit, result)))))
            }
            Route::Bulk(_) => self
                .escalations
                .outbox
                .push_back(Transfer::Done(unit.owner, return_if_outdated(unit, result))),
            Route::Open { .. } | Route::Here => self.done.push_back(Ended {
                client: unit.client,
                owner: unit.owner,
                result: return_if_outdated(unit, result),
            }),
        }
    }

    /// The first slot of the partition that will probably decide a unit's commit.
    pub(crate) fn deciding_slot(&self, backend: &Backend, unit: &Unit) -> Slot {
        let Some(map) = backend.client.map().filter(|map| map.partitions.len() > 1) else { return Slot(0) };
        let slot = slot_of(self.routes.expected_primary(backend, unit));
        map.partition_of(slot).map_or(slot, |partition| partition.slots().first)
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.done.is_empty()
            || !self.escalations.outbox.is_empty()
            || !self.delegations.is_empty()
            || !self.txns.sequences.woken.is_empty()
    }

    /// Starts what has waited for the end of the loop iteration, in order to share requests.
    pub(crate) fn flush(&mut self, backend: &mut Backend) {
        self.markers.prune(&self.txns);
        self.start_due_batches(backend);
        self.resume(backend);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        earliest([
            (!self.states.all.is_empty()).then_some(self.next_sweep),
            self.bulk.retry_at,
            self.parking.poll_timeout(),
            self.scripts.poll_timeout(),
            self.batcher.poll_timeout(),
            self.markers.poll_timeout(),
        ])
    }

    /// Fails overdue work that has no request in flight. Requests have their own timeouts.
    pub(crate) fn handle_timeout(&mut self, backend: &mut Backend) {
        let now = backend.now;
        if self.poll_timeout().is_none_or(|at| now < at) {
            return;
        }
        while let Some(unit) = self.parking.take_overdue(&mut self.states, now) {
            self.unpark(unit);
        }
        self.retry_reservations(backend);
        self.markers.send_due(backend, &self.txns);
        if self.next_sweep <= now {
            self.next_sweep = now + SWEEP_PERIOD;
            self.inquire(backend);
            self.cancel_disconnected(backend);
            self.sweep_txns(backend);
            for owner in self.states.owners(
                |state| matches!(state, State::Waiting(unit, WaitFor::Keys | WaitFor::Predecessor) if unit.deadline <= now),
            ) {
                if let Some(unit) = self.states.take_waiting(owner) {
                    self.fail(backend, unit, Failure::timeout("it waited too long for a busy key"));
                }
            }
        }
        self.resume(backend);
    }
}
