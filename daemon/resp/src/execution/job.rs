//! Optimistic execution of some units on the same keys: read, evaluate, then commit or validate.
//!
//! No reply leaves a job before the values that it was computed from are known to have existed together.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_wire::Instant;
use haystack_wire::message::data::{
    Action, Condition, Item, OPERATIONS_MAX, Op, OpResult, Test, Transaction, Verdict, Wanted,
};

use super::backend::{Backend, Failure, Owner};
use super::snapshot::{Round, Seen};
use super::unit::{Done, Step, Unit, Watch};
use crate::commands::script::{Call, Outcome};
use crate::commands::view::{Entry, View};
use crate::limits::{KEYS_MAX, RESULT_BYTES_MAX};
use crate::protocol::reply::Reply;

/// A failed commit returns the current values if the earlier ones were this small. That saves a round, and so lets the loser
/// of a conflict commit before the winner's next job.
const REFRESH_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) enum Progress {
    Waits,
    /// The job is waiting for the script returned by [`Job::call`].
    Calls,
    /// The job has finished, with one result per unit.
    Done(Vec<Done>),
    Failed(Failure),
}

#[derive(Debug, Default)]
enum Phase {
    Reading(Round),
    /// A key changed between the two read rounds, so the job reads all keys in a locking transaction.
    Locking,
    #[default]
    Evaluating,
    /// The job has nothing to write, and reads its keys again to check that they are unchanged.
    Validating(Round),
    Committing,
}

#[derive(Debug, Default)]
struct Evaluation {
    view: View,
    /// The results of the finished units.
    results: Vec<Done>,
    /// The replies of the current unit's finished steps.
    replies: Vec<Reply>,
    reply_bytes: usize,
    /// The positions of the units that have written.
    writers: Vec<usize>,
    /// The view's count of writes when the current unit began.
    writes_before: u64,
}

#[derive(Debug, Default)]
pub(super) struct Job {
    id: u64,
    units: Vec<Unit>,
    /// Each key, and whether its value is needed.
    keys: BTreeMap<Bytes, bool>,
    writes: bool,
    deadline: Instant,
    phase: Phase,
    seen: BTreeMap<Bytes, Seen>,
    /// Whether `seen` is an atomic snapshot of all keys.
    is_atomic: bool,
    bytes: usize,
    evaluation: Evaluation,
    conflicts: u64,
}

impl Job {
    pub(super) fn new(unit: Unit) -> Self {
        let mut job = Self { writes: unit.writes(), deadline: unit.deadline, ..Self::default() };
        job.add(unit);
        job
    }

    pub(super) fn has_room_for(&self, unit: &Unit) -> bool {
        let mut has_keys = !unit.is_solo && !self.units[0].is_solo;
        unit.for_each_key(|key, _| has_keys &= self.keys.contains_key(key));
        has_keys
    }

    pub(super) fn add(&mut self, unit: Unit) {
        unit.for_each_key(|key, needs_value| *self.keys.entry(key.clone()).or_default() |= needs_value);
        self.deadline = self.deadline.min(unit.deadline);
        self.units.push(unit);
    }

