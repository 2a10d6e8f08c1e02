//! Evaluates an optimistic transaction in passes: runs its scripts, and reads what each pass has missed.
//!
//! A script that misses a contended key starts over in that key's queue, and then shares transactions and latches as if it
//! had declared the key. After a conflict, a script without declared keys does the same for the keys that it missed first.
//!
//! A transaction's first two latches omit its other discovered keys. Those often derive from the contended key, as the
//! key of a queue's next task does from a counter. A waiter that reserved them would block the holder of the counter.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::buffer::{Misses, Needs};
use haystack_commands::protocol::{Limit, LimitError};
use haystack_commands::script::{Batch, Call, Guessing, Outcome, Quota};
use haystack_instrument::{mutate, mutated};
use haystack_wire::Instant;
use haystack_wire::level::Feature;
use haystack_wire::message::rows::Select;

use super::evaluation::Evaluation;
use super::inputs::Supplement;
use super::lister::Lister;
use super::searches::Searches;
use super::{Context, Phase, Progress, Purpose, Txn, TxnResult, check_key_count};
use crate::execution::backend::{Failure, Owner, Reader};
use crate::execution::snapshot::{Mode, Seen};
use crate::execution::task::{self, Task};
use crate::execution::unit::Unit;

/// A transaction commits its finished commands once interpreters have interrupted a pass this often. They do so after 5 ms
/// of processor time, so unlike a limit on the elapsed time, this does not shrink the transactions of an overloaded host.
const INTERRUPTIONS_MAX: u32 = 8;
/// It also does so after this time, so that it does not outlast its latch.
const EVALUATION_TIME_MAX: Duration = Duration::from_millis(150);
/// A grouped transaction gives up after this many passes, since one of its units is then delaying the others.
const GROUPED_PASSES_MAX: u32 = 2;
/// After this many passes, a transaction commits the commands that miss no data, so that they do not wait for the others.
const SHARED_PASSES_MAX: u32 = 6;
/// After this many passes, scripts [imitate](Guessing::Imitation) earlier replies.
const PASSES_BEFORE_IMITATION: u32 = 4;
/// The passes that a unit gets without guesses, after it has read too much with them.
const STRICT_PASSES_MAX: u32 = 32;
/// The most undeclared keys for which a unit queues.
const HOT_KEYS_MAX: usize = 64;
/// A unit whose listings take more memory moves to the bulk lane, where a writer cannot make it start again.
const ORDINARY_LISTED_BYTES_MAX: usize = 64 << 10;
/// Each pass or demand reads ahead four times as far as the one before, up to this many rows.
const AHEAD_ROWS_MAX: u32 = 4096;

/// Extends the reads that walk along a collection: by more in each `round`, and by at least `least` rows.
pub(super) fn read_rows_ahead(needs: &mut Needs, round: u32, least: u32) {
    for (select, ahead) in needs.values_mut().flat_map(|need| &mut need.selects) {
        if *ahead > 0 && matches!(select, Select::Range { .. }) {
            *ahead = 4_u32.saturating_pow(round).max(least).min(AHEAD_ROWS_MAX).max(*ahead);
        }
    }
}

impl Txn {
    pub(super) fn begin_evaluation(
        &mut self,
        cx: &mut Context<'_>,
        seen: Vec<Seen>,
        is_atomic: bool,
    ) -> TxnResult {
        self.inputs.reset(&self.units, seen);
        self.inputs.may_have_unacked = cx.backend.redelivers || self.level.has(Feature::LinkedDeliveries);
        self.inputs.outbox.classes = cx.backend.audience.classes();
        self.evaluation = Evaluation::new(&self.inputs, cx.backend.rng.u64());
        // A read that may precede the connection's earlier write must be validated after it.
        self.attempt.is_atomic = is_atomic && !self.attempt.link.is_early;
        self.evaluate(cx)
    }

    /// Evaluates the units again, on the same inputs.
    pub(super) fn repeat_pass(&mut self, cx: &mut Context<'_>) -> TxnResult {
        self.evaluation.repeat(&self.inputs, false);
        self.evaluate(cx)
    }

    pub(super) fn evaluate(&mut self, cx: &mut Context<'_>) -> TxnResult {
        self.attempt.pass_start = cx.now;
        self.attempt.interruptions = 0;
        if self.metered(|txn| txn.evaluation.advance(&txn.units, &txn.inputs)) {
            self.conclude(cx)
        } else {
            Ok(Progress::Calls)
        }
    }

