//! The units that one connection has in flight, and how long they take (daemon/resp/src/execution/executor/early.rs).

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;

use crate::execution::backend::{Backend, ConnectionId, Failure};
use crate::execution::executor::Executor;
use crate::execution::unit::{Done, Name, Unit};

/// If writes take this many times as long as the connection's fastest, they wait for processors rather than for commits.
/// Scripts then do not start early, because they cost much less in large batches.
const SLOWDOWN_MAX: u32 = 3;

#[derive(Debug)]
pub(crate) struct Early {
    pub(crate) owner: ConnectionId,
    pub(crate) steps: usize,
    pub(crate) started: Instant,
    pub(crate) result: Option<Result<Done, Failure>>,
}

/// The units that a connection has in flight.
#[derive(Debug, Default)]
pub(crate) struct Flights {
    /// Whether the client has ever sent a command while it waited for a reply. Only then do its units get names.
    pub(crate) is_shared: bool,
    /// The owner of the awaited unit, if that has started early.
    pub(crate) first: Option<ConnectionId>,
    /// The units behind the awaited one, in order.
    pub(crate) early: VecDeque<Early>,
    /// The name and the start of the last unit, if another may follow it.
    pub(crate) last: Option<(Name, Instant)>,
    /// When the awaited unit started, if it writes.
    pub(crate) started: Option<Instant>,
    /// How long the previous unit that writes took, and how long the fastest one.
    pub(crate) latency: Duration,
    latency_min: Option<Duration>,
    /// Whether the commands behind the early units must be refused, because an earlier one has failed.
    pub(crate) refuses_rest: bool,
}

impl Flights {
    pub(crate) fn has_early(&self) -> bool {
        !self.early.is_empty()
    }

    /// The number of steps in the early units.
    pub(crate) fn early_steps(&self) -> usize {
        self.early.iter().map(|early| early.steps).sum()
    }

    /// Lets another unit follow one that starts now, if that is of use.
    pub(crate) fn name(&mut self, backend: &mut Backend, unit: &mut Unit) {
        // A message's receivers are counted when it is answered, and a read has no commit to follow.
        let writes = unit.writes();
        if self.is_shared && writes && unit.steps.iter().all(|it| it.mailbox().is_none()) {
            unit.order.name = Executor::new_name(backend);
        }
        self.last = unit.order.name.map(|name| (name, backend.now));
        if !self.has_early() {
            self.started = writes.then_some(backend.now);
        }
    }

    /// Notes that the awaited unit has ended.
    pub(crate) fn measure(&mut self, now: Instant) {
        if let Some(started) = self.started.take() {
            self.latency = now.saturating_since(started);
            self.latency_min = Some(self.latency_min.map_or(self.latency, |it| it.min(self.latency)));
        }
    }

    pub(crate) fn waits_for_processors(&self) -> bool {
        self.latency_min.is_some_and(|least| self.latency > SLOWDOWN_MAX * least)
    }

    /// Cancels the early units, and ignores their results.
    pub(crate) fn discard(&mut self, executor: &mut Executor, backend: &mut Backend) {
        self.early.drain(..).rev().for_each(|early| executor.cancel(backend, early.owner));
        self.last = None;
    }

    /// Keeps the units from taking effect, as far as that is still possible.
    pub(crate) fn cancel(&self, executor: &mut Executor, backend: &mut Backend, client: ConnectionId) {
        let owners = self.early.iter().rev().map(|early| early.owner).chain([self.first.unwrap_or(client)]);
        owners.for_each(|owner| executor.cancel(backend, owner));
    }
}
