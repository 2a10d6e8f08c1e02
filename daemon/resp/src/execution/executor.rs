//! Schedules units, and reports their results (docs/internals/redis.md#executing-commands).
//!
//! A unit becomes one native transaction if it can, and otherwise runs in a [`Job`]. Writes that can conflict queue by key
//! and then share a job, so that a key has at most one such writer per gateway.

mod batches;
mod bulk;
mod bulk_scripts;
mod escalation;
mod origin;
mod patience;
mod remote;
mod suspensions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::Answer;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::message::data::{Action, Verdict, Wanted};
use haystack_wire::message::turn::CommitOptions;
use haystack_wire::slot::slot_of;
use haystack_wire::time::earliest;

use super::backend::{Backend, ConnectionId, Deadline, Failure, Owner, Reader, Rider};
use super::evaluation::Evaluation;
use super::gathering::Gathering;
use super::job::{Context, Job, Progress, check_key_count, is_contended, removed_keys, too_slow};
use super::lookups::Lookups;
use super::parking::Parking;
use super::queues::Queues;
use super::reads::{Ended, Reads};
use super::report::Decline;
use super::routes::Routes;
use super::snapshot::{Mode, Round};
use super::unit::{BATCH_UNITS_MAX, Done, Unit};
use super::waiters::Waiters;
use crate::cache::Cache;
use crate::commands::script::{Batch, BatchId, Hash, Outcomes};
use crate::id_map::IdMap;
use crate::protocol::limit::{Limit, LimitError};
use bulk::Lane;
pub(crate) use bulk::WRITTEN_WORD_BYTES;
use escalation::Escalations;
pub(crate) use escalation::{Desertion, Transfer};
use patience::Activity;
use suspensions::Suspensions;

/// After a shared job has failed, its units run in batches that are this many times smaller.
const BATCH_DIVISOR: usize = 4;
/// The IDs of owners that are not connections start here.
const FIRST_INTERNAL_OWNER: u64 = 1 << 61;
/// Larger replies to writes are acknowledged at once, so that commands such as `GETDEL` free memory without delay.
const IDLE_REPLY_BYTES_MAX: usize = 8 << 10;
/// How much longer than usual a unit waits for its anchor to answer, before it runs here instead.
const ANCHOR_PATIENCE: Duration = Duration::from_millis(200);
/// How often to check the deadlines of work that waits for a key or an interpreter.
const SWEEP_PERIOD: Duration = Duration::from_millis(50);
/// If the jobs hold too much memory, those with more than this move to the bulk lane, where they wait for memory.
const LIGHT_JOB_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
enum Probed {
    Anchor,
    /// A partition that is probably unreachable.
    Doubtful,
    Partitions,
}

#[derive(Debug, Default)]
pub(crate) struct Executor {
    /// Units that wait for their partitions to answer a read before they queue. Their IDs are job IDs.
    probing: BTreeMap<u64, (Unit, Probed, Round)>,
    queues: Queues,
    direct: IdMap<ConnectionId, Unit>,
    routes: Routes,
    /// The units that other daemons run.
    sent: IdMap<ConnectionId, Unit>,
    /// The number of units sent so far.
    pub(crate) forwarded: u64,
    /// The number of units that run here for other gateways, the scripts that those have sent, and the reports for them.
    remote_units: usize,
    sources: Cache<Hash, Bytes>,
    reports: VecDeque<(u64, Option<Bytes>)>,
    parking: Parking,
    gathering: Gathering,
    /// The pushes that wait for this gateway's blocked clients to be parked.
    pushes: Vec<Unit>,
    /// For each decided job that still has locks, the keys that it holds in the queues.
    unlocking: IdMap<u64, Vec<Bytes>>,
    reads: Reads,
    pub(crate) waiters: Waiters,
    jobs: BTreeMap<u64, Box<Job>>,
    /// The owners whose running units must not be tried again.
    cancelled: BTreeSet<ConnectionId>,
    last_id: u64,
    contended: Cache<Bytes, Instant>,
    /// Jobs whose scripts no interpreter has taken.
    calls: VecDeque<u64>,
    /// For each batch that an interpreter has taken, its jobs and their numbers of scripts.
    interpreting: BTreeMap<u64, Vec<(u64, usize)>>,
    suspensions: Suspensions,
    done: VecDeque<(ConnectionId, Result<Done, Failure>)>,
    /// The memory of all jobs' reads, writes and replies, and of pipelined reads.
    pub(crate) bytes: usize,
    /// The same figure for the daemon's other gateways.
    pub(crate) bytes_elsewhere: usize,
    /// The limit on both together.
    pub(crate) bytes_max: Option<usize>,
    pub(crate) escalations: Escalations,
    pub(crate) lane: Lane,
    pub(crate) activity: Activity,
    next_sweep: Instant,
    /// The number of commits that failed because a key had changed.
    pub(crate) conflicts: u64,
    pub(crate) scripts_aborted: u64,
    lookups: Lookups,
}

