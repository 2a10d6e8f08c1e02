//! Optimistic execution of a batch of units: read, evaluate, then commit or validate.
//!
//! An evaluation that misses data is repeated, in another *pass*, once that data is read.
//!
//! No reply leaves a job before the values that it was computed from are known to have existed together. After a
//! conflict the job takes a turn on its keys, so that its next attempt succeeds. Safety never depends on the turn.

use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_wire::Instant;
use haystack_wire::message::data::{Action, Op, OpResult, Transaction, Verdict, Wanted};
use haystack_wire::message::rows::{EDITED_ROWS_MAX, Select};
use haystack_wire::message::turn::CommitOptions;
use haystack_wire::slot::slot_of;

use super::backend::{Backend, ConnectionId, Deadline, Failure, Owner, Reader};
use super::evaluation::Evaluation;
use super::inputs::{Inputs, Supplement};
use super::lister::Lister;
use super::predictions::Predictions;
use super::snapshot::{Mode, Round, Seen, Wants, release_turn};
use super::unit::{Done, Step, Unit, Watch};
use crate::cache::Cache;
use crate::commands::pubsub::{add_post, database_of_mailbox};
use crate::commands::script::{Batch, Call, Guessing, Outcome};
use crate::commands::view::{Need, Needs};
use crate::limits::{KEYS_MAX, PASSES_MAX, RESULT_BYTES_MAX};
use crate::protocol::reply::Reply;

/// After a conflict on a key, jobs that use it take a turn at once for this long.
const CONTENDED_TIME: Duration = Duration::from_secs(1);
/// A job whose scripts have taken this long commits its finished commands, so that it does not outlast its turn.
const EVALUATION_TIME_MAX: Duration = Duration::from_millis(20);
/// After this many passes, a job commits the commands that miss no data, so that they do not wait for the others.
const SHARED_PASSES_MAX: u32 = 6;
/// After this many passes, scripts [imitate](Guessing::Imitation) earlier replies.
const PASSES_BEFORE_IMITATION: u32 = 4;
/// The passes that a unit gets without guesses, after it has read too much with them.
const STRICT_PASSES_MAX: u32 = 32;
/// Keys are predicted for this many scripts, since a job may end before later ones.
const PREDICTED_CALLS_MAX: usize = 256;
/// The most undeclared keys for which a unit queues.
const HOT_KEYS_MAX: usize = 64;
/// The number of a job's turns that omit its discovered keys.
const NARROW_TURNS: u32 = 2;
/// A job with more discovered keys keeps them for all its turns, since finding them again would take long.
const FORGOTTEN_KEYS_MAX: usize = 1024;
/// Each pass reads ahead four times as far as the one before, up to this many rows.
const AHEAD_ROWS_MAX: u32 = 4096;
/// A job gives up its turn if a further read takes this much longer than usual.
const STALLED_READ_TIME: Duration = Duration::from_millis(30);

/// The state that jobs share.
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) backend: &'a mut Backend,
    /// The keys that caused conflicts, each with the time until which it counts as contended.
    pub(super) contended: &'a mut Cache<Bytes, Instant>,
    pub(super) predictions: &'a mut Predictions,
}

impl Context<'_> {
    fn mark_contended(&mut self, key: &[u8]) {
        self.contended.insert(Bytes::copy_from_slice(key), self.now + CONTENDED_TIME, key.len());
    }
}

fn check_key_count(count: usize) -> Result<(), Failure> {
    if count <= KEYS_MAX {
        return Ok(());
    }
    Err(Failure::Refused(Reply::error(format!(
        "ERR {count} keys are too many for one command, transaction or script; the maximum is {KEYS_MAX}"
    ))))
}

pub(super) fn is_contended(contended: &Cache<Bytes, Instant>, now: Instant, key: &Bytes) -> bool {
    contended.get(key).is_some_and(|until| now < *until)
}

