//! Runs pipelines that consist only of single-key reads (daemon/resp/src/connections/pipeline.rs).
//!
//! A pipeline within one partition is one linearizable read. A pipeline across partitions reads them all at once, and
//! then again to prove that its values existed together, which preserves the order of its commands. Such pipelines of
//! many connections form a batch (`batcher.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_instrument::mutated;
use haystack_wire::Instant;
use haystack_wire::message::data::Wanted;

use super::Executor;
use super::states::{BatchKind, State};
use crate::execution::backend::{Backend, Deadline, Failure, Outcome, Reader};
use crate::execution::snapshot::{Mode, Round, Wants};
use crate::execution::unit::{Done, Unit};
use crate::execution::uses::report_uses;

/// A batch across partitions may take this long, in addition to [`ATTEMPT_ANSWERS`] typical answer times. The limit is short
/// because one locked key or unavailable partition delays all its pipelines.
const ATTEMPT_TIME: Duration = Duration::from_millis(50);
const ATTEMPT_ANSWERS: u32 = 8;

#[derive(Debug)]
struct Batch {
    units: Vec<Unit>,
    spans_partitions: bool,
    deadline: Deadline,
    values: Round,
    validation: Option<Round>,
}

#[derive(Debug, Default)]
pub(super) struct Reads {
    batches: BTreeMap<u64, Box<Batch>>,
    /// The memory of the values that unfinished batches have read.
    bytes: usize,
}

impl Reads {
    /// The units that are reading.
    pub(super) fn units(&self) -> impl Iterator<Item = &Unit> {
        self.batches.values().flat_map(|batch| &batch.units)
    }
}

fn wanted(units: &[Unit], with_values: bool) -> Wants {
    let mut keys = Vec::with_capacity(units.iter().map(|unit| unit.steps.len()).sum());
    for unit in units {
        unit.for_each_key(|key, needs| {
            keys.push(Wanted { key: key.clone(), needs_value: needs && with_values })
        });
    }
    let mut wants = Wants::from(keys);
    wants.is_look = !with_values || !units.iter().all(Unit::is_use);
    wants
}

impl Batch {
    /// Returns whether the batch has a consistent snapshot, or knows which of its keys have changed.
    fn handle_answer(
        &mut self,
        backend: &mut Backend,
        part: usize,
        outcome: Outcome,
    ) -> Result<bool, Failure> {
        let round = self.validation.as_mut().unwrap_or(&mut self.values);
        round.handle_answer(backend, part, outcome)?;
        let is_complete = round.is_complete();
        if self.values.bytes > backend.limits.result_bytes {
            return Err(Failure::too_large(&backend.limits));
        }
        let needs_validation = is_complete
            && self.validation.is_none()
            && !self.values.is_atomic()
            && !mutated!(backend, PipelinedReadsUnvalidated);
        if needs_validation {
            let keys = wanted(&self.units, false);
            self.validation =
                Some(Round::start(backend, self.values.reader, Mode::Confirmed, keys, self.deadline));
        }
        Ok(is_complete && !needs_validation)
    }
}

impl Executor {
    /// Starts one pipeline within a partition, or a batch of pipelines across partitions.
    pub(super) fn start_reads(
        &mut self,
        backend: &mut Backend,
        id: u64,
        units: Vec<Unit>,
        spans_partitions: bool,
    ) {
        let deadline_of = |unit: &Unit| Deadline::new(backend.now, unit.deadline, true);
        let deadline = if spans_partitions {
            let limit =
                backend.now + ATTEMPT_TIME + backend.client.answer_time().smoothed() * ATTEMPT_ANSWERS;
            units.iter().map(|unit| deadline_of(unit).attempt).fold(limit, Instant::min).into()
        } else {
            deadline_of(&units[0])
        };
        units.iter().for_each(|unit| self.states.set(unit.owner, State::Reading));
        let wants = wanted(&units, true);
        if wants.is_look {
            let mut used = Vec::new();
            for op in units.iter().flat_map(Unit::ops).filter(|op| op.is_use()) {
                op.for_each_key(|key, _| used.push(key));
            }
            report_uses(backend, used);
        }
        let values = Round::start(backend, Reader::Batch(id), Mode::Confirmed, wants, deadline);
        let batch = Batch { units, spans_partitions, deadline, values, validation: None };
        self.reads.batches.insert(id, Box::new(batch));
    }

    pub(crate) fn handle_reads(&mut self, backend: &mut Backend, (id, part): (u64, usize), outcome: Outcome) {
        let outcome = self.txns.check_room(backend, self.reads.bytes).and(outcome);
        let Some(batch) = self.reads.batches.get_mut(&id) else { return };
        let before = batch.values.bytes;
        let result = batch.handle_answer(backend, part, outcome);
        let goes_on = matches!(result, Ok(false));
        let after = if goes_on { batch.values.bytes } else { 0 };
        self.reads.bytes = self.reads.bytes - before + after;
        self.txns.bytes = self.txns.bytes - before + after;
        if goes_on {
            return;
        }
        let Some(batch) = self.reads.batches.remove(&id) else { return };
        self.batcher.release(id);
        batch.units.iter().for_each(|unit| drop(self.states.take(unit.owner)));
        match result {
            Ok(_) => self.answer_reads(backend, *batch),
            Err(_) if batch.spans_partitions => {
                self.batcher.pause(backend, BatchKind::Read);
                batch.units.into_iter().for_each(|unit| self.retry(backend, unit));
            }
            Err(failure) => {
                batch.units.into_iter().for_each(|unit| self.fail(backend, unit, failure.clone()))
            }
        }
    }

    fn answer_reads(&mut self, backend: &mut Backend, Batch { units, values, validation, .. }: Batch) {
        let mut values = values.seen.into_iter();
        let mut later = validation.iter().flat_map(|round| &round.seen);
        for unit in units {
            let mut replies = Vec::with_capacity(unit.steps.len());
            let mut has_changed = false;
            let mut lookups = self.counts.lookups;
            for read in unit.steps.iter().filter_map(|step| step.as_read()) {
                replies.push(read.reply(true, |_, _| {
                    let seen = values.next()?;
                    has_changed |= later.next().is_some_and(|later| !later.is_unchanged_since(&seen));
                    lookups.note(seen.item.is_some());
                    seen.into_entry()
                }));
            }
            if has_changed {
                // Independent reads need no common snapshot, so they run in smaller parts instead of delaying writers.
                self.fail(backend, unit, Failure::Unmergeable);
            } else {
                self.counts.lookups = lookups;
                self.finish(backend, unit, Ok(Done::Replies(replies)));
            }
        }
    }
}