/// The failure of work that must stop to free memory. A refusal makes it continue in the bulk lane.
fn shed(backend: &Backend) -> Failure {
    if backend.limits.escalates { Failure::too_large(&backend.limits) } else { Failure::busy() }
}

impl Executor {
    const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    const fn next_owner(&mut self) -> ConnectionId {
        ConnectionId(FIRST_INTERNAL_OWNER + self.next_id())
    }

    pub(crate) const fn lookups(&self) -> Lookups {
        self.lookups.plus(self.reads.lookups)
    }

    /// Cuts each cache down to this size, and returns their memory.
    pub(crate) fn trim_caches(&mut self, bytes: usize) -> usize {
        self.sources.trim(bytes)
            + self.contended.trim(bytes)
            + self.routes.trim_caches(bytes)
            + self.waiters.trim_cache(bytes)
    }

    pub(crate) fn submit(&mut self, now: Instant, backend: &mut Backend, mut unit: Unit) {
        unit.submitted = now;
        if unit.cargo.is_some() {
            return self.escalate(backend, unit, None);
        }
        // Below feature level 4, only a job's write can tell a collection from an empty string.
        unit.must_read |= !backend.has_collections && unit.writes() && unit.gets_value();
        let is_reads = unit.is_pipeline && unit.steps.iter().all(|step| step.as_read().is_some());
        if is_reads && !backend.client.map().is_some_and(|map| unit.spans_partitions(map)) {
            self.reads.start_alone(now, backend, unit);
        } else if is_reads && self.shares_reads(now) {
            self.reads.share(now, backend, unit);
        } else if self.waiters.has_lines() && self.wakes_ahead(&unit) {
            self.pushes.push(unit);
        } else {
            self.admit(now, backend, unit);
            self.resume(now, backend);
        }
    }

    fn wakes_ahead(&mut self, unit: &Unit) -> bool {
        let mut wakes = false;
        unit.for_each_push(|key, count| wakes |= self.waiters.expect(key, count));
        wakes
    }

    /// Starts the pushes for which clients were woken. Those clients' attempts have been submitted.
    pub(crate) fn admit_pushes(&mut self, now: Instant, backend: &mut Backend) {
        std::mem::take(&mut self.pushes).into_iter().for_each(|unit| self.admit(now, backend, unit));
        self.resume(now, backend);
    }

    /// Runs the parked pops whose query has ended.
    pub(crate) fn handle_parking(&mut self, now: Instant, backend: &mut Backend, query: u64) {
        for unit in self.parking.handle_answer(query) {
            self.unpark(unit);
        }
        self.resume(now, backend);
    }

    /// Queues a parked pop without starting it, so that all those of one key share a job.
    fn unpark(&mut self, unit: Unit) {
        if let Some(unit) = self.queues.enter(Unit { lingers_until: None, ..unit }) {
            self.queues.put_back(unit);
        }
    }

    /// Whether the pipelined reads of different connections currently share their requests.
    pub(crate) fn shares_reads(&self, now: Instant) -> bool {
        self.reads.is_sharing(now)
    }

    /// Starts the next shared batch of pipelined reads, if one is due.
    pub(crate) fn flush(&mut self, now: Instant, backend: &mut Backend) {
        if self.reads.has_batch() {
            self.reads.start_shared(now, backend);
        }
    }

    pub(crate) fn handle_reads(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        request: (u64, usize),
        outcome: Result<Answer, Failure>,
    ) {
        let before = self.reads.bytes;
        let outcome = if self.must_shed(backend, before) { Err(shed(backend)) } else { outcome };
        self.reads.handle_answer(now, backend, request, outcome);
        self.bytes = self.bytes - before + self.reads.bytes;
        while let Some((unit, ended)) = self.reads.poll_ended() {
            match ended {
                Ended::Finished(Ok(done)) => self.finish(&unit, Ok(done)),
                Ended::Finished(Err(failure)) => self.fail(now, backend, unit, failure),
                Ended::Separated => self.start(now, backend, unit),
            }
        }
    }