#[derive(Debug)]
pub(super) enum Progress {
    Waits,
    /// The job waits for the scripts of [`Job::add_scripts`].
    Calls,
    /// The job has finished. Units without a result had no effect, and must run again.
    Done,
}

#[derive(Debug, Default)]
enum Phase {
    Reading(Round),
    /// A validation failed and a turn cannot help, so the job reads all keys in a locking transaction.
    Locking,
    #[default]
    Evaluating,
    /// The job reads what the last pass has missed.
    Supplementing(Round),
    /// The job reads the listings that the last pass has missed.
    Listing(Box<Lister>),
    /// The job has nothing to write, and reads its keys again to check that they are unchanged.
    Validating(Round),
    /// The job checks that the partition of its mailbox is available, before this commit locks keys elsewhere.
    Probing(Round, Transaction),
    Committing,
}

#[derive(Debug, Default)]
pub(super) struct Job {
    id: u64,
    units: Vec<Unit>,
    inputs: Inputs,
    deadline: Deadline,
    phase: Phase,
    /// The turn that the job holds or waits for.
    turn: Option<u64>,
    /// The number of turns taken so far. Each is held longer than the one before.
    turns: u32,
    /// Whether the evaluation's input is one linearizable snapshot of all keys.
    is_atomic: bool,
    read_bytes: usize,
    evaluation: Evaluation,
    evaluation_start: Instant,
    supplement_start: Instant,
    /// The number of this attempt's passes that have missed data.
    passes: u32,
    /// The wall clock that this attempt's scripts see in every pass.
    unix_ms: Option<u64>,
    /// Whether the next script must run alone and without guesses, since either may be why a script was aborted.
    pub(super) is_suspect: bool,
    /// Whether a suspicion has been lifted before.
    was_suspect: bool,
    /// If the job has no declared keys, those that it missed first. Their names depend on no stored data.
    first_missed: Needs,
    pub(super) conflicts: u64,
}

impl Job {
    pub(super) fn new(id: u64, now: Instant, units: Vec<Unit>) -> Self {
        let end = units.iter().map(|unit| unit.deadline).min().unwrap_or(now);
        let job = Self { id, inputs: Inputs::new(&units), units, ..Self::default() };
        Self { deadline: Deadline::new(now, end, job.is_merged()), ..job }
    }

    /// Whether the job holds independent commands.
    fn is_merged(&self) -> bool {
        self.units.len() > 1 || self.units[0].is_pipeline
    }

    /// An upper bound on the memory of the job's reads, writes and replies.
    pub(super) const fn bytes(&self) -> usize {
        let listing = if let Phase::Listing(lister) = &self.phase { lister.bytes() } else { 0 };
        self.read_bytes + listing + self.evaluation.bytes()
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = ConnectionId> {
        self.units.iter().map(|unit| unit.owner)
    }

    pub(super) const fn has_turn(&self) -> bool {
        self.turn.is_some()
    }

    /// Whether the job has waited too long for an interpreter. In the other phases, its requests time out.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        matches!(self.phase, Phase::Evaluating) && self.deadline.attempt <= now
    }

    /// Whether no write of this job can still be applied.
    pub(super) const fn may_abandon(&self) -> bool {
        !matches!(self.phase, Phase::Committing)
    }

    /// Releases the job's turn, and returns its units and their last evaluation.
    pub(super) fn end(mut self, cx: &mut Context<'_>) -> (Vec<Unit>, Evaluation) {
        self.release(cx);
        (self.units, self.evaluation)
    }

    /// Releases the turn if a read of discovered keys is stalled. The read may be waiting for the lock of a transaction
    /// that waits for this turn.
    pub(super) fn yield_if_stalled(&mut self, cx: &mut Context<'_>) {
        let patience = STALLED_READ_TIME + cx.backend.client.answer_time().smoothed() * 4;
        if matches!(self.phase, Phase::Supplementing(_) | Phase::Listing(_))
            && self.supplement_start + patience <= cx.now
        {
            self.release(cx);
        }
    }

