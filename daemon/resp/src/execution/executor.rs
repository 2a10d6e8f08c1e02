//! Runs units of commands atomically (docs/internals/redis.md#executing-commands).
//!
//! A unit becomes one native transaction if it can. Otherwise a [`Job`] reads its keys, evaluates it, and commits on
//! condition that they are unchanged. Writes to a job's keys queue behind it and then share the next job, so that this
//! gateway never conflicts with itself.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_wire::Instant;
use haystack_wire::message::data::{self, Verdict};

use super::backend::ConnectionId;
use super::backend::{Backend, Failure, Owner};
use super::job::{Job, Progress};
use super::unit::{Done, Unit};
use crate::commands::script::{Call, CallId, Outcome};
use crate::limits::BUFFERED_BYTES_MAX;

/// The maximum number of units in one job.
const BATCH_MAX: usize = 256;
/// How often to check the deadlines of work that waits for a key or an interpreter.
const SWEEP_PERIOD: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(crate) struct Executor {
    direct: BTreeMap<ConnectionId, Unit>,
    jobs: BTreeMap<u64, Box<Job>>,
    next_job: u64,
    /// The keys of the jobs that may write, each with the units that wait for it.
    busy: BTreeMap<Bytes, VecDeque<Unit>>,
    /// Jobs whose script no interpreter has taken.
    calls: VecDeque<u64>,
    done: VecDeque<(ConnectionId, Result<Done, Failure>)>,
    /// The memory of all jobs' reads, writes and replies.
    bytes: usize,
    next_sweep: Instant,
    /// The number of commits that failed because a key had changed.
    pub(crate) conflicts: u64,
}

impl Executor {
    pub(crate) fn submit(&mut self, now: Instant, backend: &mut Backend, unit: Unit) {
        if let Some(key) = self.obstacle(&unit) {
            self.busy.entry(key).or_default().push_back(unit);
        } else if let Some(transaction) = unit.transaction() {
            backend.submit(now, Owner::Direct(unit.owner), Request::Transaction(transaction), unit.deadline);
            self.direct.insert(unit.owner, unit);
        } else {
            self.start(now, backend, Job::new(unit));
        }
    }

    /// A key that `unit` must wait for because a job holds it. Reads never wait.
    fn obstacle(&self, unit: &Unit) -> Option<Bytes> {
        let mut found = None;
        if !self.busy.is_empty() && unit.writes() {
            unit.for_each_key(|key, _| found = found.or_else(|| self.busy.contains_key(key).then_some(key)));
        }
        found.cloned()
    }

    fn start(&mut self, now: Instant, backend: &mut Backend, job: Job) {
        self.next_job += 1;
        for key in job.held_keys() {
            // Copy the key, since the queue may outlive the request's buffer.
            self.busy.entry(Bytes::copy_from_slice(key)).or_default();
        }
        let id = self.next_job;
        self.jobs.insert(id, Box::new(job));
        self.advance(now, backend, id, |job, backend| job.start(now, backend, id));
    }

    pub(crate) fn handle_direct(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        owner: ConnectionId,
        outcome: Result<Answer, Failure>,
    ) {
        let Some(mut unit) = self.direct.remove(&owner) else { return };
        let done = match outcome {
            Ok(Answer::Executed { verdict: Verdict::Then(results), .. }) => Ok(unit.replies(true, &results)),
            Ok(Answer::Executed { verdict: Verdict::Otherwise(results), .. }) => {
                Ok(unit.replies(false, &results))
            }
            Ok(Answer::Executed { verdict: Verdict::Failed(data::Failure::TooLarge), .. }) => {
                Err(Failure::too_large())
            }
            // A failed increment has discarded the whole transaction, but in Redis the other commands take effect.
            Ok(Answer::Executed { .. }) => {
                unit.must_read = true;
                return self.submit(now, backend, unit);
            }
            Ok(_) => Err(Failure::Uncertain(None)),
            Err(failure) => Err(failure),
        };
        self.done.push_back((owner, done));
    }

    pub(crate) fn handle_job(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        (id, part): (u64, usize),
        outcome: Result<Answer, Failure>,
    ) {
        self.advance(now, backend, id, |job, backend| job.handle_answer(now, backend, part, outcome));
    }

    /// Lets a job take a step, unless the jobs hold too much memory already.
    fn advance(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        id: u64,
        step: impl FnOnce(&mut Job, &mut Backend) -> Progress,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let (bytes, conflicts) = (job.bytes(), job.conflicts());
        let is_refused = self.bytes > BUFFERED_BYTES_MAX && job.may_abandon();
        let progress = if is_refused { Progress::Failed(Failure::busy()) } else { step(job, backend) };
        self.bytes = self.bytes - bytes + job.bytes();
        self.conflicts += job.conflicts() - conflicts;
        self.handle_progress(now, backend, id, progress);
    }

