//! Runs pipelines that consist only of single-key reads (daemon/resp/src/connections/pipeline.rs).
//!
//! A pipeline within one partition is one linearizable read. A pipeline across partitions reads them all at once, and
//! then again to prove that its values existed together, which preserves the order of its commands. Such pipelines of
//! many connections share their requests.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_instrument::mutated;
use haystack_wire::Instant;
use haystack_wire::message::data::Wanted;

use crate::execution::backend::{Backend, Deadline, Failure, Outcome, Reader};
use crate::execution::lookups::Lookups;
use crate::execution::snapshot::{Mode, Round, Wants};
use crate::execution::unit::{Done, Unit};
use crate::execution::uses::report_uses;

/// While this many shared batches run, further pipelines wait and form a larger batch.
const SHARED_BATCHES_MAX: usize = 2;
/// A batch with this many keys starts without waiting.
const BATCH_KEYS_MAX: usize = 1024;
/// A shared batch may take this long, in addition to eight typical answer times. The limit is short because one locked
/// key or unavailable partition delays all pipelines of the batch.
const SHARED_TIME_MAX: Duration = Duration::from_millis(50);
/// After a shared batch has failed, pipelines run separately for this long.
const SEPARATE_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Batch {
    units: Vec<Unit>,
    is_shared: bool,
    deadline: Deadline,
    values: Round,
    validation: Option<Round>,
}

/// Pipelines with their results. One without a result has shared a batch that failed, and must run again by itself.
type Ended = Vec<(Unit, Option<Result<Done, Failure>>)>;

#[derive(Debug, Default)]
pub(crate) struct Reads {
    waiting: Vec<Unit>,
    waiting_keys: usize,
    batches: BTreeMap<u64, Box<Batch>>,
    shared_batches: usize,
    last_id: u64,
    separate_until: Instant,
    /// The memory of the values that unfinished batches have read.
    pub(super) bytes: usize,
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

impl Reads {
    /// Whether pipelines across partitions may share a batch.
    pub(crate) fn is_sharing(&self, now: Instant) -> bool {
        self.separate_until <= now
    }

    /// Starts a pipeline within one partition, and adds any other to the next shared batch.
    pub(super) fn add(&mut self, backend: &mut Backend, unit: Unit) {
        if !backend.client.map().is_some_and(|map| unit.spans_partitions(map)) {
            let deadline = Deadline::new(backend.now, unit.deadline, true);
            return self.start(backend, vec![unit], deadline, false);
        }
        self.waiting_keys += unit.steps.len();
        self.waiting.push(unit);
        if self.waiting_keys >= BATCH_KEYS_MAX {
            self.start_shared(backend);
        }
    }

    /// Whether [`Self::start_shared`] is due.
    pub(super) const fn has_batch(&self) -> bool {
        !self.waiting.is_empty() && self.shared_batches < SHARED_BATCHES_MAX
    }

    /// Starts the waiting pipelines as one batch.
    pub(super) fn start_shared(&mut self, backend: &mut Backend) {
        let units = std::mem::take(&mut self.waiting);
        let limit = backend.now + SHARED_TIME_MAX + backend.client.answer_time().smoothed() * 8;
        let ends = units.iter().map(|unit| Deadline::new(backend.now, unit.deadline, true).attempt);
        let deadline = ends.fold(limit, Instant::min).into();
        self.waiting_keys = 0;
        self.shared_batches += 1;
        self.start(backend, units, deadline, true);
    }

    fn start(&mut self, backend: &mut Backend, units: Vec<Unit>, deadline: Deadline, is_shared: bool) {
        self.last_id += 1;
        let owner = Reader::Batch(self.last_id);
        let wants = wanted(&units, true);
        if wants.is_look {
            let mut used = Vec::new();
            for op in units.iter().flat_map(Unit::ops).filter(|op| op.is_use()) {
                op.for_each_key(|key, _| used.push(key));
            }
            report_uses(backend, used);
        }
        let values = Round::start(backend, owner, Mode::Confirmed, wants, deadline);
        self.batches
            .insert(self.last_id, Box::new(Batch { units, is_shared, deadline, values, validation: None }));
    }

    pub(super) fn handle_answer(
        &mut self,
        backend: &mut Backend,
        (id, part): (u64, usize),
        outcome: Outcome,
        lookups: &mut Lookups,
    ) -> Ended {
        let Some(batch) = self.batches.get_mut(&id) else { return Ended::new() };
        let others = self.bytes - batch.values.bytes;
        let round = batch.validation.as_mut().unwrap_or(&mut batch.values);
        let handled = round.handle_answer(backend, part, outcome).map(|()| round.is_complete());
        self.bytes = others + batch.values.bytes;
        let needs_validation = batch.validation.is_none()
            && !batch.values.is_atomic()
            && !mutated!(backend, PipelinedReadsUnvalidated);
        match handled {
            Err(failure) => self.fail(backend.now, id, &failure),
            Ok(_) if batch.values.bytes > backend.limits.result_bytes => {
                self.fail(backend.now, id, &Failure::too_large(&backend.limits))
            }
            Ok(false) => Ended::new(),
            Ok(true) if needs_validation => {
                let owner = Reader::Batch(id);
                let keys = wanted(&batch.units, false);
                batch.validation = Some(Round::start(backend, owner, Mode::Confirmed, keys, batch.deadline));
                Ended::new()
            }
            Ok(true) => self.finish(id, lookups),
        }
    }

    fn remove(&mut self, id: u64) -> Option<Batch> {
        let batch = self.batches.remove(&id)?;
        self.bytes -= batch.values.bytes;
        self.shared_batches -= usize::from(batch.is_shared);
        Some(*batch)
    }

    fn fail(&mut self, now: Instant, id: u64, failure: &Failure) -> Ended {
        let Some(Batch { mut units, is_shared, .. }) = self.remove(id) else { return Ended::new() };
        if is_shared {
            self.separate_until = now + SEPARATE_TIME;
            self.waiting_keys = 0;
            units.append(&mut self.waiting);
        }
        units.into_iter().map(|unit| (unit, (!is_shared).then(|| Err(failure.clone())))).collect()
    }

    fn finish(&mut self, id: u64, counted: &mut Lookups) -> Ended {
        let Some(Batch { units, values, validation, .. }) = self.remove(id) else { return Ended::new() };
        let mut values = values.seen.into_iter();
        let mut later = validation.iter().flat_map(|round| &round.seen);
        let answer = |unit: Unit| {
            let mut replies = Vec::with_capacity(unit.steps.len());
            let mut has_changed = false;
            let mut lookups = *counted;
            for read in unit.steps.iter().filter_map(|step| step.as_read()) {
                replies.push(read.reply(true, |_, _| {
                    let seen = values.next()?;
                    has_changed |= later.next().is_some_and(|later| !later.is_unchanged_since(&seen));
                    lookups.note(seen.item.is_some());
                    seen.into_entry()
                }));
            }
            if !has_changed {
                *counted = lookups;
            }
            // Independent reads need no common snapshot, so they run in smaller parts instead of delaying writers.
            (unit, Some(if has_changed { Err(Failure::Unmergeable) } else { Ok(Done::Replies(replies)) }))
        };
        units.into_iter().map(answer).collect()
    }

    /// The units that are reading.
    pub(super) fn units(&self) -> impl Iterator<Item = &Unit> {
        self.batches.values().flat_map(|batch| &batch.units)
    }
}