    fn release(&mut self, cx: &mut Context<'_>) {
        if let Some(turn) = self.turn.take() {
            release_turn(cx.now, cx.backend, turn, self.inputs.needs.keys());
        }
    }

    pub(super) fn start(&mut self, cx: &mut Context<'_>) -> Result<Progress, Failure> {
        if self.units.len() > 1 {
            // The mark must not expire while the keys are busy, since new units would then bypass their queues.
            self.units[0].hot_keys.keys().for_each(|key| cx.mark_contended(key));
        }
        let may_write = self.units.iter().any(Unit::writes);
        check_key_count(self.inputs.needs.len())?;
        match self.inputs.needs.len() {
            0 => self.begin_evaluation(cx, Vec::new(), true),
            _ if self.units[0].is_queued
                && self.inputs.needs.keys().any(|key| is_contended(cx.contended, cx.now, key)) =>
            {
                Ok(self.take_turn(cx))
            }
            // A commit cannot validate that a watched key was absent throughout, so `WATCH` needs a current read.
            _ if may_write && self.units.iter().all(|unit| unit.watches.is_empty()) => {
                Ok(self.read(cx, Mode::Peek))
            }
            _ => Ok(self.read(cx, Mode::Confirmed)),
        }
    }

    fn round(&self, cx: &mut Context<'_>, mode: Mode, wants: impl Into<Wants>) -> Round {
        Round::start(cx.now, cx.backend, Reader::Job(self.id), mode, wants, self.deadline)
    }

    fn read(&mut self, cx: &mut Context<'_>, mode: Mode) -> Progress {
        let mode = if cx.backend.has_old_leaders(cx.now) { Mode::Confirmed } else { mode };
        self.turn = if let Mode::Turn { turn, .. } = mode { Some(turn) } else { None };
        self.phase = Phase::Reading(self.round(cx, mode, &self.inputs.needs));
        Progress::Waits
    }

    /// Whether the job's only unit may still start over in the queues of undeclared keys.
    fn may_requeue(&self) -> bool {
        self.turns == 0 && matches!(&self.units[..], [unit] if unit.is_queued && unit.hot_keys.is_empty())
    }

    /// Ends the job without effect. Its unit then shares jobs and turns with the other users of these keys.
    fn requeue(&mut self, hot_keys: Needs) -> Progress {
        self.units[0].found_hot_keys = hot_keys;
        self.evaluation.results.clear();
        Progress::Done
    }

    fn take_turn(&mut self, cx: &mut Context<'_>) -> Progress {
        self.release(cx);
        let first_missed = std::mem::take(&mut self.first_missed);
        if !first_missed.is_empty() && self.may_requeue() {
            first_missed.keys().for_each(|key| cx.mark_contended(key));
            return self.requeue(first_missed);
        }
        // Discovered keys often derive from the changed key, such as the next ID from a counter. The current holder of
        // the counter's turn needs them then, and reserving them here would make that holder fail.
        if self.turns < NARROW_TURNS && (1..=FORGOTTEN_KEYS_MAX).contains(&self.inputs.discovered.len()) {
            self.inputs.forget_discovered(&self.units);
        }
        if cx.backend.mutation.is("TurnNotTaken") {
            return self.read(cx, Mode::Confirmed);
        }
        let mode = Mode::Turn { turn: cx.backend.rng.below(u64::MAX), lost: self.turns };
        self.turns += 1;
        self.read(cx, mode)
    }

