//! The I/O thread: admits calls, drives tasks and hands out results.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use async_channel::{Receiver, Sender};
use haystack_client_core::Error;
use haystack_wire::Instant;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::time::earliest;

use super::error::ClientError;
use super::task::{Machine, Task};
use crate::core::data::{Request, Tag};
use crate::core::{Answer, Completion, Limits, OPERATIONS_LIMIT, OpId};
use crate::event_loop::{self, EventLoop};

/// The maximum number of calls, and likewise of control messages, handled between two polls of the sockets.
const BATCH: usize = 256;
/// The maximum number of calls in flight, regardless of the options. The rest of the core client's capacity is left for
/// tasks.
pub(super) const CALLS_MAX: usize = OPERATIONS_LIMIT / 4;
/// Watches and listings pause while this many task requests are in flight. That leaves capacity for lock renewals.
const TASK_QUERIES_MAX: usize = OPERATIONS_LIMIT / 2;
/// How long the thread continues after the last handle is dropped, to release locks and finish writes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type TaskId = u64;

/// What a call asks for.
pub(super) enum Work {
    Request(Request),
    /// Waits until a daemon answers.
    Connect,
    Map,
}

/// The result of the corresponding [`Work`].
#[derive(Debug)]
pub(super) enum Output {
    Answer(Answer),
    Connected,
    Map(Box<PartitionMap>),
}

pub(super) type Reply = Sender<Result<Output, ClientError>>;

pub(super) struct Call {
    pub(super) work: Work,
    pub(super) deadline: Instant,
    pub(super) reply: Reply,
}

/// A message to the I/O thread that bypasses the limits on calls. The queue stays small, because each task has at most
/// two messages in it.
pub(super) enum Control {
    Start(TaskId, Running),
    Poll(TaskId),
    Stop,
}

/// The I/O thread's handle to a task. Dropping it marks the task as stopped and wakes the application.
pub(super) struct Running {
    task: Arc<Task<dyn Machine>>,
    timeout: Duration,
    /// When to wake the application so that it can check its own deadline.
    alarm: Option<Instant>,
    map_deadline: Option<Instant>,
    /// The task's entry in [`Thread::timers`].
    timer: Option<Instant>,
    /// Whether an outcome or a timer has affected the task since the application was last woken.
    has_news: bool,
}

impl Running {
    pub(super) fn new(task: Arc<Task<dyn Machine>>, timeout: Duration, alarm: Option<Instant>) -> Self {
        Self { task, timeout, alarm, map_deadline: None, timer: None, has_news: false }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.lock().is_stopped = true;
        self.task.notify();
    }
}

/// What the thread shares with the handles, beside the queues.
#[derive(Default)]
pub(super) struct Signals {
    /// Whether the I/O thread has been woken and will check its queues, so that another wake-up is unnecessary.
    pub(super) is_awake: AtomicBool,
    /// The error that ended the thread.
    pub(super) failure: OnceLock<Error>,
}

pub(super) struct Thread {
    io: EventLoop,
    limits: Limits,
    signals: Arc<Signals>,
    calls: Receiver<Call>,
    controls: mpsc::Receiver<Control>,
    /// Calls in flight, with their sizes.
    replies: HashMap<OpId, (Reply, usize)>,
    bytes: usize,
    /// Whether the limits have been reached at any time since the call queue was last empty.
    is_congested: bool,
    /// Calls that wait for a connection or a map.
    waiting: Vec<Call>,
    tasks: HashMap<TaskId, Running>,
    task_requests: HashMap<OpId, (TaskId, Tag)>,
    timers: BTreeSet<(Instant, TaskId)>,
    /// Tasks to poll in this iteration.
    dirty: BTreeSet<TaskId>,
    /// Tasks to poll once there is a map.
    without_map: BTreeSet<TaskId>,
    stop_at: Option<Instant>,
}

