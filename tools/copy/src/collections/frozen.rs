//! Drives the client's [`Backup`] task, which reads a frozen state of the cluster or of one key.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use haystack_client::core::data::{Backup, Tag};
use haystack_client::{Connection, Error, OpId, PartitionMap};

use crate::clock::{Limit, now, pause};

/// The page size, chosen so that the four pages in flight take a few milliseconds of a daemon's time.
const PAGE_BYTES: u32 = 128 * 1024;
/// How often signals and the task's timer are checked while no answer arrives.
const POLL_PERIOD: Duration = Duration::from_millis(20);
/// How long to wait for the partitions to confirm the end of the backup. A partition that misses the request frees its
/// frozen state after a timeout.
const END_WAIT: Duration = Duration::from_millis(500);

/// Dropping the driver tells the partitions to free their frozen states.
pub(crate) struct Driver<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) map: PartitionMap,
    pub(crate) task: Backup,
    tags: HashMap<OpId, Tag>,
    start: Instant,
}

impl<'a> Driver<'a> {
    /// Prepares to read the keys to which `restrict` limits the task. Interrupted attempts are repeated for `retry_period`.
    pub(crate) fn new(
        connection: &'a mut Connection,
        restrict: impl FnOnce(Backup) -> Backup,
        retry_period: Duration,
    ) -> Result<Self, Error> {
        let task = restrict(Backup::new(super::random()?, PAGE_BYTES).retry_for(retry_period));
        Ok(Self { map: connection.map()?, connection, task, tags: HashMap::new(), start: now() })
    }

    /// Submits the task's requests, and waits briefly for one outcome.
    pub(crate) fn step(&mut self) -> Result<(), Error> {
        // Copy the map only when needed: doing so for every answer would lengthen the pause of writes.
        if self.task.needs_map() {
            self.map = self.connection.map()?;
        }
        while let Some((tag, request)) = self.task.poll_request(&self.map, self.time()) {
            match self.connection.submit_request(request) {
                Ok(op) => drop(self.tags.insert(op, tag)),
                Err(error) => self.task.handle_outcome(tag, Err(error), self.time()),
            }
        }
        if self.tags.is_empty() {
            pause(POLL_PERIOD);
        } else if let Some(completion) = self.connection.completion(POLL_PERIOD)?
            && let Some(tag) = self.tags.remove(&completion.op)
        {
            self.task.handle_outcome(tag, completion.outcome, self.time());
        }
        Ok(())
    }

    fn time(&self) -> haystack_wire::Instant {
        haystack_wire::Instant::ZERO + (now() - self.start)
    }
}

impl Drop for Driver<'_> {
    fn drop(&mut self) {
        self.task.cancel();
        let limit = Limit::of(END_WAIT);
        while !self.task.is_idle() && !limit.left().is_zero() && self.step().is_ok() {}
    }
}