    /// The keys that this job holds. Other writes to them wait until it ends.
    pub(super) fn held_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.keys().filter(|_| self.writes)
    }

    pub(super) const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// An upper bound on the memory of the job's reads, writes and replies.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes + self.evaluation.view.written_bytes() + self.evaluation.reply_bytes
    }

    pub(super) const fn conflicts(&self) -> u64 {
        self.conflicts
    }

    pub(super) const fn is_evaluating(&self) -> bool {
        matches!(self.phase, Phase::Evaluating)
    }

    /// Whether no write of this job can still be applied.
    pub(super) const fn may_abandon(&self) -> bool {
        !matches!(self.phase, Phase::Committing)
    }

    /// Returns the units, and the indexes of those that wrote in the last evaluation.
    pub(super) fn into_units(self) -> (Vec<Unit>, Vec<usize>) {
        (self.units, self.evaluation.writers)
    }

    pub(super) fn start(&mut self, now: Instant, backend: &mut Backend, id: u64) -> Progress {
        self.id = id;
        match self.keys.len() {
            0 => self.begin_evaluation(now, backend, Vec::new(), true),
            1..=KEYS_MAX => self.read(now, backend),
            count => Progress::Failed(Failure::Refused(Reply::error(format!(
                "ERR {count} keys are too many for one command, transaction or script; the maximum is {KEYS_MAX}"
            )))),
        }
    }

    fn round(&self, now: Instant, backend: &mut Backend, with_values: bool) -> Round {
        let wanted =
            |(key, needs): (&Bytes, &bool)| Wanted { key: key.clone(), needs_value: *needs && with_values };
        Round::start(now, backend, self.id, self.keys.iter().map(wanted).collect(), self.deadline)
    }

    fn read(&mut self, now: Instant, backend: &mut Backend) -> Progress {
        self.phase = Phase::Reading(self.round(now, backend, true));
        Progress::Waits
    }

    fn reads(&self) -> Vec<Op> {
        let read = |(key, needs): (&Bytes, &bool)| Op {
            key: key.clone(),
            action: if *needs { Action::Get } else { Action::Inspect },
        };
        self.keys.iter().map(read).collect()
    }

    fn submit(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        phase: Phase,
        transaction: Transaction,
    ) -> Progress {
        backend.submit(now, Owner::Job(self.id, 0), Request::Transaction(transaction), self.deadline);
        self.phase = phase;
        Progress::Waits
    }

    pub(super) fn handle_answer(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        part: usize,
        outcome: Result<Answer, Failure>,
    ) -> Progress {
        let progress = match std::mem::take(&mut self.phase) {
            Phase::Reading(mut round) => {
                round.handle_answer(now, backend, part, outcome).map(|()| self.on_read(now, backend, round))
            }
            Phase::Validating(mut round) => round
                .handle_answer(now, backend, part, outcome)
                .map(|()| self.on_validated(now, backend, round)),
            phase => outcome.map(|answer| self.on_executed(now, backend, &phase, answer)),
        };
        progress.unwrap_or_else(|failure| {
            Progress::Failed(match failure {
                Failure::Unavailable(reason) if self.conflicts > 0 => {
                    Failure::Unavailable(format!("other clients kept changing its keys; {reason}"))
                }
                failure => failure,
            })
        })
    }

    fn on_read(&mut self, now: Instant, backend: &mut Backend, round: Round) -> Progress {
        self.bytes = round.bytes;
        if self.bytes > RESULT_BYTES_MAX {
            Progress::Failed(Failure::too_large())
        } else if !round.is_complete() {
            self.phase = Phase::Reading(round);
            Progress::Waits
        } else if self.units[0].is_watch {
            let watch = |(key, seen): (&Bytes, Seen)| Watch { key: Bytes::copy_from_slice(key), seen };
            Progress::Done(vec![Done::Watches(self.keys.keys().zip(round.seen).map(watch).collect())])
        } else {
            let is_atomic = round.is_atomic();
            self.begin_evaluation(now, backend, round.seen, is_atomic)
        }
    }

    fn on_validated(&mut self, now: Instant, backend: &mut Backend, round: Round) -> Progress {
        if !round.is_complete() {
            self.phase = Phase::Validating(round);
            Progress::Waits
        } else if round.seen.iter().zip(self.seen.values()).all(|(new, old)| new.is_unchanged_since(old)) {
            Progress::Done(std::mem::take(&mut self.evaluation.results))
        } else {
            self.submit(
                now,
                backend,
                Phase::Locking,
                Transaction { then: self.reads(), ..Transaction::default() },
            )
        }
    }

    fn on_executed(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        phase: &Phase,
        answer: Answer,
    ) -> Progress {
        let results = match (phase, answer) {
            (Phase::Committing, Answer::Executed { verdict: Verdict::Then(_), .. }) => {
                return Progress::Done(std::mem::take(&mut self.evaluation.results));
            }
            (Phase::Committing, Answer::Executed { verdict: Verdict::Otherwise(results), .. }) => {
                self.conflicts += 1;
                results
            }
            (Phase::Locking, Answer::Executed { verdict: Verdict::Then(results), .. }) => results,
            // A locking read is limited to one transaction's worth of values, but two lock-free rounds may still
            // succeed.
            (Phase::Locking, Answer::Executed { .. }) => Vec::new(),
            (_, Answer::Executed { .. }) => return Progress::Failed(Failure::too_large()),
            _ => return Progress::Failed(Failure::Uncertain(None)),
        };
        if results.len() != self.keys.len() {
            return self.read(now, backend);
        }
        let refreshed = |(old, result): (&Seen, _)| {
            old.refreshed(if let OpResult::Got(item) = result { item } else { None })
        };
        let seen: Vec<Seen> = self.seen.values().zip(results).map(refreshed).collect();
        self.bytes = seen.iter().map(Seen::bytes).sum();
        self.begin_evaluation(now, backend, seen, true)
    }

    fn begin_evaluation(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        seen: Vec<Seen>,
        is_atomic: bool,
    ) -> Progress {
        self.seen = self.keys.keys().cloned().zip(seen).collect();
        (self.phase, self.is_atomic, self.evaluation) = (Phase::Evaluating, is_atomic, Evaluation::default());
        for (key, seen) in &self.seen {
            self.evaluation.view.load(key, seen.item.as_ref().map(Entry::from));
        }
        self.evaluate(now, backend)
    }

    /// Evaluates units until a script must run or all are done.
    fn evaluate(&mut self, now: Instant, backend: &mut Backend) -> Progress {
        let Evaluation { view, results, replies, reply_bytes, writers, writes_before } = &mut self.evaluation;
        while let Some(unit) = self.units.get(results.len()) {
            let has_changed = |Watch { key, seen }: &Watch| {
                view.is_written(key) || !self.seen[key].is_unchanged_since(seen)
            };
            if replies.is_empty() && unit.watches.iter().any(has_changed) {
                results.push(Done::Aborted);
                continue;
            }
            if view.is_exhausted() || *reply_bytes > RESULT_BYTES_MAX {
                return Progress::Failed(Failure::too_large());
            }
            let reply = match unit.steps.get(replies.len()) {
                Some(Step::Op(op)) => op.execute(view),
                Some(Step::Reply(reply)) => reply.clone(),
                Some(Step::Script(_)) => return Progress::Calls,
                None => {
                    if std::mem::replace(writes_before, view.writes()) != view.writes() {
                        writers.push(results.len());
                    }
                    results.push(Done::Replies(std::mem::take(replies)));
                    continue;
                }
            };
            *reply_bytes += reply.size();
            replies.push(reply);
        }
        self.conclude(now, backend)
    }

    /// The script that the evaluation waits for.
    pub(super) fn call(&self) -> Option<Call> {
        let Evaluation { view, results, replies, .. } = &self.evaluation;
        let Step::Script(call) = self.units.get(results.len())?.steps.get(replies.len())? else {
            return None;
        };
        let mut call = Call::clone(call);
        call.scope.view = view.part(&call.keys);
        Some(call)
    }

    pub(super) fn handle_script(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        outcome: Result<Outcome, String>,
    ) -> Progress {
        let Evaluation { view, results, replies, reply_bytes, .. } = &mut self.evaluation;
        let step = self.units.get_mut(results.len()).and_then(|unit| unit.steps.get_mut(replies.len()));
        match (step, outcome) {
            (Some(Step::Script(call)), Ok(Outcome { reply, written })) => {
                // Check write access here, since the interpreter is untrusted.
                if call.scope.may_write && !call.scope.is_read_only {
                    view.merge(written, &call.keys);
                }
                *reply_bytes += reply.len();
                replies.push(Reply::Encoded(reply));
            }
            // An aborted script is not rerun after a conflict.
            (Some(step), Err(reason)) => {
                *step = Step::Reply(Reply::error(format!("ERR the script had no effect: {reason}")))
            }
            _ => return Progress::Failed(Failure::unexpected()),
        }
        self.evaluate(now, backend)
    }

    fn conclude(&mut self, now: Instant, backend: &mut Backend) -> Progress {
        let changes = self.evaluation.view.changes();
        let then: Vec<Op> = changes.map(|(key, action)| Op { key: key.clone(), action }).collect();
        if then.is_empty() && self.is_atomic {
            return Progress::Done(std::mem::take(&mut self.evaluation.results));
        }
        if then.is_empty() {
            self.phase = Phase::Validating(self.round(now, backend, false));
            return Progress::Waits;
        }
        let test =
            |item: &Option<Item>| item.as_ref().map_or(Test::Absent, |item| Test::Version(item.version));
        let conditions = self
            .seen
            .iter()
            .map(|(key, seen)| Condition { key: key.clone(), test: test(&seen.item) })
            .collect();
        let refreshes = self.bytes <= REFRESH_BYTES_MAX && 3 * self.keys.len() <= OPERATIONS_MAX;
        let otherwise = if refreshes { self.reads() } else { Vec::new() };
        self.submit(now, backend, Phase::Committing, Transaction { conditions, then, otherwise })
    }
}