    pub(super) fn handle_answer(
        &mut self,
        cx: &mut Context<'_>,
        part: usize,
        outcome: Result<Answer, Failure>,
    ) -> Result<Progress, Failure> {
        match std::mem::take(&mut self.phase) {
            Phase::Reading(mut round) => {
                round.handle_answer(cx.now, cx.backend, part, outcome)?;
                self.on_read(cx, round)
            }
            Phase::Validating(mut round) => {
                round.handle_answer(cx.now, cx.backend, part, outcome)?;
                self.on_validated(cx, round)
            }
            Phase::Supplementing(mut round) => {
                let handled = round.handle_answer(cx.now, cx.backend, part, outcome);
                handled
                    .and_then(|()| self.on_supplemented(cx, round))
                    .or_else(|failure| self.retry_without_guesses(failure))
            }
            Phase::Listing(mut lister) => {
                lister.handle_answer(outcome)?;
                self.list(cx, lister)
            }
            Phase::Probing(mut round, transaction) => {
                round.handle_answer(cx.now, cx.backend, part, outcome)?;
                if round.is_complete() {
                    return Ok(self.submit(cx, Phase::Committing, transaction));
                }
                self.phase = Phase::Probing(round, transaction);
                Ok(Progress::Waits)
            }
            Phase::Locking => self.on_locked_read(cx, outcome?),
            Phase::Committing | Phase::Evaluating => self.on_committed(cx, outcome?),
        }
    }

    /// Marks the keys that changed since the last evaluation as contended, and returns whether there are any.
    fn note_changes(&self, cx: &mut Context<'_>, round: &Round) -> bool {
        let mut has_changes = false;
        for ((key, old), new) in self.inputs.seen.iter().zip(&round.seen) {
            if !new.is_unchanged_since(old) {
                cx.mark_contended(key);
                has_changes = true;
            }
        }
        has_changes
    }

    fn on_read(&mut self, cx: &mut Context<'_>, round: Round) -> Result<Progress, Failure> {
        self.read_bytes = round.bytes;
        if round.bytes > RESULT_BYTES_MAX {
            Err(Failure::too_large())
        } else if !round.is_complete() {
            self.phase = Phase::Reading(round);
            Ok(Progress::Waits)
        } else if self.units[0].is_watch {
            let watch = |(key, mut seen): (&Bytes, Seen)| {
                seen.collection = None;
                Watch { key: Bytes::copy_from_slice(key), seen }
            };
            self.evaluation
                .results
                .push(Done::Watches(self.inputs.needs.keys().zip(round.seen).map(watch).collect()));
            Ok(Progress::Done)
        } else {
            self.note_changes(cx, &round);
            let is_atomic = round.is_atomic();
            self.begin_evaluation(cx, round.seen, is_atomic)
        }
    }

    fn on_validated(&mut self, cx: &mut Context<'_>, round: Round) -> Result<Progress, Failure> {
        if !round.is_complete() {
            self.phase = Phase::Validating(round);
            Ok(Progress::Waits)
        } else if !self.note_changes(cx, &round) {
            Ok(Progress::Done)
        } else if self.units[0].is_queued && (self.has_turn() || cx.backend.has_old_leaders(cx.now)) {
            // Even during a turn, keys expire and an absent key appears changed if it shares a bucket with a deleted one.
            let read = |(key, need): (&Bytes, &Need)| Op {
                key: key.clone(),
                action: if need.value { Action::Get } else { Action::Inspect },
            };
            let reads =
                Transaction { then: self.inputs.needs.iter().map(read).collect(), ..Transaction::default() };
            Ok(self.submit(cx, Phase::Locking, reads))
        } else {
            self.on_changed(cx)
        }
    }

    /// Starts over after a key has changed between two reads.
    fn on_changed(&mut self, cx: &mut Context<'_>) -> Result<Progress, Failure> {
        if self.units[0].is_queued {
            Ok(self.take_turn(cx))
        } else if self.units[0].is_pipeline {
            // Independent reads need no common snapshot, so they must not delay writers to get one.
            Err(Failure::Unmergeable)
        } else {
            // Run the read again through the gateway's queues, where it shares a turn with the other users of its keys.
            self.units[0].must_queue = true;
            self.evaluation.results.clear();
            Ok(Progress::Done)
        }
    }

