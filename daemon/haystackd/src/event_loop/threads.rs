//! The two threads that run a durable node's loop, one at a time (docs/internals/storage.md#threads).

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use haystack_core::node::Wakeup;
use haystack_core::storage::Job;

use super::log_writes::{BLOCKING_MAX, Placement};
use super::standby::{Standby, Wake};
use super::{End, EventLoop, Phase};
use crate::clock;
use crate::error::Failure;
use crate::heap::Janitor;
use crate::storage::Runner;

/// The stack size of a loop thread, equal to the usual size for a main thread.
const STACK_BYTES: usize = 8 << 20;

/// Runs the janitor of a thread that does not have the loop. Returns how long the thread may sleep.
fn tidy(janitor: &mut Janitor) -> Duration {
    let now = clock::now();
    janitor.run(now, None).saturating_since(now)
}

impl EventLoop {
    /// Runs the loop on two new threads. The main thread only waits, so that the process can exit even if a loop thread
    /// is stuck in a disk sync.
    pub(super) fn run_durable(self) -> Result<End, Failure> {
        let standby = Standby::new(self.poll.registry().as_fd());
        let standby = Arc::new(standby.map_err(Failure::system("create an event poller"))?);
        let (ended, end) = mpsc::channel();
        let memory = self.parts.config.memory.clone();
        let janitor = || Janitor::new(memory.clone(), clock::now()).with_records();
        for first in [None, Some(Box::new(self))] {
            let standby = Arc::clone(&standby);
            let ended = ended.clone();
            let janitor = janitor();
            thread::Builder::new()
                .name("loop".to_owned())
                .stack_size(STACK_BYTES)
                .spawn(move || ended.send(Self::drive(first, &standby, janitor)))
                .map_err(Failure::system("start the event loop's threads"))?;
        }
        // The records that were loaded from disk lie in this thread's heap.
        let mut janitor = janitor();
        loop {
            let result = end.recv_timeout(tidy(&mut janitor));
            if !matches!(result, Err(RecvTimeoutError::Timeout)) {
                return result.expect("a sender is held here");
            }
        }
    }

    /// Runs the loop whenever this thread has it, and stands by otherwise.
    fn drive(
        first: Option<Box<Self>>,
        standby: &Standby<Box<Self>>,
        mut janitor: Janitor,
    ) -> Result<End, Failure> {
        let failure = |source| Failure::System { what: "hand over the event loop", source };
        let mut this = first.map_or_else(|| standby.wait(|| tidy(&mut janitor)).map_err(failure), Ok)?;
        let mut has_work = false;
        loop {
            let (job, placement) = this.iterate(std::mem::take(&mut has_work), &mut janitor)?.unzip();
            if let Some(exit) = this.exit.take() {
                this.start_jobs(job);
                let Some(rejoined) = this.on_exit(exit)? else { return Ok(End::Stopped) };
                this = Box::new(rejoined);
            } else if this.phase == Phase::Over {
                this.start_jobs(job);
                return this.finish();
            } else if let Some((timeout, wake)) = this.parking(placement) {
                this.is_writing_in_loop = true;
                let write = job.zip(this.lanes.as_ref().map(|lanes| lanes.log_runner()));
                standby.park(this, timeout, wake).map_err(failure)?;
                this = Self::write_and_resume(write, standby, || tidy(&mut janitor)).map_err(failure)?;
                has_work = true;
            } else {
                this.start_jobs(job);
            }
        }
    }

    /// For how long to park the loop, if at all. An idle loop is also parked while the other thread writes, so that the
    /// writer can deliver its result without waking anyone.
    fn parking(&self, write: Option<Placement>) -> Option<(Duration, Wake)> {
        let due = self.parts.node.poll_wakeup(self.now);
        let (timeout, wake) = match write {
            // A blocking write may delay timers, but not checkpoints and snapshots, which must keep up with the writes.
            Some(Placement::Blocking) if due.is_none_or(|(_, why)| why != Wakeup::Snapshots) => {
                (self.timeout(Some(self.now + BLOCKING_MAX)), Wake::AtDeadline)
            }
            Some(Placement::Blocking) => {
                (self.timeout(due.map(|(at, _)| at)).min(BLOCKING_MAX), Wake::AtDeadline)
            }
            Some(Placement::Background) => return None,
            None if !self.is_writing_in_loop => return None,
            Some(Placement::Interruptible) | None => (self.timeout(due.map(|(at, _)| at)), Wake::OnEvent),
        };
        (!timeout.is_zero()).then_some((timeout, wake))
    }

    /// Performs `write`, if there is one, while the loop is parked. Returns once this thread owns the loop again.
    fn write_and_resume(
        write: Option<(Job, Runner)>,
        standby: &Standby<Box<Self>>,
        chore: impl FnMut() -> Duration,
    ) -> io::Result<Box<Self>> {
        if let Some((job, runner)) = write {
            let completion = runner.run(job);
            if let Some(mut this) = standby.take()? {
                this.handle_disk(completion);
                return Ok(this);
            }
            runner.report(completion);
        }
        standby.wait(chore)
    }
}
