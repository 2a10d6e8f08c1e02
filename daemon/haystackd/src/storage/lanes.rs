//! The threads that run a durable node's disk jobs, one per [`Lane`].

use std::io;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use haystack_core::storage::{Completion, Job, Lane};
use mio::Waker;

use super::ballast::Ballast;
use crate::disk::FileDisk;

/// The event loop's handle on the threads. Dropping it does not wait for them.
pub(crate) struct Lanes {
    log: SyncSender<Job>,
    background: SyncSender<Job>,
    completions: Receiver<Completion>,
    log_runner: Runner,
}

/// Runs a lane's jobs on the calling thread.
#[derive(Clone)]
pub(crate) struct Runner {
    disk: Arc<Mutex<FileDisk>>,
    ballast: Arc<Ballast>,
    done: SyncSender<Completion>,
    waker: Arc<Waker>,
}

impl Runner {
    /// Blocks until the job has finished.
    pub(crate) fn run(&self, job: Job) -> Completion {
        let adds_segment = job.adds_segment();
        let completion = job.run(&mut *self.disk.lock().expect("a lane runs no job after a panic"));
        match completion.is_out_of_space() {
            true if completion.lane() == Lane::Log => self.ballast.release(),
            // Refill the reserve whenever a spare segment is added, which happens at startup and when a full disk has
            // space again.
            false if adds_segment => self.ballast.acquire(),
            _ => {}
        }
        completion
    }

    /// Passes a result to the event loop, and wakes it. Errors are ignored: they mean that the loop has ended.
    pub(crate) fn report(&self, completion: Completion) {
        let _ = self.done.send(completion);
        let _ = self.waker.wake();
    }
}

impl Lanes {
    /// Starts the threads, which wake the event loop after each job.
    pub(crate) fn start(state_dir: &Path, waker: &Arc<Waker>) -> io::Result<Self> {
        let (done, completions) = mpsc::sync_channel(2);
        let ballast = Arc::new(Ballast::new(state_dir));
        let runner = || Runner {
            disk: Arc::new(Mutex::new(FileDisk::new(state_dir))),
            ballast: Arc::clone(&ballast),
            done: done.clone(),
            waker: Arc::clone(waker),
        };
        let spawn = |name: &str, runner: Runner| {
            let (submit, jobs) = mpsc::sync_channel::<Job>(1);
            let run = move || jobs.iter().for_each(|job| runner.report(runner.run(job)));
            thread::Builder::new().name(name.to_owned()).spawn(run).map(|_| submit)
        };
        let log_runner = runner();
        let log = spawn("wal", log_runner.clone())?;
        let background = spawn("checkpoint", runner())?;
        Ok(Self { log, background, completions, log_runner })
    }

    /// A runner for log jobs on the caller's thread. [`Self::join`] waits until the runner is dropped.
    pub(crate) fn log_runner(&self) -> Runner {
        self.log_runner.clone()
    }

    /// Starts a job. Never blocks.
    pub(crate) fn submit(&self, job: Job) {
        let lane = match job.lane() {
            Lane::Log => &self.log,
            Lane::Background => &self.background,
        };
        assert!(lane.try_send(job).is_ok(), "a node has one job per lane at most");
    }

    /// Returns the result of a finished job, if there is one. Never blocks.
    pub(crate) fn poll(&self) -> Option<Completion> {
        self.completions.try_recv().ok()
    }

    /// Waits for a job to finish.
    pub(crate) fn wait(&self, timeout: Duration) -> Option<Completion> {
        self.completions.recv_timeout(timeout).ok()
    }

    /// Waits until the threads have ended, however long that takes.
    pub(crate) fn join(self) {
        drop((self.log, self.background, self.log_runner));
        self.completions.iter().for_each(drop);
    }
}