    /// Reads what the finished pass has missed.
    fn supplement(&mut self, cx: &mut Context<'_>) -> Result<Progress, Failure> {
        self.passes += 1;
        if self.passes > PASSES_MAX {
            return Err(Failure::Refused(Reply::error(format!(
                "ERR the transaction or script needs more than {PASSES_MAX} rounds of reads that depend on each other; \
                 declare its keys, or split it"
            ))));
        }
        if let Some(failure) =
            self.units[0].guessed_failure.clone().filter(|_| self.passes > STRICT_PASSES_MAX)
        {
            return Err(*failure);
        }
        // Without guesses, each key takes a pass. The job gets a second chance, since another job's script or a single
        // wrong guess may have caused the suspicion.
        if self.is_suspect {
            self.is_suspect = std::mem::replace(&mut self.was_suspect, true);
        }
        let listings = std::mem::take(&mut self.evaluation.view.misses.listings);
        if listings.is_empty() {
            self.read_missed(cx)
        } else if self.units.iter().any(|unit| !unit.doubted.is_empty()) {
            Err(Failure::Unsettled)
        } else {
            self.is_atomic &= self.inputs.needs.is_empty();
            self.list(cx, Box::new(Lister::new(listings)))
        }
    }

    /// Sends the lister's next request, or continues the job once all listings are read.
    fn list(&mut self, cx: &mut Context<'_>, mut lister: Box<Lister>) -> Result<Progress, Failure> {
        let before = self.inputs.listings.bytes;
        let request = lister.next_request(cx.backend, &mut self.inputs.listings)?;
        self.read_bytes += self.inputs.listings.bytes - before;
        if self.read_bytes + lister.bytes() > RESULT_BYTES_MAX {
            Err(Failure::too_large())
        } else if let Some(request) = request {
            cx.backend.submit(cx.now, Owner::Part(Reader::Job(self.id), 0), request, self.deadline);
            (self.phase, self.supplement_start) = (Phase::Listing(lister), cx.now);
            Ok(Progress::Waits)
        } else if self.evaluation.view.misses.is_empty() {
            self.evaluation.repeat(&self.inputs, self.passes >= SHARED_PASSES_MAX);
            self.evaluate(cx)
        } else {
            self.read_missed(cx)
        }
    }

    /// Runs a script again in a new job if it has exceeded a limit, since guesses make it read keys that it may not need.
    fn retry_without_guesses(&mut self, failure: Failure) -> Result<Progress, Failure> {
        match (&mut self.units[..], &failure) {
            ([unit @ Unit { guessed_failure: None, is_pipeline: false, .. }], Failure::Refused(_))
                if unit.steps.iter().any(|step| matches!(step, Step::Script(_))) =>
            {
                (unit.guessed_failure, unit.is_solo) = (Some(Box::new(failure)), true);
                self.evaluation.results.clear();
                Ok(Progress::Done)
            }
            _ => Err(failure),
        }
    }

    fn read_missed(&mut self, cx: &mut Context<'_>) -> Result<Progress, Failure> {
        let may_requeue = self.may_requeue();
        let missed = &mut self.evaluation.view.misses.needs;
        let new_keys = || missed.keys().filter(|key| !self.inputs.needs.contains_key(*key));
        check_key_count(self.inputs.needs.len() + new_keys().count())?;
        let group = |key: &Bytes| cx.backend.client.map().and_then(|map| map.group_of(slot_of(key)));
        if self
            .units
            .iter()
            .flat_map(|unit| &unit.doubted)
            .any(|doubted| new_keys().any(|key| group(key) == group(doubted)))
        {
            return Err(Failure::Unsettled);
        }
        if may_requeue && missed.len() <= HOT_KEYS_MAX {
            let hot = new_keys().filter(|key| is_contended(cx.contended, cx.now, key));
            let hot: Needs = hot.map(|key| (key.clone(), missed[key].clone())).collect();
            if !hot.is_empty() {
                return Ok(self.requeue(hot));
            }
            if self.inputs.needs.is_empty() && self.inputs.listings.is_empty() {
                self.first_missed = missed.clone();
            }
        }
        // More rows of the same versions belong to the same snapshot, whenever they are read.
        self.is_atomic &= new_keys().next().is_none();
        for (select, ahead) in missed.values_mut().flat_map(|need| &mut need.selects) {
            if *ahead > 0 && matches!(select, Select::Range { .. }) {
                *ahead = 4_u32.saturating_pow(self.passes).min(AHEAD_ROWS_MAX).max(*ahead);
            }
        }
        let mode = if cx.backend.has_old_leaders(cx.now) { Mode::Confirmed } else { Mode::Peek };
        self.supplement_start = cx.now;
        self.phase = Phase::Supplementing(self.round(cx, mode, &self.evaluation.view.misses.needs));
        Ok(Progress::Waits)
    }