impl Thread {
    pub(super) fn new(
        io: EventLoop,
        limits: Limits,
        signals: Arc<Signals>,
        calls: Receiver<Call>,
        controls: mpsc::Receiver<Control>,
    ) -> Self {
        Self {
            io,
            limits,
            signals,
            calls,
            controls,
            replies: HashMap::new(),
            bytes: 0,
            is_congested: false,
            waiting: Vec::new(),
            tasks: HashMap::new(),
            task_requests: HashMap::new(),
            timers: BTreeSet::new(),
            dirty: BTreeSet::new(),
            without_map: BTreeSet::new(),
            stop_at: None,
        }
    }

    pub(super) fn run(mut self) {
        loop {
            // Use a swap, not a store, so that everything queued before the flag was last set is visible to this
            // thread.
            self.signals.is_awake.swap(false, Ordering::AcqRel);
            let now = event_loop::now();
            self.deliver(now);
            let mut has_more = self.take_controls(now);
            self.poll_tasks(now);
            has_more |= self.take_calls(now);
            has_more |= self.answer_waiting(now);
            // A request can complete during submission, so deliver completions again.
            has_more |= self.deliver(now) || !self.dirty.is_empty();
            if self.stop_at.is_some_and(|at| at <= now || self.tasks.is_empty() && self.replies.is_empty()) {
                return;
            }
            let waiting = self.waiting.iter().map(|call| call.deadline).min();
            let timer = self.timers.first().map(|(at, _)| *at);
            let until = earliest([has_more.then_some(now), waiting, timer, self.stop_at]);
            if let Err(error) = self.io.turn(until.unwrap_or(Instant::from_nanos(u64::MAX))) {
                self.signals.failure.get_or_init(|| error);
                return;
            }
        }
    }

    /// Hands out completions. Returns whether there were any.
    fn deliver(&mut self, now: Instant) -> bool {
        let before = self.io.client.outstanding();
        while let Some(Completion { op, outcome, .. }) = self.io.client.poll_completion() {
            let Some((id, tag)) = self.task_requests.remove(&op) else {
                self.reply(op, outcome.map(Output::Answer).map_err(ClientError::of_data));
                continue;
            };
            if let Some(running) = self.tasks.get_mut(&id) {
                running.task.lock().machine.handle_outcome(tag, outcome, now);
                running.has_news = true;
                self.dirty.insert(id);
            }
        }
        self.io.client.outstanding() < before
    }

    fn reply(&mut self, op: OpId, result: Result<Output, ClientError>) {
        if let Some((reply, bytes)) = self.replies.remove(&op) {
            self.bytes -= bytes;
            send(&reply, result);
        }
    }

    /// Handles a batch of control messages. Returns whether more may be queued.
    fn take_controls(&mut self, now: Instant) -> bool {
        for _ in 0..BATCH {
            match self.controls.try_recv() {
                Ok(Control::Start(id, running)) => {
                    self.tasks.insert(id, running);
                    self.dirty.insert(id);
                }
                Ok(Control::Poll(id)) => drop(self.dirty.insert(id)),
                Ok(Control::Stop) => self.stop_at = Some(now + DRAIN_TIMEOUT),
                Err(_) => return false,
            }
        }
        true
    }

    /// Starts calls while the limits allow. Returns whether more could be started.
    fn take_calls(&mut self, now: Instant) -> bool {
        for _ in 0..BATCH {
            let count = self.replies.len() + self.waiting.len();
            if count >= self.limits.operations || count > 0 && self.bytes >= self.limits.bytes {
                self.is_congested = true;
                return false;
            }
            let Ok(call) = self.calls.try_recv() else {
                self.is_congested = false;
                return false;
            };
            self.start(call, now);
        }
        true
    }

    fn start(&mut self, call: Call, now: Instant) {
        if call.reply.is_closed() {
            return;
        }
        if call.deadline <= now && self.is_congested {
            let Limits { operations, bytes, .. } = self.limits;
            return send(&call.reply, Err(ClientError::Backlog { operations, bytes }));
        }
        let Work::Request(request) = call.work else { return self.waiting.push(call) };
        let bytes = request.bytes();
        match self.io.client.submit(now, request, call.deadline) {
            Ok(op) => {
                self.bytes += bytes;
                self.replies.insert(op, (call.reply, bytes));
            }
            Err(error) => send(&call.reply, Err(error.into())),
        }
    }