    /// Whether a read needs a snapshot of several partitions that writers would keep invalidating.
    fn is_contended_read(&self, now: Instant, backend: &Backend, unit: &Unit) -> bool {
        let mut is_found = false;
        if !unit.is_watch
            && !unit.is_pipeline
            && backend.client.map().is_some_and(|map| unit.spans_partitions(map))
        {
            unit.for_each_key(|key, _| is_found |= is_contended(&self.contended, now, key));
        }
        is_found
    }

    fn admit(&mut self, now: Instant, backend: &mut Backend, mut unit: Unit) {
        if backend.limits.is_bulk {
            return self.admit_bulk(now, backend, unit);
        }
        // Keyspace notifications depend on what the keys held, and must be known before the commit.
        unit.must_read |= backend.audience.classes().covers_commands() && unit.writes();
        if !unit.writes() && !unit.must_queue && !self.is_contended_read(now, backend, &unit) {
            return self.start(now, backend, unit);
        }
        // A write that is never sent has a known outcome, so its client can repeat it on another daemon.
        if (backend.health.is_out_of_touch || backend.health.has_lost())
            && backend.has_collections
            && let Some(key) =
                if backend.health.is_out_of_touch { unit.home_key() } else { unit.lost_key(backend) }
        {
            let keys = vec![Wanted { key: key.clone(), needs_value: false }];
            let deadline = Deadline::new(now, unit.deadline, unit.is_pipeline);
            return self.probe(now, backend, (unit, Probed::Doubtful), keys, deadline);
        }
        let spans_partitions = backend.client.map().is_some_and(|map| unit.spans_partitions(map));
        if !spans_partitions && unit.is_direct() && backend.has_collections && unit.shared_mailbox().is_none()
        {
            // The partition's leader orders this write fairly with the turns of jobs, so it need not queue here.
            return self.start(now, backend, unit);
        }
        let is_busy = |key: &Bytes| self.queues.is_busy(key) || is_contended(&self.contended, now, key);
        unit.stays = unit.stays || self.routes.must_stay(now, backend, &unit);
        unit.anchor = self.routes.anchor(now, backend, &unit, is_busy).map(Box::new);
        if let Some((key, group)) =
            unit.anchor.as_deref().and_then(|key| Some((key, backend.partition(key)?)))
            && !backend.leads(group)
        {
            let is_own = || {
                !spans_partitions && unit.home_key().is_none_or(|key| backend.partition(key) == Some(group))
            };
            if !backend.health.is_silent(now, group) || is_own() {
                return self.forward(now, backend, unit, false);
            }
            // A lost anchor would leave the outcome on the other partitions unknown.
            let keys = vec![Wanted { key: key.clone(), needs_value: false }];
            let until =
                unit.deadline.min(now + ANCHOR_PATIENCE + backend.client.answer_time().smoothed() * 4);
            return self.probe(now, backend, (unit, Probed::Anchor), keys, until.into());
        }
        let mut silent = BTreeMap::new();
        if spans_partitions {
            unit.for_each_place(|key| silent.extend(backend.silent_partition(now, key).zip(Some(key))));
        }
        if silent.is_empty() || backend.mutation.is("PartitionsNotProbed") {
            return self.enqueue(now, backend, unit);
        }
        // A write that involves an unavailable partition must hold no key of the others, in the queues or as a lock.
        let keys: Vec<_> =
            silent.into_values().map(|key| Wanted { key: key.clone(), needs_value: false }).collect();
        let deadline = Deadline::new(now, unit.deadline, unit.is_pipeline);
        self.probe(now, backend, (unit, Probed::Partitions), keys, deadline);
    }

    fn probe(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        (unit, probed): (Unit, Probed),
        keys: Vec<Wanted>,
        deadline: Deadline,
    ) {
        let id = self.next_id();
        self.probing.insert(
            id,
            (unit, probed, Round::start(now, backend, Reader::Job(id), Mode::Confirmed, keys, deadline)),
        );
    }

    fn enqueue(&mut self, now: Instant, backend: &mut Backend, unit: Unit) {
        if unit.deadline <= now {
            // The first command of a pipeline that has timed out must not wait for another sweep.
            self.fail(now, backend, unit, Failure::timeout("its keys were busy or unavailable for too long"));
        } else if unit.lingers_until.is_some() && unit.attempt().is_some_and(|attempt| attempt.has_waited) {
            // The client has found its keys empty, and the parking's query notices if that has changed.
            self.parking.park(now, backend, unit);
        } else if let Some(unit) = self.queues.enter(unit) {
            self.start(now, backend, unit);
        }
    }

