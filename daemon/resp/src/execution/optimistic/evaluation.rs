//! Evaluates a batch of units in order, on one reading of their keys.
//!
//! An error that Redis does not have, such as an exceeded limit, is a `LimitError`, and ends the optimistic transaction's
//! pass. If other commands precede the refused unit, they commit without it, and it runs first in the next transaction.
//! Otherwise its writes are discarded, and it moves to the bulk lane if that has a higher limit. A final refusal is
//! validated like a read.
//!
//! A timeout becomes a refusal if the unit's own scripts and reads have used two thirds of the time
//! (`optimistic/effort.rs`), since a retry would end in the same way.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_commands::buffer::WriteBuffer;
use haystack_commands::limits::Limits;
use haystack_commands::protocol::{Limit, LimitError, Reply};
use haystack_commands::script::{Call, Outcome};
use haystack_wire::message::rows::Type;

use super::inputs::Inputs;
use crate::execution::backend::too_much_data;
use crate::execution::lookups::Lookups;
use crate::execution::unit::{Done, Step, Unit, Watch};

/// A pass ends once this many commands of a transaction wait for searches, and a few more for each finished step. The
/// passes thus grow geometrically, and one soon notices if the transaction exceeds a limit.
const SEARCHES_MIN: u32 = 8;
const SEARCHES_PER_FINISHED_STEP: u32 = 3;

/// The most lengths that an origin is told. The leader's `Wait` queries cover any further keys.
const LENGTHS_MAX: usize = 16;

/// The index of a unit, and of a step in it.
type Position = (usize, usize);

/// One pass over the units.
#[derive(Debug, Default)]
pub(in crate::execution) struct Evaluation {
    /// The steps derive their random numbers from this.
    seed: u64,
    limits: Limits,
    /// Where this pass and the later ones end, if that is before the last step.
    end: Option<Position>,
    /// The last position before the first miss at which the pass could have ended.
    before_misses: Position,
    /// The number of steps before the first miss.
    finished_steps: u32,
    pub(in crate::execution) buffer: WriteBuffer,
    /// The results of the finished units.
    pub(in crate::execution) results: Vec<Result<Done, LimitError>>,
    /// The index of each unit that has written so far. A pipeline appears once for each step that has.
    pub(in crate::execution) writers: Vec<usize>,
    /// For each message so far, the index of its unit.
    pub(super) publishers: Vec<usize>,
    /// The replies of the current unit's finished steps.
    replies: Vec<Reply>,
    reply_bytes: usize,
    /// The lookups of each unit, up to the last that has any.
    pub(in crate::execution) lookups: Vec<Lookups>,
    /// The keys of each unit's read-only commands, up to the last unit that [records](Unit::records_reads) any.
    pub(super) reads: Vec<BTreeSet<Bytes>>,
    /// The write buffer's count of writes when the current step began.
    writes_before: u64,
    /// The refusal that has ended this pass, and where its transaction or command begins.
    refusal: Option<(Position, LimitError)>,
}

impl Evaluation {
    pub(super) fn new(inputs: &Inputs, seed: u64) -> Self {
        Self { buffer: inputs.buffer(), seed, limits: inputs.limits, ..Self::default() }
    }

    /// Starts the next pass. With `defers_misses`, it ends before the first step that missed data, unless nothing
    /// precedes that step.
    pub(super) fn repeat(&mut self, inputs: &Inputs, defers_misses: bool) {
        let end =
            if defers_misses && self.before_misses > (0, 0) { Some(self.before_misses) } else { self.end };
        *self = Self { end, ..Self::new(inputs, self.seed) };
    }

    /// Whether no command or transaction precedes the one that has missed data first.
    pub(super) const fn misses_at_once(&self) -> bool {
        matches!(self.before_misses, (0, 0))
    }

    pub(super) const fn position(&self) -> Position {
        (self.results.len(), self.replies.len())
    }

    const fn seed_at(&self, (unit, step): Position) -> u64 {
        self.seed ^ ((unit as u64) << 20 | step as u64)
    }

    /// An upper bound on the memory of the writes, misses and replies.
    pub(super) const fn bytes(&self) -> usize {
        self.buffer.written_bytes() + self.buffer.meter.used() + self.buffer.misses.bytes() + self.reply_bytes
    }

