//! The two threads that run a durable node's loop, one at a time (docs/internals/storage.md#threads).

use std::io;
use std::os::fd::AsFd as _;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use haystack_core::storage::Job;

use super::standby::Standby;
use super::{End, EventLoop, Phase};
use crate::error::Failure;
use crate::storage::Runner;

/// As much as a main thread usually has.
const STACK_BYTES: usize = 8 << 20;
/// With more datagrams during a write to the log, moving the loop between threads costs more than it saves.
const QUIET_DATAGRAMS_MAX: u64 = 3;

/// Decides which thread writes to the log.
#[derive(Debug, Default)]
pub(super) struct LogWrites {
    /// Datagrams received before the latest write.
    received: u64,
    /// Whether the loop was busy during the last finished write.
    was_busy: bool,
    /// Whether one of the loop's threads is writing.
    is_on_loop_thread: bool,
}

impl LogWrites {
    pub(super) const fn finish(&mut self, received: u64) {
        (self.was_busy, self.is_on_loop_thread) = (received - self.received > QUIET_DATAGRAMS_MAX, false);
    }
}

impl EventLoop {
    /// The main thread only waits, since either of the others may be stuck in a sync when the process has to end.
    pub(super) fn run_durable(self) -> Result<End, Failure> {
        let standby = Standby::new(self.poll.registry().as_fd());
        let standby = Arc::new(standby.map_err(Failure::system("create an event poller"))?);
        let (ended, end) = mpsc::channel();
        for first in [None, Some(Box::new(self))] {
            let (standby, ended) = (Arc::clone(&standby), ended.clone());
            let run = AssertUnwindSafe(move || Self::drive(first, &standby));
            thread::Builder::new()
                .name("loop".to_owned())
                .stack_size(STACK_BYTES)
                .spawn(move || ended.send(panic::catch_unwind(run)))
                .map_err(Failure::system("start the event loop's threads"))?;
        }
        end.recv().expect("a sender is held here").unwrap_or_else(|panic| panic::resume_unwind(panic))
    }

    /// Runs the loop whenever this thread has it, and stands by otherwise.
    fn drive(first: Option<Box<Self>>, standby: &Standby<Box<Self>>) -> Result<End, Failure> {
        let failure = |source| Failure::System { what: "hand over the event loop", source };
        let mut this = first.map_or_else(|| standby.wait().map_err(failure), Ok)?;
        let mut has_work = false;
        loop {
            let job = this.iterate(std::mem::take(&mut has_work))?;
            if job.is_some() {
                this.log_writes.received = this.inflow.arrivals.received;
            }
            if let Some(exit) = this.exit.take() {
                this.start_jobs(job);
                let Some(rejoined) = this.on_exit(exit)? else { return Ok(End::Stopped) };
                this = Box::new(rejoined);
            } else if this.phase == Phase::Over {
                this.start_jobs(job);
                return this.finish();
            } else if let Some(timeout) = this.parking_time(job.is_some()) {
                this.log_writes.is_on_loop_thread = true;
                let write = job.zip(this.lanes.as_ref().map(|lanes| lanes.log_runner()));
                standby.park(this, timeout).map_err(failure)?;
                (this, has_work) = (Self::write_and_resume(write, standby).map_err(failure)?, true);
            } else {
                this.start_jobs(job);
            }
        }
    }

    /// For how long to park the loop, if at all. An idle loop is also parked while the other thread writes, so that the
    /// writer can deliver its result without waking anyone.
    fn parking_time(&self, has_job: bool) -> Option<Duration> {
        let is_wanted = if has_job { !self.log_writes.was_busy } else { self.log_writes.is_on_loop_thread };
        if !is_wanted {
            return None;
        }
        let due = self.parts.node.poll_wakeup(self.now).map(|(at, _)| at);
        self.timeout(due).filter(|timeout| !timeout.is_zero())
    }

    /// Does any write while the loop is parked, and returns once this thread has the loop again.
    fn write_and_resume(write: Option<(Job, Runner)>, standby: &Standby<Box<Self>>) -> io::Result<Box<Self>> {
        if let Some((job, runner)) = write {
            let completion = runner.run(job);
            if let Some(mut this) = standby.take()? {
                this.handle_disk(completion);
                return Ok(this);
            }
            runner.report(completion);
        }
        standby.wait()
    }
}
