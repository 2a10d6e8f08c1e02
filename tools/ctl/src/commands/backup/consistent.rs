//! Writes a point-in-time backup, by driving the client's [`Backup`] task.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek as _};
use std::time::{Duration, Instant};

use haystack_client::core::data::{Backup, BackupError, BackupOutput, Tag};
use haystack_client::{Connection, Error, OpId, PartitionMap};
use haystack_wire::message::data::Listed;

use super::super::meter::Meter;
use super::super::walk::record;
use super::signals::Signals;
use super::{check_history, describe, header, unreadable};
use crate::archive::{Summary, Writer};
use crate::clock::{Limit, now, pause};
use crate::context::{Context, say};
use crate::failure::Failure;

/// The page size, chosen so that the four pages in flight take a few milliseconds of a daemon's time.
const PAGE_BYTES: u32 = 128 * 1024;
/// How often signals and the task's timer are checked while no answer arrives.
const POLL_PERIOD: Duration = Duration::from_millis(20);
/// How long to wait for the partitions to confirm the end of the backup. A partition that misses the request frees its
/// frozen state after a timeout.
const END_WAIT: Duration = Duration::from_millis(500);
/// How long interrupted attempts are retried: long enough to outlast a series of splits or moves.
const RETRY_PERIOD: Duration = Duration::from_secs(90);

/// Why no point-in-time backup was written.
pub(super) enum Stop {
    /// A point-in-time backup is impossible for this reason, but a page-by-page copy may still work.
    Prevented(String),
    Unwritable(io::Error),
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::Unwritable(error)
    }
}

/// Empties a file for another attempt.
pub(super) fn clear(mut file: &File) -> io::Result<()> {
    file.set_len(0)?;
    file.rewind()
}

/// Writes the backup to `file`. Whether or not that succeeds, the partitions are then told to free their frozen states.
pub(super) fn write(
    connection: &mut Connection,
    file: &File,
    signals: &Signals,
    context: &Context,
) -> Result<Summary, Stop> {
    let id = getrandom::u64().map_err(|error| Failure::usage(format!("cannot get random bytes: {error}")))?;
    let map = connection.map().map_err(|error| context.failure(&error, false))?;
    let task = Backup::new(id, PAGE_BYTES).retry_for(RETRY_PERIOD);
    let mut driver = Driver { connection, map, task, tags: HashMap::new(), start: now() };
    let result = driver.run(file, signals, context);
    driver.task.cancel();
    let limit = Limit::of(END_WAIT);
    while !driver.task.is_idle() && !limit.left().is_zero() && driver.step().is_ok() {}
    result
}

struct Driver<'a> {
    connection: &'a mut Connection,
    map: PartitionMap,
    task: Backup,
    tags: HashMap<OpId, Tag>,
    start: Instant,
}

impl Driver<'_> {
    fn run(&mut self, file: &File, signals: &Signals, context: &Context) -> Result<Summary, Stop> {
        let first_map = self.map.clone();
        let (mut writer, mut meter) = (Writer::new(file, header(&first_map))?, Meter::new());
        let mut announced = None;
        loop {
            signals.check()?;
            let cause = match self.task.retry_cause() {
                Some(BackupError::Unstable) => Some("a partition split, moved or failed during the backup"),
                Some(BackupError::TooSlow) => {
                    Some("the partitions did not all answer in time for a common instant")
                }
                _ => None,
            };
            if let Some(cause) = cause.filter(|cause| announced.replace(*cause) != Some(*cause)) {
                say(&format!("{cause}; retrying for up to {} s", RETRY_PERIOD.as_secs()));
            }
            match self.task.poll_output() {
                None => self.step().map_err(|error| context.failure(&error, false))?,
                Some(BackupOutput::Begin) => {
                    clear(file)?;
                    writer = Writer::consistent(file, header(&first_map))?;
                }
                Some(BackupOutput::Entries(entries)) => {
                    for Listed { key, item } in entries {
                        writer.add(&record(key, item.value, item.ttl_ms))?;
                    }
                    meter.show(|| format!("backed up {} so far", describe(writer.totals())));
                }
                Some(BackupOutput::Complete(slots)) => {
                    check_history(&first_map, self.connection, context)?;
                    return Ok(writer.finish(slots)?);
                }
                Some(BackupOutput::Failed(BackupError::Request(slots, error))) => {
                    return Err(unreadable(slots, &error, context).into());
                }
                Some(BackupOutput::Failed(error)) => {
                    check_history(&first_map, self.connection, context)?;
                    return Err(Stop::Prevented(error.to_string()));
                }
            }
        }
    }

    /// Submits the task's requests, and waits briefly for one outcome.
    fn step(&mut self) -> Result<(), Error> {
        // Copy the map only when needed: doing so for every answer would lengthen the pause of writes.
        if self.task.needs_map() {
            self.map = self.connection.map()?;
        }
        while let Some((tag, request)) = self.task.poll_request(&self.map, self.time()) {
            match self.connection.submit_data(request) {
                Ok(op) => drop(self.tags.insert(op, tag)),
                Err(error) => self.task.handle_outcome(tag, Err(error), self.time()),
            }
        }
        if self.tags.is_empty() {
            pause(POLL_PERIOD);
        } else if let Some(completion) = self.connection.data_completion(POLL_PERIOD)?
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