    /// Starts the waiting units whose keys have become free.
    fn resume(&mut self, now: Instant, backend: &mut Backend) {
        self.gathering.release(now, &mut self.queues);
        while let Some(units) = self.next_batch(now, backend) {
            match <[Unit; 1]>::try_from(units) {
                Ok([unit]) => self.start(now, backend, unit),
                Err(units) => self.start_job(now, backend, units),
            }
        }
    }

    fn start(&mut self, now: Instant, backend: &mut Backend, mut unit: Unit) {
        if !unit.is_direct() {
            return self.start_job(now, backend, vec![unit]);
        }
        let mut transaction = match unit.transaction(backend) {
            Ok(transaction) => transaction,
            Err(error) => return self.fail(now, backend, unit, error.into()),
        };
        if transaction.then.len() > backend.limits.keys {
            let keys: BTreeSet<_> = transaction.keys().map(|(key, _)| key).collect();
            if let Err(failure) = check_key_count(keys.len(), backend.limits.keys) {
                return self.fail(now, backend, unit, failure);
            }
        }
        if unit.writes() {
            // A string command must fail on a collection before anything is written. A job then finds out the type.
            let ops = transaction.then.iter_mut().chain(&mut transaction.otherwise);
            ops.filter(|op| matches!(op.action, Action::Get)).for_each(|op| op.action = Action::GetNonEmpty);
        }
        let is_merged = unit.is_pipeline && unit.ops().filter(|op| op.writes()).count() > 1;
        let unclaimed =
            if backend.may_have_claims() { removed_keys(&transaction) } else { Default::default() };
        let options = CommitOptions { is_merged, unclaimed, ..CommitOptions::default() };
        let deadline = Deadline::new(now, unit.deadline, unit.is_pipeline);
        backend.commit(now, Owner::Direct(unit.owner), transaction, (options, false), Rider::None, deadline);
        self.direct.insert(unit.owner, unit);
    }

    fn start_job(&mut self, now: Instant, backend: &mut Backend, units: Vec<Unit>) {
        let id = self.next_id();
        let units = self.with_parked(now, backend, units);
        self.jobs.insert(id, Box::new(Job::new(id, now, units, backend.limits)));
        self.advance(now, backend, id, Job::start);
    }

    /// Keeps an owner's unit from taking effect, if that is still possible. A commit that it shares runs on.
    pub(crate) fn cancel(&mut self, now: Instant, backend: &mut Backend, owner: ConnectionId) {
        self.recall(now, backend, owner);
        let push = self.pushes.extract_if(.., |unit| unit.owner == owner).next();
        let probing = self.probing.extract_if(.., |_, (unit, ..)| unit.owner == owner).next();
        let waiting = probing.map(|(_, (unit, ..))| unit).or(push).or_else(|| self.lane.take_waiting(owner));
        if let Some(unit) = waiting.or_else(|| self.queues.take(owner)) {
            self.finish(&unit, Err(Failure::cancelled()));
        } else if self.escalations.is_away(owner) {
            self.escalations.cancel(owner);
        } else if self.direct.contains_key(&owner) {
            self.cancelled.insert(owner);
            backend.give_up(now, Owner::Direct(owner));
        } else if let Some((&id, job)) = self.jobs.iter().find(|(_, job)| job.owners().any(|it| it == owner))
        {
            self.cancelled.insert(owner);
            if job.may_abandon() {
                self.end_job(now, backend, id, Some(Failure::cancelled()));
            } else if job.owners().count() == 1 {
                backend.give_up(now, Owner::Part(Reader::Job(id), 0));
            }
        }
        self.resume(now, backend);
    }

    /// Runs a unit again that has had no effect.
    fn retry(&mut self, now: Instant, backend: &mut Backend, mut unit: Unit) {
        if self.cancelled.contains(&unit.owner) || unit.remote.as_ref().is_some_and(|it| it.decline.is_some())
        {
            self.finish(&unit, Err(Failure::cancelled()))
        } else if !unit.found_hot_keys.is_empty() {
            self.queues.leave(&unit);
            unit.hot_keys = std::mem::take(&mut unit.found_hot_keys);
            unit.is_queued = false;
            self.enqueue(now, backend, unit)
        } else if unit.is_queued && self.belongs_elsewhere(now, backend, &unit) {
            self.queues.leave(&unit);
            self.admit(now, backend, Unit { is_queued: false, ..unit })
        } else if unit.is_queued {
            self.queues.put_back(unit)
        } else {
            self.admit(now, backend, unit)
        }
    }

