//! The threads that run a durable node's disk jobs, one per [`Lane`].

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

use haystack_core::storage::{Completion, Job, Lane};
use mio::Waker;

use super::disk::FileDisk;

/// The event loop's handle on the threads. Dropping it does not wait for them.
pub(crate) struct Lanes {
    log: SyncSender<Job>,
    background: SyncSender<Job>,
    completions: Receiver<Completion>,
}

impl Lanes {
    /// Starts the threads, which wake the event loop after each job.
    pub(crate) fn start(state_dir: &Path, waker: &Arc<Waker>) -> io::Result<Self> {
        let (done, completions) = mpsc::sync_channel(2);
        let spawn = |name: &str| {
            let (submit, jobs) = mpsc::sync_channel::<Job>(1);
            let (done, waker, mut disk) = (done.clone(), Arc::clone(waker), FileDisk::new(state_dir));
            let run = move || {
                while jobs.recv().is_ok_and(|job| done.send(job.run(&mut disk)).is_ok()) {
                    // It fails only once the loop is gone.
                    let _ = waker.wake();
                }
            };
            thread::Builder::new().name(name.to_owned()).spawn(run).map(|_| submit)
        };
        Ok(Self { log: spawn("wal")?, background: spawn("checkpoint")?, completions })
    }

    /// Starts a job. Never blocks.
    pub(crate) fn submit(&self, job: Job) {
        let lane = match job.lane() {
            Lane::Log => &self.log,
            Lane::Background => &self.background,
        };
        assert!(lane.try_send(job).is_ok(), "a node has one job per lane at most");
    }

    /// A finished job. Never blocks.
    pub(crate) fn poll(&self) -> Option<Completion> {
        self.completions.try_recv().ok()
    }

    /// Waits for a job to finish.
    pub(crate) fn wait(&self, timeout: Duration) -> Option<Completion> {
        self.completions.recv_timeout(timeout).ok()
    }

    /// Waits until the threads have ended, however long that takes.
    pub(crate) fn join(self) {
        drop((self.log, self.background));
        self.completions.iter().for_each(drop);
    }
}
