//! Runs the scripts of the bulk lane, each job's with the memory that it has reserved (docs/internals/memory.md#scripts).

use haystack_memory::Budget;
use haystack_wire::Instant;

use super::Executor;
use crate::commands::script::{Batch, BatchId, Outcomes};
use crate::execution::backend::Backend;
use crate::protocol::limit::{Limit, LimitError};

impl Executor {
    /// Each job has an interpreter to itself, and makes no demands: guesses find many keys faster.
    ///
    /// A job reserves its allowance only here, when an interpreter is free, so a queue of slow scripts holds no memory.
    pub(super) fn poll_bulk_scripts(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        memory: &Budget,
        unix_ms: u64,
    ) -> Option<(BatchId, Batch)> {
        // What a job can get shows only as others free their memory, since unused reservations hide uncovered bytes.
        for id in self.lane.paused.keys() {
            if let Some(job) = self.jobs.get_mut(id).filter(|job| job.allowance.is_some()) {
                job.size_allowance(memory);
            }
        }
        // A job that yields its memory may start again at once, and would yield again until the other waiters get to run.
        let newest = self.last_id;
        loop {
            self.calls.retain(|id| self.jobs.contains_key(id));
            let at = self.calls.iter().position(|id| *id <= newest && !self.lane.paused.contains_key(id))?;
            let id = self.calls[at];
            let job = self.jobs.get_mut(&id)?;
            let Some(allowance) = job.allowance else {
                job.size_allowance(memory);
                self.reserve_for_job(now, backend, id);
                continue;
            };
            let mut batch = Batch::within(allowance);
            let count = job.add_scripts(&mut batch, now, unix_ms, false);
            self.calls.remove(at);
            let batch_id = self.next_id();
            self.interpreting.insert(batch_id, vec![(id, count)]);
            return Some((BatchId(batch_id), batch));
        }
    }

    pub(crate) fn awaits_scripts(&self, BatchId(batch): BatchId) -> bool {
        self.interpreting.get(&batch).into_iter().flatten().any(|(job, _)| self.jobs.contains_key(job))
    }

    /// Takes the end of a job's interpreter. If the job can get more memory, its scripts count as not started.
    pub(super) fn end_allowance(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        job: u64,
        outcomes: Result<Outcomes, LimitError>,
    ) -> Result<Outcomes, LimitError> {
        let is_exceeded = outcomes.as_ref().is_err_and(|reason| reason.limit == Limit::ScriptMemory);
        let runs_again = self.jobs.get_mut(&job).is_some_and(|job| job.end_allowance(is_exceeded));
        if outcomes.is_err() {
            // Jobs that kept their allowances while they wait for larger ones would wait for each other.
            self.reserve_for_job(now, backend, job);
        }
        if runs_again { Ok(Outcomes::new()) } else { outcomes }
    }
}