    /// Adds the scripts that the transaction waits for to an interpreter's batch, and returns how many it added.
    pub(in crate::execution) fn add_scripts(
        &mut self,
        batch: &mut Batch,
        now: Instant,
        unix_ms: u64,
        may_demand: bool,
    ) -> usize {
        self.attempt.effort.begin_scripts(now);
        // The time is taken after the first read, so that a script sees no earlier time than its keys' writers did.
        let unix_ms = self.inputs.unix_ms.unwrap_or(*self.attempt.unix_ms.get_or_insert(unix_ms));
        let guessing = match self.attempt.passes {
            _ if self.fallbacks.is_suspect || self.units[0].guessed_failure.is_some() => Guessing::Never,
            ..PASSES_BEFORE_IMITATION => Guessing::Absence,
            _ => Guessing::Imitation,
        };
        let demands = if may_demand { self.demands_allowed() } else { 0 };
        let mut routines = BTreeSet::new();
        let prepared = |(script, (call, seed)): (usize, (&Call, u64))| {
            let mut call = call.clone();
            // Further calls of a script guess at first, so that one read serves the misses of all.
            let prefers_guesses = !routines.insert(call.routine()) && guessing != Guessing::Imitation;
            call.scope.quota = Quota { txn: self.id, script, demands, prefers_guesses };
            call.scope.context.unix_ms = unix_ms;
            call.scope.seed = seed;
            call.scope.guessing = guessing;
            call
        };
        let buffer = &self.evaluation.buffer;
        let limit = if self.fallbacks.is_suspect { 1 } else { usize::MAX };
        let undeclared = self.inputs.discovered.iter().chain(buffer.misses.needs.keys());
        batch.add(
            buffer,
            undeclared,
            self.evaluation.scripts(&self.units).take(limit).enumerate().map(prepared),
        )
    }

    /// Takes the outcomes of the first of those scripts. The interpreter may have stopped before the others.
    pub(in crate::execution) fn handle_scripts(
        &mut self,
        cx: &mut Context<'_>,
        outcomes: Vec<Result<Outcome, LimitError>>,
        sent: usize,
    ) -> TxnResult {
        self.attempt.effort.end(cx.now);
        self.attempt.interruptions += u32::from(outcomes.len() < sent);
        let may_stop = self.attempt.interruptions >= INTERRUPTIONS_MAX
            || self.attempt.pass_start + EVALUATION_TIME_MAX <= cx.now;
        for outcome in outcomes {
            if outcome.is_err() && !std::mem::replace(&mut self.fallbacks.is_suspect, true) {
                return Ok(Progress::Calls);
            }
            self.fallbacks.is_suspect &= outcome.is_ok();
            let has_ended = self.metered(|txn| {
                txn.evaluation.handle_script(&txn.units, outcome);
                txn.evaluation.advance(&txn.units, &txn.inputs)
            });
            if has_ended {
                return self.conclude(cx);
            }
        }
        if may_stop && self.evaluation.stop_early(&self.units) {
            self.conclude(cx)
        } else {
            Ok(Progress::Calls)
        }
    }

    /// Reads what the finished pass has missed.
    pub(super) fn supplement(&mut self, cx: &mut Context<'_>) -> TxnResult {
        self.attempt.passes += 1;
        self.passes += 1;
        if self.is_grouped && self.attempt.passes > GROUPED_PASSES_MAX {
            return Ok(self.abandon());
        }
        let passes_max = self.inputs.limits.passes;
        if self.attempt.passes > passes_max {
            return Err(Limit::ReadRounds.error(format!(
                "ERR the transaction or script needs more than {passes_max} rounds of reads that depend on each other; \
                 declare its keys, or split it"
            )));
        }
        if let Some(failure) =
            self.units[0].guessed_failure.clone().filter(|_| self.attempt.passes > STRICT_PASSES_MAX)
        {
            return Err(*failure);
        }
        // Without guesses, each key takes a pass. The transaction gets a second chance, since another transaction's
        // script or a single wrong guess may have caused the suspicion.
        if self.fallbacks.is_suspect {
            self.fallbacks.is_suspect = std::mem::replace(&mut self.fallbacks.was_suspect, true);
        }
        self.postpone_listings();
        let listings = std::mem::take(&mut self.evaluation.buffer.misses.listings);
        if listings.is_empty() {
            self.read_missed(cx)
        } else if self.units.iter().any(|unit| !unit.uncertain_keys.is_empty()) {
            Err(Failure::Unsettled)
        } else if self.lacks_scopes(cx, &listings)? {
            Ok(self.take_latch(cx))
        } else {
            self.attempt.is_atomic &= self.inputs.needs.is_empty();
            let earlier = self.inputs.listings.clone();
            let reserved = self.scopes.is_empty().then(|| self.scopes.reserved.clone());
            self.list(
                cx,
                Lister::start(cx.backend, listings, earlier, reserved, self.inputs.limits.result_bytes),
                None,
            )
        }
    }