    /// Ends a unit with a failure, unless it can still succeed in the bulk lane or after the bulk work that delays it.
    fn fail(&mut self, now: Instant, backend: &mut Backend, mut unit: Unit, failure: Failure) {
        let is_own = unit.remote.is_none() && !self.cancelled.contains(&unit.owner);
        match &failure {
            Failure::Refused(error)
                if is_own && backend.limits.escalates && !unit.is_pipeline && error.escalates() =>
            {
                self.queues.leave(&unit);
                self.escalate(backend, unit, Some(error.limit));
            }
            Failure::Unavailable(_) if is_own && self.activity.excuses(now, backend, &unit) => {
                self.queues.leave(&unit);
                self.activity.extend(now, backend, &mut unit);
                self.admit(now, backend, Unit { is_queued: false, ..unit });
            }
            _ => self.finish(&unit, Err(failure)),
        }
    }

    fn finish(&mut self, unit: &Unit, done: Result<Done, Failure>) {
        self.cancelled.remove(&unit.owner);
        self.queues.leave(unit);
        match &unit.remote {
            Some(remote) => self.report(remote, done.err()),
            None if self.lane.is_running => {
                self.escalations.outbox.push_back(Transfer::Done(unit.owner, done))
            }
            None => self.done.push_back((unit.owner, done)),
        }
    }

    pub(crate) fn handle_direct(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        owner: ConnectionId,
        outcome: Result<Answer, Failure>,
    ) {
        let Some(mut unit) = self.direct.swap_remove(&owner) else { return };
        // News of a subscriber on another daemon may have arrived during the commit.
        unit.count_receivers(&mut backend.audience);
        if matches!(&outcome, Ok(Answer::Executed { verdict, .. }) if unit.writes() && verdict.encoded_len() > IDLE_REPLY_BYTES_MAX)
            && let Some(key) = unit.home_key()
        {
            backend.acknowledge(now, key.clone());
        }
        match outcome {
            Ok(Answer::Executed { verdict, .. }) => match verdict {
                Verdict::Then(results) if unit.may_have_read_collection(&results) => {
                    self.reads.start_alone(now, backend, unit)
                }
                Verdict::Then(results) => {
                    self.lookups.note_results(&results);
                    self.finish(&unit, Ok(unit.replies(true, &results)))
                }
                Verdict::Otherwise(results) => self.finish(&unit, Ok(unit.replies(false, &results))),
                // A failed increment has discarded the whole transaction, but in Redis the other commands take effect.
                // A transaction that was too large may fit as a job, whose commit carries no old values.
                Verdict::Failed(_) => self.retry(now, backend, Unit { must_read: true, ..unit }),
            },
            Ok(_) => self.finish(&unit, Err(Failure::Uncertain(None))),
            Err(Failure::Claimed) => self.retry(now, backend, Unit { must_read: true, ..unit }),
            // The leader may learn of feature level 4 after this gateway. A job on strings does not need that level.
            Err(failure) if backend.has_collections && failure.is_level_too_low() => {
                self.retry(now, backend, Unit { must_read: true, ..unit })
            }
            Err(failure) => self.fail(now, backend, unit, failure),
        }
        self.resume(now, backend);
    }

    pub(crate) fn handle_job(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        (id, part): (u64, usize),
        outcome: Result<Answer, Failure>,
    ) {
        if let Some(answers) = self.lane.paused.get_mut(&id) {
            return answers.push((part, outcome));
        }
        match self.probing.remove(&id) {
            None => self.advance(now, backend, id, |job, cx| job.handle_answer(cx, part, outcome)),
            Some((unit, Probed::Anchor, _)) => {
                self.admit(now, backend, Unit { stays: outcome.is_err(), ..unit })
            }
            Some((unit, probed, mut round)) => match round.handle_answer(now, backend, part, outcome) {
                Err(failure) => self.fail(now, backend, unit, failure),
                Ok(())
                    if round.is_complete()
                        && (matches!(probed, Probed::Doubtful)
                            || self.belongs_elsewhere(now, backend, &unit)) =>
                {
                    self.admit(now, backend, unit)
                }
                Ok(()) if round.is_complete() => self.enqueue(now, backend, unit),
                Ok(()) => drop(self.probing.insert(id, (unit, probed, round))),
            },
        }
        self.resume(now, backend);
    }

