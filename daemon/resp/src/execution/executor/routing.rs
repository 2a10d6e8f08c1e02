//! Decides where and how a unit runs, and takes it there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use haystack_instrument::mutated;
use haystack_wire::message::blind_write::BlindWrite;

use super::Executor;
use super::states::{BatchKind, Probed, Queue, State, WaitFor};
use crate::execution::backend::{Backend, ConnectionId, Deadline, Failure, Outcome, Reader};
use crate::execution::snapshot::{Mode, Round, Wants};
use crate::execution::unit::{Kind, Method, Name, Route, Unit};

/// How much longer than usual a unit waits for its anchor to answer, before it runs here instead.
const ANCHOR_TIMEOUT: Duration = Duration::from_millis(200);

/// Why a unit is being routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    New,
    Again,
    /// Its partitions have just answered.
    Probed,
}

#[derive(Debug)]
pub(super) enum Next {
    /// The unit cannot keep its place behind its connection's previous one.
    Skip,
    Follow(Name),
    Delegate(usize),
    Reserve,
    Escalate,
    Read,
    Defer,
    Probe(Probed, Vec<Bytes>),
    Forward,
    Queue,
    Start,
    Add(BlindWrite),
    Batch(Queue),
}

impl Executor {
    /// Moves a unit that has had no effect, and is in no queue, to its next state.
    #[inline]
    pub(super) fn route(&mut self, backend: &mut Backend, mut unit: Unit, stage: Stage) {
        match self.decide(backend, &mut unit, stage) {
            Next::Skip => self.finish(backend, unit, Err(Failure::Skipped)),
            Next::Follow(earlier) => {
                self.txns.sequences.wait_for(earlier, unit.owner);
                self.states.wait(unit, WaitFor::Predecessor)
            }
            Next::Delegate(thread) => self.delegate(backend, unit, thread),
            Next::Reserve => self.admit_bulk(backend, unit),
            Next::Escalate => self.escalate(backend, unit),
            Next::Read => {
                let id = self.next_id();
                self.start_reads(backend, id, vec![unit], false)
            }
            Next::Defer => {
                self.pushes.push(unit.owner);
                self.states.wait(unit, WaitFor::Pops)
            }
            Next::Probe(probed, keys) => self.probe(backend, unit, probed, keys),
            Next::Forward => self.forward(backend, unit, false),
            Next::Queue => self.enqueue(backend, unit),
            Next::Add(write) => self.start_blind_write(backend, unit, write),
            Next::Batch(queue) => self.add_to_batch(backend, unit, queue),
            Next::Start => self.start(backend, unit),
        }
    }

    #[inline]
    fn decide(&mut self, backend: &Backend, unit: &mut Unit, stage: Stage) -> Next {
        let now = backend.now;
        if matches!(unit.route, Route::Bulk(_)) {
            return if backend.limits.policy().reserves_memory { Next::Reserve } else { Next::Escalate };
        }
        if let Some(next) = unit.order.after.and_then(|earlier| self.follow(backend, unit, earlier)) {
            return next;
        }
        let spans = backend.client.map().is_some_and(|map| unit.spans_partitions(map));
        if unit.writes() {
            unit.review_method(backend);
            if stage == Stage::New && self.waiters.has_lines() && self.wakes_ahead(unit) {
                return Next::Defer;
            }
        } else if unit.is_pipeline()
            && unit.footprint.is_none()
            && unit.steps.iter().all(|step| step.as_read().is_some())
            && (!spans || self.batches_reads(backend))
        {
            return if spans {
                Next::Batch(Queue { kind: BatchKind::Read, primary: None })
            } else {
                Next::Read
            };
        } else if unit.method != Method::QueuedTxn && !(spans && self.is_contended_read(backend, unit)) {
            return Next::Start;
        }
        // A write that is never sent has a known outcome, so its client can repeat it on another daemon. And one that
        // involves an unavailable partition must hold no key of the others, in the queues or as a lock.
        let silent = |unit: &Unit| {
            let mut silent = BTreeMap::new();
            if spans && stage != Stage::Probed && !mutated!(backend, PartitionsNotProbed) {
                unit.for_each_place(|key| silent.extend(backend.silent_partition(key).zip(Some(key))));
            }
            silent.into_values().cloned().collect::<Vec<_>>()
        };
        if let Some(key) = unit.unreachable_key(backend).filter(|_| stage != Stage::Probed) {
            return Next::Probe(Probed::Keys, [silent(unit), vec![key.clone()]].concat());
        }
        if !spans && unit.is_direct() && unit.shared_mailbox().is_none() {
            // The partition's leader orders this write fairly with the latches of optimistic transactions, so it need
            // not queue here.
            return Next::Start;
        }
        if let Some(write) = self.blind_write_for(backend, unit) {
            return Next::Add(write);
        }
        if spans && let Some(queue) = self.transaction_queue(backend, unit) {
            let silent = silent(unit);
            return if silent.is_empty() { Next::Batch(queue) } else { Next::Probe(Probed::Keys, silent) };
        }
        let is_busy = |key: &Bytes| {
            self.queues.is_busy(key) || self.txns.pipeline.writes(key) || self.txns.contended.has(now, key)
        };
        self.routes.choose(backend, unit, is_busy);
        if let Some((key, group)) = unit.anchor().and_then(|key| Some((key, backend.partition(key)?)))
            && !backend.executes(group)
        {
            if let Some(thread) = backend.thread.delegate_for(group).filter(|_| backend.leads(group)) {
                return Next::Delegate(thread);
            }
            let is_own = !spans && unit.primary_key().is_none_or(|key| backend.partition(key) == Some(group));
            // A lost anchor would leave the outcome on the other partitions unknown.
            let is_safe = is_own || !backend.health.is_silent(now, group);
            return if is_safe { Next::Forward } else { Next::Probe(Probed::Anchor, vec![key.clone()]) };
        }
        let silent = silent(unit);
        if silent.is_empty() { Next::Queue } else { Next::Probe(Probed::Keys, silent) }
    }