    /// Sends the lister's next request, or continues the transaction once all listings are read.
    pub(super) fn list(
        &mut self,
        cx: &mut Context<'_>,
        (lister, mut task): (Lister, Task<Result<(), Failure>>),
        answer: Option<(usize, task::Outcome)>,
    ) -> TxnResult {
        let before = lister.results.read().bytes;
        let calls = (|tag| Owner::Part(Reader::Txn(self.id), tag), self.deadline);
        let ended = task.resume(cx.backend, calls, answer).transpose()?;
        self.read_bytes += lister.results.read().bytes - before;
        let unfinished_bytes = lister.status.read().bytes;
        if self.read_bytes + unfinished_bytes > self.inputs.limits.result_bytes
            || self.policy().escalates
                && lister.results.read().bytes + unfinished_bytes > ORDINARY_LISTED_BYTES_MAX
        {
            cx.backend.cancel_reads(Reader::Txn(self.id));
            return Err(Failure::too_large(&self.inputs.limits));
        }
        if ended.is_none() {
            self.attempt.effort.begin_read(cx.now);
            self.phase = Phase::Listing(lister, task);
            self.attempt.supplement_start = cx.now;
            return Ok(Progress::Waits);
        }
        self.inputs.listings = std::mem::take(&mut lister.results.write());
        self.scopes.reserved = lister.reserved.map(|it| std::mem::take(&mut *it.write())).unwrap_or_default();
        if self.evaluation.buffer.misses.is_empty() {
            self.evaluation.repeat(&self.inputs, self.attempt.passes >= SHARED_PASSES_MAX);
            self.evaluate(cx)
        } else {
            self.read_missed(cx)
        }
    }

    /// Runs a script again in a new transaction if it has exceeded a limit, since guesses make it read keys that it may
    /// not need.
    pub(super) fn retry_without_guesses(&mut self, failure: Failure) -> TxnResult {
        match (&mut self.units[..], &failure) {
            // The bulk lane can afford to read the keys that wrong guesses have added.
            (_, Failure::Refused(error)) if error.moves_to_bulk_lane(&self.inputs.limits) => Err(failure),
            ([unit @ Unit { guessed_failure: None, .. }], Failure::Refused(_))
                if !unit.is_pipeline() && unit.calls().next().is_some() =>
            {
                unit.guessed_failure = Some(Box::new(failure));
                unit.batch_max = 1;
                Ok(self.abandon())
            }
            _ => Err(failure),
        }
    }

    pub(super) fn note_first_missed(&mut self, missed: &Needs) {
        if self.inputs.needs.is_empty() && self.inputs.listings.is_empty() && missed.len() <= HOT_KEYS_MAX {
            self.first_missed = missed.clone();
        }
    }