    /// Ends a job at its commit point. Its first unit's keys stay busy until they are unlocked, since the next job would
    /// only wait for that. Meanwhile the answered clients return, and join that job instead of the one after it.
    pub(crate) fn handle_decided(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        id: u64,
        outcome: Result<Answer, Failure>,
    ) {
        let mut keys = Vec::new();
        if let Some(unit) = self.jobs.get(&id).map(|job| job.first_unit()).filter(|unit| unit.is_queued) {
            unit.for_each_key(|key, _| keys.push(key.clone()));
        }
        keys.iter().for_each(|key| self.queues.hold(key));
        self.unlocking.insert(id, keys);
        self.handle_job(now, backend, (id, 0), outcome);
    }

    pub(crate) fn handle_unlocked(&mut self, now: Instant, backend: &mut Backend, id: u64) {
        if let Some(keys) = self.unlocking.swap_remove(&id) {
            keys.iter().for_each(|key| self.queues.release(key));
        }
        self.resume(now, backend);
    }

    /// Whether work that holds so many bytes must stop, because the jobs hold too much memory.
    fn must_shed(&self, backend: &Backend, bytes: usize) -> bool {
        self.bytes_max.is_some_and(|max| self.bytes + self.bytes_elsewhere > max)
            && (bytes > LIGHT_JOB_BYTES_MAX || !backend.limits.escalates)
    }