    /// The lengths of the written collections for which clients may be blocked.
    pub(in crate::execution) fn queue_lengths(&self) -> Vec<(Bytes, Type, u64)> {
        let queues =
            self.buffer.written_collections().filter(|(_, kind, _)| !matches!(kind, Type::Hash | Type::Set));
        queues.take(LENGTHS_MAX).map(|(key, kind, len)| (key.clone(), kind, len)).collect()
    }

    /// Evaluates steps until a script must run. Returns whether the pass has ended.
    pub(super) fn advance(&mut self, units: &[Unit], inputs: &Inputs) -> bool {
        while self.refusal.is_none()
            && let Some(unit) = units.get(self.results.len())
        {
            if self.end.is_some_and(|end| end <= self.position()) && self.stop_early(units) {
                break;
            }
            let is_independent = unit.may_end_before(self.replies.len());
            // A search can take many passes, each of which would evaluate the later commands in vain.
            let searches_max = SEARCHES_MIN + SEARCHES_PER_FINISHED_STEP * self.finished_steps;
            if self.buffer.misses.searches >= if is_independent { 1 } else { searches_max } {
                break;
            }
            if self.buffer.misses.is_empty() && is_independent {
                self.before_misses = self.position();
            }
            let has_changed = |Watch { key, version, at }: &Watch| {
                self.buffer.is_written(key) || !inputs.seen[key].is_still(*version, *at)
            };
            if self.replies.is_empty() && unit.watches().iter().any(has_changed) {
                self.results.push(Ok(Done::Aborted));
                continue;
            }
            match unit.steps.get(self.replies.len()) {
                Some(Step::Op(op)) => {
                    self.buffer.seed = self.seed_at(self.position());
                    if !op.writes() {
                        self.lookups.resize(self.results.len() + 1, Lookups::default());
                        op.for_each_key(|key, _| {
                            self.lookups[self.results.len()].note(self.buffer.get(key).is_some())
                        });
                    }
                    if unit.records_reads() && op.is_read_only() {
                        op.for_each_key(|key, _| self.note_read(key.clone()));
                    }
                    let reply = op.execute(&mut self.buffer);
                    self.end_step(unit, reply);
                }
                Some(Step::Reply(reply)) => self.end_step(unit, reply.clone()),
                Some(Step::Script(call)) if let Some(error) = call.error() => {
                    self.end_step(unit, error.clone())
                }
                Some(Step::Script(_)) => return false,
                None => self.end_unit(),
            }
        }
        true
    }

    fn note_read(&mut self, key: Bytes) {
        self.reads.resize(self.results.len() + 1, BTreeSet::new());
        self.reads[self.results.len()].insert(key);
    }

    fn end_step(&mut self, unit: &Unit, mut reply: Reply) {
        let has_written =
            std::mem::replace(&mut self.writes_before, self.buffer.writes()) != self.buffer.writes();
        if has_written && (unit.is_pipeline() || self.writers.last() != Some(&self.results.len())) {
            self.writers.push(self.results.len());
        }
        let next = self.replies.len() + 1;
        if next == unit.steps.len() || unit.may_end_before(next) {
            self.buffer.end_part();
        }
        self.publishers.resize(self.buffer.outbox.publications.len(), self.results.len());
        self.finished_steps += u32::from(self.buffer.misses.is_empty());
        self.reply_bytes += reply.size();
        if self.limits.policy().reserves_memory && !self.buffer.meter.keeps_reply(reply.footprint()) {
            reply = Reply::Nil;
        }
        let is_in_transaction =
            || unit.steps.len() > 1 && unit.transaction_start(self.replies.len()).is_some();
        let error = match reply {
            _ if self.buffer.is_exhausted() || self.reply_bytes > self.limits.result_bytes => {
                too_much_data(&self.limits)
            }
            // The command will run in the bulk lane, and the later ones of its pipeline must not overtake it.
            Reply::Refused(error) if unit.is_pipeline() && error.moves_to_bulk_lane(&self.limits) => error,
            Reply::Refused(error) if has_written || is_in_transaction() => error.of_whole_unit(),
            // A lone step that has written nothing leaves nothing to undo, so the pass continues.
            Reply::Refused(error) if !unit.is_pipeline() => return self.results.push(Err(error)),
            reply => return self.replies.push(reply),
        };
        self.refuse(unit, error);
    }

