//! Runs pipelines that consist only of single-key reads (docs/internals/redis.md#pipelines).
//!
//! A pipeline within one partition is one linearizable read. A pipeline across partitions reads them all at once, and
//! then again to prove that its values existed together, which preserves the order of its commands. Such pipelines of
//! many connections share their requests.
//!
//! A lone read comes here only if its native transaction has found an empty value, which every collection has.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::Answer;
use haystack_wire::Instant;
use haystack_wire::message::data::{Item, OpResult, UNCOMMITTED, Wanted};

use super::backend::{Backend, Deadline, Failure, Reader};
use super::lookups::Lookups;
use super::snapshot::{Mode, Round};
use super::unit::{Done, Step, Unit};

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

/// How a pipeline has left [`Reads`].
#[derive(Debug)]
pub(super) enum Ended {
    Finished(Result<Done, Failure>),
    /// The pipeline shared a batch that failed, and must run again by itself.
    Separated,
}

#[derive(Debug, Default)]
pub(super) struct Reads {
    waiting: Vec<Unit>,
    waiting_keys: usize,
    batches: BTreeMap<u64, Box<Batch>>,
    shared_batches: usize,
    last_id: u64,
    separate_until: Instant,
    /// The memory of the values that unfinished batches have read.
    pub(super) bytes: usize,
    pub(super) lookups: Lookups,
    ended: VecDeque<(Unit, Ended)>,
}

fn wanted(units: &[Unit], with_values: bool) -> Vec<Wanted> {
    let mut keys = Vec::with_capacity(units.iter().map(|unit| unit.steps.len()).sum());
    for unit in units {
        unit.for_each_key(|key, needs| {
            keys.push(Wanted { key: key.clone(), needs_value: needs && with_values })
        });
    }
    keys
}

impl Reads {
    /// Whether pipelines across partitions may share a batch.
    pub(super) fn is_sharing(&self, now: Instant) -> bool {
        self.separate_until <= now
    }

    /// Starts a unit whose keys lie in one partition.
    pub(super) fn start_alone(&mut self, now: Instant, backend: &mut Backend, unit: Unit) {
        let deadline = Deadline::new(now, unit.deadline, unit.is_pipeline);
        self.start(now, backend, vec![unit], deadline, false);
    }

    /// Adds a pipeline across partitions to the next shared batch.
    pub(super) fn share(&mut self, now: Instant, backend: &mut Backend, unit: Unit) {
        self.waiting_keys += unit.steps.len();
        self.waiting.push(unit);
        if self.waiting_keys >= BATCH_KEYS_MAX {
            self.start_shared(now, backend);
        }
    }

    /// Whether [`Self::start_shared`] is due.
    pub(super) const fn has_batch(&self) -> bool {
        !self.waiting.is_empty() && self.shared_batches < SHARED_BATCHES_MAX
    }

    /// Starts the waiting pipelines as one batch.
    pub(super) fn start_shared(&mut self, now: Instant, backend: &mut Backend) {
        let units = std::mem::take(&mut self.waiting);
        let limit = now + SHARED_TIME_MAX + backend.client.answer_time().smoothed() * 8;
        let ends = units.iter().map(|unit| Deadline::new(now, unit.deadline, true).attempt);
        let deadline = ends.fold(limit, Instant::min).into();
        self.waiting_keys = 0;
        self.shared_batches += 1;
        self.start(now, backend, units, deadline, true);
    }

    fn start(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        units: Vec<Unit>,
        deadline: Deadline,
        is_shared: bool,
    ) {
        self.last_id += 1;
        let owner = Reader::Batch(self.last_id);
        let values = Round::start(now, backend, owner, Mode::Confirmed, wanted(&units, true), deadline);
        self.batches
            .insert(self.last_id, Box::new(Batch { units, is_shared, deadline, values, validation: None }));
    }

    pub(super) fn handle_answer(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        (id, part): (u64, usize),
        outcome: Result<Answer, Failure>,
    ) {
        let Some(batch) = self.batches.get_mut(&id) else { return };
        let others = self.bytes - batch.values.bytes;
        let round = batch.validation.as_mut().unwrap_or(&mut batch.values);
        let handled = round.handle_answer(now, backend, part, outcome).map(|()| round.is_complete());
        self.bytes = others + batch.values.bytes;
        let needs_validation = batch.validation.is_none()
            && !batch.values.is_atomic()
            && !backend.mutation.is("PipelinedReadsUnvalidated");
        match handled {
            Err(failure) => self.fail(now, id, &failure),
            Ok(_) if batch.values.bytes > backend.limits.result_bytes => {
                self.fail(now, id, &Failure::too_large(&backend.limits))
            }
            Ok(false) => {}
            Ok(true) if needs_validation => {
                let owner = Reader::Batch(id);
                let keys = wanted(&batch.units, false);
                batch.validation =
                    Some(Round::start(now, backend, owner, Mode::Confirmed, keys, batch.deadline));
            }
            Ok(true) => self.finish(id),
        }
    }

    fn remove(&mut self, id: u64) -> Option<Batch> {
        let batch = self.batches.remove(&id)?;
        self.bytes -= batch.values.bytes;
        self.shared_batches -= usize::from(batch.is_shared);
        Some(*batch)
    }

    fn fail(&mut self, now: Instant, id: u64, failure: &Failure) {
        let Some(Batch { units, is_shared, .. }) = self.remove(id) else { return };
        if is_shared {
            self.separate_until = now + SEPARATE_TIME;
            self.waiting_keys = 0;
            self.ended
                .extend(units.into_iter().chain(self.waiting.drain(..)).map(|unit| (unit, Ended::Separated)));
        } else {
            for unit in units {
                // Leaders refuse these reads below feature level 3, which proves that an empty value was a string.
                let empty = OpResult::Got(Some(Item {
                    value: Bytes::new(),
                    version: UNCOMMITTED,
                    ttl_ms: None,
                    date: None,
                }));
                let is_string = !unit.is_pipeline && failure.is_level_too_low();
                let done = if is_string { Ok(unit.replies(true, &[empty])) } else { Err(failure.clone()) };
                self.ended.push_back((unit, Ended::Finished(done)));
            }
        }
    }

    fn finish(&mut self, id: u64) {
        let Some(Batch { units, values, validation, .. }) = self.remove(id) else { return };
        let mut values = values.seen.into_iter();
        let mut later = validation.iter().flat_map(|round| &round.seen);
        for unit in units {
            let mut replies = Vec::with_capacity(unit.steps.len());
            let mut has_changed = false;
            let mut lookups = self.lookups;
            for step in &unit.steps {
                if let Some(read) = step.as_read() {
                    replies.push(read.reply(true, |_, _| {
                        let seen = values.next()?;
                        has_changed |= later.next().is_some_and(|later| !later.is_unchanged_since(&seen));
                        lookups.note(seen.item.is_some());
                        seen.into_entry()
                    }));
                } else if let Step::Reply(reply) = step {
                    replies.push(reply.clone());
                }
            }
            if !has_changed {
                self.lookups = lookups;
            }
            // Independent reads need no common snapshot, so they run in smaller parts instead of delaying writers.
            let done = if has_changed { Err(Failure::Unmergeable) } else { Ok(Done::Replies(replies)) };
            self.ended.push_back((unit, Ended::Finished(done)));
        }
    }

    /// The units that are reading.
    pub(super) fn units(&self) -> impl Iterator<Item = &Unit> {
        self.batches.values().flat_map(|batch| &batch.units)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(super) fn poll_ended(&mut self) -> Option<(Unit, Ended)> {
        self.ended.pop_front()
    }
}