    fn on_supplemented(&mut self, cx: &mut Context<'_>, round: Round) -> Result<Progress, Failure> {
        self.read_bytes = self.inputs.bytes() + round.bytes;
        if self.read_bytes > RESULT_BYTES_MAX {
            return Err(Failure::too_large());
        }
        if !round.is_complete() {
            self.phase = Phase::Supplementing(round);
            return Ok(Progress::Waits);
        }
        let misses = std::mem::take(&mut self.evaluation.view.misses);
        if misses.has_interrupted {
            // The view shares the rows read so far, which would have to be copied before more are added.
            self.evaluation.view = Default::default();
        }
        match self.inputs.supplement(&misses, round.seen) {
            Supplement::Confirms => self.conclude(cx),
            Supplement::Extends if !misses.has_interrupted && cx.backend.mutation.is("GuessCommitted") => {
                self.conclude(cx)
            }
            Supplement::Extends => {
                self.evaluation.repeat(&self.inputs, self.passes >= SHARED_PASSES_MAX);
                self.evaluate(cx)
            }
            Supplement::Conflicts(key) => {
                cx.mark_contended(&key);
                self.on_changed(cx)
            }
        }
    }

    fn on_locked_read(&mut self, cx: &mut Context<'_>, answer: Answer) -> Result<Progress, Failure> {
        let results = match answer {
            Answer::Executed { verdict: Verdict::Then(results), .. }
                if results.len() == self.inputs.needs.len() =>
            {
                results
            }
            // A locking read is limited to one transaction's worth of values, but two lock-free rounds may still succeed.
            _ => return Ok(self.take_turn(cx)),
        };
        let refreshed = |(old, result): (&Seen, _)| {
            old.refreshed(
                if let OpResult::Got(item) = result { item } else { None },
                !cx.backend.has_old_leaders(cx.now),
            )
        };
        let seen: Option<Vec<Seen>> = self.inputs.seen.values().zip(results).map(refreshed).collect();
        let Some(seen) = seen else { return Ok(self.take_turn(cx)) };
        self.read_bytes = seen.iter().map(Seen::bytes).sum();
        self.begin_evaluation(cx, seen, true)
    }

    fn on_committed(&mut self, cx: &mut Context<'_>, answer: Answer) -> Result<Progress, Failure> {
        match answer {
            Answer::Executed { verdict: Verdict::Failed(_), .. } => Err(Failure::too_large()),
            Answer::Executed { verdict, .. } => {
                // The commit has ended the turn in every partition.
                self.turn = None;
                if matches!(verdict, Verdict::Then(_)) {
                    return Ok(Progress::Done);
                }
                self.conflicts += 1;
                Ok(self.take_turn(cx))
            }
            _ => Err(Failure::Uncertain(None)),
        }
    }

