//! Runs an `async fn` that waits for the cluster, without I/O or a runtime.
//!
//! Work that takes several requests, such as a `SCAN` or a count of keys, is such a *task*. Its owner sends the calls
//! that the task has made, and resumes it with each answer. An optimistic transaction is an explicit state machine
//! instead, because the executor inspects and changes transactions while they wait.

use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use haystack_client_core::data::{AdminTarget, Request};
use haystack_commands::locked::Locked;
use haystack_wire::Instant;
use haystack_wire::ids::Slot;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::shared::Change;

pub(crate) use super::backend::Outcome;
use super::backend::{Backend, Deadline, Failure, Owner, UncertainWrite, map_request};

/// What a task asks of the cluster.
#[derive(Debug)]
pub(crate) enum Call {
    Request(Request),
    /// A request with a shorter timeout.
    Brief(Request, Duration),
    /// A request whose answer the task does not receive.
    Notify(Request),
    /// Asks whether bulk work is making progress in the partition of this slot.
    Inquire(Slot),
    Resolve(UncertainWrite),
    Configure(Change),
}

/// What a task and its owner tell each other.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    pub(crate) now: Instant,
    pub(crate) map: Option<Arc<PartitionMap>>,
    pub(super) calls: Vec<(usize, Call)>,
    pub(super) answer: Option<(usize, Outcome)>,
    pub(crate) wakes_at: Option<Instant>,
}

/// A task's only access to the cluster and the clock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Io(Locked<Exchange>);

impl Deref for Io {
    type Target = Locked<Exchange>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Io {
    /// Starts a call. [`Self::receive`] returns its outcome with the same tag.
    pub(crate) fn send(&self, tag: usize, call: Call) {
        self.write().calls.push((tag, call));
    }

    pub(crate) async fn receive(&self) -> (usize, Outcome) {
        poll_fn(|_| self.write().answer.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Makes a call while no other is in flight.
    pub(crate) async fn call(&self, call: Call) -> Outcome {
        self.send(0, call);
        self.receive().await.1
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        let until = self.read().now + time;
        let poll = |_: &mut Context<'_>| {
            let mut exchange = self.write();
            exchange.wakes_at = (exchange.now < until).then_some(until);
            if exchange.wakes_at.is_some() { Poll::Pending } else { Poll::Ready(()) }
        };
        poll_fn(poll).await
    }

    /// The latest partition map, which this fetches if there is none yet.
    pub(crate) async fn map(&self) -> Result<Arc<PartitionMap>, Failure> {
        let known = || self.read().map.clone();
        loop {
            if let Some(map) = known() {
                return Ok(map);
            }
            match self.call(Call::Request(map_request())).await {
                Ok(_) | Err(Failure::Split) => {}
                Err(failure) => return known().ok_or(failure),
            }
        }
    }
}

/// A suspended `async fn`. Its owner resumes it with each answer, and when its sleep ends.
pub(crate) struct Task<T> {
    pub(crate) io: Io,
    future: Pin<Box<dyn Future<Output = T> + Send>>,
}

impl<T> fmt::Debug for Task<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Task")
    }
}

impl<T> Task<T> {
    pub(crate) fn new<F: Future<Output = T> + Send + 'static>(start: impl FnOnce(Io) -> F) -> Self {
        let io = Io::default();
        Self { future: Box::pin(start(io.clone())), io }
    }

    /// Runs the task until it waits, and sends its calls with this deadline. Returns its result once it has ended.
    pub(crate) fn resume(
        &mut self,
        backend: &mut Backend,
        (owner, deadline): (impl Fn(usize) -> Owner, Deadline),
        answer: Option<(usize, Outcome)>,
    ) -> Option<T> {
        let now = backend.now;
        *self.io.write() = Exchange { now, map: backend.shared_map(), answer, ..Exchange::default() };
        let result = self.poll();
        for (tag, call) in std::mem::take(&mut self.io.write().calls) {
            match call {
                Call::Request(request) => backend.submit(owner(tag), request, deadline),
                Call::Brief(request, timeout) => {
                    backend.submit(owner(tag), request, deadline.attempt.min(now + timeout))
                }
                Call::Notify(request) => backend.notify(request, backend.timeout),
                Call::Inquire(slot) => backend.inquire(owner(tag), slot, now + backend.inquiry_time()),
                Call::Resolve(write) => backend.resolve(owner(tag), write, deadline.attempt),
                Call::Configure(change) => {
                    backend.ask(owner(tag), AdminTarget::Any, change.into(), deadline.attempt)
                }
            }
        }
        result
    }

    pub(super) fn poll(&mut self) -> Option<T> {
        let poll = self.future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(result) = poll { Some(result) } else { None }
    }
}