    /// Answers the calls that wait for a connection or a map. Returns whether that made room for further calls.
    fn answer_waiting(&mut self, now: Instant) -> bool {
        let io = &self.io;
        let before = self.waiting.len();
        self.waiting.retain(|call| {
            let is_late = call.deadline <= now;
            let result = match call.work {
                Work::Map if io.has_map() || is_late => {
                    io.map().map(|map| Output::Map(Box::new(map.clone())))
                }
                Work::Connect if io.is_connected() => Ok(Output::Connected),
                _ if is_late || !io.is_connected() && io.client.is_incompatible(now) => {
                    Err(Error::Unreachable(io.client.connection_wait(now)))
                }
                _ => return !call.reply.is_closed(),
            };
            send(&call.reply, result.map_err(ClientError::from));
            false
        });
        self.waiting.len() < before
    }

    fn poll_tasks(&mut self, now: Instant) {
        while let Some(&(at, id)) = self.timers.first()
            && at <= now
        {
            self.timers.pop_first();
            self.dirty.insert(id);
        }
        if self.io.map().is_ok() {
            self.dirty.append(&mut self.without_map);
        }
        for id in std::mem::take(&mut self.dirty) {
            let Some(mut running) = self.tasks.remove(&id) else { continue };
            if let Some(at) = running.timer.take() {
                self.timers.remove(&(at, id));
                running.has_news |= at <= now;
            }
            let requests = self.task_requests.len();
            if self.poll_task(id, &mut running, now) {
                self.timers.extend(running.timer.map(|at| (at, id)));
                // A poll that the application has asked for, and that only sends a request, has nothing to tell it.
                if std::mem::take(&mut running.has_news) || self.task_requests.len() == requests {
                    running.task.notify();
                }
                self.tasks.insert(id, running);
            } else {
                self.without_map.remove(&id);
            }
        }
    }

    /// Submits a task's requests and sets its timer. Returns whether the task continues.
    fn poll_task(&mut self, id: TaskId, running: &mut Running, now: Instant) -> bool {
        let mut state = running.task.lock();
        state.is_scheduled = false;
        if state.is_abandoned && state.machine.wind_down(now) {
            return false;
        }
        loop {
            let map = match self.io.map() {
                Ok(map) => map,
                Err(error) => {
                    let deadline = *running.map_deadline.get_or_insert(now + running.timeout);
                    state.map_error = (deadline <= now || error.is_cluster_conflict()).then_some(error);
                    self.without_map.insert(id);
                    break;
                }
            };
            running.map_deadline = None;
            state.map_error = None;
            let Some((tag, request)) = state.machine.poll_request(map, now) else { break };
            let wait = request.wait();
            let submitted = match request {
                Request::Query(_) if self.task_requests.len() >= TASK_QUERIES_MAX => Err(Error::Busy),
                _ => self.io.client.submit(now, request, now + running.timeout + wait),
            };
            match submitted {
                Ok(op) => drop(self.task_requests.insert(op, (id, tag))),
                Err(error) => {
                    state.machine.handle_outcome(tag, Err(error), now);
                    running.has_news = true;
                    self.dirty.insert(id);
                    break;
                }
            }
        }
        let times = [state.machine.poll_timeout(), running.alarm, running.map_deadline];
        running.timer = earliest(times.map(|at| at.filter(|at| now < *at)));
        // Stop an abandoned task if there is no map with which to release its lock. The lock then expires.
        !(state.is_abandoned && state.map_error.is_some())
    }
}

impl Drop for Thread {
    /// Drops the queued calls, so that their callers get an error. The channel would otherwise keep them for as long as
    /// a handle exists.
    fn drop(&mut self) {
        self.calls.close();
        while self.calls.try_recv().is_ok() {}
    }
}

fn send(reply: &Reply, result: Result<Output, ClientError>) {
    // This fails only if the caller has dropped its future.
    drop(reply.try_send(result));
}