    fn wakes_ahead(&mut self, unit: &Unit) -> bool {
        let mut wakes = false;
        unit.for_each_push(|key, count| wakes |= self.waiters.expect(key, count));
        wakes
    }

    /// Whether a read has contended keys in several partitions, so that writers would keep invalidating it.
    fn is_contended_read(&self, backend: &Backend, unit: &Unit) -> bool {
        let mut partitions = BTreeSet::new();
        unit.for_each_key(|key, _| {
            if self.txns.contended.has(backend.now, key) {
                partitions.insert(backend.partition(key));
            }
        });
        partitions.len() > 1 && !matches!(unit.kind, Kind::Watch | Kind::Pipeline(_))
    }

    /// Starts the pushes for which clients were woken. Those clients' attempts have been submitted.
    pub(crate) fn admit_pushes(&mut self, backend: &mut Backend) {
        for owner in std::mem::take(&mut self.pushes) {
            if let Some(unit) = self.states.take_if(owner, |wait| matches!(wait, WaitFor::Pops)) {
                self.route(backend, unit, Stage::Again);
            }
        }
        self.resume(backend);
    }

    fn probe(&mut self, backend: &mut Backend, unit: Unit, probed: Probed, keys: Vec<Bytes>) {
        let timeout = ANCHOR_TIMEOUT + backend.client.answer_time().smoothed() * 4;
        let deadline = match probed {
            Probed::Anchor => unit.deadline.min(backend.now + timeout).into(),
            Probed::Keys => Deadline::new(backend.now, unit.deadline, unit.is_pipeline()),
        };
        let reader = Reader::Probe(unit.owner, self.next_id());
        let round = Round::start(backend, reader, Mode::Confirmed, Wants::versions_of(&keys), deadline);
        self.states.wait(unit, WaitFor::Probe(probed, Box::new(round)));
    }

    pub(crate) fn handle_probe(
        &mut self,
        backend: &mut Backend,
        (owner, id, part): (ConnectionId, u64, usize),
        outcome: Outcome,
    ) {
        let Some(State::Waiting(_, WaitFor::Probe(probed, round))) = self.states.all.get_mut(&owner) else {
            return;
        };
        if round.reader != Reader::Probe(owner, id) {
            return;
        }
        let probed = *probed;
        let result = round.handle_answer(backend, part, outcome);
        if result.is_ok() && !round.is_complete() {
            return;
        }
        let Some(unit) = self.states.take_waiting(owner) else { return };
        match (probed, result) {
            (Probed::Keys, Ok(())) => self.route(backend, unit, Stage::Probed),
            (Probed::Keys, Err(failure)) => self.fail(backend, unit, failure),
            (Probed::Anchor, Ok(())) => self.route(backend, unit, Stage::Again),
            (Probed::Anchor, Err(_)) => {
                self.route(backend, Unit { route: Route::Here, ..unit }, Stage::Again)
            }
        }
        self.resume(backend);
    }

    pub(super) fn enqueue(&mut self, backend: &mut Backend, mut unit: Unit) {
        if unit.deadline <= backend.now {
            // The first command of a pipeline that has timed out must not wait for another sweep.
            self.fail(backend, unit, Failure::timeout("its keys were busy or unavailable for too long"));
        } else if unit.lingers_until().is_some() && unit.attempt().is_some_and(|attempt| attempt.has_waited) {
            // The client has found its keys empty, and the parking's query notices if that has changed.
            self.parking.park(backend, &mut self.states, unit);
        } else if self.queues.enter(&mut unit) {
            match self.optimistic_queue(backend, &unit) {
                Some(queue) => self.add_to_batch(backend, unit, queue),
                None => self.start(backend, unit),
            }
        } else {
            self.states.wait(unit, WaitFor::Keys);
        }
    }

    /// Runs the parked pops whose query has ended.
    pub(crate) fn handle_parking(&mut self, backend: &mut Backend, query: u64) {
        for unit in self.parking.handle_answer(&mut self.states, query) {
            self.unpark(unit);
        }
        self.resume(backend);
    }

    /// Queues a parked pop without starting it, so that all those of one key share an optimistic transaction.
    pub(super) fn unpark(&mut self, mut unit: Unit) {
        unit.kind = Kind::Atomic(Vec::new());
        self.queues.enter(&mut unit);
        self.queues.put_back(&mut self.states, unit);
    }

    /// Starts the waiting units whose keys have become free.
    pub(super) fn resume(&mut self, backend: &mut Backend) {
        loop {
            self.spread_news(backend);
            if let Some(owner) = self.txns.sequences.woken.pop_front() {
                self.release_follower(backend, owner);
                continue;
            }
            match self.next_batch(backend).map(<[Unit; 1]>::try_from) {
                Some(Ok([unit])) => self.start(backend, unit),
                Some(Err(units)) => self.start_txn(backend, units),
                None => return,
            }
        }
    }

    #[inline]
    fn start(&mut self, backend: &mut Backend, unit: Unit) {
        if unit.is_direct() { self.start_direct(backend, unit) } else { self.start_txn(backend, vec![unit]) }
    }
}