    fn begin_evaluation(
        &mut self,
        cx: &mut Context<'_>,
        seen: Vec<Seen>,
        is_atomic: bool,
    ) -> Result<Progress, Failure> {
        self.inputs.reset(&self.units, seen);
        self.inputs.outbox.classes = cx.backend.audience.classes();
        self.evaluation = Evaluation::new(&self.inputs, cx.backend.rng.u64());
        (self.is_atomic, self.passes, self.unix_ms) = (is_atomic, 0, None);
        let predicted = self.predicted_keys(cx);
        if predicted.is_empty() || predicted.len() + self.inputs.needs.len() > KEYS_MAX {
            return self.evaluate(cx);
        }
        let misses = &mut self.evaluation.view.misses;
        (misses.needs, misses.has_interrupted) = (predicted, true);
        self.read_missed(cx)
    }

    /// The undeclared keys that the job's first scripts will probably use.
    fn predicted_keys(&self, cx: &Context<'_>) -> Needs {
        let map = cx.backend.client.map().filter(|_| self.units[0].guessed_failure.is_none());
        let calls = self.evaluation.scripts(&self.units).map(|(call, _)| call).take(PREDICTED_CALLS_MAX);
        map.map(|map| {
            cx.predictions.predict(cx.now, calls, &self.inputs, |a, b| {
                map.group_of(slot_of(a)) == map.group_of(slot_of(b))
            })
        })
        .unwrap_or_default()
    }

    fn evaluate(&mut self, cx: &mut Context<'_>) -> Result<Progress, Failure> {
        self.evaluation_start = cx.now;
        if self.evaluation.advance(&self.units, &self.inputs)? {
            self.conclude(cx)
        } else {
            Ok(Progress::Calls)
        }
    }

    /// Adds the scripts that the job waits for to an interpreter's batch, and returns how many it added.
    pub(super) fn add_scripts(&mut self, batch: &mut Batch, unix_ms: u64) -> usize {
        // The time is taken after the first read, so that a script sees no earlier time than its keys' writers did.
        let unix_ms = *self.unix_ms.get_or_insert(unix_ms);
        let guessing = match self.passes {
            _ if self.is_suspect || self.units[0].guessed_failure.is_some() => Guessing::Never,
            ..PASSES_BEFORE_IMITATION => Guessing::Absence,
            _ => Guessing::Imitation,
        };
        let prepared = |(call, seed): (&Call, u64)| {
            let mut call = call.clone();
            (call.scope.context.unix_ms, call.scope.seed, call.scope.guessing) = (unix_ms, seed, guessing);
            call
        };
        let (view, limit) = (&self.evaluation.view, if self.is_suspect { 1 } else { usize::MAX });
        let undeclared = self.inputs.discovered.iter().chain(view.misses.needs.keys());
        batch.add(view, undeclared, self.evaluation.scripts(&self.units).take(limit).map(prepared))
    }

    /// Takes the outcomes of the first of those scripts. The interpreter may have stopped before the others.
    pub(super) fn handle_scripts(
        &mut self,
        cx: &mut Context<'_>,
        outcomes: Vec<Result<Outcome, String>>,
    ) -> Result<Progress, Failure> {
        let may_stop = self.evaluation_start + EVALUATION_TIME_MAX <= cx.now;
        if let (Some(Ok(first)), Some(Step::Script(call))) = (outcomes.first(), self.units[0].steps.first())
            && self.evaluation.position() == (0, 0)
        {
            cx.predictions.learn(cx.now, call, &self.inputs, first.effects.missed());
        }
        for outcome in outcomes {
            if outcome.is_err() && !std::mem::replace(&mut self.is_suspect, true) {
                return Ok(Progress::Calls);
            }
            self.is_suspect &= outcome.is_ok();
            self.evaluation.handle_script(&self.units, outcome)?;
            if self.evaluation.advance(&self.units, &self.inputs)? {
                return self.conclude(cx);
            }
        }
        if may_stop && self.evaluation.stop_early(&self.units) {
            self.conclude(cx)
        } else {
            Ok(Progress::Calls)
        }
    }