    fn refuse(&mut self, unit: &Unit, error: LimitError) {
        let step = unit.transaction_start(self.replies.len()).unwrap_or(self.replies.len());
        self.refusal = Some(((self.results.len(), step), error));
    }

    /// Discards a pass that a refusal has ended, and returns whether it did. The next pass has either only the commands
    /// before the refused one, or only the refusal. A command thus never fails because others have used up a shared limit.
    ///
    /// The transaction validates a refusal like any other result, since reading a state that never existed may have
    /// caused it.
    pub(super) fn undo_refused(&mut self, units: &[Unit], inputs: &Inputs) -> Result<bool, LimitError> {
        let Some((start, error)) = self.refusal.take() else { return Ok(false) };
        // A pipeline's ticket covers all steps before the first that may miss data, so no commit may end among those.
        let is_covered = start.1 > 0 && !units[start.0].steps[start.1].may_miss();
        // Only what runs by itself can move to the bulk lane, or have one error as the reply to several steps.
        let must_run_alone =
            error.moves_to_bulk_lane(&self.limits) || units[0].transaction_start(0).is_some();
        if is_covered || start == (0, 0) && units[0].is_pipeline() && must_run_alone {
            return Err(error);
        }
        *self = Self { end: Some(start), ..Self::new(inputs, self.seed) };
        if start == (0, 0) {
            self.results.push(if units[0].is_pipeline() {
                Ok(Done::Replies(vec![error.into()]))
            } else {
                Err(error)
            });
        }
        Ok(true)
    }

    /// Removes a finished unit, unless it has written or failed. Returns whether it did.
    pub(super) fn forget(&mut self, unit: usize) -> bool {
        if self.writers.contains(&unit) || self.results[unit].is_err() {
            return false;
        }
        drop(self.results.remove(unit));
        if unit < self.lookups.len() {
            self.lookups.remove(unit);
        }
        if unit < self.reads.len() {
            self.reads.remove(unit);
        }
        self.writers.iter_mut().chain(&mut self.publishers).filter(|at| **at > unit).for_each(|at| *at -= 1);
        true
    }

    fn end_unit(&mut self) {
        self.results.push(Ok(Done::Replies(std::mem::take(&mut self.replies))));
    }

    /// Ends the evaluation before the next step, unless that would cut a transaction in two. Returns whether it did.
    pub(super) fn stop_early(&mut self, units: &[Unit]) -> bool {
        if !self.replies.is_empty() && !units[self.results.len()].may_end_before(self.replies.len()) {
            return false;
        }
        self.end = Some(self.position());
        if !self.replies.is_empty() {
            self.end_unit();
        }
        true
    }

    /// The consecutive scripts that come next, with their seeds. They end before a unit that `WATCH` may abort.
    pub(super) fn scripts<'a>(&self, units: &'a [Unit]) -> impl Iterator<Item = (&'a Call, u64)> {
        let (first, done) = self.position();
        let indexes =
            (first..units.len()).take_while(move |at| *at == first || units[*at].watches().is_empty());
        let positions = indexes.flat_map(move |at| {
            (if at == first { done } else { 0 }..units[at].steps.len()).map(move |step| (at, step))
        });
        positions.take_while(|at| self.end.is_none_or(|end| *at < end)).map_while(|at| {
            match &units[at.0].steps[at.1] {
                Step::Script(call) if call.error().is_none() => Some((&**call, self.seed_at(at))),
                _ => None,
            }
        })
    }

    /// Takes the outcome of the next script.
    pub(super) fn handle_script(&mut self, units: &[Unit], outcome: Result<Outcome, LimitError>) {
        let Some((call, _)) = self.scripts(units).next() else { return };
        let reply = match outcome {
            Ok(Outcome { reply, effects, reads, uses, .. }) if call.permits(&effects, &self.buffer) => {
                reads.into_iter().for_each(|key| self.note_read(key));
                self.buffer.replay(effects);
                uses.iter().for_each(|key| self.buffer.note_use(key));
                reply.map_or_else(Reply::Refused, Reply::Encoded)
            }
            // The interpreter's later scripts have seen these effects, so the pass must end.
            Ok(_) => {
                return self.refuse(
                    &units[self.results.len()],
                    Limit::Internal.abort("it used keys that its caller may not use"),
                );
            }
            Err(error) => error.into(),
        };
        self.end_step(&units[self.results.len()], reply);
    }
}
