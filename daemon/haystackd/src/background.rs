//! Runs blocking output on background threads, and limits how long an exiting process waits for it. Any write can
//! block, because pipes, terminals, the journal and systemd can all stop reading.

use std::sync::OnceLock;
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::Duration;

/// How long an exiting process waits to flush each output. The total for all outputs stays below the systemd unit's
/// stop timeout.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Writes that may wait in a [`Queue`]; more are dropped.
const QUEUE_MAX: usize = 1024;

/// Runs `write` on another thread and waits up to [`FLUSH_TIMEOUT`] for it. If no thread can start, the caller runs it.
pub(crate) fn with_timeout(write: impl FnOnce() + Clone + Send + 'static) {
    let (done, wait) = mpsc::sync_channel::<()>(0);
    let fallback = write.clone();
    let spawned = thread::Builder::new().name("flush".to_owned()).spawn(move || {
        write();
        drop(done);
    });
    match spawned {
        Ok(_) => drop(wait.recv_timeout(FLUSH_TIMEOUT)),
        Err(_) => fallback(),
    }
}

type Job = Box<dyn FnOnce() + Send>;

/// A queue of writes that one background thread performs in order. The first write starts the thread.
pub(crate) struct Queue(OnceLock<SyncSender<Job>>);

impl Queue {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// Queues `write`, or drops it if the queue is full.
    pub(crate) fn push(&self, write: impl FnOnce() + Send + 'static) {
        let sender = self.0.get_or_init(|| {
            let (sender, jobs) = mpsc::sync_channel::<Job>(QUEUE_MAX);
            // If the thread cannot start, drop the output and keep serving.
            let _ = thread::Builder::new()
                .name("report".to_owned())
                .spawn(move || jobs.iter().for_each(|job| job()));
            sender
        });
        let _ = sender.try_send(Box::new(write));
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for the queued writes.
    pub(crate) fn flush(&self) {
        if self.0.get().is_some() {
            let (done, wait) = mpsc::sync_channel::<()>(0);
            self.push(move || drop(done));
            let _ = wait.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}