    /// Ends a pass. Unless it has missed data, commits its writes, or validates its reads if it has no writes.
    fn conclude(&mut self, cx: &mut Context<'_>) -> Result<Progress, Failure> {
        let (seen, view) = (&self.inputs.seen, &self.evaluation.view);
        if !view.misses.is_empty() {
            return self.supplement(cx);
        }
        if view.lacks_token && self.is_merged() {
            return Err(Failure::Unmergeable);
        }
        if self.inputs.outbox.count_receivers(&view.outbox, |channel| cx.backend.audience.receivers(channel))
        {
            self.evaluation.repeat(&self.inputs, false);
            return self.evaluate(cx);
        }
        let publishes = !view.outbox.publications.is_empty();
        let then = view.changes(|key| seen[key].item.is_some());
        if then.is_empty() && !publishes && self.is_atomic {
            return Ok(Progress::Done);
        }
        if then.is_empty() && !publishes {
            let keys: Vec<_> =
                seen.keys().map(|key| Wanted { key: key.clone(), needs_value: false }).collect();
            self.phase = Phase::Validating(self.round(cx, Mode::Confirmed, keys));
            return Ok(Progress::Waits);
        }
        let rows =
            then.iter().map(|op| if let Action::Edit(edit) = &op.action { edit.rows.len() } else { 0 });
        if rows.sum::<usize>() > EDITED_ROWS_MAX {
            return Err(Failure::too_large());
        }
        let mut conditions = self.inputs.conditions();
        if self.has_turn() && cx.backend.mutation.is("TurnReplacesValidation") {
            conditions.clear();
        } else if cx.backend.mutation.is("DiscoveredKeyUnchecked") {
            conditions.retain(|condition| !self.inputs.discovered.contains(&condition.key));
        }
        let transaction = Transaction { conditions, then, otherwise: Vec::new() };
        if publishes {
            self.commit_and_post(cx, transaction)
        } else {
            Ok(self.submit(cx, Phase::Committing, transaction))
        }
    }

    fn commit_and_post(
        &mut self,
        cx: &mut Context<'_>,
        mut transaction: Transaction,
    ) -> Result<Progress, Failure> {
        if self.units.iter().flat_map(|unit| &unit.doubted).any(|key| database_of_mailbox(key).is_some()) {
            return Err(Failure::Unsettled);
        }
        add_post(&mut transaction, &self.evaluation.view.outbox.publications).map_err(Failure::Refused)?;
        if cx.backend.mutation.is("PublishBeforeCommit")
            && let Some(Op { key, action }) = transaction.then.pop()
        {
            let request = Request::Transaction(Transaction::single(key, action));
            let _ = cx.backend.client.submit_data(cx.now, request, self.deadline.attempt);
        }
        let group = |key: &Bytes| cx.backend.client.map().and_then(|map| map.group_of(slot_of(key)));
        if let Some((mailbox, ..)) = transaction.post()
            && let Some(home) = cx.backend.silent_partition(cx.now, mailbox)
            && self.inputs.needs.keys().any(|key| group(key) != Some(home))
        {
            let keys = vec![Wanted { key: mailbox.clone(), needs_value: false }];
            self.phase = Phase::Probing(self.round(cx, Mode::Confirmed, keys), transaction);
            return Ok(Progress::Waits);
        }
        Ok(self.submit(cx, Phase::Committing, transaction))
    }

    fn submit(&mut self, cx: &mut Context<'_>, phase: Phase, transaction: Transaction) -> Progress {
        let options = CommitOptions {
            turn: self.turn,
            is_merged: self.evaluation.writers.len() > 1,
            // A full store refuses a merged commit that grows. Its commands then run alone, and only consumers succeed.
            is_draining: self.evaluation.writers.len() == 1
                && transaction.then.iter().any(|op| self.inputs.is_drained_by(op)),
            ..CommitOptions::default()
        };
        cx.backend.commit(cx.now, Owner::Part(Reader::Job(self.id), 0), transaction, options, self.deadline);
        self.phase = phase;
        Progress::Waits
    }
}