    /// The next script to run.
    pub(crate) fn poll_call(&mut self) -> Option<(CallId, Call)> {
        std::iter::from_fn(|| self.calls.pop_front())
            .find_map(|id| Some((CallId(id), self.jobs.get(&id)?.call()?)))
    }

    pub(crate) fn handle_script(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        CallId(id): CallId,
        outcome: Result<Outcome, String>,
    ) {
        self.advance(now, backend, id, |job, backend| job.handle_script(now, backend, outcome));
    }

    pub(crate) fn has_done(&self) -> bool {
        !self.done.is_empty()
    }

    pub(crate) fn poll_done(&mut self) -> Option<(ConnectionId, Result<Done, Failure>)> {
        self.done.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        (!self.jobs.is_empty()).then_some(self.next_sweep)
    }

    /// Fails overdue work that has no request in flight. Requests have their own timeouts.
    pub(crate) fn handle_timeout(&mut self, now: Instant, backend: &mut Backend) {
        if self.poll_timeout().is_none_or(|at| now < at) {
            return;
        }
        self.next_sweep = now + SWEEP_PERIOD;
        for queue in self.busy.values_mut() {
            let overdue = queue.iter().filter(|unit| unit.deadline <= now);
            self.done.extend(
                overdue.map(|unit| (unit.owner, Err(Failure::timeout("it waited too long for a busy key")))),
            );
            queue.retain(|unit| unit.deadline > now);
        }
        let overdue = self.jobs.iter().filter(|(_, job)| job.is_evaluating() && job.deadline() <= now);
        for id in overdue.map(|(id, _)| *id).collect::<Vec<_>>() {
            let failure = Failure::timeout("it waited too long for scripts to finish");
            self.handle_progress(now, backend, id, Progress::Failed(failure));
        }
        self.calls.retain(|id| self.jobs.contains_key(id));
    }

    fn handle_progress(&mut self, now: Instant, backend: &mut Backend, id: u64, progress: Progress) {
        let outcome = match progress {
            Progress::Waits => return,
            Progress::Calls => return self.calls.push_back(id),
            Progress::Done(results) => Ok(results),
            Progress::Failed(failure) => Err(failure),
        };
        let Some(job) = self.jobs.remove(&id) else { return };
        self.bytes -= job.bytes();
        let queues: Vec<_> = job.held_keys().filter_map(|key| self.busy.remove(key)).collect();
        let (is_overdue, (units, writers)) = (job.deadline() <= now, job.into_units());
        let mut again = VecDeque::new();
        match outcome {
            Ok(results) => {
                self.done.extend(units.iter().zip(results).map(|(unit, done)| (unit.owner, Ok(done))))
            }
            // Retry the units separately, so that one unit neither fails the others nor shortens their timeouts.
            Err(Failure::Refused(_)) if units.len() > 1 => {
                again.extend(units.into_iter().map(|unit| Unit { is_solo: true, ..unit }));
            }
            Err(failure) => {
                for (at, unit) in units.into_iter().enumerate() {
                    // Only units that wrote get the ticket. A failed SET NX or aborted EXEC would mistake the job's
                    // commit for its own success.
                    if matches!(failure, Failure::Uncertain(_)) && !writers.contains(&at) {
                        let failure = Failure::timeout("an earlier write to its keys is uncertain");
                        self.done.push_back((unit.owner, Err(failure)));
                    } else if matches!(failure, Failure::Unavailable(_)) && is_overdue && now < unit.deadline
                    {
                        again.push_back(unit);
                    } else {
                        self.done.push_back((unit.owner, Err(failure.clone())));
                    }
                }
            }
        }
        [again].into_iter().chain(queues).for_each(|queue| self.resume(now, backend, queue));
    }

    /// Starts the units that have waited for a key, in order.
    fn resume(&mut self, now: Instant, backend: &mut Backend, mut queue: VecDeque<Unit>) {
        while let Some(unit) = queue.pop_front() {
            if self.obstacle(&unit).is_some() || unit.transaction().is_some() {
                self.submit(now, backend, unit);
                continue;
            }
            let mut job = Job::new(unit);
            for _ in 1..BATCH_MAX {
                let Some(unit) = queue.pop_front_if(|unit| job.has_room_for(unit)) else { break };
                job.add(unit);
            }
            self.start(now, backend, job);
        }
    }
}