    fn read_missed(&mut self, cx: &mut Context<'_>) -> TxnResult {
        self.postpone_misses(cx.backend);
        if self.evaluation.buffer.misses.needs.keys().any(|key| self.would_stall(cx, key))
            && !mutated!(cx.backend, LatchKeptWhileStalled)
        {
            self.yield_latch(cx);
        }
        let may_requeue = self.may_requeue();
        let missed = &mut self.evaluation.buffer.misses.needs;
        let new_keys = || missed.keys().filter(|key| !self.inputs.needs.contains_key(*key));
        check_key_count(self.inputs.needs.len() + new_keys().count(), self.inputs.limits.probed_keys)?;
        let group = |key: &Bytes| cx.backend.partition(key);
        if self
            .units
            .iter()
            .flat_map(|unit| &unit.uncertain_keys)
            .any(|uncertain| new_keys().any(|key| group(key) == group(uncertain)))
        {
            return Err(Failure::Unsettled);
        }
        if may_requeue && missed.len() <= HOT_KEYS_MAX {
            let hot = new_keys().filter(|key| cx.contended.has(cx.now, key));
            let hot: Needs = hot.map(|key| (key.clone(), missed[key].clone())).collect();
            if !hot.is_empty() {
                return Ok(Progress::Requeues(hot));
            }
        }
        // More rows of the same versions belong to the same snapshot, whenever they are read.
        self.attempt.is_atomic &= new_keys().next().is_none();
        read_rows_ahead(missed, self.attempt.passes, 0);
        self.attempt.searches = Searches::of(missed);
        self.inputs.earlier_bytes = self.inputs.bytes();
        if self.inputs.limits.policy().reads_in_pages {
            self.inputs.widen(missed);
        }
        if self.inputs.needs.is_empty() && missed.len() <= HOT_KEYS_MAX {
            self.note_first_missed(&self.evaluation.buffer.misses.needs.clone());
        }
        Ok(self.request_missed(cx))
    }

    fn request_missed(&mut self, cx: &mut Context<'_>) -> Progress {
        self.attempt.supplement_start = cx.now;
        self.attempt.effort.begin_read(cx.now);
        let wants = self.wants_of_missed(&self.evaluation.buffer.misses.needs);
        // Nothing would expose a stale read in a scope.
        let mode = if self.scopes.is_empty() { Mode::Peek } else { Mode::Confirmed };
        self.begin_round(cx, mode, wants, Purpose::Supplement)
    }

    /// Continues with the state that was read for each missed key.
    pub(super) fn add_missed(&mut self, cx: &mut Context<'_>, mut read: Vec<Seen>) -> TxnResult {
        self.attempt.effort.end(cx.now);
        let misses = std::mem::take(&mut self.evaluation.buffer.misses);
        self.measure(cx.now, &mut read);
        self.follow(cx, misses.needs.keys().zip(&mut read));
        self.fallbacks
            .stalled
            .retain(|group| misses.needs.keys().all(|key| cx.backend.partition(key) != Some(*group)));
        if misses.has_interrupted {
            // The write buffer shares the rows read so far, which would have to be copied before more are added.
            self.evaluation.buffer = Default::default();
        }
        match self.inputs.supplement(&misses, read, |key| self.scopes.covers(key)) {
            Supplement::Confirms => self.conclude(cx),
            Supplement::Extends => {
                mutate!(cx.backend, GuessCommitted => if !misses.has_interrupted { return self.conclude(cx) });
                let needs = self.unfinished(&misses.needs);
                if !needs.is_empty() {
                    self.evaluation.buffer = Default::default();
                    self.evaluation.buffer.misses =
                        Misses { needs, has_interrupted: true, ..Misses::default() };
                    self.inputs.earlier_bytes = self.read_bytes;
                    return Ok(self.request_missed(cx));
                }
                drop(misses);
                self.evaluation.repeat(&self.inputs, self.attempt.passes >= SHARED_PASSES_MAX);
                self.evaluate(cx)
            }
            Supplement::Conflicts(key) => self.on_changed(cx, &[key]),
        }
    }

    /// What remains to be read before another pass is worth its cost. An answer holds about 1 MiB of rows, or a part of one
    /// search, and a pass for each would take quadratic time.
    fn unfinished(&mut self, missed: &Needs) -> Needs {
        // A delivery needs no more than it can return, so there is a pass whenever the bytes have doubled.
        let delivered_bytes = self.inputs.limits.delivered_bytes;
        let doublings = |bytes: usize| (bytes as u64 / delivered_bytes).checked_ilog2();
        let mut needs = Needs::new();
        if self.policy().reads_in_pages && doublings(self.inputs.earlier_bytes) == doublings(self.read_bytes)
        {
            needs = self.inputs.unanswered(missed);
        }
        // Searches do not go on while other commands could commit without them, or a predecessor's writes hide their results.
        if self.evaluation.misses_at_once() && !self.is_grouped && !self.attempt.link.has_predecessors() {
            self.attempt.searches.add_next(&self.inputs, &mut needs);
        }
        needs
    }
}
