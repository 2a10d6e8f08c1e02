//! The application's side of the I/O thread.

use std::future::poll_fn;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use event_listener::EventListener;
use haystack_client_core::Error;
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;

use super::error::ClientError;
use super::task::{Machine, State, Task};
use super::thread::{CALLS_MAX, Call, Control, Output, Running, Signals, TaskId, Thread, Work};
use crate::core::{Limits, OPERATIONS_LIMIT};
use crate::event_loop::{self, EventLoop};
use crate::options::Options;

/// The maximum number of calls queued for the I/O thread. Further callers wait.
const QUEUE_MAX: usize = 256;

/// What all clones of a handle share. Dropping it ends the thread.
pub(super) struct Shared {
    pub(super) limits: Limits,
    calls: async_channel::Sender<Call>,
    controls: mpsc::Sender<Control>,
    signals: Arc<Signals>,
    waker: mio::Waker,
    next_task: AtomicU64,
    thread: Option<JoinHandle<()>>,
}

impl Shared {
    /// Resolves the addresses and starts the thread. Also returns the options' timeout.
    pub(super) fn start(options: Options) -> Result<(Self, Duration), Error> {
        let send_errors = options.send_errors.clone();
        let key_source = options.key_source.clone();
        let (timeout, mut config, names) = options.resolve()?;
        // Lift the core client's limits, and let the I/O thread apply them to calls only. Otherwise the long polls of
        // watches could use up the limits and block calls.
        let limits = Limits { operations: config.limits.operations.clamp(1, CALLS_MAX), ..config.limits };
        config.limits.operations = OPERATIONS_LIMIT;
        config.limits.bytes = usize::MAX;
        let io = EventLoop::new(NodeId, config, names, send_errors, key_source)?;
        let waker = io.waker()?;
        let signals = Arc::<Signals>::default();
        let (calls, call_queue) = async_channel::bounded(QUEUE_MAX);
        let (controls, control_queue) = mpsc::channel();
        let state = Thread::new(io, limits, Arc::clone(&signals), call_queue, control_queue);
        let thread = Some(spawn("haystack-io", move || state.run())?);
        Ok((Self { limits, calls, controls, signals, waker, next_task: 0.into(), thread }, timeout))
    }

    pub(super) async fn call(&self, work: Work, timeout: Duration) -> Result<Output, ClientError> {
        let (reply, result) = async_channel::bounded(1);
        let call = Call { work, deadline: event_loop::now() + timeout, reply };
        self.calls.send(call).await.map_err(|_| self.failure())?;
        self.wake();
        result.recv().await.map_err(|_| self.failure())?
    }

    fn control(&self, control: Control) {
        // Sending fails only if the I/O thread has ended. Its tasks are then marked as stopped, which reports the
        // failure.
        drop(self.controls.send(control));
        self.wake();
    }

    fn wake(&self) {
        if !self.signals.is_awake.swap(true, Ordering::AcqRel) && self.waker.wake().is_err() {
            self.signals.is_awake.store(false, Ordering::Release);
        }
    }

    /// Why the thread has ended.
    fn failure(&self) -> ClientError {
        let panicked = || Error::io("running the client's thread", &io::Error::other("it panicked"));
        self.signals.failure.get().cloned().unwrap_or_else(panicked).into()
    }
}

impl Drop for Shared {
    /// Waits for the I/O thread to finish, so that locks and sessions are released even if the program exits right
    /// away.
    fn drop(&mut self) {
        self.control(Control::Stop);
        // The I/O thread must not join itself. It can get here when it wakes a future and the executor drops that
        // future, along with the last handle.
        if let Some(thread) = self.thread.take().filter(|own| own.thread().id() != thread::current().id()) {
            // Joining fails only after a panic, which has already been reported.
            drop(thread.join());
        }
    }
}

pub(super) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, Error> {
    thread::Builder::new()
        .name(name.into())
        .spawn(run)
        .map_err(|error| Error::io("starting a thread", &error))
}

/// The application's handle to a task. Dropping it makes the I/O thread stop the task and release any lock that the
/// task holds.
pub(super) struct Owned<M> {
    id: TaskId,
    task: Arc<Task<M>>,
    shared: Arc<Shared>,
}

impl<M> Owned<M> {
    /// Starts a task whose requests have this `timeout`. Its waiters are also woken at `alarm`.
    pub(super) fn start(shared: &Arc<Shared>, machine: M, timeout: Duration, alarm: Option<Instant>) -> Self
    where
        M: Machine,
    {
        let id = shared.next_task.fetch_add(1, Ordering::Relaxed);
        let task = Task::new(machine);
        shared.control(Control::Start(id, Running::new(task.clone(), timeout, alarm)));
        Self { id, task, shared: Arc::clone(shared) }
    }

    pub(super) fn with<T>(&self, access: impl FnOnce(&mut State<M>) -> T) -> T {
        access(&mut self.task.lock())
    }

    /// Asks the I/O thread to poll the state machine. Call this after changing the machine's state.
    pub(super) fn schedule(&self) {
        if !self.with(|state| std::mem::replace(&mut state.is_scheduled, true)) {
            self.shared.control(Control::Poll(self.id));
        }
    }

    /// Calls `check` now and after every change, until it returns a result or the thread has ended.
    pub(super) fn poll_until<T>(
        &self,
        listener: &mut Option<EventListener>,
        cx: &mut Context<'_>,
        mut check: impl FnMut(&mut State<M>) -> Option<Result<T, ClientError>>,
    ) -> Poll<Result<T, ClientError>> {
        let stopped = |state: &State<M>| state.is_stopped.then(|| Err(self.shared.failure()));
        self.task.poll_until(listener, cx, |state| check(state).or_else(|| stopped(state)))
    }

    /// [`poll_until`](Self::poll_until) as a future.
    pub(super) async fn until<T>(
        &self,
        mut check: impl FnMut(&mut State<M>) -> Option<Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let mut listener = None;
        poll_fn(|cx| self.poll_until(&mut listener, cx, &mut check)).await
    }
}

impl<M> Drop for Owned<M> {
    fn drop(&mut self) {
        self.with(|state| state.is_abandoned = true);
        self.schedule();
    }
}

impl<M> std::fmt::Debug for Owned<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Task").field(&self.id).finish()
    }
}
