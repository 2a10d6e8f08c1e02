//! Bounds the time for which suspended scripts occupy interpreters (docs/internals/scripts.md#reads-on-demand).

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_wire::Instant;

use super::Executor;
use crate::commands::script::{BatchId, Demand, Supply};
use crate::execution::backend::Backend;
use crate::execution::job::Progress;

/// A batch may make demands for this long after its first one.
const DEMANDING_TIME: Duration = Duration::from_millis(20);
/// A local read that takes longer is waiting for a lock or a leader.
const READ_TIME_MAX: Duration = Duration::from_millis(20);
/// After such a read, no script is suspended for this long, since many may need the same key.
const PAUSE: Duration = Duration::from_millis(200);
/// Only the first jobs of a batch make demands. A crowd of jobs is served faster by reading their misses in parallel.
const DEMANDING_JOBS_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Suspensions {
    /// When each running batch made its first demand.
    first_demands: BTreeMap<u64, Instant>,
    /// For each suspended batch, the job that reads for it, and the deadline of that read.
    reading: BTreeMap<u64, (u64, Instant)>,
    paused_until: Instant,
}

impl Suspensions {
    /// Whether the job with this index in a new batch may make demands.
    pub(super) fn admits(&self, now: Instant, index: usize) -> bool {
        self.paused_until <= now && index < DEMANDING_JOBS_MAX
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.reading.values().map(|(_, deadline)| *deadline).min()
    }
}

impl Executor {
    pub(crate) fn handle_demand(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        BatchId(batch): BatchId,
        demand: Demand,
    ) {
        let mut parts = self.interpreting.get(&batch).into_iter().flatten();
        if parts.any(|(job, scripts)| *job == demand.job && demand.script < *scripts)
            && now < *self.suspensions.first_demands.entry(batch).or_insert(now) + DEMANDING_TIME
            && !self.suspensions.reading.contains_key(&batch)
        {
            self.suspensions.reading.insert(batch, (demand.job, now + READ_TIME_MAX));
            self.advance(now, backend, demand.job, |job, cx| {
                job.handle_demand(cx, demand);
                Ok(Progress::Waits)
            });
            self.resume(now, backend);
        }
    }

    pub(crate) fn poll_supply(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        BatchId(batch): BatchId,
    ) -> Option<Supply> {
        if let Some((job, deadline)) = self.suspensions.reading.get(&batch)
            && self.jobs.get(job).is_some_and(|job| job.is_supplying())
        {
            if now < *deadline {
                return None;
            }
            self.suspensions.paused_until = now + PAUSE;
        }
        Some(self.take_supply(now, backend, batch))
    }

    fn take_supply(&mut self, now: Instant, backend: &mut Backend, batch: u64) -> Supply {
        let job = self.suspensions.reading.remove(&batch).and_then(|(job, _)| self.jobs.get_mut(&job));
        job.map(|job| job.take_supply(now, backend)).unwrap_or_default()
    }

    /// Forgets a batch that has ended. Its interpreter may have died while it was suspended.
    pub(super) fn end_demands(&mut self, now: Instant, backend: &mut Backend, batch: u64) {
        self.take_supply(now, backend, batch);
        self.suspensions.first_demands.remove(&batch);
    }
}