    /// Lets a job take a step, unless the jobs hold too much memory already.
    fn advance(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        id: u64,
        step: impl FnOnce(&mut Job, &mut Context<'_>) -> Result<Progress, Failure>,
    ) {
        let must_shed = self.must_shed(backend, usize::MAX)
            && self
                .jobs
                .get(&id)
                .is_some_and(|job| job.may_abandon() && self.must_shed(backend, job.bytes()));
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let bytes = job.bytes();
        let cx = &mut Context { now, backend, contended: &mut self.contended };
        let progress = if must_shed { Err(shed(cx.backend)) } else { step(job, cx) };
        self.bytes = self.bytes - bytes + job.bytes();
        self.conflicts += std::mem::take(&mut job.conflicts);
        match progress {
            Ok(Progress::Waits | Progress::Calls)
                if job.may_abandon() && job.owners().any(|owner| self.cancelled.contains(&owner)) =>
            {
                self.end_job(now, backend, id, Some(Failure::cancelled()))
            }
            Ok(progress @ (Progress::Waits | Progress::Calls)) if backend.limits.is_bulk => {
                self.calls.extend(matches!(progress, Progress::Calls).then_some(id));
                self.reserve_for_job(now, backend, id);
            }
            Ok(Progress::Waits | Progress::Calls) if job.has_outgrown_lane(now) => {
                self.end_job(now, backend, id, Some(too_slow(backend.timeout)))
            }
            Ok(Progress::Waits) => {}
            // Other gateways wait for a job that has a turn, so its scripts run first.
            Ok(Progress::Calls) if job.has_turn() => self.calls.push_front(id),
            Ok(Progress::Calls) => self.calls.push_back(id),
            ended => self.end_job(now, backend, id, ended.err()),
        }
    }

    fn end_job(&mut self, now: Instant, backend: &mut Backend, id: u64, failure: Option<Failure>) {
        let Some(job) = self.jobs.remove(&id) else { return };
        self.bytes -= job.bytes();
        if self.lane.is_running && job.is_reading() {
            // No reservation would cover the answers.
            backend.cancel_reads(now, Reader::Job(id));
        }
        self.lane.paused.remove(&id);
        let failure = failure.map(|failure| job.explain(now, failure));
        let job_time = now.saturating_since(job.started);
        let last_slot = if job.spans_partitions(backend) { job.last_slot() } else { None };
        let (units, Evaluation { results, writers, view, lookups, .. }) =
            job.end(&mut Context { now, backend, contended: &mut self.contended });
        if failure.is_none() {
            let own = lookups.into_iter().zip(&units).filter(|(_, unit)| unit.remote.is_none());
            self.lookups = own.fold(self.lookups, |sum, (lookups, _)| sum.plus(lookups));
            self.waiters.handle_commit(
                now,
                units[0].deadline,
                view.written_collections(),
                writers
                    .iter()
                    .map(|at| &units[*at])
                    .filter(|unit| unit.remote.is_none())
                    .map(|unit| unit.owner),
            );
        }
        if failure.is_none()
            && last_slot.is_none()
            && results.len() == units.len()
            && units.len() < BATCH_UNITS_MAX.into()
            && units.iter().all(|unit| unit.is_queued && unit.lingers_until.is_none())
            && units.iter().any(|unit| unit.remote.is_some())
        {
            let mut busiest = None;
            units[0].for_each_key(|key, _| busiest = busiest.max(Some((self.queues.len(key), key))));
            if let Some((_, key)) = busiest {
                self.gathering.start(now, &mut self.queues, key, &units, job_time);
            }
        }
        let is_shared = units.len() > 1;
        let mut results = results.into_iter();
        // Running each unit alone would deepen an overload. It is needed only to isolate those that cannot succeed.
        let stays_shared = match &failure {
            Some(Failure::Unavailable(_)) => !backend.health.has_recent_failure(now),
            Some(Failure::Refused(error)) => matches!(error.limit, Limit::DataSize | Limit::Keys),
            _ => false,
        };
        let batch_max = if stays_shared { units.len().div_ceil(BATCH_DIVISOR) as u16 } else { 1 };
        for (at, mut unit) in units.into_iter().enumerate() {
            if let Some(slot) = last_slot.filter(|_| unit.remote.is_none()) {
                self.routes.renew(now, &unit, unit.busy_keys);
                let home = unit.home_key().and_then(|key| backend.client.map()?.partition_of(slot_of(key)));
                if home.is_some_and(|home| home.slots().last < slot) {
                    self.routes.expect(now, &unit, Decline::Spans);
                }
            }
            let has_receipt = unit.remote.as_ref().is_some_and(|remote| remote.report.is_some());
            match (&failure, results.next()) {
                (None, Some(Ok(_))) if unit.must_park() => {
                    self.queues.leave(&unit);
                    self.parking.park(now, backend, Unit { is_queued: false, ..unit })
                }
                (Some(Failure::Uncertain(_)), _)
                    if has_receipt && backend.mutation.is("UncertainUnitDeclined") =>
                {
                    self.finish(&unit, Err(Failure::Split))
                }
                (None, Some(Ok(done))) => self.finish(&unit, Ok(done)),
                (None, Some(Err(error))) => self.fail(now, backend, unit, error.into()),
                (None, None) => self.retry(now, backend, unit),
                // Only units that wrote get the ticket. A failed SET NX or aborted EXEC would mistake the job's commit
                // for its own success.
                (Some(failure @ Failure::Uncertain(_)), _) if has_receipt || writers.contains(&at) => {
                    self.finish(&unit, Err(failure.clone()))
                }
                // One unit must neither fail the others nor shorten their timeouts.
                (Some(_), _) if is_shared => self.retry(now, backend, Unit { batch_max, ..unit }),
                // A client may need a script to release a lock in a full store, so `SCRIPT LOAD` must work there.
                (Some(Failure::Refused(_)), _) if unit.make_loads_local() => self.retry(now, backend, unit),
                (Some(failure), _) => self.fail(now, backend, unit, failure.clone()),
            }
        }
    }

    /// The next scripts to run.
    pub(crate) fn poll_scripts(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        memory: &haystack_memory::Budget,
        unix_ms: u64,
    ) -> Option<(BatchId, Batch)> {
        self.calls.front()?;
        if self.lane.is_running {
            return self.poll_bulk_scripts(now, backend, memory, unix_ms);
        }
        let mut batch = Batch::default();
        let mut parts = Vec::new();
        while batch.has_room()
            && let Some(id) = self.calls.pop_front()
        {
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            if job.is_suspect && !parts.is_empty() {
                self.calls.push_front(id);
            } else {
                let may_demand = self.suspensions.admits(now, parts.len());
                parts.push((id, job.add_scripts(&mut batch, now, unix_ms, may_demand)));
            }
            if job.is_suspect {
                break;
            }
        }
        let id = (!parts.is_empty()).then(|| self.next_id())?;
        self.interpreting.insert(id, parts);
        Some((BatchId(id), batch))
    }

    pub(crate) fn handle_scripts(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        BatchId(id): BatchId,
        outcomes: Result<Outcomes, LimitError>,
    ) {
        let Some(parts) = self.interpreting.remove(&id) else { return };
        self.end_demands(now, backend, id);
        let outcomes = if self.lane.is_running {
            self.end_allowance(now, backend, parts[0].0, outcomes)
        } else {
            outcomes
        };
        let (outcomes, is_suspect) = match outcomes {
            Ok(outcomes) => (outcomes, false),
            Err(reason) if matches!(parts[..], [(_, 1)]) => (vec![Err(reason)], false),
            // Any of the scripts may have ended the interpreter, so each runs again alone.
            Err(_) => (Vec::new(), true),
        };
        let mut outcomes = outcomes.into_iter();
        let mut unstarted = Vec::new();
        for (id, count) in parts {
            let own: Vec<_> = outcomes.by_ref().take(count).collect();
            let is_final = self.jobs.get(&id).is_some_and(|job| job.is_suspect);
            let is_aborted = |outcome: &Result<_, LimitError>| {
                outcome.as_ref().is_err_and(|error| !backend.limits.escalates || !error.is_of_lane())
            };
            self.scripts_aborted += u64::from(is_final && own.iter().any(is_aborted));
            if !own.is_empty() {
                self.advance(now, backend, id, |job, cx| job.handle_scripts(cx, own));
            } else if let Some(job) = self.jobs.get_mut(&id) {
                job.is_suspect |= is_suspect;
                unstarted.push(id);
            }
        }
        unstarted.into_iter().rev().for_each(|id| self.calls.push_front(id));
        self.resume(now, backend);
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.done.is_empty() || self.reads.has_batch() || !self.escalations.outbox.is_empty()
    }

    pub(crate) fn poll_done(&mut self) -> Option<(ConnectionId, Result<Done, Failure>)> {
        self.done.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let has_units = !self.jobs.is_empty()
            || self.queues.has_waiting()
            || self.activity.is_enabled
                && (self.direct.len() + self.sent.len() > 0 || !self.reads.is_empty())
            || self.escalations.has_deserters();
        earliest([
            has_units.then_some(self.next_sweep),
            self.lane.poll_timeout(),
            self.parking.poll_timeout(),
            self.gathering.poll_timeout(),
            self.suspensions.poll_timeout(),
        ])
    }

    /// Fails overdue work that has no request in flight. Requests have their own timeouts.
    pub(crate) fn handle_timeout(&mut self, now: Instant, backend: &mut Backend) {
        if self.poll_timeout().is_none_or(|at| now < at) {
            return;
        }
        while let Some(unit) = self.parking.take_overdue(now) {
            self.unpark(unit);
        }
        self.retry_reservations(now, backend);
        if now < self.next_sweep {
            return self.resume(now, backend);
        }
        self.next_sweep = now + SWEEP_PERIOD;
        let may_yield = !backend.mutation.is("TurnKeptWhileStalled");
        for job in self.jobs.values_mut() {
            let cx = &mut Context { now, backend, contended: &mut self.contended };
            if self.lane.is_running {
                job.tend_turn(cx);
            } else if may_yield {
                job.yield_if_stalled(cx);
            }
        }
        self.inquire(now, backend);
        for owner in self.escalations.take_deserted(now) {
            self.cancel(now, backend, owner);
        }
        let stalled =
            self.jobs.iter().filter(|(_, job)| !self.lane.is_running && job.has_stragglers(now, backend));
        for id in stalled.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.advance(now, backend, id, Job::skip_stragglers);
        }
        let overdue = self.jobs.iter().filter(|(_, job)| job.is_overdue(now));
        for id in overdue.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_job(
                now,
                backend,
                id,
                Some(Failure::timeout("it waited too long for scripts to finish")),
            );
        }
        for unit in self.queues.take_overdue(now) {
            self.fail(now, backend, unit, Failure::timeout("it waited too long for a busy key"));
        }
        self.calls.retain(|id| self.jobs.contains_key(id));
        self.resume(now, backend);
    }
}

#[cfg(test)]
mod tests {
    use haystack_client_core::{Client, Config};
    use haystack_wire::rng::Rng;

    use super::*;
    use crate::commands::native::{Change, Native, Output};
    use crate::commands::op::Op;
    use crate::execution::unit::Step;

    #[test]
    fn an_overdue_unit_fails_without_waiting_for_a_busy_key() {
        let now = Instant::ZERO;
        let mut rng = Rng::from_u64(1);
        let mut executor = Executor::default();
        let client = Client::new(Config::new(vec![([127, 0, 0, 1], 7400).into()]), now, rng.fork()).unwrap();
        let mut backend = Backend::new(client, rng, Default::default(), Default::default());
        for (owner, deadline) in [(1, now + SWEEP_PERIOD), (2, now)] {
            let steps = vec![Step::Op(Op::Native(Native::new("k".into(), Change::Delete, Output::Count)))];
            let unit = Unit { must_read: true, ..Unit::new(ConnectionId(owner), steps, deadline) };
            executor.submit(now, &mut backend, unit);
        }
        assert!(matches!(executor.poll_done(), Some((ConnectionId(2), Err(Failure::Unavailable(_))))));
    }
}
